//! Which etcd user's permissions limit a client certificate.
//!
//! The ranges themselves are the permissions of ordinary users and roles. `quicraft client grant`
//! maintains a user and a role with the client's name, and records here that the client is
//! confined.
//!
//! # Invariants
//!
//! - Only [`AccessChange::Reset`] removes a record. A client that loses its last range, its role or
//!   its user therefore has access to no key, rather than to all keys.
//! - While authentication is enabled, only an administrator has access without a user.
//! - The records are empty below feature level [`CONFINEMENT`](crate::proto::level::CONFINEMENT),
//!   unless a restore has carried them forward.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::ClusterMetadata;
use crate::proto::command::Outcome;
use crate::proto::limits::{PERMISSIONS_MAX, ROLES_MAX, USERS_MAX};
use crate::proto::users::access::{AccessChange, ClientChange, Scope};
use crate::proto::users::{MetadataOp, Permission, ROOT, UsersRefusal};

/// The records of confined clients, by the name in their certificates.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Confinements {
    /// The clients that are always confined, each with its user.
    pub(super) confined: BTreeMap<String, String>,
    /// The users that have lost their last range while authentication was enabled. Only 0.1.4 reads
    /// this field, and would otherwise give their certificates access to all keys.
    pub(super) emptied: BTreeSet<String>,
    /// The auth revision at which each formerly confined client was last reset.
    pub(super) resets: BTreeMap<String, u64>,
}

impl Confinements {
    fn len(&self) -> usize {
        self.confined.len() + self.resets.len()
    }

    /// An upper bound on the memory that the records use.
    pub(crate) fn bytes(&self) -> u64 {
        ((self.len() + self.emptied.len()) * RECORD_BYTES) as u64
    }

    /// Whether any client is confined even while authentication is disabled.
    pub fn has_clients(&self) -> bool {
        !self.confined.is_empty()
    }

    /// Whether the client is confined even while authentication is disabled.
    pub fn contains(&self, client: &str) -> bool {
        self.confined.contains_key(client)
    }

    /// Whether the client was reset after this auth revision.
    pub fn was_reset_since(&self, client: &str, revision: u64) -> bool {
        self.resets.get(client).is_some_and(|reset| *reset > revision)
    }
}

impl ClusterMetadata {
    /// A number that increases whenever the permissions of any client may have changed. Unlike
    /// [`ClusterMetadata::revision`], which follows etcd, it also increases when authentication is
    /// enabled.
    pub fn version(&self) -> u64 {
        2 * self.revision + u64::from(self.has_auth)
    }

    /// Whether any client may be restricted to key ranges.
    pub fn has_restrictions(&self) -> bool {
        self.has_auth || self.confinements.has_clients()
    }

    /// The user to whose ranges the certificates of `client` are confined. The user need not exist.
    pub fn confining_user(&self, client: &str, scope: Scope) -> Option<&str> {
        let user = self.confinements.confined.get(client)?;
        (scope != Scope::Exempt && !self.is_root(user)).then_some(user)
    }

    /// Whether authentication limits the certificates of a client that is not confined to the
    /// permissions of the user with its name. The user need not exist.
    pub fn is_limited_by_user(&self, client: &str, scope: Scope) -> bool {
        let is_authenticated = self.has_auth && scope == Scope::Any;
        is_authenticated && !self.confinements.contains(client) && !self.is_root(client)
    }

    /// The ranges to which a client is limited, or `None` if its role applies to all keys.
    pub fn ranges_of_client(&self, client: &str, is_admin: bool) -> Option<Vec<Permission>> {
        let scope = if is_admin { Scope::Granted } else { Scope::Any };
        let own_user = self.is_limited_by_user(client, scope).then_some(client);
        Some(
            self.permissions_of(self.confining_user(client, scope).or(own_user)?)
                .cloned()
                .collect(),
        )
    }

