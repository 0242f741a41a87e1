//! The leader's authorization of client requests against its own log.
//!
//! The node that receives a request checks it against its local state, which may be stale. The
//! leader therefore checks again everything that the log can withdraw: the client's certificate,
//! its key ranges, and the permissions of its etcd user. Applying an entry never authorizes.
//!
//! # Invariants
//!
//! - No write by a client follows the revocation of its certificate in the log.
//! - A *restriction* is an entry that may withdraw access. It takes effect when it is appended, not
//!   when it is applied. In between, the affected clients get `Busy`, because the entry may still
//!   be discarded or fail.
//! - A new leader first reads the entries that it has not applied, to find their restrictions.

pub(super) mod leases;

use std::collections::BTreeMap;
use std::sync::Arc;

use self::leases::{LeaseAccess, attachments};
use super::Node;
use crate::auth::{self, Access, Permissions, Verb};
use crate::pki::Role;
use crate::proto::client::{Denial, Refusal};
use crate::proto::command::{Command, Op, Principal, decode_entry};
use crate::proto::lease::LeaseId;
use crate::proto::users::access::Scope;
use crate::proto::users::{CertificateOwner, Login, MetadataOp, revocation_of};
use crate::raft::{EntryKind, Index, RoleKind, Term};
use crate::store::ClusterMetadata;
use crate::wal::Batch;

/// The authenticated sender of a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClientIdentity {
    /// The principal that owns the client's log entries and sessions.
    pub principal: Principal,
    /// The identity URI, which contains the name and the role.
    pub uri: Arc<str>,
    /// The client's role; `None` for a node.
    pub role: Option<Role>,
    /// The name under which the client's certificates are revoked.
    pub owner: CertificateOwner,
    /// The earliest time at which the client's certificate may have been issued, in Unix
    /// milliseconds; `None` without a certificate, as for a node's own writes.
    pub issued_ms: Option<u64>,
    pub login: Login,
    pub origin: Origin,
}

/// How a request reached this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Origin {
    /// From the client itself.
    Direct,
    /// From a follower.
    Forwarded,
}

impl ClientIdentity {
    /// A client without a certificate or an etcd user, whose access cannot be withdrawn.
    pub fn unrestricted(principal: Principal) -> Arc<ClientIdentity> {
        Arc::new(ClientIdentity {
            principal,
            uri: "".into(),
            role: None,
            owner: CertificateOwner { is_node: false, name: String::new() },
            issued_ms: None,
            login: Login::Exempt,
            origin: Origin::Direct,
        })
    }

    /// What limits the client's certificate.
    pub fn scope(&self) -> Scope {
        match self.login {
            _ if self.owner.is_node => Scope::Exempt,
            Login::Exempt if self.issued_ms.is_none() => Scope::Exempt,
            Login::Exempt if !self.is_admin() => Scope::Any,
            Login::Exempt | Login::Anonymous | Login::User { .. } => Scope::Granted,
        }
    }

    fn is_admin(&self) -> bool {
        self.role == Some(Role::Admin)
    }

    /// Whether the client's certificate has been revoked.
    pub fn is_revoked(&self, metadata: &ClusterMetadata) -> bool {
        let revocation = revocation_of(&metadata.enrollment.revocations, &self.owner);
        revocation.is_some_and(|revocation| self.is_revoked_by(revocation.before_ms))
    }

    fn is_revoked_by(&self, before_ms: u64) -> bool {
        self.issued_ms.is_some_and(|issued_ms| issued_ms < before_ms)
    }
}

/// A log entry that may withdraw access.
#[derive(Debug)]
enum Restriction {
    Certificates {
        owner: CertificateOwner,
        before_ms: u64,
    },
    /// etcd authentication is enabled.
    Authentication,
    /// An etcd user may lose a permission or its auth tokens.
    Permissions,
    /// The clients with these names may become confined, or lose a range.
    Confinement(Vec<String>),
}

