//! Relays administrative requests between members, so that a client needs to reach only one.
//!
//! The member that the client is connected to authorizes the request. The member that performs it
//! authorizes it again, because either may lag, and writes the audit record.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quinn::SendStream;
use tokio::sync::Semaphore;
use tokio::time::sleep;

use super::{AdminResponse, authorize_admin, handle_admin};
use crate::health::Unreachable;
use crate::node::{Origin, permissions_of};
use crate::proto::client::{Denial, Refusal, Reply};
use crate::proto::frame::{Frame, FrameKind};
use crate::proto::inspect::{AdminRequest, RelayFailure};
use crate::proto::limits::{FRAME_BYTES_MAX, FRAME_OVERHEAD_BYTES_MAX};
use crate::proto::peer::{ForwardedClient, RelayedRequest};
use crate::proto::users::Login;
use crate::raft::NodeId;
use crate::server::peers::streams;
use crate::server::service::caller::{Authentication, invalid};
use crate::server::{Caller, Remote, Service};
use crate::task::Boxed;
use crate::{proto, quic};

/// Passes an encoded request on to member `to`, and returns the encoded reply.
pub(super) async fn send(
    service: &Service,
    caller: &Caller,
    to: u64,
    request: &[u8],
) -> Result<Bytes, RelayFailure> {
    let failure = |reason: &str| RelayFailure { is_closed: false, reason: reason.to_owned() };
    let request = proto::decode(request, "request").ok().filter(AdminRequest::is_relayable);
    let request = request.ok_or_else(|| failure("this request needs a direct connection"))?;
    match authorize_admin(caller, &request) {
        Ok(mut attempt) => attempt.discard(),
        Err(refusal) => return Ok(encoded(refusal)),
    }
    let traffic = &service.monitoring.traffic;
    let unreachable = |otherwise: &str| match traffic.unreachable_reason(NodeId(to)) {
        Some(Unreachable { is_closed, why }) => RelayFailure { is_closed, reason: why },
        None => failure(otherwise),
    };
    let link = traffic.link(NodeId(to)).ok_or_else(|| unreachable("not connected"))?;
    let limit = match request {
        AdminRequest::Status | AdminRequest::Hello | AdminRequest::Facts => STATUS_TIMEOUT,
        _ => TIMEOUT,
    };
    let frame = relay_frame(service, caller, request);
    let request = async {
        let _permit = PERMITS[to as usize % PERMITS.len()].acquire().await;
        streams::request(&link, &frame, REPLY_BYTES_MAX).await
    };
    let response = tokio::select! {
        response = request => response,
        () = sleep(limit) => return Err(unreachable("timed out")),
        () = until(|| traffic.unreachable_reason(NodeId(to)).is_some()) => {
            return Err(unreachable("timed out"));
        }
    };
    response.map(|frame| frame.body).map_err(|error| match error {
        quic::Error::Lost(_) => unreachable(&error.to_string()),
        _ => failure("the member accepts no relayed requests"),
    })
}

fn relay_frame(service: &Service, caller: &Caller, request: AdminRequest) -> Vec<u8> {
    let client = caller.client();
    let (issued_ms, login) = (client.issued_ms, client.login.clone());
    let revision = || service.metadata().map_or(u64::MAX, |metadata| metadata.revision);
    let relayed = RelayedRequest {
        client: ForwardedClient { uri: &client.uri, issued_ms, login },
        confined_at: caller.is_confined().then(revision),
        common_name: caller.common_name.as_deref(),
        remote: caller.remote().map(|Remote { port, address }| (port, address)),
        request,
    };
    streams::framed(FrameKind::Relay, &relayed)
}

/// Responds to a request that a peer relays.
pub(crate) fn receive<'a>(
    frame: &'a Frame,
    send: SendStream,
    service: &'a Arc<Service>,
) -> Boxed<'a, ()> {
    Box::pin(async move {
        let result = perform(frame, service).await;
        let reply = streams::framed(FrameKind::Reply, &AdminResponse::reply(&result));
        streams::respond(send, &reply).await;
    })
}

async fn perform(frame: &Frame, service: &Arc<Service>) -> Result<AdminResponse, Refusal> {
    let malformed = || invalid("malformed relayed request");
    let relayed = proto::decode::<RelayedRequest<'_>>(&frame.body, "relayed request").ok();
    let relayed = relayed.filter(|it| it.request.is_relayable()).ok_or_else(malformed)?;
    let RelayedRequest { client, confined_at, common_name, remote, request } = relayed;
    let ForwardedClient { uri, issued_ms, login } = client;
    let how =
        Authentication { issued_ms, login: login.clone(), origin: Origin::Direct, confined_at };
    let mut caller = service.remote_caller(uri, how).ok_or_else(malformed)?;
    match (service.metadata().filter(|metadata| metadata.has_auth), &login) {
        (Some(_), Login::Anonymous) => return Err(Denial::Unauthenticated.into()),
        (Some(metadata), Login::User { name, auth_revision, .. })
            if metadata.revision > *auth_revision =>
        {
            caller =
                caller.on_behalf_of(login.clone(), Some(permissions_of(&metadata, name).into()));
        }
        _ => {}
    }
    caller.common_name = common_name.map(Arc::from);
    if let Some((port, address)) = remote {
        caller = caller.audited(service, Remote { port, address });
    }
    handle_admin(service, &caller, request).await
}

fn encoded(refusal: Refusal) -> Bytes {
    let mut reply = Vec::new();
    proto::encode(&Reply::Refused(refusal), &mut reply);
    reply.into()
}

async fn until(condition: impl Fn() -> bool) {
    loop {
        sleep(POLL_INTERVAL).await;
        if condition() {
            return;
        }
    }
}

/// Leaves half of a peer connection's streams to replication and forwarding.
/// Members have separate permits, so that a hung member does not delay requests to the rest.
static PERMITS: [Semaphore; 16] = [const { Semaphore::const_new(16) }; _];
const STATUS_TIMEOUT: Duration = Duration::from_secs(3);
/// Exceeds the time that a member may take to check a backup target.
const TIMEOUT: Duration = Duration::from_secs(120);
const REPLY_BYTES_MAX: usize = FRAME_BYTES_MAX - FRAME_OVERHEAD_BYTES_MAX;
/// How often a pending request checks whether its member has become unreachable.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