    /// Whether 0.1.4 gives a client access to all keys on the native port, although its etcd user
    /// has no permissions.
    pub fn was_open_to(&self, client: &str) -> bool {
        self.is_limited_by_user(client, Scope::Any)
            && !self.has_ranges(client)
            && !self.confinements.emptied.contains(client)
    }

    /// Whether this is the user of a confined client, which is created without a password, and has
    /// none yet.
    pub fn awaits_password(&self, user: &str) -> bool {
        self.confinements.contains(user)
            && self.users.get(user).is_some_and(|it| it.password.is_none())
    }

    /// The users other than `name` that have the role `name`.
    pub fn others_with_role<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a str> {
        let holders = self.users.iter().filter(move |(_, user)| user.roles.contains(name));
        holders.map(|(user, _)| user.as_str()).filter(move |user| *user != name)
    }

    pub(super) fn has_ranges(&self, user: &str) -> bool {
        self.permissions_of(user).next().is_some()
    }

    /// Like [`ClusterMetadata::apply`], but also records the users that lose their last range.
    pub(super) fn apply_and_record(&mut self, op: &MetadataOp) -> Outcome {
        let mut affected: Vec<String> = match op {
            _ if !self.has_auth => Vec::new(),
            MetadataOp::DeleteUser { name: user } | MetadataOp::RevokeRole { user, .. } => {
                vec![user.clone()]
            }
            MetadataOp::DeleteRole { name: role } | MetadataOp::RevokePermission { role, .. } => {
                let holders = self.users.iter().filter(|(_, user)| user.roles.contains(role));
                holders.map(|(name, _)| name.clone()).collect()
            }
            _ => Vec::new(),
        };
        affected.retain(|user| self.has_ranges(user));
        let outcome = self.apply(op);
        self.record_emptied(affected);
        outcome
    }

    /// Adopts the users and roles that etcd has, with the same records as if this cluster had
    /// changed them.
    pub(crate) fn adopt_accounts(&mut self, etcd: ClusterMetadata) {
        let bound = self.users.keys().filter(|user| self.has_auth && self.has_ranges(user));
        let bound = bound.cloned().collect();
        (self.has_auth, self.revision) = (etcd.has_auth, etcd.revision);
        (self.users, self.roles) = (etcd.users, etcd.roles);
        self.record_emptied(bound);
    }

    /// Records which of these users, all of whom had ranges, have none left.
    fn record_emptied(&mut self, users: Vec<String>) {
        for user in users.into_iter().filter(|user| user.len() <= CLIENT_NAME_BYTES_MAX) {
            // A full table must not prevent a revocation.
            if !self.has_ranges(&user) && self.confinements.emptied.len() < USERS_MAX {
                Arc::make_mut(&mut self.confinements).emptied.insert(user);
            }
        }
    }

    /// Changes a client's ranges, either completely or not at all.
    pub(super) fn change_client(&mut self, client: &ClientChange) -> Result<(), UsersRefusal> {
        let ClientChange { name, change, .. } = client;
        if name == ROOT || client.names().any(|name| name.len() > CLIENT_NAME_BYTES_MAX) {
            return Err(UsersRefusal::Invalid);
        }

        let mut ranges = self.roles.get(name).cloned().unwrap_or_default();
        match change {
            AccessChange::Reset => {
                self.reset_client(client);
                return Ok(());
            }
            AccessChange::Grant(granted) => ranges.extend(granted.iter().cloned()),
            AccessChange::Deny(denied) => ranges = Permission::subtract(&ranges, denied),
        }
        let ranges = normalize(ranges, matches!(change, AccessChange::Deny(_)));
        if ranges.iter().any(|range| range.keys.range().is_empty()) {
            return Err(UsersRefusal::Invalid);
        }

        let records = &self.confinements;
        let is_recorded = records.contains(name) || records.resets.contains_key(name);
        if ranges.len() > PERMISSIONS_MAX
            || (self.users.len() >= USERS_MAX && !self.users.contains_key(name))
            || (self.roles.len() >= ROLES_MAX && !self.roles.contains_key(name))
            || (records.len() >= USERS_MAX && !is_recorded)
        {
            return Err(UsersRefusal::Full);
        }

        // All checks have passed. The ranges are stored as a role with the client's name.
        self.roles.insert(name.clone(), ranges);
        self.users.entry(name.clone()).or_default().roles.insert(name.clone());
        let records = Arc::make_mut(&mut self.confinements);
        records.resets.remove(name);
        records.confined.extend(client.names().map(|it| (it.clone(), name.clone())));

        if let AccessChange::Deny(denied) = change {
            // Otherwise, an unused join token would grant the ranges again.
            for pending in self.enrollment.grants.values_mut().filter(|it| it.name == *name) {
                if let AccessChange::Grant(ranges) = &mut Arc::make_mut(pending).change {
                    *ranges = normalize(Permission::subtract(ranges, denied), true);
                }
            }
        }
        Ok(())
    }

