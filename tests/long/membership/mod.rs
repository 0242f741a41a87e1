//! Deployment, joins and membership changes.

mod addresses;
mod deployment;
mod init_or_join;
mod join_tokens;
mod joining;
mod member_identity;
pub(crate) mod members;
mod quorum_loss;
mod signer_key;
mod small_members;
mod token_checks;
