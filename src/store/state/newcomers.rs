//! Replicated enrollment state: certificate revocations and join tokens.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::{invitations, revocations};
use crate::proto::users::{Invitations, Revocations, UsersOp, UsersRefusal};

/// The certificate revocations and join tokens of the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Newcomers {
    /// The revoked certificates, by owner.
    pub revocations: Arc<Revocations>,
    /// The join tokens issued within the last hour.
    pub invitations: Invitations,
}

impl Newcomers {
    pub(super) fn change(&mut self, op: &UsersOp) -> Result<(), UsersRefusal> {
        match op {
            UsersOp::RevokeCertificates { owner, revocation } => {
                // Drop the owner's join tokens, which could be used to obtain a new certificate.
                self.invitations.retain(|_, it| {
                    let newcomer = it.joiner.as_ref().map(|newcomer| &newcomer.name);
                    let is_for = |name: Option<&String>| name == Some(&owner.name);
                    let is_of_kind = it.role.is_none() == owner.is_node;
                    !(is_of_kind && (is_for(it.name.as_ref()) || is_for(newcomer)))
                });
                revocations::add(Arc::make_mut(&mut self.revocations), owner, *revocation)
            }
            UsersOp::Invite { digest, invitation } => {
                invitations::add(&mut self.invitations, *digest, invitation)
            }
            UsersOp::Admit { digest, joiner: newcomer, now_ms } => {
                invitations::take(&mut self.invitations, digest, newcomer, *now_ms)
            }
            _ => Err(UsersRefusal::Invalid),
        }
    }
}
