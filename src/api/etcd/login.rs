//! Authenticates the etcd user of a request while auth is enabled.
//!
//! An auth token takes precedence over the client certificate. A request without a user has no
//! permissions, and a user never has more permissions than the connection's certificate.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use http::HeaderMap;
use http::header::AUTHORIZATION;
use tokio::time::{Instant, sleep, timeout_at};
use tonic::Status;

use super::call::{Call, Proof, User};
use super::errors::{self, Result};
use super::tokens::TokenDigests;
use crate::proto::users::Login;
use crate::store::ClusterMetadata;

/// Gives the call its user's permissions. If authentication fails, [`Call::user`] holds the error.
/// As in etcd, only a method that `accesses_keys` rejects a JWT from an earlier auth revision.
pub(super) async fn authenticate(call: &mut Call, headers: &HeaderMap, accesses_keys: bool) {
    // Load the flag before the users and roles, so that stale ones are never marked as up to date.
    call.auth_is_current = call.service().auth_is_current.load(Ordering::Acquire);
    // The two rarely awaited futures are boxed, so that they do not enlarge every request.
    let is_started = call.service().activity.phase().is_started();
    let has_started = is_started || Box::pin(has_started(call)).await;
    if call.caller.has_unknown_ranges() {
        // The client has just enrolled. If this node cannot catch up, it can access no key.
        Box::pin(call.try_catch_up()).await;
    }
    let metadata = match call.service().metadata().filter(|_| has_started) {
        Some(metadata) if !metadata.has_auth => return,
        Some(metadata) => Ok(metadata),
        None => Err(errors::NO_LEADER.into()),
    };
    match Box::pin(find(call, headers, metadata, accesses_keys)).await {
        Ok((user, metadata)) => call.act_as(user, &metadata),
        Err(status) => {
            // The call has no permissions that could be withdrawn.
            call.caller = Arc::new(call.caller.on_behalf_of(Login::Exempt, Some(Arc::default())));
            call.user = Err(status);
        }
    }
}

async fn find(
    call: &Call,
    headers: &HeaderMap,
    metadata: Result<Arc<ClusterMetadata>>,
    accesses_keys: bool,
) -> Result<(User, Arc<ClusterMetadata>)> {
    let mut metadata = metadata?;
    let (name, proof) = match (token(headers), &call.shared.jwt) {
        (Some(token), Some(jwt)) => {
            let claims = jwt.verify(token)?;
            if claims.revision > metadata.revision {
                // This node may lag behind the node that has issued the token.
                metadata = call.metadata().await?;
            }
            if !claims.is_current(&metadata, jwt, accesses_keys) {
                return Err(errors::AUTH_OLD_REVISION.into());
            }
            let hash = metadata.users.get(&claims.username).and_then(|user| user.password.clone());
            (claims.username, Proof::Jwt(token.to_owned(), hash))
        }
        (Some(token), None) => {
            let digests = TokenDigests::of(token);
            let mut name = metadata.user_of(&digests.id).map(str::to_owned);
            name = name.or_else(|| call.shared.tokens.local_user(&digests));
            if name.is_none() {
                // This node may not yet have applied a token that another node has issued.
                metadata = call.metadata().await?;
                name = metadata.user_of(&digests.id).map(str::to_owned);
            }
            let name = name.filter(|_| call.shared.tokens.touch(token, &digests));
            (name.ok_or(errors::INVALID_TOKEN)?, Proof::Token(digests))
        }
        (None, _) => {
            let name = call.caller.certificate_user.as_deref().ok_or(errors::USER_EMPTY)?;
            (name.to_owned(), Proof::Certificate)
        }
    };
    Ok((User::of(&metadata, name, proof), metadata))
}

/// Waits until a cluster with `root_password_file` has enabled authentication.
///
/// # Errors
/// If it has not by the call's deadline.
pub(super) async fn wait_for_root(call: &Call) -> Result<()> {
    while call.service().awaits_root() {
        if Instant::now() >= call.deadline {
            return Err(Status::unavailable(format!("etcdserver: {AWAITS_ROOT}")));
        }
        sleep(ROOT_POLL_INTERVAL).await;
    }
    Ok(())
}

/// Waits for WAL replay to restore etcd's users and roles. Returns false on timeout.
async fn has_started(call: &Call) -> bool {
    let mut phases = call.service().activity.phases();
    let started = async { phases.wait_for(|phase| phase.is_started()).await.is_ok() };
    timeout_at(call.deadline, started).await.unwrap_or(false)
}

fn token(headers: &HeaderMap) -> Option<&str> {
    let value = headers.get("token").or_else(|| headers.get(AUTHORIZATION))?.to_str().ok()?;
    Some(value.strip_prefix("Bearer ").unwrap_or(value))
}

/// Why the port of a new cluster serves only health checks and its version.
pub(super) const AWAITS_ROOT: &str = "the cluster has not enabled authentication yet";
const ROOT_POLL_INTERVAL: Duration = Duration::from_millis(20);