impl Restriction {
    fn of(command: &Command<'_>) -> Option<Restriction> {
        let (Command::Write { op: Op::Users(op), .. }
        | Command::WriteOnce { op: Op::Users(op), .. }) = command
        else {
            return None;
        };

        match op {
            MetadataOp::RevokeCertificates { owner, revocation } => {
                let before_ms = revocation.before_ms;
                Some(Restriction::Certificates { owner: owner.clone(), before_ms })
            }
            MetadataOp::Enable | MetadataOp::InitializeRoot { .. } => {
                Some(Restriction::Authentication)
            }
            // Granting a permission replaces any other on the same range.
            MetadataOp::DeleteUser { .. }
            | MetadataOp::ChangePassword { .. }
            | MetadataOp::RevokeRole { .. }
            | MetadataOp::DeleteRole { .. }
            | MetadataOp::GrantPermission { .. }
            | MetadataOp::RevokePermission { .. } => Some(Restriction::Permissions),
            MetadataOp::ChangeClient(change) => {
                Some(Restriction::Confinement(change.names().cloned().collect()))
            }
            // A join token may have ranges.
            MetadataOp::Admit { joiner, .. } => {
                Some(Restriction::Confinement(vec![joiner.name.clone()]))
            }
            MetadataOp::Disable
            | MetadataOp::AddUser { .. }
            | MetadataOp::AddRole { .. }
            | MetadataOp::GrantRole { .. }
            | MetadataOp::RecordCertificates { .. }
            | MetadataOp::SetAlarm { .. }
            | MetadataOp::AddToken { .. }
            | MetadataOp::SetEtcdIds(_)
            | MetadataOp::RecordSignerKey { .. }
            | MetadataOp::SetUrl { .. }
            | MetadataOp::Audit(_)
            | MetadataOp::SetBackupSchedule(_)
            | MetadataOp::CreateJoinToken { .. }
            | MetadataOp::CreateJoinTokenBy { .. }
            | MetadataOp::RevokeJoinToken { .. }
            | MetadataOp::CreateConfinedToken { .. }
            | MetadataOp::RecordChains { .. }
            | MetadataOp::SetAuthorities(_) => None,
        }
    }

    fn affects(&self, client: &ClientIdentity, metadata: &ClusterMetadata) -> bool {
        let name = &client.owner.name;
        let has_user = || client.scope() == Scope::Any && metadata.users.contains_key(name);
        match self {
            Restriction::Certificates { owner, before_ms } => {
                *owner == client.owner && client.is_revoked_by(*before_ms)
            }
            Restriction::Authentication => {
                client.login != Login::Exempt || client.scope() == Scope::Any
            }
            Restriction::Permissions => {
                matches!(client.login, Login::User { .. })
                    || (metadata.has_auth && has_user())
                    || (client.scope() != Scope::Exempt && metadata.confinements.contains(name))
            }
            Restriction::Confinement(names) => {
                (client.scope() != Scope::Exempt && names.contains(name))
                    || matches!(&client.login, Login::User { name, .. } if names.contains(name))
            }
        }
    }
}

/// The restrictions in a leader's log that are not applied yet.
#[derive(Debug, Default)]
pub(super) struct Restrictions {
    /// The term of leadership that the other fields describe.
    term: Term,
    /// Each restriction with an index at or after its entry; `None` until it has been proposed.
    pending: Vec<(Option<Index>, Restriction)>,
    /// The log has been searched for restrictions up to this index.
    searched: Index,
    /// The last entry that must be searched. Later ones were recorded when they were proposed.
    inherited: Index,
    /// The keys that the unapplied entries may attach to leases, with indexes as in `pending`.
    attachments: Vec<(Option<Index>, LeaseId, Vec<u8>)>,
    cache: PermissionCache,
}

/// Effective permissions, computed once per version of the users.
#[derive(Debug, Default)]
struct PermissionCache {
    version: u64,
    by_user: BTreeMap<String, Arc<Permissions>>,
    /// The limits of the previous request's certificate. A client's requests arrive in batches.
    previous: Option<(Principal, Scope, Option<auth::Privileges>)>,
}

impl PermissionCache {
    fn refresh(&mut self, metadata: &ClusterMetadata) {
        if self.version != metadata.version() || self.by_user.len() >= CACHED_USERS_MAX {
            *self = PermissionCache { version: metadata.version(), ..PermissionCache::default() };
        }
    }

    fn of_user(&mut self, metadata: &ClusterMetadata, name: &str) -> Arc<Permissions> {
        self.refresh(metadata);
        if let Some(known) = self.by_user.get(name) {
            return Arc::clone(known);
        }
        let permissions = Arc::new(permissions_of(metadata, name));
        self.by_user.insert(name.to_owned(), Arc::clone(&permissions));
        permissions
    }

