//! Command execution: `write` applies operations to keys and leases, and `txn` evaluates
//! transactions. `prepare` reads the values that a write depends on, and `slice` divides a large
//! command into parts.
//!
//! Besides the keys, the replicated state consists of `users`, `leases`, the revision `history`,
//! and the tables that deduplicate retried writes (`session`, and `once` for sessionless writes).
//! `import` builds a store from the history of another database, and `migrate` copies that
//! history through the log. `authors` determines who created a revision.

pub(super) mod audit;
pub(super) mod authorities;
pub(super) mod authors;
pub(super) mod certificates;
pub(super) mod enrollment;
mod expiries;
pub(super) mod history;
pub(super) mod import;
pub(super) mod lease_keys;
pub(super) mod leases;
pub(super) mod metadata;
mod migrate;
pub(super) mod migration;
mod migration_batch;
pub(super) mod once;
pub(super) mod prepare;
pub(super) mod progress;
pub(super) mod range_view;
mod read_only;
pub(super) mod select;
pub(super) mod session;
mod signer_keys;
pub(super) mod slice;
pub(super) mod state_hash;
pub(super) mod txn;
mod value_order;
pub(super) mod write;
