//! Replicated enrollment state: certificate revocations and join tokens.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::proto::limits::{JOIN_TOKEN_TTL_MS, JOIN_TOKENS_MAX, REVOCATIONS_MAX};
use crate::proto::users::access::ClientChange;
use crate::proto::users::{
    CertificateOwner, JoinTokenRecord, JoinTokens, Joiner, MetadataOp, Revocation, Revocations,
    UsersRefusal,
};

/// The certificate revocations and join tokens of the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Enrollment {
    /// The revoked certificates, by owner.
    pub revocations: Arc<Revocations>,
    /// The join tokens issued within the last hour.
    pub join_tokens: JoinTokens,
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
        self.creators.retain(|digest, _| self.join_tokens.contains_key(digest));
        let is_unused = |it: &JoinTokenRecord| it.joiner.is_none();
        self.grants.retain(|digest, _| self.join_tokens.get(digest).is_some_and(is_unused));
        changed
    }

    /// Removes the revocations whose [`Revocation::until_ms`] has passed.
    pub(super) fn drop_expired_revocations(&mut self, now_ms: u64) {
        Arc::make_mut(&mut self.revocations).retain(|_, old| now_ms < old.until_ms);
    }

    fn apply(&mut self, op: &MetadataOp) -> Result<(), UsersRefusal> {
        match op {
            MetadataOp::RevokeCertificates { owner, revocation } => {
                // Drop the join tokens for the owner and by the owner, with which it could obtain a
                // new certificate. A redeemed token is included, because its joiner may retry.
                self.join_tokens.retain(|digest, _| self.creators.get(digest) != Some(owner));
                self.join_tokens.retain(|_, it| {
                    let joiner = it.joiner.as_ref().map(|joiner| &joiner.name);
                    let is_for = |name: Option<&String>| name == Some(&owner.name);
                    let is_of_kind = it.role.is_none() == owner.is_node;
                    !(is_of_kind && (is_for(it.name.as_ref()) || is_for(joiner)))
                });

                add_revocation(Arc::make_mut(&mut self.revocations), owner, *revocation)
            }
            MetadataOp::CreateJoinToken { digest, join_token } => {
                add_join_token(&mut self.join_tokens, *digest, join_token)
            }
            MetadataOp::CreateJoinTokenBy { digest, join_token, creator }
            | MetadataOp::CreateConfinedToken { digest, join_token, creator, .. } => {
                add_join_token(&mut self.join_tokens, *digest, join_token)?;
                self.creators.entry(*digest).or_insert_with(|| (**creator).clone());
                if let MetadataOp::CreateConfinedToken { grant, .. } = op {
                    self.grants.insert(*digest, grant.clone().into());
                }
                Ok(())
            }
            MetadataOp::RevokeJoinToken { digest } => match self.join_tokens.get(digest) {
                None => Err(UsersRefusal::JoinTokenUnknown),
                Some(JoinTokenRecord { joiner: Some(_), .. }) => Err(UsersRefusal::JoinTokenTaken),
                Some(_) => {
                    self.join_tokens.remove(digest);
                    Ok(())
                }
            },
            MetadataOp::Admit { digest, joiner, now_ms } => {
                redeem(&mut self.join_tokens, digest, joiner, *now_ms)
            }
            _ => Err(UsersRefusal::Invalid),
        }
    }
}

