//! The entry point of every request: counts it and dispatches it to gRPC, JSON or plain HTTP.

use http::header::{CONTENT_TYPE, ORIGIN};
use http::{Method, Request, Response};
use tonic::Status;
use tonic::body::Body;

use super::grpc::CallRequest;
use super::{http as plain, json, routes};
use crate::api::etcd::wire::open_requests::{OpenRequest, ResponseBody};

pub(crate) async fn respond(inbound: Box<CallRequest>) -> Response<ResponseBody> {
    let CallRequest { call, request } = &*inbound;
    let has_many_headers = request.headers().len() > HEADERS_MAX;
    let started = if has_many_headers {
        Err(Status::resource_exhausted("the request has too many headers"))
    } else {
        OpenRequest::start(&call.budget)
    };
    let load = match started {
        Ok(load) => load,
        Err(status) => {
            // Only gRPC clients look for an error in a response with HTTP status 200.
            let refused =
                if is_grpc(request) { status.into_http() } else { json::error_response(&status) };
            return refused.map(|body| ResponseBody::new(body, None));
        }
    };
    let response = if is_grpc(request) {
        routes::grpc(inbound).await
    } else if request.uri().path().starts_with("/v3") {
        // Boxed, because every request's future is as large as the largest branch.
        Box::pin(json::respond(inbound.call, inbound.request)).await
    } else {
        Box::pin(plain::respond(inbound.call, inbound.request)).await
    };
    ResponseBody::of(response, load)
}

/// Whether to treat a request as gRPC. Browser requests never are, for the same reason as in
/// `json`. Only POST qualifies, because browsers omit `Origin` from same-origin GET requests.
fn is_grpc(request: &Request<Body>) -> bool {
    let headers = request.headers();
    let kind = headers.get(CONTENT_TYPE).filter(|_| !headers.contains_key(ORIGIN));
    let rest = kind.and_then(|kind| kind.as_bytes().strip_prefix(b"application/grpc"));
    // `application/grpc-web` is a different protocol.
    request.method() == Method::POST
        && rest.is_some_and(|rest| matches!(rest.first(), None | Some(b'+' | b';')))
}

/// The maximum number of headers, the same as hyper's HTTP/1 limit. In HTTP/2 a single byte can
/// repeat a header, which then occupies 70 bytes of memory while the request is pending.
const HEADERS_MAX: usize = 100;
