//! The sender of a request: its identity, permissions and resource account.

use std::sync::Arc;

use crate::auth::{self, Access, Permissions, authorize};
use crate::pki::{Certificate, Identity, Role, Who};
use crate::proto::client::Refusal;
use crate::proto::command::Principal;
use crate::server::{Account, Accounts};

/// An authenticated client or node.
pub struct Caller {
    pub identity: Identity,
    /// The presented certificate, if the connection supports certificate renewal.
    pub certificate: Option<Certificate>,
    /// The account that tracks the caller's resource usage.
    pub account: Arc<Account>,
    /// The identity URI from the certificate.
    uri: Arc<str>,
    /// The principal that owns the caller's sessions.
    owner: Principal,
    principal: auth::Principal,
}

impl Caller {
    pub(super) fn new(identity: Identity, accounts: &Accounts) -> Caller {
        let principal = match &identity.who {
            Who::Node { .. } => auth::Principal::NODE,
            Who::Client { role: Role::Admin, .. } => auth::Principal::ADMIN,
            Who::Client { role: Role::ReadWrite, .. } => auth::Principal::READ_WRITE,
            Who::Client { role: Role::ReadOnly, .. } => auth::Principal::READ_ONLY,
        };
        let uri: Arc<str> = identity.to_string().into();
        let account = accounts.of(&uri);
        let owner = identity.principal();
        Caller { identity, certificate: None, account, uri, owner, principal }
    }

    /// The principal that owns the caller's sessions.
    pub(crate) fn owner(&self) -> Principal {
        self.owner
    }

    /// The identity URI from the certificate.
    pub(crate) fn uri(&self) -> Arc<str> {
        Arc::clone(&self.uri)
    }

    /// Checks that the caller is authorized for all of these accesses.
    ///
    /// # Errors
    /// [`Refusal::Denied`] if a permission is missing.
    pub fn authorize(&self, accesses: &[Access<'_>]) -> Result<(), Refusal> {
        let denied = |auth::Denied { role }| Refusal::Denied { role: role.to_owned() };
        authorize(&self.principal, accesses).map_err(denied)
    }

    /// Returns this caller restricted to the permissions that both it and the etcd user have.
    pub fn on_behalf(&self, user: Arc<Permissions>) -> Caller {
        Caller {
            identity: self.identity.clone(),
            certificate: None,
            account: Arc::clone(&self.account),
            uri: Arc::clone(&self.uri),
            owner: self.owner,
            principal: auth::Principal { user: Some(user), ..self.principal.clone() },
        }
    }

    /// The permissions of the etcd user on whose behalf the caller acts.
    pub fn user(&self) -> Option<&Permissions> {
        self.principal.user.as_deref()
    }
}

/// Builds the refusal for an invalid request.
pub(super) fn invalid(reason: impl Into<String>) -> Refusal {
    Refusal::Invalid { reason: reason.into() }
}
