//! Decides whether the login of a connection through the etcd port is still valid.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use super::confinement::AccessRules;
use crate::auth::{Access, Permissions, Verb};
use crate::node::permissions_of;
use crate::proto::users::Secret;
use crate::store::ClusterMetadata;

/// The state on which a connection's login depends.
pub(super) struct ConnectionLogin {
    /// `None` while authentication is disabled.
    pub(super) user: Option<User>,
    /// The latest version of the users at which the login is known to be valid.
    pub(super) valid_version: AtomicU64,
    /// False while the password may have been changed on other members. Only the status can be
    /// read then, which operators need most when there is no quorum.
    pub(super) is_confirmed: AtomicBool,
}

#[derive(PartialEq)]
pub(super) struct User {
    pub(super) name: String,
    password: Option<Secret>,
    pub(super) permissions: Arc<Permissions>,
}

impl User {
    pub(super) fn of(metadata: &ClusterMetadata, name: &str) -> User {
        let password = metadata.users.get(name).and_then(|user| user.password.clone());
        User {
            name: name.to_owned(),
            password,
            permissions: Arc::new(permissions_of(metadata, name)),
        }
    }
}

impl ConnectionLogin {
    /// Whether the connection's permissions can be relied on for these accesses.
    pub(super) fn covers(&self, rules: &AccessRules, accesses: &[Access<'_>]) -> bool {
        let is_status = |access: &Access<'_>| matches!(access.verb, Verb::Status | Verb::Monitor);
        (self.is_confirmed.load(Ordering::Acquire) || accesses.iter().all(is_status))
            && self.is_valid(rules)
    }

    pub(super) fn is_valid(&self, rules: &AccessRules) -> bool {
        let Some(metadata) = rules.newer_than(self.valid_version.load(Ordering::Acquire)) else {
            return true;
        };
        let is_valid = metadata.has_auth == self.user.is_some()
            && self.user.as_ref().is_none_or(|user| *user == User::of(&metadata, &user.name));
        if is_valid {
            self.valid_version.fetch_max(metadata.version(), Ordering::AcqRel);
        }
        is_valid
    }
}
