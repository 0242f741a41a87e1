//! Replicated enrollment state: certificate revocations and join tokens.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::proto::limits::{INVITATION_MS, INVITATIONS_MAX, REVOCATIONS_MAX};
use crate::proto::users::access::ClientChange;
use crate::proto::users::{
    CertificateOwner, Invitation, Invitations, Joiner, MetadataOp, Revocation, Revocations,
    UsersRefusal,
};

/// The certificate revocations and join tokens of the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Enrollment {
    /// The revoked certificates, by owner.
    pub revocations: Arc<Revocations>,
    /// The join tokens issued within the last hour.
    pub invitations: Invitations,
    /// The creator of each join token, if it is known. Snapshots store it in a separate section.
    #[serde(skip)]
    pub creators: BTreeMap<[u8; 32], CertificateOwner>,
    /// The ranges that each unused join token grants. Snapshots store them in a separate section.
    #[serde(skip)]
    pub grants: BTreeMap<[u8; 32], Arc<ClientChange>>,
}

impl Enrollment {
    pub(super) fn change(&mut self, op: &MetadataOp) -> Result<(), UsersRefusal> {
        let changed = self.apply(op);
        self.creators.retain(|digest, _| self.invitations.contains_key(digest));
        let is_unused = |it: &Invitation| it.joiner.is_none();
        self.grants.retain(|digest, _| self.invitations.get(digest).is_some_and(is_unused));
        changed
    }

    fn apply(&mut self, op: &MetadataOp) -> Result<(), UsersRefusal> {
        match op {
            MetadataOp::RevokeCertificates { owner, revocation } => {
                // Drop the join tokens for the owner and by the owner, with which it could obtain a
                // new certificate. A redeemed token is included, because its joiner may retry.
                self.invitations.retain(|digest, _| self.creators.get(digest) != Some(owner));
                self.invitations.retain(|_, it| {
                    let joiner = it.joiner.as_ref().map(|joiner| &joiner.name);
                    let is_for = |name: Option<&String>| name == Some(&owner.name);
                    let is_of_kind = it.role.is_none() == owner.is_node;
                    !(is_of_kind && (is_for(it.name.as_ref()) || is_for(joiner)))
                });
                add_revocation(Arc::make_mut(&mut self.revocations), owner, *revocation)
            }
            MetadataOp::Invite { digest, invitation } => {
                add_invitation(&mut self.invitations, *digest, invitation)
            }
            MetadataOp::InviteBy { digest, invitation, creator }
            | MetadataOp::InviteConfined { digest, invitation, creator, .. } => {
                add_invitation(&mut self.invitations, *digest, invitation)?;
                self.creators.entry(*digest).or_insert_with(|| (**creator).clone());
                if let MetadataOp::InviteConfined { grant, .. } = op {
                    self.grants.insert(*digest, grant.clone().into());
                }
                Ok(())
            }
            MetadataOp::RevokeInvitation { digest } => match self.invitations.get(digest) {
                None => Err(UsersRefusal::InvitationUnknown),
                Some(Invitation { joiner: Some(_), .. }) => Err(UsersRefusal::InvitationTaken),
                Some(_) => {
                    self.invitations.remove(digest);
                    Ok(())
                }
            },
            MetadataOp::Admit { digest, joiner, now_ms } => {
                redeem(&mut self.invitations, digest, joiner, *now_ms)
            }
            _ => Err(UsersRefusal::Invalid),
        }
    }
}

/// Adds a join token, identified by the digest of its secret, and removes expired tokens.
///
/// # Errors
/// [`UsersRefusal::Full`].
fn add_invitation(
    all: &mut Invitations,
    digest: [u8; 32],
    new: &Invitation,
) -> Result<(), UsersRefusal> {
    let now_ms = new.until_ms.saturating_sub(INVITATION_MS);
    all.retain(|_, old| now_ms < old.until_ms);
    if all.len() >= INVITATIONS_MAX {
        return Err(UsersRefusal::Full);
    }
    all.entry(digest).or_insert_with(|| new.clone());
    Ok(())
}

/// Redeems a join token. A token is single-use, but the same joiner may retry.
///
/// # Errors
/// If the token is unknown, expired or used, or another joiner has just claimed the name.
fn redeem(
    all: &mut Invitations,
    digest: &[u8; 32],
    joiner: &Joiner,
    now_ms: u64,
) -> Result<(), UsersRefusal> {
    let has_name = |it: &Invitation| {
        it.role.is_none() && it.joiner.as_ref().is_some_and(|used| used.name == joiner.name)
    };
    let is_taken = all.iter().any(|(other, it)| other != digest && has_name(it));
    let known = all.get_mut(digest).filter(|known| now_ms < known.until_ms);
    let known = known.ok_or(UsersRefusal::InvitationUnknown)?;
    match &known.joiner {
        Some(used) if used == joiner => Ok(()),
        Some(_) => Err(UsersRefusal::InvitationTaken),
        None if known.name.is_none() && is_taken => Err(UsersRefusal::NameTaken),
        None => {
            known.joiner = Some(joiner.clone());
            Ok(())
        }
    }
}

