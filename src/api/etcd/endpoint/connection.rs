//! Authenticates a connection on the etcd port and serves it as HTTP/1 or HTTP/2.
//!
//! A connection is closed if it does not start speaking HTTP in time, if its certificate becomes
//! invalid, or if it reads no responses while response memory is exhausted.

use std::convert::Infallible;
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use http::header::{CONTENT_TYPE, ORIGIN};
use http::{Method, Request, Response};
use hyper::body::Incoming;
use hyper::server::conn::http1::Builder;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use rustls::pki_types::CertificateDer;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tonic::Status;
use tonic::body::Body;

use super::grpc::CallRequest;
use super::{http as plain, json, routes};
use crate::api::etcd::call::Call;
use crate::api::etcd::shared::Shared;
use crate::api::etcd::wire::counted_stream::CountedStream;
use crate::api::etcd::wire::open_requests::{ConnectionBudget, OpenRequest, ResponseBody};
use crate::api::http::BusyBody;
use crate::api::http2;
use crate::api::tls::reject_plaintext;
use crate::pki::{Identity, Role};
use crate::quic;
use crate::server::{Caller, ConnectionGuard, Phase, Service, TcpPermit};

/// Serves a connection until it is closed.
pub(crate) async fn serve(
    mut stream: TcpStream,
    shared: Arc<Shared>,
    permit: Arc<TcpPermit>,
) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let service = &shared.service;
    let Some(acceptors) = &shared.acceptors else {
        return serve_http(stream, &permit, anonymous(service), &shared).await;
    };
    if reject_plaintext(&mut stream).await? {
        return Ok(());
    }
    let accepted = acceptors.accept(stream, shared.keyring.current()).await;
    let stream = accepted.inspect_err(|error| service.limits.gates.etcd.failed_tcp(error))?;
    let chain = stream.get_ref().1.peer_certificates().map(<[CertificateDer<'_>]>::to_vec);
    let Some(chain) = chain else {
        return serve_http(stream, &permit, anonymous(service), &shared).await;
    };
    let identity = crate::tls::certificate(&chain).and_then(|found| Ok(found.identity()?.clone()));
    let caller = service.caller(identity.map_err(io::Error::other)?);
    if !permit.assign_to(&caller.account) {
        let text =
            format!("refused on the etcd port: {} has too many connections", caller.identity);
        service.limits.gates.client.refusals.warn(&text.clone(), text);
        return Ok(());
    }
    let who = caller.identity.who.clone();
    tokio::select! {
        result = serve_http(stream, &permit, caller, &shared) => result,
        reason = quic::chain_invalidated(&chain, &shared.keyring) => {
            tracing::info!("closing an etcd client connection: {reason}");
            Ok(())
        }
        () = service.membership.fenced(&who) => {
            tracing::info!("closing an etcd client connection: its node was removed");
            Ok(())
        }
    }
}

/// The caller for clients without a certificate: an admin, since the operator disabled mutual TLS.
fn anonymous(service: &Service) -> Caller {
    service.caller(Identity::client(&service.status().cluster, ANONYMOUS, Role::Admin))
}

async fn serve_http(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    permit: &TcpPermit,
    caller: Caller,
    shared: &Arc<Shared>,
) -> io::Result<()> {
    let _connected = ConnectionGuard::new(&caller.account);
    let budget = ConnectionBudget::new(&shared.service, &caller);
    let mut counted = CountedStream::new(stream, Arc::clone(&shared.calls));
    let caller = Arc::new(caller);
    let handler = |request: Request<Body>| {
        let call = Call::new(Arc::clone(shared), Arc::clone(&caller), Arc::clone(&budget));
        let busy = permit.start_request();
        // Boxed, because the future of a request is moved several times.
        let responding = Box::pin(respond(Box::new(CallRequest { call, request })));
        async move { responding.await.map(|body| BusyBody { body, _busy: busy }) }
    };
    // On shutdown, calls in progress finish, and the client sends new calls to other nodes.
    let shutdown = stopping(&shared.service);
    let served = async {
        if timeout(PREFACE_TIMEOUT, counted.has_preface(http2::PREFACE)).await?? {
            let handler = |request: Request<http2::Incoming>| handler(request.map(Body::new));
            return http2::serve(counted, handler, shutdown).await;
        }
        let service = service_fn(|request: Request<Incoming>| {
            let responding = handler(request.map(Body::new));
            async { Ok::<_, Infallible>(responding.await) }
        });
        let mut serving = pin!(http().serve_connection(TokioIo::new(counted), service));
        let ended = tokio::select! {
            biased;
            ended = serving.as_mut() => ended,
            () = shutdown => {
                serving.as_mut().graceful_shutdown();
                serving.await
            }
        };
        ended.map_err(io::Error::other)
    };
    tokio::select! {
        biased;
        ended = served => ended,
        () = budget.stalled() => {
            shared.service.limits.accounts.count_unread_stream();
            Err(io::ErrorKind::TimedOut.into())
        }
    }
}

/// Completes when the node starts shutting down.
async fn stopping(service: &Service) {
    let mut phases = service.activity.phases();
    // Cannot fail: the sender of the phase channel lives as long as the service.
    let _ = phases.wait_for(|phase| *phase == Phase::Stopping).await;
}

fn http() -> Builder {
    let mut http = Builder::new();
    http.timer(TokioTimer::new())
        .header_read_timeout(HEADER_TIMEOUT)
        .max_buf_size(HEADER_BYTES_MAX);
    http
}

async fn respond(inbound: Box<CallRequest>) -> Response<ResponseBody> {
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
            // gRPC reports errors with HTTP status 200, so other clients get a JSON error instead.
            let refused =
                if is_grpc(request) { status.into_http() } else { json::error_response(&status) };
            return refused.map(|body| ResponseBody::new(body, None));
        }
    };
    let response = if is_grpc(request) {
        routes::grpc(inbound).await
    } else if request.uri().path().starts_with("/v3") {
        // Boxed, so that this branch does not enlarge the future of every gRPC request.
        Box::pin(json::respond(inbound.call, inbound.request)).await
    } else {
        Box::pin(plain::respond(inbound.call, inbound.request)).await
    };
    ResponseBody::of(response, load)
}

/// Whether to treat a request as gRPC. Browser requests (with `Origin`) are excluded, so that web
/// pages cannot call the API. POST is required, because a browser's GET may omit `Origin`.
fn is_grpc(request: &Request<Body>) -> bool {
    let headers = request.headers();
    let kind = headers.get(CONTENT_TYPE).filter(|_| !headers.contains_key(ORIGIN));
    let rest = kind.and_then(|kind| kind.as_bytes().strip_prefix(b"application/grpc"));
    // `application/grpc-web` is a different protocol.
    request.method() == Method::POST
        && rest.is_some_and(|rest| matches!(rest.first(), None | Some(b'+' | b';')))
}

/// The client name of connections without a certificate.
const ANONYMOUS: &str = "anybody";
/// How long a client may take to send enough bytes to distinguish HTTP/1 from HTTP/2.
const PREFACE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long an HTTP/1 client may take to send the headers of its next request.
const HEADER_TIMEOUT: Duration = Duration::from_secs(60);
/// The maximum size of a request's headers.
const HEADER_BYTES_MAX: usize = 64 << 10;
/// The maximum number of headers, the same as hyper's HTTP/1 limit. In HTTP/2 a single byte can
/// repeat a header, which then occupies 70 bytes of memory while the request is pending.
const HEADERS_MAX: usize = 100;
