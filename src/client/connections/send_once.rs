//! Sends a single request on a given connection, without retries or failover.

use serde::Serialize;

use super::connection::{Link, Purpose};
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
    let unreachable = |cause| Error::Unreachable { tried: vec![(link.address.clone(), cause)] };
    let called = link.call(kind, &|body| encode(request, body), Purpose::Once, &mut false).await;
    let frame = called.map_err(|lost| unreachable(lost.reason))?;
    match Response::from_frame(&frame) {
        Ok(Response::Refused(refusal)) => Err(Error::from_refusal(&refusal)
            .unwrap_or_else(|| unreachable("the node is too busy".to_owned()))),
        Ok(response) => Ok(response),
        Err(_) => Err(unexpected(link.node_id(), what)),
    }
}
