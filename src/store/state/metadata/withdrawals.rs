//! Carries the withdrawals of a later state forward into a restored one.
//!
//! # Invariants
//!
//! - No client or etcd user is left with access that it lacks in the later state.
//! - What was granted later is not added, except to a client that had no ranges yet.
//! - The result depends only on the two states, so nodes that restore separately agree on it.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::ClusterMetadata;
use super::confinement::normalize;
use crate::proto::level::Levels;
use crate::proto::users::access::Scope;
use crate::proto::users::{CertificateOwner, Permission, ROOT, revocation_of};

/// Access that was withdrawn after the restored state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Withdrawal {
    /// The certificates of this client were revoked.
    Certificates(String),
    /// The CA with this ID was dropped.
    Authority(String),
    /// etcd authentication was enabled.
    Authentication,
    /// This etcd user was deleted.
    User(String),
    /// The password of this etcd user was changed.
    Password(String),
    /// This client or etcd user is left with these ranges.
    Ranges(String, Vec<Permission>),
}

impl Withdrawal {
    /// Whether it is a change of the users or their roles.
    pub(crate) fn is_of_user(&self) -> bool {
        matches!(self, Withdrawal::User(_) | Withdrawal::Password(_) | Withdrawal::Ranges(..))
    }

    /// Whether it is the removal of a CA.
    pub(crate) fn is_of_ca(&self) -> bool {
        matches!(self, Withdrawal::Authority(_))
    }
}

impl ClusterMetadata {
    /// The IDs of the dropped CAs. Below feature level 10, only the audit log records them.
    pub fn dropped_authorities(&self) -> BTreeSet<String> {
        let audited = self.audit.targets_of("ca.drop").filter_map(|it| it.strip_prefix("CA "));
        let audited = audited.filter(|id| !self.authorities.trusted.contains(*id));
        audited.map(str::to_owned).chain(self.authorities.dropped.iter().cloned()).collect()
    }

    /// Adopts the client revocations of a later state.
    pub(crate) fn carry_revocations(&mut self, later: &ClusterMetadata) {
        self.adopt_revocations(later, |owner| !owner.is_node);
    }

    /// Adopts the revocations, dropped CAs and read-only clients of a state of the same cluster
    /// that a salvage has discarded.
    pub(crate) fn carry_certificate_changes(&mut self, discarded: &ClusterMetadata) {
        self.adopt_revocations(discarded, |_| true);
        Arc::make_mut(&mut self.authorities).dropped.extend(discarded.dropped_authorities());
        let read_only = Arc::make_mut(&mut self.read_only);
        read_only.extend(&discarded.read_only);
        read_only.update(&self.certificates, Levels::OWN.highest);
    }

    fn adopt_revocations(
        &mut self,
        later: &ClusterMetadata,
        includes: fn(&CertificateOwner) -> bool,
    ) {
        // The key of a revoked node stays valid in every cluster with its CA.
        let key_holders = later.signer_keys.revoked.iter().cloned();
        Arc::make_mut(&mut self.signer_keys).revoked.extend(key_holders);

        let before = Arc::clone(&self.enrollment.revocations);
        let revocations = Arc::make_mut(&mut self.enrollment.revocations);
        for (owner, new) in later.enrollment.revocations.iter().filter(|(it, _)| includes(it)) {
            // A node's own entry overrides the one for all nodes, so it must not be weaker.
            let old = revocation_of(&before, owner).unwrap_or(*new);
            let known = revocations.entry(owner.clone()).or_insert(old);
            known.before_ms = known.before_ms.max(new.before_ms);
            known.until_ms = known.until_ms.max(new.until_ms);
        }
    }

    /// Removes every permission that a later state does not have, and adopts its dropped CAs.
    pub(crate) fn carry_permissions(&mut self, later: &ClusterMetadata) {
        Arc::make_mut(&mut self.authorities).dropped.extend(later.dropped_authorities());
        let before = self.clone();
        self.narrow_accounts(later);
        if later.has_auth && !self.has_auth {
            self.adopt_authentication(later);
        }
        self.adopt_confinements(&before, later);
        if *self != before {
            self.revision = self.revision.max(later.revision) + 1;
            self.tokens.clear();
        }
    }

    /// Lists the permissions, passwords and certificates of this state that `other` lacks.
    pub(crate) fn withdrawals_in(&self, other: &ClusterMetadata) -> Vec<Withdrawal> {
        let mut narrowed = self.clone();
        narrowed.carry_revocations(other);
        narrowed.carry_permissions(other);
        narrowed.withdrawals_since(self)
    }

    /// Whether this state has no users and restricts nobody, so that adopting its withdrawals would
    /// do nothing but delete the users of `restored`.
    pub(crate) fn only_deletes_users_of(&self, restored: &ClusterMetadata) -> bool {
        let restricts_nobody = ClusterMetadata::default().withdrawals_in(self).is_empty();
        self.users.is_empty() && restricts_nobody && !restored.users.is_empty()
    }