    /// Takes the granted ranges from a revoked client, which stays confined, so that the next
    /// client with its name does not inherit them.
    pub(super) fn end_grants(&mut self, name: &str) {
        if !self.confinements.contains(name) {
            return;
        }
        let has_changed = if self.others_with_role(name).next().is_some() {
            self.users.get_mut(name).is_some_and(|user| user.roles.remove(name))
        } else {
            self.roles.get_mut(name).is_some_and(|ranges| !std::mem::take(ranges).is_empty())
        };
        self.revision += u64::from(has_changed);
    }

    /// Removes a client's records, and the role and the user that `change_client` maintains.
    fn reset_client(&mut self, client: &ClientChange) {
        let name = &client.name;
        let records = Arc::make_mut(&mut self.confinements);
        records.emptied.remove(name);
        if !records.contains(name) {
            return;
        }
        records.confined.retain(|_, user| user != name);
        records.resets.insert(name.clone(), self.revision + 1);
        if self.others_with_role(name).next().is_none() {
            self.roles.remove(name);
        }
        let Some(user) = self.users.get_mut(name) else { return };
        user.roles.remove(name);
        if user.roles.is_empty() && user.password.is_none() {
            self.users.remove(name);
        }
    }
}

/// Sorts a role's permissions. Of those on the same range the last one is kept, as in etcd, unless
/// they are to be merged.
pub(super) fn normalize(ranges: Vec<Permission>, merges: bool) -> Vec<Permission> {
    let mut all = BTreeMap::new();
    for Permission { reads, writes, keys } in ranges {
        let known: &mut (bool, bool) = all.entry(keys).or_default();
        *known = (reads || (merges && known.0), writes || (merges && known.1));
    }
    all.into_iter().map(|(keys, (reads, writes))| Permission { reads, writes, keys }).collect()
}

