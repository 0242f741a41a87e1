//! Responds to one request at a standby.
//!
//! | request | response |
//! |---|---|
//! | `/livez`, `/startupz`, `/health?serializable=true` | success |
//! | `/readyz`, `/health`, `/metrics` | whether an etcd member serves linearizable reads, and the takeover checks pass |
//! | gRPC, `/v3*`, `/version` | forwarded; `Unavailable` if that is impossible, so that the client tries another member |
//! | `/quicraft/standby` | the standby's status |
//! | any other path | status 503 |

use std::convert::Infallible;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Once};
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http::header::{AUTHORIZATION, CONTENT_TYPE};
use http::{HeaderMap, HeaderValue, Request, Response, StatusCode, Version};
use hyper::body::{Frame, Incoming};
use tonic::Status;
use tonic::body::Body;

use super::status::{self, OwnMember};
use super::upstream::{Link, Upstream};
use crate::api::etcd::{FORWARDED, NOT_SENT};
use crate::api::http::full;
use crate::lock::Mutex;
use crate::proto::standby::{STATUS_PATH, StandbyStatus};

#[derive(Default)]
pub(super) struct Router {
    pub(super) own: OwnMember,
    pub(super) upstreams: Mutex<Vec<Arc<Upstream>>>,
    pub(super) status: Mutex<StandbyStatus>,
    pub(super) has_passed_checks: AtomicBool,
}

/// The properties of a client connection.
#[derive(Clone, Copy)]
pub(super) struct Client {
    pub(super) is_tls: bool,
    pub(super) is_for_probes: bool,
    /// Whether etcd would identify the client by its certificate.
    pub(super) may_be_user: bool,
}

impl Router {
    pub(super) async fn respond(
        &self,
        client: Client,
        request: Request<Incoming>,
    ) -> Response<Body> {
        let kind = request.headers().get(CONTENT_TYPE);
        let is_grpc = request.version() == Version::HTTP_2
            && kind.is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc"));
        let path = request.uri().path();
        if !(is_grpc || path.starts_with("/v3") || path == "/version") {
            return self.respond_locally(&request);
        }
        self.forward(client, request, is_grpc).await.unwrap_or_else(|why| {
            if is_grpc && [NO_UPSTREAM, CERTIFICATE_USER].contains(&why) {
                return Status::unavailable(NOT_SENT).into_http();
            }
            let why = format!("this member is in standby, and {why}: use another member");
            if is_grpc {
                return Status::unavailable(why).into_http();
            }
            let json = serde_json::json!({"error": why, "message": why, "code": 14});
            response(false, JSON, json.to_string())
        })
    }

