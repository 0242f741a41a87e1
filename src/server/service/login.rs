//! The login of a native connection through the etcd port.
//!
//! The etcd API authenticates each request, but such a connection logs in once. It is therefore
//! valid only while a new login would have the same result. After that, its requests are rejected
//! with a temporary error and it is closed, so that the client logs in again.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::Service;
use super::caller::Caller;
use super::login_state::{ConnectionLogin, User};
use crate::auth::Privileges;
use crate::proto::users::Login;
use crate::store::ClusterMetadata;

/// How a connection on the etcd port has identified itself.
pub enum Proof<'a> {
    /// Neither a certificate nor a user, while authentication is disabled.
    Anonymous,
    /// A verified certificate, while authentication is disabled.
    Certificate,
    /// A verified certificate with the name of this user.
    CertificateOf(&'a str),
    /// The password of a user. `is_current` says whether the node was up to date.
    Password { user: &'a str, is_current: bool },
}

impl Service {
    /// Whether the etcd port is closed, because the root user of a new cluster does not exist yet.
    /// A node without a readable state serves no client anyway.
    pub fn awaits_root(&self) -> bool {
        let is_required = self.membership.requires_password.load(Ordering::Acquire)
            || self.membership.peer_requires_password.load(Ordering::Acquire);
        is_required && self.metadata().is_some_and(|metadata| !metadata.is_auth_initialized())
    }

    /// Returns the caller of a connection whose `proof` was verified against `users`.
    pub fn log_in(
        &self,
        connected: &Caller,
        metadata: &ClusterMetadata,
        proof: &Proof<'_>,
    ) -> Caller {
        let (user, token, is_confirmed) = match *proof {
            Proof::Anonymous | Proof::Certificate => (None, None, true),
            Proof::CertificateOf(user) => (Some(user), None, true),
            Proof::Password { user, is_current } => (Some(user), Some(NO_TOKEN), is_current),
        };
        let user = user.map(|name| User::of(metadata, name));
        let mut caller = connected.clone();
        caller.watch_memory = None;
        if let Some(User { name, permissions, .. }) = &user {
            let login = Login::User { name: name.clone(), token, auth_revision: metadata.revision };
            caller = caller.on_behalf_of(login, Some(Arc::clone(permissions))).with_user_sessions();
        }
        if matches!(proof, Proof::Anonymous) {
            caller.privileges = Privileges::ANONYMOUS;
        }
        let (valid_version, is_confirmed) = (metadata.version().into(), is_confirmed.into());
        caller.login = Some(Arc::new(ConnectionLogin { user, valid_version, is_confirmed }));
        caller
    }

    /// Confirms the caller's login once there is a quorum, and completes when it becomes invalid.
    pub async fn logged_out(&self, caller: &Caller) {
        let Some(login) = &caller.login else { return std::future::pending().await };
        while login.is_valid(&self.access_rules) {
            if !login.is_confirmed.load(Ordering::Acquire)
                && self.catch_up(caller, Instant::now() + CONFIRM_TIMEOUT).await.is_ok()
            {
                login.is_confirmed.store(true, Ordering::Release);
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}

/// The digest of no auth token. It makes the leader demand a new login after any change to the
/// users, so that a lagging follower cannot forward writes for a password that was changed.
const NO_TOKEN: [u8; 32] = [0; 32];
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(250);