    /// The prefixes or the user that limit the client's certificate, whose role has been checked.
    fn of_certificate(
        &mut self,
        metadata: &ClusterMetadata,
        client: &ClientIdentity,
    ) -> Option<auth::Privileges> {
        if !metadata.has_restrictions() {
            return None;
        }
        self.refresh(metadata);
        let scope = client.scope();
        if let Some((principal, known_scope, known)) = &self.previous
            && (*principal, *known_scope) == (client.principal, scope)
        {
            return known.clone();
        }
        let name = &client.owner.name;
        let confinement = metadata.confining_user(name, scope).map(|it| self.of_user(metadata, it));
        let user = metadata.is_limited_by_user(name, scope).then(|| self.of_user(metadata, name));
        let found = limits(user, confinement);
        self.previous = Some((client.principal, scope, found.clone()));
        found
    }
}

impl Restrictions {
    /// Records a command that is about to be proposed.
    pub(super) fn record(&mut self, command: &Command<'_>, metadata: &ClusterMetadata) {
        // Otherwise, the command is applied before any client can be restricted.
        if metadata.has_restrictions() || !self.pending.is_empty() {
            self.record_attachments(None, command);
        }
        self.pending.extend(Restriction::of(command).map(|restriction| (None, restriction)));
    }

    fn record_attachments(&mut self, index: Option<Index>, command: &Command<'_>) {
        if let Command::Write { op, .. } | Command::WriteOnce { op, .. } = command {
            self.attachments.extend(attachments(op).map(|(id, key)| (index, id, key.to_vec())));
            if let Op::GrantLease { id, .. } = op {
                self.attachments.push((index, *id, Vec::new()));
            }
        }
    }

    /// The keys that the unapplied entries may attach to leases. An empty key stands for a grant.
    pub(super) fn attachments(&self) -> impl Iterator<Item = (LeaseId, &[u8])> {
        self.attachments.iter().map(|(_, id, key)| (*id, &key[..]))
    }

    /// Notes that the recorded commands were rejected, or appended at or before `last_index`.
    pub(super) fn proposed(&mut self, last_index: Index) {
        for (index, _) in self.pending.iter_mut().filter(|(index, _)| index.is_none()) {
            *index = Some(last_index);
        }
        for (index, ..) in self.attachments.iter_mut().rev().take_while(|it| it.0.is_none()) {
            *index = Some(last_index);
        }
    }
}

impl Node {
    /// Forgets the restrictions that have been applied. A new leader also searches a bounded number
    /// of the entries that it has not applied.
    pub(super) fn update_restrictions(&mut self) {
        let term = self.term();
        let applied = self.store.applied_index();
        let known = &mut self.restrictions;
        known.pending.retain(|(index, _)| *index > Some(applied));
        known.attachments.retain(|(index, ..)| *index > Some(applied));
        if self.raft.role() != RoleKind::Leader {
            return;
        }
        if known.term != term {
            let inherited = self.raft.last_index();
            *known = Restrictions { term, inherited, ..Restrictions::default() };
        }
        known.searched = known.searched.max(applied);
        if known.searched >= known.inherited {
            return;
        }
        // If the entries cannot be read, clients get `Busy` until applying them stops the node.
        let read = self.log.read(known.searched.next(), known.inherited, SEARCH_BYTES_MAX);
        for (entry, body) in read.unwrap_or_default().iter().flat_map(Batch::borrowed) {
            if entry.kind == EntryKind::Command
                && let Ok((_, command)) = decode_entry(body)
            {
                known.pending.extend(Restriction::of(&command).map(|it| (Some(entry.index), it)));
                known.record_attachments(Some(entry.index), &command);
            }
            known.searched = entry.index;
        }
    }

