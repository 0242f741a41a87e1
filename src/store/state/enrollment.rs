//! Replicated enrollment state: certificate revocations and join tokens.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::{invitations, revocations};
use crate::proto::users::{Invitations, Revocations, UsersOp, UsersRefusal};

/// The certificate revocations and join tokens of the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Enrollment {
    /// The revoked certificates, by owner.
    pub revocations: Arc<Revocations>,
    /// The join tokens issued within the last hour.
    pub invitations: Invitations,
}

impl Enrollment {
    pub(super) fn change(&mut self, op: &UsersOp) -> Result<(), UsersRefusal> {
        match op {
            UsersOp::RevokeCertificates { owner, revocation } => {
                // Drop the owner's join tokens, which could be used to obtain a new certificate.
                self.invitations.retain(|_, it| {
                    let joiner = it.joiner.as_ref().map(|joiner| &joiner.name);
                    let is_for = |name: Option<&String>| name == Some(&owner.name);
                    let is_of_kind = it.role.is_none() == owner.is_node;
                    !(is_of_kind && (is_for(it.name.as_ref()) || is_for(joiner)))
                });
                revocations::add(Arc::make_mut(&mut self.revocations), owner, *revocation)
            }
            UsersOp::Invite { digest, invitation } => {
                invitations::add(&mut self.invitations, *digest, invitation)
            }
            UsersOp::Admit { digest, joiner, now_ms } => {
                invitations::redeem(&mut self.invitations, digest, joiner, *now_ms)
            }
            _ => Err(UsersRefusal::Invalid),
        }
    }
}
