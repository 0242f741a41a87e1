//! The sender of a request, and the batch that its authorized requests are added to.
//!
//! A request is added to a batch only if its caller has the required permissions. The leader
//! then checks that the log has not withdrawn them.

use std::sync::Arc;
use std::sync::atomic::Ordering::Acquire;

use bytes::Bytes;

use super::confinement::{AccessRules, Confinement, Ranges};
use super::login_state::ConnectionLogin;
use crate::auth::{self, Access, Permissions, Verb, accesses, authorize};
use crate::compression::Compressor;
use crate::node::{ClientIdentity, Origin, ReadView, Request, RequestBody, Responder};
use crate::pki::{Certificate, Identity, IdentityKind, Role};
use crate::proto::author::ANONYMOUS;
use crate::proto::client::{Denial, Refusal};
use crate::proto::command::{Command, Op, Principal};
use crate::proto::lease::LeaseRequest;
use crate::proto::peer::USER_SESSIONS;
use crate::proto::users::Login;
use crate::quic::Meter;
use crate::server::{Account, Accounts, Auditor, ClientLoad, Remote};

/// An authenticated client or node.
#[derive(Clone)]
pub struct Caller {
    pub identity: Identity,
    /// The presented certificate, if the connection supports certificate renewal.
    pub certificate: Option<Certificate>,
    /// The etcd user that the client's certificate identifies.
    pub certificate_user: Option<Arc<str>>,
    /// The common name in a certificate of an external CA, which audit records show as the client.
    pub common_name: Option<Arc<str>>,
    /// The account that tracks the caller's resource usage.
    pub account: Arc<Account>,
    /// The memory of the watches on the caller's connection, if it uses the etcd API.
    pub watch_memory: Option<Arc<Meter>>,
    /// The counters to which frontends add the caller's requests and bytes.
    pub load: Arc<ClientLoad>,
    /// Where the requests come from; `None` for internal and forwarded ones, which are not audited.
    pub(super) source: Option<(Arc<Auditor>, Remote)>,
    /// What the leader needs to authorize the caller's requests.
    client: Arc<ClientIdentity>,
    pub(super) privileges: auth::Privileges,
    /// Set for a native connection through the etcd port.
    pub(super) login: Option<Arc<ConnectionLogin>>,
    confinement: Arc<Confinement>,
}

/// How a [`Caller`] was authenticated.
pub(crate) struct Authentication {
    /// See [`ClientIdentity::issued_ms`].
    pub(crate) issued_ms: Option<u64>,
    pub(crate) login: Login,
    pub(crate) origin: Origin,
    /// The auth revision in the certificate, if it was issued to a confined client.
    pub(crate) confined_at: Option<u64>,
}

impl Authentication {
    /// A caller without a certificate, which cannot be revoked.
    pub(crate) const NONE: Authentication = Authentication {
        issued_ms: None,
        login: Login::Exempt,
        origin: Origin::Direct,
        confined_at: None,
    };
}

impl Caller {
    /// The meter for requests that wait on a stream, possibly for as long as the client stalls.
    pub(crate) fn stream_memory(&self) -> &Arc<Meter> {
        self.watch_memory.as_ref().unwrap_or(&self.account.deferred)
    }

    pub(crate) fn new(
        identity: Identity,
        how: Authentication,
        accounts: &Accounts,
        rules: &Arc<AccessRules>,
    ) -> Caller {
        let privileges = match &identity.who {
            IdentityKind::Node { .. } => auth::Privileges::NODE,
            IdentityKind::Client { role: Role::Admin, .. } => auth::Privileges::ADMIN,
            IdentityKind::Client { role: Role::ReadWrite, .. } => auth::Privileges::READ_WRITE,
            IdentityKind::Client { role: Role::ReadOnly, .. } => auth::Privileges::READ_ONLY,
            IdentityKind::Client { role: Role::Backup, .. } => auth::Privileges::BACKUP,
        };
        let role = match identity.who {
            IdentityKind::Node { .. } => None,
            IdentityKind::Client { role, .. } => Some(role),
        };
        let uri: Arc<str> = identity.to_string().into();
        let account = accounts.of(&uri);
        let load = accounts.loads.of(identity.name(), None);
        let Authentication { issued_ms, login, origin, confined_at } = how;
        let client = Arc::new(ClientIdentity {
            principal: identity.principal(),
            uri,
            role,
            owner: identity.owner(),
            issued_ms,
            login,
            origin,
        });
        Caller {
            confinement: Confinement::new(rules, identity.name(), client.scope(), confined_at),
            identity,
            certificate: None,
            certificate_user: None,
            common_name: None,
            source: None,
            login: None,
            account,
            watch_memory: None,
            load,
            client,
            privileges,
        }
    }

