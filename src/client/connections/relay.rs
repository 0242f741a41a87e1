//! Sends a request for one member through another member, if the client cannot reach it directly.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::timeout;

use super::connection::{ConnectionLost, Link};
use super::dial_error::{DialError, Target};
use super::response::{Failure, Response};
use super::routes::Routes;
use crate::proto::encode;
use crate::proto::frame::{Frame, FrameKind};
use crate::proto::inspect::{AdminRequest, RelayFailure};
use crate::text;

/// How long a direct dial may take before a request is relayed. The dial continues meanwhile.
const DIRECT_TIMEOUT: Duration = Duration::from_millis(500);

/// Whether a member can relay this kind of frame.
pub(super) fn supports(kind: FrameKind) -> bool {
    matches!(kind, FrameKind::Hello | FrameKind::Status | FrameKind::Inspect)
}

/// Returns a connection to member `id`, or else to a member that can relay requests to it.
pub(super) async fn link(routes: &Arc<Routes>, id: u64) -> Result<Arc<Link>, DialError> {
    if let Some(link) = routes.links().into_iter().find(|link| link.node_id() == id) {
        return Ok(link);
    }
    let member = routes.member(id).await?;
    if let Some(link) = routes.any_link().filter(|_| routes.uses_etcd_port()) {
        // The member may not be among the endpoints at all.
        return Ok(link);
    }
    let direct = timeout(DIRECT_TIMEOUT, routes.link(Target::Node(id))).await;
    match direct.unwrap_or_else(|_| Err(DialError::silent(&member.client_address))) {
        Err(error) if !error.is_permanent() => match routes.any_link() {
            Some(link) => Ok(link),
            None => routes.link(Target::Any).await,
        },
        direct => direct,
    }
}

/// Has the node at `link` relay a request to member `to`, and returns that member's response.
pub(in crate::client) async fn call(
    link: &Link,
    to: u64,
    kind: FrameKind,
    encode_body: &(dyn Fn(&mut Vec<u8>) + Send + Sync),
) -> Result<Result<Response, RelayFailure>, Failure> {
    let mut request = Vec::new();
    match kind {
        FrameKind::Hello => encode(&AdminRequest::Hello, &mut request),
        FrameKind::Status => encode(&AdminRequest::Status, &mut request),
        _ => encode_body(&mut request),
    }
    let relay = AdminRequest::Relay { to, request };
    let encode_relay = |body: &mut Vec<u8>| encode(&relay, body);
    let frame = link.call_direct(FrameKind::Inspect, &encode_relay).await?;
    match Response::from_frame(&frame)? {
        Response::Relayed(Ok(body)) => Ok(Ok(Response::from_frame(&Frame { body, ..frame })?)),
        Response::Relayed(Err(failure)) => {
            Ok(Err(RelayFailure { reason: text::sanitize_line(&failure.reason), ..failure }))
        }
        // The node is busy.
        _ => {
            Err(ConnectionLost { reason: format!("cannot relay the request to node {to}") }.into())
        }
    }
}