/// No certificate has a longer name.
const CLIENT_NAME_BYTES_MAX: usize = 32;
/// The memory of one record: two names and their share of a tree node.
const RECORD_BYTES: usize = 192;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proto::level::{CLIENT_PASSWORDS, FLOOR};
    use crate::proto::users::Secret;

    fn change(change: AccessChange) -> MetadataOp {
        let external = Some("app--0123456789ab".to_owned());
        MetadataOp::ChangeClient(Box::new(ClientChange {
            name: "app".to_owned(),
            external,
            change,
        }))
    }

    fn apply_all(metadata: &mut ClusterMetadata, ops: impl IntoIterator<Item = MetadataOp>) {
        for op in ops {
            assert_eq!(metadata.apply_and_record(&op), Outcome::Done, "{op:?}");
        }
    }

    fn prefix() -> Permission {
        Permission::of_prefix(b"app/", true, true)
    }

    /// The ways in which `etcdctl` takes the only range from the user `app`.
    fn removals() -> [MetadataOp; 4] {
        let app = || "app".to_owned();
        [
            MetadataOp::RevokePermission { role: app(), keys: prefix().keys },
            MetadataOp::RevokeRole { user: app(), role: app() },
            MetadataOp::DeleteRole { name: app() },
            MetadataOp::DeleteUser { name: app() },
        ]
    }

    #[test]
    fn only_a_reset_ends_a_confinement() {
        for removal in removals().into_iter().chain([change(AccessChange::Deny(vec![prefix()]))]) {
            let mut metadata = ClusterMetadata::default();
            apply_all(&mut metadata, [change(AccessChange::Grant(vec![prefix()]))]);
            assert_eq!(metadata.ranges_of_client("app--0123456789ab", true), Some(vec![prefix()]));
            let granted = metadata.revision;
            apply_all(&mut metadata, [removal.clone()]);
            assert_eq!(metadata.ranges_of_client("app", true), Some(Vec::new()), "{removal:?}");
            apply_all(&mut metadata, [change(AccessChange::Reset)]);
            assert!(
                !metadata.has_restrictions()
                    && metadata.users.is_empty()
                    && metadata.roles.is_empty()
            );
            assert!(metadata.confinements.was_reset_since("app", granted));
            assert!(!metadata.confinements.was_reset_since("app", metadata.revision));
        }
    }

    #[test]
    fn an_etcd_user_binds_its_certificate_only_while_authentication_is_enabled() {
        let (app, root) = (|| "app".to_owned(), || ROOT.to_owned());
        for removal in removals() {
            let mut metadata = ClusterMetadata::default();
            let setup = [
                MetadataOp::AddUser { name: root(), password: None },
                MetadataOp::GrantRole { user: root(), role: root() },
                MetadataOp::AddUser { name: "idle".to_owned(), password: None },
                MetadataOp::AddUser { name: app(), password: None },
                MetadataOp::AddRole { name: app() },
                MetadataOp::GrantPermission { role: app(), permission: prefix() },
                MetadataOp::GrantRole { user: app(), role: app() },
            ];
            apply_all(&mut metadata, setup);
            assert_eq!(metadata.ranges_of_client("app", false), None);
            let disabled = metadata.version();
            apply_all(&mut metadata, [MetadataOp::Enable]);
            assert!(metadata.version() > disabled);
            assert_eq!(metadata.ranges_of_client("app", false), Some(vec![prefix()]));
            for (name, is_admin) in [("app", true), (ROOT, false)] {
                assert_eq!(metadata.ranges_of_client(name, is_admin), None, "{name}");
            }
            for name in ["idle", "other"] {
                assert_eq!(metadata.ranges_of_client(name, false), Some(Vec::new()), "{name}");
            }
            apply_all(&mut metadata, [removal.clone()]);
            assert_eq!(metadata.ranges_of_client("app", false), Some(Vec::new()), "{removal:?}");
            apply_all(&mut metadata, [MetadataOp::Disable]);
            assert_eq!(metadata.ranges_of_client("app", false), None);
        }
    }

    #[test]
    fn the_user_of_a_confined_client_can_be_given_a_password_since_its_level() {
        let password = Secret("hash".to_owned());
        let set = MetadataOp::ChangePassword { name: "app".to_owned(), password: password.clone() };
        for (level, expected) in [(FLOOR, None), (CLIENT_PASSWORDS, Some(password))] {
            let mut metadata = ClusterMetadata::default();
            apply_all(&mut metadata, [change(AccessChange::Grant(vec![prefix()]))]);
            assert_eq!(metadata.apply_at(level, &set), Outcome::Done);
            assert_eq!(metadata.users["app"].password, expected);
        }
    }

    #[test]
    fn a_rejected_change_leaves_nothing_behind() {
        let mut metadata = ClusterMetadata::default();
        let numbered = |n: usize| Permission::of_prefix(n.to_string().as_bytes(), true, true);
        let many = change(AccessChange::Grant((0..=PERMISSIONS_MAX).map(numbered).collect()));
        assert_eq!(metadata.apply(&many), Outcome::UsersRefused(UsersRefusal::Full));
        assert_eq!(metadata, ClusterMetadata::default());
    }
}