    /// Separates the sessions of the caller's etcd user from other users' sessions.
    pub(super) fn with_user_sessions(self) -> Caller {
        let Login::User { name, .. } = &self.client.login else { return self };
        let principal = self.identity.principal_of_user(name);
        let uri = format!("{}{USER_SESSIONS}", self.identity).into();
        let client = Arc::new(ClientIdentity { principal, uri, ..(*self.client).clone() });
        Caller { client, ..self }
    }

    /// The caller's etcd user, or else the name in its certificate.
    pub fn display_name(&self) -> &str {
        let user =
            if let Login::User { name, .. } = &self.client.login { Some(&**name) } else { None };
        user.or(self.common_name.as_deref()).unwrap_or(self.identity.name())
    }

    /// Whether the caller's connection has presented a verified certificate.
    pub fn has_certificate(&self) -> bool {
        self.client.issued_ms.is_some() || self.identity.name() != ANONYMOUS
    }

    /// Whether this is a native client that has connected through the etcd port.
    pub fn uses_etcd_port(&self) -> bool {
        self.login.is_some()
    }

    /// Checks that a caller that may read the status may also read a node's settings and metrics.
    ///
    /// # Errors
    /// If it has neither a certificate nor an etcd user, or its password may be outdated.
    pub fn check_identified(&self) -> Result<(), Refusal> {
        if self.privileges.role == auth::Privileges::ANONYMOUS.role {
            return Err(Denial::Anonymous.into());
        }
        let is_confirmed = self.login.as_ref().is_none_or(|it| it.is_confirmed.load(Acquire));
        is_confirmed.then_some(()).ok_or(Refusal::NotLeader { leader: None })
    }

    /// The principal that owns the caller's sessions.
    pub(crate) fn owner(&self) -> Principal {
        self.client.principal
    }

    pub(crate) fn client(&self) -> Arc<ClientIdentity> {
        Arc::clone(&self.client)
    }

