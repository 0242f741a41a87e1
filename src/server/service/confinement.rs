//! The key ranges to which a connection's certificate is limited, as far as this node knows.
//!
//! A connection outlives changes to its client's ranges, so each request compares the version of
//! the users with the one for which the ranges were computed. For a client that is not limited,
//! that takes two atomic loads and no lock.
//!
//! A certificate that was issued to a confined client says so. A node that has not applied the
//! confinement yet therefore gives it no access to keys, instead of access to all of them.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use crate::auth::Permissions;
use crate::lock::Mutex;
use crate::node::permissions_of;
use crate::proto::users::access::Scope;
use crate::store::ClusterMetadata;

/// The newest users and roles that this node has applied.
#[derive(Default)]
pub(crate) struct AccessRules {
    /// [`ClusterMetadata::version`] of `users`, or 0 before the first update.
    version: AtomicU64,
    metadata: Mutex<Arc<ClusterMetadata>>,
    is_leader: AtomicBool,
}

impl AccessRules {
    /// Adopts these users if their permissions are newer, and returns whether they were.
    pub(crate) fn update(&self, metadata: &Arc<ClusterMetadata>) -> bool {
        let is_newer = || metadata.version() > self.version.load(Ordering::Acquire);
        if !is_newer() {
            return false;
        }
        let mut known = self.metadata.lock();
        if is_newer() {
            *known = Arc::clone(metadata);
            self.version.store(metadata.version(), Ordering::Release);
        }
        true
    }

    /// The users, if they have changed since `version`.
    pub(super) fn newer_than(&self, version: u64) -> Option<Arc<ClusterMetadata>> {
        (self.version.load(Ordering::Acquire) > version).then(|| Arc::clone(&self.metadata.lock()))
    }

    pub(crate) fn set_leader(&self, is_leader: bool) {
        self.is_leader.store(is_leader, Ordering::Relaxed);
    }

    /// Whether a confinement that this node does not know may exist elsewhere.
    pub(super) fn may_be_stale(&self) -> bool {
        !self.is_leader.load(Ordering::Relaxed)
    }
}

/// The keys that a certificate may access.
#[derive(Clone)]
pub(super) enum Ranges {
    All,
    /// The prefixes of a confined client.
    Confined(Arc<Permissions>),
    /// The permissions of the etcd user with the certificate's name.
    User(Arc<Permissions>),
    /// The certificate says that it is confined, but this node has no record of that.
    Unknown,
}

/// Where the [`Ranges`] of a certificate come from.
pub(crate) enum RangeSource<'a> {
    Unconfined,
    /// See [`Ranges::Confined`]. The prefixes are the permissions of this etcd user.
    Confined(&'a str),
    /// See [`Ranges::User`].
    User(&'a str),
    /// See [`Ranges::Unknown`].
    Unknown,
}

impl<'a> RangeSource<'a> {
    /// `confined_at` is the auth revision in the certificate, if it has one.
    pub(crate) fn of(
        metadata: &'a ClusterMetadata,
        client: &'a str,
        scope: Scope,
        confined_at: Option<u64>,
    ) -> RangeSource<'a> {
        let is_lifted = |revision| metadata.confinements.was_reset_since(client, revision);
        match metadata.confining_user(client, scope) {
            Some(user) => RangeSource::Confined(user),
            // The client's user has the root role.
            None if metadata.confinements.contains(client) => RangeSource::Unconfined,
            None if !confined_at.is_none_or(is_lifted) => RangeSource::Unknown,
            None if metadata.is_limited_by_user(client, scope) => RangeSource::User(client),
            None => RangeSource::Unconfined,
        }
    }
}

/// The cached [`Ranges`] of one certificate.
pub(super) struct Confinement {
    pub(super) rules: Arc<AccessRules>,
    client: String,
    scope: Scope,
    /// The auth revision in the certificate, if it was issued to a confined client.
    confined_at: Option<u64>,
    /// A version of the rules at which the ranges are [`Ranges::All`].
    unconfined_version: AtomicU64,
    cached: Mutex<Option<(u64, Ranges)>>,
}

impl Confinement {
    pub(super) fn new(
        rules: &Arc<AccessRules>,
        client: &str,
        scope: Scope,
        confined_at: Option<u64>,
    ) -> Arc<Confinement> {
        Arc::new(Confinement {
            rules: Arc::clone(rules),
            client: client.to_owned(),
            scope,
            confined_at,
            unconfined_version: AtomicU64::new(u64::MAX),
            cached: Mutex::default(),
        })
    }

    /// The confinement of the same certificate in another scope.
    pub(super) fn in_scope(self: &Arc<Self>, scope: Scope) -> Arc<Confinement> {
        if scope == self.scope {
            return Arc::clone(self);
        }
        Confinement::new(&self.rules, &self.client, scope, self.confined_at)
    }

    #[inline]
    pub(super) fn ranges(&self) -> Ranges {
        let version = self.rules.version.load(Ordering::Acquire);
        if self.unconfined_version.load(Ordering::Relaxed) == version {
            Ranges::All
        } else {
            self.ranges_at(version)
        }
    }

    fn ranges_at(&self, version: u64) -> Ranges {
        let mut cached = self.cached.lock();
        if let Some((_, ranges)) = cached.as_ref().filter(|(known, _)| *known >= version) {
            return ranges.clone();
        }
        let metadata = Arc::clone(&self.rules.metadata.lock());
        let of_user = |user| Arc::new(permissions_of(&metadata, user));
        let ranges = match RangeSource::of(&metadata, &self.client, self.scope, self.confined_at) {
            RangeSource::Unconfined => Ranges::All,
            RangeSource::Confined(user) => Ranges::Confined(of_user(user)),
            RangeSource::User(user) => Ranges::User(of_user(user)),
            RangeSource::Unknown => Ranges::Unknown,
        };
        if matches!(ranges, Ranges::All) {
            self.unconfined_version.store(version, Ordering::Relaxed);
        }
        *cached = Some((version, ranges.clone()));
        ranges
    }
}