    async fn forward(
        &self,
        client: Client,
        request: Request<Incoming>,
        is_grpc: bool,
    ) -> Result<Response<Body>, &'static str> {
        let (path, headers) = (request.uri().path(), request.headers());
        // A defragmentation would block another member, which etcd needs for its quorum.
        let is_local = path.ends_with("/Defragment") || path.ends_with("/defragment");
        if client.is_for_probes || is_local || headers.contains_key(&FORWARDED) {
            return Err("does not forward this request");
        }
        let link = self.link(client.is_tls).ok_or(NO_UPSTREAM)?;
        let has_token = headers.contains_key("token") || headers.contains_key(AUTHORIZATION);
        let is_login = path.ends_with("/Authenticate") || path.ends_with("/authenticate");
        let is_public = path == "/version" || path.starts_with("/grpc.health.") || is_login;
        if link.requires_user && client.may_be_user && !has_token && !is_public {
            static WARNING: Once = Once::new();
            WARNING.call_once(|| {
                tracing::warn!("a standby {CERTIFICATE_USER}: such clients need another endpoint");
            });
            return Err(CERTIFICATE_USER);
        }
        let is_json_user = link.requires_user && path.starts_with("/v3");
        let response = if status::is_status(path) {
            status::forward(link, request.map(Body::new), is_grpc, self.own).await
        } else if is_grpc {
            let response = link.call(request.map(Body::new)).await;
            response.map(|mut response| {
                make_resumable(response.headers_mut(), is_login);
                response.map(|body| Body::new(GrpcBody { body, is_login }))
            })
        } else {
            link.send(request.map(Body::new)).await.map(|response| response.map(Body::new))
        };
        let response = response.map_err(|_| DISCONNECTED)?;
        let kind = response.headers().get(CONTENT_TYPE);
        // A stopping etcd can respond without gRPC headers, which makes clients cancel watches.
        if is_grpc && kind.is_none() {
            return Err(DISCONNECTED);
        }
        // etcd rejects the common name of the standby's certificate in plain text. The client's
        // own errors are in JSON.
        let is_text = kind.is_some_and(|it| it.as_bytes().starts_with(b"text/plain"));
        if is_json_user && is_text && response.status() == StatusCode::BAD_REQUEST {
            return Err("etcd does not accept its certificate for JSON requests");
        }
        Ok(response)
    }

    /// The first member that serves requests. Always preferring it keeps a client's serializable
    /// reads monotonic.
    fn link(&self, needs_tls: bool) -> Option<Link> {
        let upstreams = self.upstreams.lock();
        upstreams.iter().filter(|it| it.is_tls() || !needs_tls).find_map(|it| it.link())
    }

    fn respond_locally(&self, request: &Request<Incoming>) -> Response<Body> {
        let is_forwarding = self.link(false).is_some();
        let is_ready = is_forwarding && self.has_passed_checks.load(Ordering::Relaxed);
        let mut options = request.uri().query().unwrap_or_default().split('&');
        match request.uri().path().split('/').nth(1).unwrap_or_default() {
            "livez" | "startupz" => response(true, TEXT, "ok\n"),
            "readyz" if is_ready => response(true, TEXT, "ok\n"),
            "health" if is_ready || options.any(|it| it == "serializable=true") => {
                response(true, JSON, r#"{"health":"true","reason":""}"#)
            }
            "health" if is_forwarding => {
                response(false, JSON, r#"{"health":"false","reason":"TAKEOVER CHECK"}"#)
            }
            "health" => response(false, JSON, r#"{"health":"false","reason":"RAFT NO LEADER"}"#),
            "metrics" => {
                let has_leader = u8::from(is_forwarding);
                let state = r#"quicraft_node_state{state="standby"} 1"#;
                response(true, TEXT, format!("etcd_server_has_leader {has_leader}\n{state}\n"))
            }
            _ if request.uri().path() == STATUS_PATH => {
                let status = StandbyStatus { is_forwarding, ..self.status.lock().clone() };
                response(true, JSON, serde_json::json!(status).to_string())
            }
            _ => response(false, TEXT, "the member is in standby for etcd\n"),
        }
    }
}

fn response(is_ok: bool, kind: &'static str, body: impl Into<Bytes>) -> Response<Body> {
    let status = if is_ok { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    full(status, kind, body).map(Body::new)
}

/// Rewords the errors after which etcd's client would not resume its watches: `no leader`, and the
/// timeout of a login. etcd loses its leader in every takeover.
fn make_resumable(status: &mut HeaderMap, is_login: bool) {
    let Some(message) = status.get_mut("grpc-message") else { return };
    let is_timeout = message.as_bytes().starts_with(b"etcdserver: request timed out");
    if *message == "etcdserver: no leader" || is_login && is_timeout {
        *message = HeaderValue::from_static("this member is in standby, and etcd has no quorum");
    }
}

/// A response that ends with `Unavailable` if etcd disconnects, so that clients resume their
/// watches.
struct GrpcBody {
    body: Incoming,
    is_login: bool,
}

impl hyper::body::Body for GrpcBody {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        let lost = |_| {
            let mut trailers = HeaderMap::new();
            let status = Status::unavailable("the standby has lost its connection to etcd");
            status.add_header(&mut trailers).expect("the message is ASCII");
            Frame::trailers(trailers)
        };
        let mut frame = ready!(Pin::new(&mut self.body).poll_frame(context));
        for status in frame.iter_mut().flatten().filter_map(Frame::trailers_mut) {
            make_resumable(status, self.is_login);
        }
        Poll::Ready(frame.map(|frame| Ok(frame.unwrap_or_else(lost))))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }
}

const DISCONNECTED: &str = "has lost its connection to etcd";
const NO_UPSTREAM: &str = "reaches no etcd member that has a quorum";
const CERTIFICATE_USER: &str = "cannot forward the user of a client certificate";
const JSON: &str = "application/json";
const TEXT: &str = "text/plain; charset=utf-8";