    /// Checks that the caller is authorized for all of these accesses.
    ///
    /// # Errors
    /// [`Refusal::Denied`] if a permission is missing, and `NotLeader` if this node does not know
    /// the caller's key ranges yet.
    pub fn authorize(&self, accesses: &[Access<'_>]) -> Result<(), Refusal> {
        let checked = self.check(accesses);
        if let Err(Refusal::Denied { .. }) = checked {
            self.record_denied_access(accesses);
        }
        checked
    }

    /// Like [`Caller::authorize`], but a denial is not audited.
    pub fn allows(&self, accesses: &[Access<'_>]) -> bool {
        self.check(accesses).is_ok()
    }

    /// Like [`Caller::authorize`], for a request that records its own result in the audit log.
    #[inline]
    pub(crate) fn check(&self, accesses: &[Access<'_>]) -> Result<(), Refusal> {
        if self.login.as_ref().is_some_and(|it| !it.covers(&self.confinement.rules, accesses)) {
            return Err(Refusal::NotLeader { leader: None });
        }
        match self.confinement.ranges() {
            Ranges::All => authorize(&self.privileges, accesses).map_err(Refusal::from),
            Ranges::Confined(ranges) => {
                let within =
                    auth::Privileges { confinement: Some(ranges), ..self.privileges.clone() };
                authorize(&within, accesses).map_err(Refusal::from)
            }
            Ranges::User(own) => {
                // A request whose login has failed keeps its empty permissions.
                let user = self.privileges.user.clone().or(Some(own));
                let within = auth::Privileges { user, ..self.privileges.clone() };
                authorize(&within, accesses).map_err(Refusal::from)
            }
            // Not even leases are left to the leader, which after a restore has no record either.
            Ranges::Unknown if accesses.iter().all(|access| access.verb == Verb::Status) => Ok(()),
            Ranges::Unknown if self.confinement.rules.may_be_stale() => {
                Err(Refusal::NotLeader { leader: None })
            }
            Ranges::Unknown => Err(Denial::Confined.into()),
        }
    }

    /// Whether the caller's certificate is confined to key ranges.
    pub fn is_confined(&self) -> bool {
        matches!(self.confinement.ranges(), Ranges::Confined(_) | Ranges::Unknown)
    }

    /// Whether prefixes or an etcd user apply to the caller, in addition to its role.
    pub fn has_ranges(&self) -> bool {
        self.user().is_some() || !matches!(self.confinement.ranges(), Ranges::All)
    }

    /// Whether the caller may learn how many keys there are, and how well their values compress.
    /// The latter reveals parts of the dictionary, which is made of the values of all clients.
    pub fn may_know_stored_sizes(&self) -> bool {
        // Root is checked separately, because an unconfirmed login allows no reads.
        let is_unlimited = !self.has_ranges() || self.user().is_some_and(Permissions::is_root);
        !self.is_confined() && (is_unlimited || self.allows(&[Access::all(Verb::Read)]))
    }

    /// The key ranges that the caller may read; `None` if it may read all keys.
    pub(crate) fn readable_spans(&self) -> Option<Vec<auth::Span>> {
        let confinement = match self.confinement.ranges() {
            _ if self.allows(&[Access::all(Verb::Read)]) => return None,
            Ranges::All => None,
            Ranges::Confined(ranges) | Ranges::User(ranges) => Some(ranges),
            Ranges::Unknown => return Some(Vec::new()),
        };
        let limits = confinement.as_deref().into_iter().chain(self.user());
        Some(Permissions::readable_by_all(limits).unwrap_or_default())
    }

    /// Whether the certificate was issued to a confined client whose ranges this node lacks.
    pub fn has_unknown_ranges(&self) -> bool {
        matches!(self.confinement.ranges(), Ranges::Unknown)
    }

    /// Whether a read from `view` must be authorized again, because the caller's permissions may
    /// have changed since the request arrived.
    pub fn is_restricted_at(&self, view: &ReadView) -> bool {
        self.confinement.rules.update(&view.metadata);
        !matches!(self.confinement.ranges(), Ranges::All)
            || self.login.is_some()
            || self.client.is_revoked(&view.metadata)
    }

    /// Authorizes accesses again, before they are served from `view`.
    ///
    /// # Errors
    /// As [`Caller::authorize`]. A revoked certificate gets a temporary error, because its
    /// connection is about to be closed, and the client may have a new certificate for the next.
    pub fn authorize_at(&self, view: &ReadView, accesses: &[Access<'_>]) -> Result<(), Refusal> {
        if !self.is_restricted_at(view) {
            return Ok(());
        }
        if self.client.is_revoked(&view.metadata) {
            return Err(Refusal::NotLeader { leader: None });
        }
        self.authorize(accesses)
    }

    /// Returns this caller as an etcd client. With `user`, it is restricted to the permissions that
    /// both it and that etcd user have.
    pub fn on_behalf_of(&self, login: Login, user: Option<Arc<Permissions>>) -> Caller {
        let client = Arc::new(ClientIdentity { login, ..(*self.client).clone() });
        Caller {
            confinement: self.confinement.in_scope(client.scope()),
            identity: self.identity.clone(),
            certificate: None,
            certificate_user: self.certificate_user.clone(),
            common_name: self.common_name.clone(),
            account: Arc::clone(&self.account),
            watch_memory: self.watch_memory.clone(),
            load: Arc::clone(&self.load),
            source: self.source.clone(),
            login: self.login.clone(),
            client,
            privileges: auth::Privileges { user, ..self.privileges.clone() },
        }
    }

    /// The permissions of the etcd user on whose behalf the caller acts.
    pub fn user(&self) -> Option<&Permissions> {
        self.privileges.user.as_deref()
    }
}

pub(crate) fn invalid(reason: impl ToString) -> Refusal {
    Refusal::Invalid { reason: reason.to_string() }
}

/// Who has encoded a write.
#[derive(Clone, Copy)]
pub enum Encoder<'a> {
    /// The client. It may not write access control state, or an administrator could forge a join
    /// token that never expires and that survives its own revocation. Once the write is
    /// authorized, its values are compressed.
    Client(&'a Compressor),
    /// This node, or the follower that has checked and forwarded the write.
    Node,
}

/// A batch of requests that are submitted to the node together.
#[derive(Default)]
pub struct RequestBatch {
    pub(super) requests: Vec<Request>,
    pub(super) bytes: usize,
    /// The number of requests that were denied instead of being added.
    pub denied: usize,
}

impl RequestBatch {
    /// Adds a request if the caller is authorized for these accesses, and rejects it otherwise.
    pub fn add(&mut self, caller: &Caller, accesses: &[Access<'_>], request: Request) {
        self.add_authorized(caller.authorize(accesses), request, 0);
    }

    /// Adds an encoded write. If `anywhere` is set, a follower forwards it to the leader.
    pub fn add_write(
        &mut self,
        caller: &Caller,
        mut responder: Responder,
        command: Bytes,
        encoder: Encoder<'_>,
        anywhere: bool,
    ) {
        let authorized = authorize_command(caller, &command, encoder, &mut responder);
        let command = match encoder {
            Encoder::Client(compressor) if authorized.is_ok() => compressor.compress(command),
            _ => command,
        };
        let client = caller.client();
        let bytes = command.len();
        let body = if anywhere {
            RequestBody::WriteAnywhere { client, command }
        } else {
            RequestBody::Write { client, command }
        };
        self.add_authorized(authorized, Request { responder, body }, bytes);
    }

    /// Adds a lease request, which is always handled by the leader.
    pub fn add_lease(&mut self, caller: &Caller, responder: Responder, request: LeaseRequest) {
        let access = accesses::of_lease(&request);
        let client = Some(caller.client());
        let body = RequestBody::Lease { request, client };
        self.add(caller, &[access], Request { responder, body });
    }

    fn add_authorized(&mut self, authorized: Result<(), Refusal>, request: Request, bytes: usize) {
        match authorized {
            Ok(()) => {
                self.bytes += bytes + REQUEST_OVERHEAD_BYTES;
                self.requests.push(request);
            }
            Err(refusal) => {
                self.denied += usize::from(matches!(refusal, Refusal::Denied { .. }));
                request.responder.refuse(refusal);
            }
        }
    }
}

fn authorize_command(
    caller: &Caller,
    command: &[u8],
    encoder: Encoder<'_>,
    responder: &mut Responder,
) -> Result<(), Refusal> {
    let decoded: Command<'_> = crate::proto::decode(command, "command").map_err(invalid)?;
    let is_from_client = matches!(encoder, Encoder::Client(_));
    match decoded {
        Command::Write { op, .. } | Command::WriteOnce { op, .. }
            if is_from_client && op.uses_compression() =>
        {
            Err(invalid("only nodes can write compressed values and dictionaries"))
        }
        // Fast path for single-key writes, which avoids allocating a list of accesses.
        Command::Write { ref op, .. } if let Some(key) = op.key() => {
            caller.authorize(&[Access::key(Verb::Write, key)])
        }
        Command::Write { op: Op::Users(_), .. } | Command::WriteOnce { op: Op::Users(_), .. }
            if is_from_client =>
        {
            caller.audit_command(&decoded, responder);
            Err(invalid("users, tokens and revocations cannot be written directly"))
        }
        _ => {
            if is_from_client {
                caller.audit_command(&decoded, responder);
            }
            caller.authorize(&accesses::of_command(&decoded))
        }
    }
}

/// Memory used by a queued request in addition to its payload.
const REQUEST_OVERHEAD_BYTES: usize = 128;
