//! `/kv`: keys over plain HTTP, as described in `docs/http.md`.
//!
//! `request` parses a request, which is then admitted, authorized and counted like the equivalent
//! etcd method. `read`, `write` and `poll` serve it, and `response` builds the result.
//!
//! # Invariants
//!
//! - No web page can use the route, whatever `--cors` allows, and no value is rendered as a page.
//! - Every response that depends on the keys has the store's revision in `Quicraft-Revision`. A
//!   long poll after that revision misses no change.

mod poll;
mod read;
mod request;
mod response;
mod write;

use std::pin::pin;
use std::sync::Arc;

use http::header::ORIGIN;
use http::{HeaderMap, Request, Response, StatusCode};
use tonic::Code;
use tonic::body::Body;

use self::request::Operation;
use self::response::{Error, Result};
use super::grpc::CallRecorder;
use super::routes;
use crate::api::etcd::call::Call;
use crate::server::count_quorum_waits;

pub(super) const PATH: &str = "/kv";

/// Handles a request. Without TLS, an unknown host may be a web page's own, after DNS rebinding.
pub(super) async fn respond(
    call: Call,
    request: Request<Body>,
    has_known_host: bool,
) -> Response<Body> {
    let served = if is_from_web_page(request.headers()) {
        Err(Error::new(StatusCode::FORBIDDEN, "requests from web pages are not allowed"))
    } else if !has_known_host {
        let text = "unknown host name: use TLS or an IP address, or add the name to etcd_advertise";
        Err(Error::new(StatusCode::MISDIRECTED_REQUEST, text))
    } else {
        let calls = Arc::clone(&call.shared.calls);
        count_quorum_waits(&calls.quorum_waits, pin!(serve(call, request))).await
    };
    response::finish(served)
}

/// A browser omits `Origin` when a page embeds a URL, as in `<script src>`.
fn is_from_web_page(headers: &HeaderMap) -> bool {
    headers.contains_key(ORIGIN) || headers.get("sec-fetch-site").is_some_and(|site| site != "none")
}

async fn serve(mut call: Call, request: Request<Body>) -> Result<Response<Body>> {
    let (head, body) = request.into_parts();
    let operation = Operation::parse(&head)?;
    let index = |path| routes::find(path).expect("the etcd method must exist");
    let (admitted_as, counted_as) = match operation {
        Operation::Get { .. } | Operation::List(_) => (RANGE, RANGE),
        // Its duration is not the latency of a read.
        Operation::Poll(_) => (RANGE, WATCH),
        Operation::Put { .. } => (PUT, PUT),
        Operation::Delete { .. } => (DELETE, DELETE),
    };
    call.is_json = true;
    let admitted = routes::admit(&mut call, &routes::ALL[index(admitted_as)], &head.headers).await;

    let recorder = CallRecorder::of(&call, index(counted_as));
    let served = async {
        admitted?;
        match operation {
            Operation::Get { key, revision, condition } => {
                read::get(&call, &key, revision, condition).await
            }
            Operation::List(page) => read::list(&call, &page).await,
            Operation::Poll(wanted) => poll::run(call, wanted).await,
            Operation::Put { key, ttl_s, condition } => {
                write::put(&mut call, &key, body, ttl_s, condition).await
            }
            Operation::Delete { key, condition } => write::delete(&call, &key, condition).await,
        }
    };
    let served = served.await;
    recorder.finish(served.as_ref().map_or_else(Error::code, |_| Code::Ok));
    served
}

const RANGE: &str = "/etcdserverpb.KV/Range";
const PUT: &str = "/etcdserverpb.KV/Put";
const DELETE: &str = "/etcdserverpb.KV/DeleteRange";
const WATCH: &str = "/etcdserverpb.Watch/Watch";
