//! Sends a single request on a given connection, without retries or failover.

use serde::Serialize;

use super::connection::Link;
use super::response::Response;
use crate::client::{Error, unexpected};
use crate::proto::encode;
use crate::proto::frame::FrameKind;

/// Sends one request on `link`, without retries or failover. `what` describes the request in error
/// messages.
pub(in crate::client) async fn send_once(
    link: &Link,
    kind: FrameKind,
    request: &(impl Serialize + Sync),
    what: &str,
) -> Result<Response, Error> {
    let called = link.call_direct(kind, &|body| encode(request, body)).await;
    let frame = called.map_err(|lost| unreachable(link, lost.reason))?;
    accepted(link, Response::from_frame(&frame).map_err(|_| unexpected(link.node_id(), what))?)
}

/// Converts a rejection to an error.
pub(in crate::client) fn accepted(link: &Link, response: Response) -> Result<Response, Error> {
    let Response::Refused(refusal) = response else { return Ok(response) };
    let busy = || unreachable(link, "the node is too busy".to_owned());
    Err(Error::from_refusal(&refusal).unwrap_or_else(busy))
}

fn unreachable(link: &Link, cause: String) -> Error {
    Error::Unreachable { tried: vec![(link.address.clone(), cause)] }
}