    /// Intersects the users and roles with the later ones.
    fn narrow_accounts(&mut self, later: &ClusterMetadata) {
        // A reset deletes the client's role and user, but withdraws nothing.
        let was_reset = |name: &str| {
            later.confinements.was_reset_since(name, self.revision)
                && !later.has_auth
                && self.others_with_role(name).next().is_none()
        };
        let reset: BTreeSet<String> = self.names().filter(|it| was_reset(it)).cloned().collect();
        for (name, ranges) in self.roles.iter_mut().filter(|(name, _)| !reset.contains(*name)) {
            let lost = Permission::subtract(ranges, later.roles.get(name).map_or(&[], |it| it));
            *ranges = normalize(Permission::subtract(ranges, &lost), true);
        }
        self.users.retain(|name, user| {
            let is_required = name == ROOT && self.has_auth;
            let Some(newer) = later.users.get(name) else {
                return is_required || reset.contains(name);
            };
            user.password.clone_from(&newer.password);
            let is_kept = |role: &String| newer.roles.contains(role) || reset.contains(role);
            user.roles.retain(|role| is_required || is_kept(role));
            true
        });
    }

    /// Enables authentication with the later accounts. Only confined clients had less before.
    fn adopt_authentication(&mut self, later: &ClusterMetadata) {
        self.has_auth = true;
        let confined = &self.confinements;
        self.users.extend(later.users.clone().into_iter().filter(|it| !confined.contains(&it.0)));
        self.roles.extend(later.roles.clone().into_iter().filter(|it| !confined.contains(&it.0)));
    }

    /// Confines each client that is confined in either state.
    fn adopt_confinements(&mut self, before: &ClusterMetadata, later: &ClusterMetadata) {
        for (client, name) in &later.confinements.confined {
            let had_ranges =
                before.confinements.contains(name) || (before.has_auth && before.has_ranges(name));
            if (!had_ranges || before.is_root(name)) && !later.is_root(name) {
                self.roles.insert(name.clone(), later.roles.get(name).cloned().unwrap_or_default());
                if later.users.get(name).is_some_and(|user| user.roles.contains(name)) {
                    self.users.entry(name.clone()).or_default().roles.insert(name.clone());
                }
            }
            let records = Arc::make_mut(&mut self.confinements);
            records.resets.remove(client);
            records.confined.insert(client.clone(), name.clone());
        }
    }

    /// The names of the users and of the confined clients, with repetitions.
    fn names(&self) -> impl Iterator<Item = &String> {
        self.users.keys().chain(self.confinements.confined.values())
    }

