//! Upgrades an HTTP/1.1 connection on the etcd port to the native protocol.
//!
//! The client gets the permissions that it has in the etcd API. It logs in with its certificate, or
//! with a user and a password in a `Basic` authorization header. Browsers cannot send the request,
//! because they do not let a page set `Upgrade`.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use http::header::{AUTHORIZATION, CONNECTION, UPGRADE};
use http::{HeaderMap, HeaderValue, Request, Response, StatusCode};
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::Instant;
use tonic::body::Body;

use crate::api::etcd::call::Call;
use crate::api::etcd::shared::Shared;
use crate::api::http::full;
use crate::auth::{Access, Verb};
use crate::proto::UPGRADE_PROTOCOL;
use crate::proto::closing::Closing;
use crate::quic::Upgraded;
use crate::server::{Action, Caller, Proof};
use crate::store::ClusterMetadata;

/// An accepted upgrade, which the response carries to the task of its connection.
#[derive(Clone)]
pub(super) struct Upgrade {
    stream: OnUpgrade,
    caller: Arc<Caller>,
    _permit: Arc<OwnedSemaphorePermit>,
}

/// A status code, and the reason that the client prints.
type Rejection = (StatusCode, String);

/// Responds to a request for [`crate::proto::UPGRADE_PATH`].
pub(super) async fn respond(call: &Call, request: Request<()>) -> Response<Body> {
    let upgrade = match accept(call, request).await {
        Ok(upgrade) => upgrade,
        Err((status, reason)) => return full(status, "text/plain", reason + "\n").map(Body::new),
    };
    let mut response = Response::new(Body::empty());
    *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
    response.headers_mut().insert(CONNECTION, HeaderValue::from_static("upgrade"));
    response.headers_mut().insert(UPGRADE, HeaderValue::from_static(UPGRADE_PROTOCOL));
    response.extensions_mut().insert(upgrade);
    response
}

impl Upgrade {
    /// Serves the connection until it is closed, or its login is no longer valid.
    pub(super) async fn serve(self, shared: &Shared) -> io::Result<()> {
        let stream = TokioIo::new(self.stream.await.map_err(io::Error::other)?);
        let (upgraded, connection) =
            Upgraded::accept(stream, &shared.service.credentials()).await?;
        // The connection's driver stops with this runtime, and cannot close it then. The streams on
        // the node's runtime would keep the ports in use, which prevents an in-process restart.
        let _close =
            scopeguard::guard(connection.clone(), |it| it.close(Closing::Done.into(), b""));
        shared.native.serve(connection.clone(), Arc::clone(&self.caller));
        let pause = shared.service.activity.pause_while_overdue();
        tokio::select! {
            () = pause.apply_to(upgraded.run(connection)) => Ok(()),
            () = shared.service.logged_out(&self.caller) => Ok(()),
        }
    }
}

async fn accept(call: &Call, mut request: Request<()>) -> Result<Upgrade, Rejection> {
    let is_native = request.headers().get(UPGRADE).is_some_and(|it| it == UPGRADE_PROTOCOL);
    let stream = request.extensions_mut().remove::<OnUpgrade>().filter(|_| is_native);
    let expected = "this path is for Quicraft's clients, and requires an HTTP/1.1 upgrade";
    let stream = stream.ok_or((StatusCode::UPGRADE_REQUIRED, expected.to_owned()))?;
    let caller = log_in(call, request.headers()).await?;
    let upgrades = Arc::clone(&call.shared.upgrades);
    let has_capacity = upgrades.available_permits() > RESERVED_FOR_OPERATORS
        || caller.allows(&[Access::all(Verb::Operate)]);
    let permit = upgrades.try_acquire_owned().ok().filter(|_| has_capacity);
    let permit = permit.ok_or_else(|| unavailable("the node has too many native connections"))?;
    Ok(Upgrade { stream, caller: Arc::new(caller), _permit: Arc::new(permit) })
}

async fn log_in(call: &Call, headers: &HeaderMap) -> Result<Caller, Rejection> {
    let (service, connected) = (call.service(), &call.caller);
    let until = Instant::now() + CATCH_UP_TIMEOUT;
    // A node that has lost its files never catches up, but must let an operator save its data.
    let is_current = service.is_displaced()
        || (service.position().leader.is_some()
            && service.catch_up(&call.shared.frontend, until).await.is_ok());
    let metadata = service.metadata().filter(|_| service.activity.phase().is_started());
    let metadata =
        metadata.ok_or_else(|| unavailable(&format!("the node {}", service.activity)))?;
    let basic = basic_credentials(headers);
    let proof = match (&basic, &connected.certificate_user) {
        _ if !metadata.has_auth && connected.has_certificate() => Proof::Certificate,
        _ if !metadata.has_auth => Proof::Anonymous,
        (Some((user, password)), _) => {
            verify(call, &metadata, user, password).await?;
            Proof::Password { user, is_current }
        }
        (None, Some(user)) => Proof::CertificateOf(user),
        (None, None) => {
            return Err(denied(
                call,
                "",
                "etcd authentication is enabled: specify a user (--user)",
            ));
        }
    };
    let mut caller = service.log_in(connected, &metadata, &proof);
    if let Proof::Password { user, .. } | Proof::CertificateOf(user) = proof {
        caller.load = call.budget.load_of_user(user);
    }
    Ok(caller)
}

async fn verify(
    call: &Call,
    metadata: &ClusterMetadata,
    name: &str,
    password: &str,
) -> Result<(), Rejection> {
    if call.shared.jwt.as_ref().is_some_and(|jwt| !jwt.can_issue()) {
        return Err(denied(call, "", "--auth-token has no private key, so passwords are rejected"));
    }
    let user = metadata.users.get(name);
    let hash = user.and_then(|user| user.password.clone());
    let verified = call.shared.passwords.verify(password.to_owned(), hash).await;
    if verified.map_err(|status| unavailable(status.message()))? {
        return Ok(());
    }
    // An unknown name is not recorded, because it may be a mistyped password.
    let known = user.map_or("an unknown user", |_| name);
    Err(denied(call, known, "authentication failed, invalid user ID or password"))
}

/// The user and the password. A colon in the user's name is encoded as `%3A`, and `%` as `%25`.
fn basic_credentials(headers: &HeaderMap) -> Option<(String, String)> {
    let encoded = headers.get(AUTHORIZATION)?.to_str().ok()?.strip_prefix("Basic ")?;
    let decoded = String::from_utf8(BASE64_STANDARD.decode(encoded).ok()?).ok()?;
    let (user, password) = decoded.split_once(':')?;
    Some((user.replace("%3A", ":").replace("%25", "%"), password.to_owned()))
}

fn denied(call: &Call, user: &str, reason: &str) -> Rejection {
    call.caller.record_denial(Action::denial("login", user), reason);
    (StatusCode::FORBIDDEN, reason.to_owned())
}

fn unavailable(reason: &str) -> Rejection {
    (StatusCode::SERVICE_UNAVAILABLE, reason.to_owned())
}

/// How long a login waits for the latest users. It must also succeed without a quorum.
const CATCH_UP_TIMEOUT: Duration = Duration::from_millis(500);
/// The upgraded connections that less privileged clients cannot use up.
const RESERVED_FOR_OPERATORS: usize = 4;
