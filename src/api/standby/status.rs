//! Forwards `Status`, and puts the standby's identity into the response, because operators and
//! tools use it to find the member ID of an endpoint.

use bytes::Bytes;
use http::header::{ACCEPT_ENCODING, CONTENT_LENGTH};
use http::{Request, Response};
use http_body_util::{BodyExt, Full, Limited};
use prost::Message;
use serde_json::{Map, Value};
use tonic::body::Body;

use super::upstream::{Error, Link};
use crate::api::etcd::messages::etcdserverpb::StatusResponse;
use crate::api::etcd_client::grpc;

/// The etcd member for which the standby stands in.
#[derive(Clone, Copy, Default)]
pub(crate) struct OwnMember {
    pub(crate) id: u64,
    pub(crate) is_learner: bool,
}

pub(super) fn is_status(path: &str) -> bool {
    path == "/etcdserverpb.Maintenance/Status" || path.ends_with("/maintenance/status")
}

pub(super) async fn forward(
    link: Link,
    mut request: Request<Body>,
    is_grpc: bool,
    own: OwnMember,
) -> Result<Response<Body>, Error> {
    request.headers_mut().remove(ACCEPT_ENCODING);
    let response = if is_grpc {
        // The request has no fields. It is sent uncompressed, so that the response is too.
        for name in ["grpc-encoding", "grpc-accept-encoding", "content-length"] {
            request.headers_mut().remove(name);
        }
        let received =
            std::mem::replace(request.body_mut(), Body::new(Full::new(grpc::frame(&()))));
        Limited::new(received, BODY_BYTES_MAX).collect().await?;
        link.call(request).await?
    } else {
        link.send(request).await?
    };
    if !response.status().is_success() {
        return Ok(response.map(Body::new));
    }
    let (mut head, body) = response.into_parts();
    head.headers.remove(CONTENT_LENGTH);
    let body = Limited::new(body, BODY_BYTES_MAX).collect().await?;
    let (trailers, bytes) = (body.trailers().cloned(), body.to_bytes());
    let body =
        Full::new(if is_grpc { rewrite_grpc(&bytes, own) } else { rewrite_json(&bytes, own) }?);
    let body = match trailers {
        Some(trailers) => Body::new(body.with_trailers(std::future::ready(Some(Ok(trailers))))),
        None => Body::new(body),
    };
    Ok(Response::from_parts(head, body))
}

fn rewrite_grpc(frame: &[u8], own: OwnMember) -> Result<Bytes, Error> {
    // A failed call has no message.
    let Some(message) = frame.get(5..) else { return Ok(Bytes::new()) };
    let mut status = StatusResponse::decode(message)?;
    status.header.get_or_insert_default().member_id = own.id;
    status.is_learner = own.is_learner;
    Ok(grpc::frame(&status))
}

fn rewrite_json(body: &[u8], own: OwnMember) -> Result<Bytes, Error> {
    let mut status: Map<String, Value> = serde_json::from_slice(body)?;
    if let Some(Value::Object(header)) = status.get_mut("header") {
        header.insert("member_id".to_owned(), own.id.to_string().into());
    }
    // etcd omits the field for a voter, and only voters receive forwarded requests.
    status.extend(own.is_learner.then(|| ("isLearner".to_owned(), true.into())));
    Ok(serde_json::to_vec(&status)?.into())
}

const BODY_BYTES_MAX: usize = 64 << 10;