/// Adds a revocation and removes expired ones. Two revocations for the same owner are merged by
/// keeping the later timestamps.
///
/// # Errors
/// [`UsersRefusal::Full`].
fn add_revocation(
    all: &mut Revocations,
    owner: &CertificateOwner,
    new: Revocation,
) -> Result<(), UsersRefusal> {
    all.retain(|_, old| new.before_ms < old.until_ms);
    let old = all.get(owner).copied();
    if old.is_none() && all.len() >= REVOCATIONS_MAX {
        return Err(UsersRefusal::Full);
    }
    let old = old.unwrap_or(new);
    let before_ms = new.before_ms.max(old.before_ms);
    let until_ms = new.until_ms.max(old.until_ms);
    all.insert(owner.clone(), Revocation { before_ms, until_ms });
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_join_token_is_single_use_and_expires_but_allows_retries() {
        let mut all = Invitations::new();
        let invite = |name: Option<&str>, until_ms| Invitation {
            name: name.map(str::to_owned),
            until_ms,
            ..Invitation::default()
        };
        let new = |key, name: &str| Joiner { key: [key; 32], name: name.to_owned() };
        assert_eq!(add_invitation(&mut all, [1; 32], &invite(None, INVITATION_MS + 5)), Ok(()));
        assert_eq!(add_invitation(&mut all, [2; 32], &invite(None, INVITATION_MS + 5)), Ok(()));
        assert_eq!(
            add_invitation(&mut all, [3; 32], &invite(Some("n1"), INVITATION_MS + 5)),
            Ok(())
        );
        for (token, joiner, now_ms, outcome) in [
            (9, new(1, "n1"), 5, Err(UsersRefusal::InvitationUnknown)),
            (1, new(1, "n1"), 5, Ok(())),
            (1, new(1, "n1"), 6, Ok(())),
            (1, new(2, "n1"), 6, Err(UsersRefusal::InvitationTaken)),
            (1, new(1, "n2"), 6, Err(UsersRefusal::InvitationTaken)),
            // Two joining machines may pick the same name concurrently.
            (2, new(2, "n1"), 6, Err(UsersRefusal::NameTaken)),
            (2, new(2, "n2"), INVITATION_MS + 5, Err(UsersRefusal::InvitationUnknown)),
            (2, new(2, "n2"), 7, Ok(())),
            // A token issued for an existing name lets a replacement machine take that name.
            (3, new(3, "n1"), 7, Ok(())),
        ] {
            let redeemed = redeem(&mut all, &[token; 32], &joiner, now_ms);
            assert_eq!(redeemed, outcome, "{token} {joiner:?}");
        }
        assert_eq!(add_invitation(&mut all, [4; 32], &invite(None, 2 * INVITATION_MS + 5)), Ok(()));
        assert_eq!(all.len(), 1, "the other tokens have expired");
    }

    #[test]
    fn a_join_token_is_revoked_by_itself_or_with_its_creator() {
        let owner = |is_node, name: &str| CertificateOwner { is_node, name: name.to_owned() };
        let mut state = Enrollment::default();
        for (token, is_node, name) in
            [(1, false, "ann"), (2, false, "ann"), (3, true, "ann"), (4, false, "bob")]
        {
            let invitation = Box::new(Invitation { until_ms: 9, ..Invitation::default() });
            let creator = Box::new(owner(is_node, name));
            state
                .change(&MetadataOp::InviteBy { digest: [token; 32], invitation, creator })
                .unwrap();
        }
        let joiner = Box::new(Joiner { key: [0; 32], name: "n2".to_owned() });
        state.change(&MetadataOp::Admit { digest: [2; 32], joiner, now_ms: 1 }).unwrap();
        for (token, outcome) in [
            (2, Err(UsersRefusal::InvitationTaken)),
            (4, Ok(())),
            (4, Err(UsersRefusal::InvitationUnknown)),
        ] {
            assert_eq!(
                state.change(&MetadataOp::RevokeInvitation { digest: [token; 32] }),
                outcome
            );
        }
        let revocation = Revocation { before_ms: 1, until_ms: 2 };
        let owner = owner(false, "ann");
        state.change(&MetadataOp::RevokeCertificates { owner, revocation }).unwrap();
        assert_eq!(state.invitations.keys().collect::<Vec<_>>(), [&[3; 32]], "the node's token");
        assert_eq!(state.creators.len(), 1);
    }

    #[test]
    fn a_revocation_lasts_until_the_certificates_have_expired() {
        let mut all = Revocations::new();
        let owner = |name: &str| CertificateOwner { is_node: false, name: name.to_owned() };
        for (name, before_ms, until_ms, names) in [
            ("a", 10, 100, vec!["a"]),
            ("b", 20, 200, vec!["a", "b"]),
            // Repeating a revocation with earlier timestamps does not weaken it.
            ("b", 15, 150, vec!["a", "b"]),
            ("c", 100, 300, vec!["b", "c"]),
        ] {
            assert_eq!(
                add_revocation(&mut all, &owner(name), Revocation { before_ms, until_ms }),
                Ok(())
            );
            assert_eq!(all.keys().map(|owner| &*owner.name).collect::<Vec<_>>(), names);
        }
        assert_eq!(all[&owner("b")], Revocation { before_ms: 20, until_ms: 200 });
        let late = Revocation { before_ms: 101, until_ms: 300 };
        for number in 2..REVOCATIONS_MAX {
            assert_eq!(add_revocation(&mut all, &owner(&format!("x{number}")), late), Ok(()));
        }
        assert_eq!(add_revocation(&mut all, &owner("one-more"), late), Err(UsersRefusal::Full));
        assert_eq!(
            add_revocation(&mut all, &owner("c"), late),
            Ok(()),
            "the owner already has an entry"
        );
    }
}