/// Adds a join token, identified by the digest of its secret, and removes expired tokens.
///
/// # Errors
/// [`UsersRefusal::Full`].
fn add_join_token(
    all: &mut JoinTokens,
    digest: [u8; 32],
    new: &JoinTokenRecord,
) -> Result<(), UsersRefusal> {
    let now_ms = new.until_ms.saturating_sub(JOIN_TOKEN_TTL_MS);
    all.retain(|_, old| now_ms < old.until_ms);
    if all.len() >= JOIN_TOKENS_MAX {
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
    all: &mut JoinTokens,
    digest: &[u8; 32],
    joiner: &Joiner,
    now_ms: u64,
) -> Result<(), UsersRefusal> {
    let has_name = |it: &JoinTokenRecord| {
        it.role.is_none() && it.joiner.as_ref().is_some_and(|used| used.name == joiner.name)
    };
    let is_taken = all.iter().any(|(other, it)| other != digest && has_name(it));
    let known = all.get_mut(digest).filter(|known| now_ms < known.until_ms);
    let known = known.ok_or(UsersRefusal::JoinTokenUnknown)?;
    match &known.joiner {
        Some(used) if used == joiner => Ok(()),
        Some(_) => Err(UsersRefusal::JoinTokenTaken),
        None if known.name.is_none() && is_taken => Err(UsersRefusal::NameTaken),
        None => {
            known.joiner = Some(joiner.clone());
            Ok(())
        }
    }
}

/// Adds a revocation. Two revocations for the same owner are merged by keeping the later
/// timestamps.
///
/// # Errors
/// [`UsersRefusal::Full`].
fn add_revocation(
    all: &mut Revocations,
    owner: &CertificateOwner,
    new: Revocation,
) -> Result<(), UsersRefusal> {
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
    use crate::proto::level;
    use crate::store::ClusterMetadata;

    #[test]
    fn a_join_token_is_single_use_and_expires_but_allows_retries() {
        let mut all = JoinTokens::new();
        let record = |name: Option<&str>, until_ms| JoinTokenRecord {
            name: name.map(str::to_owned),
            until_ms,
            ..JoinTokenRecord::default()
        };
        let new = |key, name: &str| Joiner { key: [key; 32], name: name.to_owned() };
        assert_eq!(add_join_token(&mut all, [1; 32], &record(None, JOIN_TOKEN_TTL_MS + 5)), Ok(()));
        assert_eq!(add_join_token(&mut all, [2; 32], &record(None, JOIN_TOKEN_TTL_MS + 5)), Ok(()));
        assert_eq!(
            add_join_token(&mut all, [3; 32], &record(Some("n1"), JOIN_TOKEN_TTL_MS + 5)),
            Ok(())
        );
        for (token, joiner, now_ms, outcome) in [
            (9, new(1, "n1"), 5, Err(UsersRefusal::JoinTokenUnknown)),
            (1, new(1, "n1"), 5, Ok(())),
            (1, new(1, "n1"), 6, Ok(())),
            (1, new(2, "n1"), 6, Err(UsersRefusal::JoinTokenTaken)),
            (1, new(1, "n2"), 6, Err(UsersRefusal::JoinTokenTaken)),
            // Two joining machines may pick the same name concurrently.
            (2, new(2, "n1"), 6, Err(UsersRefusal::NameTaken)),
            (2, new(2, "n2"), JOIN_TOKEN_TTL_MS + 5, Err(UsersRefusal::JoinTokenUnknown)),
            (2, new(2, "n2"), 7, Ok(())),
            // A token issued for an existing name lets a replacement machine take that name.
            (3, new(3, "n1"), 7, Ok(())),
        ] {
            let redeemed = redeem(&mut all, &[token; 32], &joiner, now_ms);
            assert_eq!(redeemed, outcome, "{token} {joiner:?}");
        }
        assert_eq!(
            add_join_token(&mut all, [4; 32], &record(None, 2 * JOIN_TOKEN_TTL_MS + 5)),
            Ok(())
        );
        assert_eq!(all.len(), 1, "the other tokens have expired");
    }

    #[test]
    fn a_join_token_is_revoked_by_itself_or_with_its_creator() {
        let owner = |is_node, name: &str| CertificateOwner { is_node, name: name.to_owned() };
        let mut state = Enrollment::default();
        for (token, is_node, name) in
            [(1, false, "ann"), (2, false, "ann"), (3, true, "ann"), (4, false, "bob")]
        {
            let join_token =
                Box::new(JoinTokenRecord { until_ms: 9, ..JoinTokenRecord::default() });
            let creator = Box::new(owner(is_node, name));
            state
                .change(&MetadataOp::CreateJoinTokenBy { digest: [token; 32], join_token, creator })
                .unwrap();
        }
        let joiner = Box::new(Joiner { key: [0; 32], name: "n2".to_owned() });
        state.change(&MetadataOp::Admit { digest: [2; 32], joiner, now_ms: 1 }).unwrap();
        for (token, outcome) in [
            (2, Err(UsersRefusal::JoinTokenTaken)),
            (4, Ok(())),
            (4, Err(UsersRefusal::JoinTokenUnknown)),
        ] {
            assert_eq!(state.change(&MetadataOp::RevokeJoinToken { digest: [token; 32] }), outcome);
        }
        let revocation = Revocation { before_ms: 1, until_ms: 2 };
        let owner = owner(false, "ann");
        state.change(&MetadataOp::RevokeCertificates { owner, revocation }).unwrap();
        assert_eq!(state.join_tokens.keys().collect::<Vec<_>>(), [&[3; 32]], "the node's token");
        assert_eq!(state.creators.len(), 1);
    }

    #[test]
    fn a_revocation_outlasts_its_ca_since_the_level_of_permanent_revocations() {
        for (level, names) in
            [(level::FLOOR, &["b"][..]), (level::PERMANENT_REVOCATIONS, &["a", "b"])]
        {
            let mut metadata = ClusterMetadata::default();
            for (name, before_ms, until_ms) in [("a", 10, 100), ("b", 100, 300)] {
                let owner = CertificateOwner { is_node: false, name: name.to_owned() };
                let revocation = Revocation { before_ms, until_ms };
                metadata.apply_at(level, &MetadataOp::RevokeCertificates { owner, revocation });
            }
            let owners = metadata.enrollment.revocations.keys();
            assert_eq!(owners.map(|owner| &*owner.name).collect::<Vec<_>>(), names);
        }
    }

    #[test]
    fn revocations_of_one_owner_merge_and_their_number_is_limited() {
        let mut all = Revocations::new();
        let owner = |name: &str| CertificateOwner { is_node: false, name: name.to_owned() };
        for (name, before_ms, until_ms, names) in [
            ("a", 10, 100, vec!["a"]),
            ("b", 20, 200, vec!["a", "b"]),
            // Repeating a revocation with earlier timestamps does not weaken it.
            ("b", 15, 150, vec!["a", "b"]),
            ("c", 100, 300, vec!["a", "b", "c"]),
        ] {
            assert_eq!(
                add_revocation(&mut all, &owner(name), Revocation { before_ms, until_ms }),
                Ok(())
            );
            assert_eq!(all.keys().map(|owner| &*owner.name).collect::<Vec<_>>(), names);
        }
        assert_eq!(all[&owner("b")], Revocation { before_ms: 20, until_ms: 200 });
        let late = Revocation { before_ms: 101, until_ms: 300 };
        all.extend((4..REVOCATIONS_MAX).map(|number| (owner(&format!("x{number}")), late)));
        assert_eq!(add_revocation(&mut all, &owner("last"), late), Ok(()));
        assert_eq!(add_revocation(&mut all, &owner("one-more"), late), Err(UsersRefusal::Full));
        assert_eq!(
            add_revocation(&mut all, &owner("c"), late),
            Ok(()),
            "the owner already has an entry"
        );
    }
}