    /// Lists the access that `before` has and this state lacks.
    pub(crate) fn withdrawals_since(&self, before: &ClusterMetadata) -> Vec<Withdrawal> {
        let revoked = self.enrollment.revocations.iter();
        let revoked =
            revoked.filter(|(owner, it)| before.enrollment.revocations.get(owner) != Some(it));
        let mut all: Vec<_> =
            revoked.map(|(owner, _)| Withdrawal::Certificates(owner.name.clone())).collect();
        let dropped = &self.dropped_authorities() - &before.dropped_authorities();
        all.extend(dropped.into_iter().map(Withdrawal::Authority));
        all.extend((self.has_auth && !before.has_auth).then_some(Withdrawal::Authentication));
        for (name, old) in &before.users {
            match self.users.get(name) {
                None => all.push(Withdrawal::User(name.clone())),
                Some(new) if new.password != old.password => {
                    all.push(Withdrawal::Password(name.clone()))
                }
                Some(_) => {}
            }
        }
        for name in self.names().collect::<BTreeSet<_>>() {
            let [old, new] =
                [before, self].map(|it| it.permissions_of(name).cloned().collect::<Vec<_>>());
            let [was_confined, is_confined] =
                [before, self].map(|it| it.confining_user(name, Scope::Granted).is_some());
            let has_less = before.is_root(name) || !Permission::subtract(&old, &new).is_empty();
            let is_deleted = before.users.contains_key(name) && !self.users.contains_key(name);
            if !is_deleted && !self.is_root(name) && (has_less || (is_confined && !was_confined)) {
                all.push(Withdrawal::Ranges(name.clone(), new));
            }
        }
        all
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::proto::users::access::{AccessChange, ClientChange};
    use crate::proto::users::{ALL_NODES, MetadataOp, Revocation};
    use crate::test_size::test_size;

    const NAMES: [&str; 2] = ["ann", "bob"];
    const KEYS: [&str; 3] = ["a", "ab", "b"];

    fn operation((kind, name, other, key, writes): (u8, usize, usize, usize, bool)) -> MetadataOp {
        let (name, role) = (NAMES[name].to_owned(), NAMES[other].to_owned());
        let permission = Permission::of_prefix(KEYS[key].as_bytes(), true, writes);
        let client = |change| {
            MetadataOp::ChangeClient(Box::new(ClientChange {
                name: name.clone(),
                external: None,
                change,
            }))
        };
        match kind {
            0 => client(AccessChange::Grant(vec![permission])),
            1 => client(AccessChange::Deny(vec![permission])),
            2 => client(AccessChange::Reset),
            3 => MetadataOp::Enable,
            4 => MetadataOp::Disable,
            5 => MetadataOp::AddUser { name, password: None },
            6 => MetadataOp::DeleteUser { name },
            7 => MetadataOp::AddRole { name },
            8 => MetadataOp::DeleteRole { name },
            9 => MetadataOp::GrantRole { user: name, role },
            10 => MetadataOp::RevokeRole { user: name, role },
            11 => MetadataOp::GrantPermission { role, permission },
            12 => MetadataOp::RevokePermission { role, keys: permission.keys },
            13 => MetadataOp::GrantRole { user: name, role: ROOT.to_owned() },
            _ => MetadataOp::RevokeCertificates {
                owner: CertificateOwner { is_node: false, name },
                revocation: Revocation { before_ms: 1, until_ms: 2 },
            },
        }
    }

    /// Each access that is allowed to an ordinary certificate, an administrator and a login.
    fn allowed(state: &ClusterMetadata) -> BTreeSet<(&'static str, usize, &'static str, bool)> {
        let mut all = BTreeSet::new();
        for name in NAMES {
            let login = (state.has_auth && !state.is_root(name))
                .then(|| state.permissions_of(name).cloned().collect());
            let ways =
                [state.ranges_of_client(name, false), state.ranges_of_client(name, true), login];
            for (way, ranges) in ways.iter().enumerate() {
                for (key, writes) in KEYS.into_iter().flat_map(|key| [(key, false), (key, true)]) {
                    let has = |it: &Permission| {
                        it.keys.range().contains(key.as_bytes())
                            && if writes { it.writes } else { it.reads }
                    };
                    if ranges.as_ref().is_none_or(|ranges| ranges.iter().any(has)) {
                        all.insert((name, way, key, writes));
                    }
                }
            }
        }
        all
    }

    #[test]
    fn a_discarded_state_does_not_exempt_a_node_from_a_later_revocation_of_all_nodes() {
        let node = |name: &str| CertificateOwner { is_node: true, name: name.to_owned() };
        let revoking = |name, before_ms| {
            let mut state = ClusterMetadata::default();
            let revocation = Revocation { before_ms, until_ms: u64::MAX };
            Arc::make_mut(&mut state.enrollment.revocations).insert(node(name), revocation);
            state
        };
        let mut later = revoking(ALL_NODES, 7);
        later.carry_certificate_changes(&revoking("n1", 0));
        assert_eq!(revocation_of(&later.enrollment.revocations, &node("n1")).unwrap().before_ms, 7);
    }

    #[test]
    fn a_restored_state_knows_the_revoked_nodes_that_may_have_the_intermediate_ca_key() {
        let mut later = ClusterMetadata::default();
        Arc::make_mut(&mut later.signer_keys).revoked.insert(("n3".to_owned(), "ca".to_owned()));
        let mut restored = ClusterMetadata::default();
        restored.carry_revocations(&later);
        assert_eq!(restored.signer_keys, later.signer_keys);
    }

    #[test]
    fn a_deleted_user_is_listed_once_and_an_added_user_is_no_withdrawal() {
        let with_user = |user| {
            let mut state = ClusterMetadata::default();
            state.users.entry(ROOT.to_owned()).or_default().roles.insert(ROOT.to_owned());
            for (kind, name) in [(7, 0), (11, 0), (5, user), (9, user), (3, 0)] {
                state.apply_at(Levels::OWN.highest, &operation((kind, name, 0, 0, true)));
            }
            state
        };
        let expected = [Withdrawal::User(NAMES[0].to_owned())];
        assert_eq!(with_user(0).withdrawals_in(&with_user(1)), expected);
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(test_size(500, 5000)))]
        #[test]
        fn a_restored_state_allows_nothing_that_the_later_state_denies(
            steps in prop::collection::vec(
                (0..15_u8, 0..2_usize, 0..2_usize, 0..3_usize, any::<bool>()),
                2..40,
            )
        ) {
            let mut later = ClusterMetadata::default();
            later.users.entry(ROOT.to_owned()).or_default().roles.insert(ROOT.to_owned());
            let mut restored = later.clone();
            for (index, step) in steps.iter().enumerate() {
                if index == steps.len() / 2 {
                    restored = later.clone();
                }
                later.apply_at(Levels::OWN.highest, &operation(*step));
            }
            restored.carry_permissions(&later);
            prop_assert_eq!(&allowed(&restored) - &allowed(&later), BTreeSet::new());
            let mut same = later.clone();
            same.carry_permissions(&later);
            prop_assert_eq!(same, later);
        }
    }
}