    /// Checks that the client still has access. `accesses` is called only for a client with key
    /// ranges. A node that is not the leader considers only the applied revocations.
    ///
    /// # Errors
    /// [`Refusal::Denied`] if the client's access was withdrawn, and `Busy` if it may have been.
    pub(super) fn authorize<'a>(
        &mut self,
        client: &ClientIdentity,
        accesses: impl Fn() -> Vec<Access<'a>>,
    ) -> Result<(), Refusal> {
        let metadata = self.store.metadata();
        if client.is_revoked(metadata) {
            return Err(Denial::Revoked.into());
        }
        if self.raft.role() != RoleKind::Leader {
            return Ok(());
        }
        let known = &self.restrictions;
        let is_complete = known.term == self.term() && known.searched >= known.inherited;
        if !is_complete || known.pending.iter().any(|(_, it)| it.affects(client, metadata)) {
            return Err(Refusal::BUSY);
        }
        if let Some(privileges) = self.restrictions.cache.of_certificate(metadata, client) {
            auth::authorize(&privileges, &accesses())?;
        }
        if metadata.has_auth { authorize_login(metadata, &client.login, accesses) } else { Ok(()) }
    }

    /// Authorizes an action outside the log: the client must not be revoked, and an administrator
    /// must not be confined.
    ///
    /// # Errors
    /// As [`Node::authorize`].
    pub(super) fn confirm_access(&mut self, client: &ClientIdentity) -> Result<(), Refusal> {
        let manages = client.is_admin().then_some(Access::all(Verb::Manage));
        self.authorize(client, || manages.into_iter().collect())
    }

    /// The key ranges of the client and of its etcd user, or `None` if neither is restricted. The
    /// role in the certificate has been checked already.
    pub(super) fn lease_access(&mut self, client: &ClientIdentity) -> Option<LeaseAccess> {
        let metadata = self.store.metadata();
        if !metadata.has_restrictions() || self.raft.role() != RoleKind::Leader {
            return None;
        }
        let cache = &mut self.restrictions.cache;
        let certificate = cache.of_certificate(metadata, client).unwrap_or(auth::Privileges::ADMIN);
        let user = match &client.login {
            Login::User { name, .. } if metadata.has_auth => Some(cache.of_user(metadata, name)),
            Login::User { .. } | Login::Anonymous | Login::Exempt => certificate.user,
        };
        let ranges = limits(user.filter(|it| !it.is_root()), certificate.confinement)?;
        Some(LeaseAccess { client: client.principal, ranges })
    }
}

/// The privileges of a role that allows everything within these limits; `None` if there are none.
fn limits(
    user: Option<Arc<Permissions>>,
    confinement: Option<Arc<Permissions>>,
) -> Option<auth::Privileges> {
    let is_limited = user.is_some() || confinement.is_some();
    is_limited.then_some(auth::Privileges { user, confinement, ..auth::Privileges::ADMIN })
}

/// Authorizes an etcd user again if the users or roles have changed since the request arrived.
fn authorize_login<'a>(
    metadata: &ClusterMetadata,
    login: &Login,
    accesses: impl FnOnce() -> Vec<Access<'a>>,
) -> Result<(), Refusal> {
    let (name, token) = match login {
        Login::Exempt => return Ok(()),
        Login::Anonymous => return Err(Denial::Unauthenticated.into()),
        Login::User { auth_revision, .. } if *auth_revision == metadata.revision => return Ok(()),
        // The follower has applied a change before the leader.
        Login::User { auth_revision, .. } if *auth_revision > metadata.revision => {
            return Err(Refusal::BUSY);
        }
        Login::User { name, token, .. } => (name, token),
    };
    if token.is_some_and(|token| metadata.user_of(&token) != Some(&**name)) {
        return Err(Denial::Unauthenticated.into());
    }
    // The role in the certificate cannot change, and has been checked already.
    let user = Some(Arc::new(permissions_of(metadata, name)));
    let privileges = auth::Privileges { user, ..auth::Privileges::ADMIN };
    auth::authorize(&privileges, &accesses()).map_err(Refusal::from)
}

/// The effective permissions of an etcd user.
pub fn permissions_of(metadata: &ClusterMetadata, name: &str) -> Permissions {
    if metadata.is_root(name) {
        Permissions::root()
    } else {
        Permissions::of(metadata.permissions_of(name).collect::<Vec<_>>().into_iter())
    }
}

/// Approximate maximum number of bytes that a new leader searches per event-loop iteration.
const SEARCH_BYTES_MAX: usize = 8 << 20;
/// The number of users at which the leader clears its cache of their permissions.
const CACHED_USERS_MAX: usize = 4096;
