//! Authenticates a connection on the etcd port and serves it as HTTP/1 or HTTP/2.
//!
//! A connection may stay idle for any length of time. It is closed if its client loses access, and
//! drained when the node shuts down. Some time after its certificate's renewal, new requests move
//! to another connection, while its watches continue.

use std::convert::Infallible;
use std::future::{pending, poll_fn};
use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Poll;
use std::time::Duration;

use http::header::{CONNECTION, CONTENT_TYPE, ORIGIN};
use http::{HeaderValue, Method, Request, Response};
use http_body_util::Either;
use hyper::body::Incoming;
use hyper::server::conn::http1::Builder;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use rustls::pki_types::CertificateDer;
use tokio::net::TcpStream;
use tokio::sync::SetOnce;
use tokio::time::sleep;
use tonic::Status;
use tonic::body::Body;

use super::grpc::CallRequest;
use super::upgrade::Upgrade;
use super::{browsers, http as plain, json, kv, routes};
use crate::api::etcd::call::Call;
use crate::api::etcd::errors;
use crate::api::etcd::shared::Shared;
use crate::api::etcd::wire::charged_socket::ChargedSocket;
use crate::api::etcd::wire::counted_stream::CountedStream;
use crate::api::etcd::wire::http1_upload::{Http1Upload, UploadCharge};
use crate::api::etcd::wire::open_requests::{
    ConnectionBudget, IsStream, OpenRequest, PartialBody, ResponseBody,
};
use crate::api::http::BusyBody;
use crate::api::http2::{self, LongLived, Quota};
use crate::api::port::client_address;
use crate::api::tls::reject_plaintext;
use crate::lock::Mutex;
use crate::pki::{Identity, Role};
use crate::proto::UPGRADE_PATH;
use crate::proto::audit::AuditPort;
use crate::proto::author::ANONYMOUS;
use crate::proto::users::Login;
use crate::server::{Caller, CertificateUse, ConnectionGuard, Phase, Remote, Service, TcpPermit};

#[derive(Clone, Copy, PartialEq, Eq)]
enum Transport {
    Plain,
    Tls { chose_http2: bool },
}

/// Serves a connection until it is closed.
pub(crate) async fn serve(
    mut stream: TcpStream,
    is_tls: bool,
    shared: Arc<Shared>,
    permit: Arc<TcpPermit>,
) -> io::Result<()> {
    let service = &shared.service;
    if service.activity.phase() == Phase::Stopping {
        return Ok(());
    }
    let remote = Remote { port: AuditPort::Etcd, address: client_address(&stream) };
    let anonymous = || anonymous(service, remote.address).audited(service, remote);
    let (unused, closing) = (CertificateUse::default(), SetOnce::new());
    if !is_tls {
        let stream =
            CountedStream::new(ChargedSocket::new(stream, &permit), Arc::clone(&shared.calls));
        return serve_http(
            stream,
            Transport::Plain,
            &permit,
            anonymous(),
            &unused,
            &closing,
            &shared,
        )
        .await;
    }
    if reject_plaintext(&mut stream).await? {
        return Ok(());
    }
    // Boxed, so that an open connection does not retain the memory of this future.
    let accepted = Box::pin(handshake(ChargedSocket::new(stream, &permit), &shared)).await;
    let (stream, transport, chain) = accepted.inspect_err(|error| {
        service.limits.gates.etcd.failed_tcp(error);
        shared.acceptors.log_failure(remote.address, error);
    })?;
    let Some(chain) = chain else {
        return serve_http(stream, transport, &permit, anonymous(), &unused, &closing, &shared)
            .await;
    };
    let caller = shared.certificates.caller(service, &chain).map_err(io::Error::other)?;
    let caller = caller.audited(service, remote);
    permit.assign_to(&caller.account);
    let who = caller.identity.who.clone();
    let from = remote.address.map(|address| address.ip());
    let in_use = match &caller.certificate {
        Some(certificate) => {
            service.enrollment.seen.connect(certificate, &chain, &service.credentials(), from)
        }
        None => service.enrollment.seen.connect_external(&who, &chain, from),
    };
    tokio::select! {
        end = serve_http(stream, transport, &permit, caller, &in_use, &closing, &shared) => end,
        reason = shared.certificates.invalidated(service, &chain, &in_use, &closing) => {
            tracing::info!("closing an etcd client connection: {reason}");
            Ok(())
        }
        () = service.membership.fenced(&who) => {
            tracing::info!("closing an etcd client connection: its node was removed");
            Ok(())
        }
    }
}

/// Returns the TLS stream, whether the client chose HTTP/2, and its certificates.
async fn handshake(
    socket: ChargedSocket,
    shared: &Shared,
) -> io::Result<(CountedStream, Transport, Option<Vec<CertificateDer<'static>>>)> {
    let stream = shared.acceptors.accept(socket, shared.service.credentials()).await?;
    let chose_http2 = stream.get_ref().1.alpn_protocol() == Some(b"h2".as_slice());
    let chain = stream.get_ref().1.peer_certificates().map(<[CertificateDer<'_>]>::to_vec);
    let transport = Transport::Tls { chose_http2 };
    Ok((CountedStream::new(stream, Arc::clone(&shared.calls)), transport, chain))
}

/// The caller for clients without a certificate: an admin, since the listener has no mutual TLS.
fn anonymous(service: &Service, address: Option<SocketAddr>) -> Caller {
    let identity = Identity::client(&service.status().cluster, ANONYMOUS, Role::Admin);
    let mut caller = service.caller(identity);
    // Only the address tells these clients apart.
    if let Some(address) = address {
        let name = format!("{ANONYMOUS}@{}", address.ip().to_canonical());
        caller.load = service.limits.accounts.loads.of(&name, None);
    }
    caller
}

/// Serves the requests of a client. Setting `closing` closes the connection gracefully.
async fn serve_http(
    mut counted: CountedStream,
    transport: Transport,
    permit: &Arc<TcpPermit>,
    mut caller: Caller,
    in_use: &CertificateUse,
    closing: &SetOnce<()>,
    shared: &Arc<Shared>,
) -> io::Result<()> {
    let _connected = ConnectionGuard::new(&caller.account);
    shared.calls.connections.fetch_add(1, Ordering::AcqRel);
    let _open = scopeguard::guard(&shared.calls.connections, |count| {
        count.fetch_sub(1, Ordering::AcqRel);
    });
    let budget = ConnectionBudget::new(&shared.service, &caller, permit);
    let quota = quota(shared, &caller, permit);
    caller.watch_memory = Some(permit.watch_memory(&caller.account));
    let from = caller.remote().and_then(|remote| remote.address).map(|address| address.ip());
    let caller = Arc::new(caller.on_behalf_of(Login::Anonymous, None));
    let handler = |request: Request<Body>| {
        let call = Call::new(Arc::clone(shared), Arc::clone(&caller), Arc::clone(&budget));
        let busy = permit.start_request();
        // Boxed, because the future of a request is moved several times.
        let responding = Box::pin(respond(Box::new(CallRequest { call, request }), transport));
        async move { responding.await.map(|body| BusyBody { body, _busy: busy }) }
    };
    let served = async {
        let is_http2 = tokio::select! {
            found = counted.has_preface(http2::PREFACE) => found?,
            () = in_use.superseded() => return Ok(()),
            () = after_idle_grace(&shared.service) => return Ok(()),
        };
        if !is_http2 && matches!(transport, Transport::Tls { chose_http2: true }) {
            return Err(io::Error::other("invalid HTTP/2 preface"));
        }
        if !is_http2 {
            let served = serve_http1(counted, quota, &budget, handler, in_use, &shared.service);
            let Some(upgrade) = Box::pin(served).await? else { return Ok(()) };
            let _busy = permit.start_request();
            return tokio::select! {
                ended = Box::pin(upgrade.serve(shared)) => ended,
                () = after_idle_grace(&shared.service) => Ok(()),
                () = in_use.superseded() => Ok(()),
            };
        }
        if !permit.start_http2(from) {
            return Ok(());
        }
        let handler = |request: Request<http2::Incoming>| {
            handler(request.map(|body| Body::new(PartialBody::new(body, &budget))))
        };
        // Calls in progress finish, and the client sends new calls over another connection.
        http2::serve(counted, quota, handler, draining(&budget, in_use)).await
    };
    let announce_close = async {
        tokio::select! {
            () = stopping(&shared.service) => {}
            _ = closing.wait() => {}
        }
        let _ = budget.closing.set(());
        pending().await
    };
    tokio::select! {
        biased;
        never = announce_close => never,
        ended = served => ended,
    }
}

/// Completes when the client should send its new requests over another connection.
async fn draining(budget: &ConnectionBudget, in_use: &CertificateUse) {
    tokio::select! {
        _ = budget.closing.wait() => {}
        () = in_use.superseded() => {}
    }
}

fn quota(shared: &Shared, caller: &Caller, permit: &Arc<TcpPermit>) -> Quota {
    // A request's task may outlive its connection, and must not keep the permit.
    let permit = Arc::downgrade(permit);
    Quota {
        streams: Arc::clone(&caller.account.streams),
        guaranteed_bytes: shared.service.limits.accounts.etcd.guaranteed_bytes(),
        uploads: Arc::clone(&caller.account.partial_frames),
        // `etcdctl endpoint health` reads a key, which the headers do not name.
        is_probe: |request, is_alone| {
            is_probe(request) || is_alone && request.uri().path() == "/etcdserverpb.KV/Range"
        },
        admit: Arc::new(move || permit.upgrade().is_some_and(|permit| permit.admit())),
        keep_alive: shared.settings.keep_alive,
    }
}

/// Serves an HTTP/1 connection. HTTP/1 has no GOAWAY, so after a shutdown has started or the
/// client's certificate was superseded, the next response announces the end of the connection.
/// Returns the upgrade to the native protocol, if the client has requested one.
async fn serve_http1<F: Future<Output = Response<BusyBody<ResponseBody>>>>(
    stream: CountedStream,
    quota: Quota,
    budget: &Arc<ConnectionBudget>,
    handler: impl Fn(Request<Body>) -> F,
    in_use: &CertificateUse,
    service: &Service,
) -> io::Result<Option<Upgrade>> {
    let upgrade = &Mutex::new(None);
    let is_long_lived = &AtomicBool::new(false);
    let is_superseded = &AtomicBool::new(false);
    let quota = &quota;
    let respond = service_fn(|request: Request<Incoming>| {
        is_long_lived.store(false, Ordering::Relaxed);
        let charge = UploadCharge::new(Arc::clone(&quota.uploads));
        let request = request
            .map(|body| Body::new(PartialBody::new(Http1Upload::new(body, &charge), budget)));
        let is_admitted = (quota.admit)();
        let responding = (is_admitted || is_probe(&request)).then(|| handler(request));
        async move {
            let mut response = match responding {
                Some(responding) => responding.await.map(Either::Left),
                None => json::error_response(&errors::TOO_MANY_CONNECTIONS.into())
                    .map(|body| Either::Right(ResponseBody::new(body, None))),
            };
            drop(charge);
            *upgrade.lock() = response.extensions_mut().remove::<Upgrade>();
            is_long_lived
                .store(response.extensions().get::<LongLived>().is_some(), Ordering::Relaxed);
            let is_last =
                !is_admitted && upgrade.lock().is_none() || is_superseded.load(Ordering::Relaxed);
            if is_last || service.activity.phase() == Phase::Stopping {
                response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
            }
            Ok::<_, Infallible>(response)
        }
    });
    let superseded = async {
        in_use.superseded().await;
        is_superseded.store(true, Ordering::Relaxed);
        if !is_long_lived.load(Ordering::Relaxed) {
            sleep(SUPERSEDED_GRACE).await;
        }
    };
    let mut serving = pin!(http().serve_connection(TokioIo::new(stream), respond).with_upgrades());
    tokio::select! {
        biased;
        ended = serving.as_mut() => {
            return ended.map(|()| upgrade.lock().take()).map_err(io::Error::other);
        }
        () = superseded => serving.as_mut().graceful_shutdown(),
        () = after_idle_grace(service) => serving.as_mut().graceful_shutdown(),
    }
    let drained = poll_fn(|context| match serving.as_mut().poll(context) {
        Poll::Pending if is_long_lived.load(Ordering::Relaxed) => Poll::Ready(Ok(())),
        polled => polled,
    });
    drained.await.map(|()| None).map_err(io::Error::other)
}

/// Completes when a node that is shutting down stops waiting for requests that may be in flight on
/// a connection without GOAWAY.
async fn after_idle_grace(service: &Service) {
    stopping(service).await;
    sleep(IDLE_GRACE).await;
}

/// Completes when the node starts shutting down.
async fn stopping(service: &Service) {
    let mut phases = service.activity.phases();
    // Cannot fail: the sender of the phase channel lives as long as the service.
    let _ = phases.wait_for(|phase| *phase == Phase::Stopping).await;
}

fn http() -> Builder {
    let mut http = Builder::new();
    http.header_read_timeout(None).max_buf_size(HEADER_BYTES_MAX);
    http
}

async fn respond(inbound: Box<CallRequest>, transport: Transport) -> Response<ResponseBody> {
    let CallRequest { call, request } = &*inbound;
    let started = if request.headers().contains_key(&crate::api::etcd::FORWARDED) {
        Err(Status::unavailable("this member no longer runs etcd"))
    } else {
        Ok(OpenRequest::start(&call.budget))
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
    let is_watch = routes::is_watch(request.uri().path());
    let mut response = if is_grpc(request) {
        routes::grpc(inbound).await
    } else {
        // Boxed, so that this branch does not enlarge the future of every gRPC request.
        Box::pin(respond_to_http(*inbound, transport)).await
    };
    // A draining connection waits for a watch, which ends itself once the connection is closing.
    if !is_watch && response.extensions().get::<IsStream>().is_some() {
        response.extensions_mut().insert(LongLived);
    }
    ResponseBody::of(response, load)
}

/// Handles a request that is not gRPC.
async fn respond_to_http(inbound: CallRequest, transport: Transport) -> Response<Body> {
    let CallRequest { call, mut request } = inbound;
    let port = &call.shared.settings;
    if transport == Transport::Plain
        && let Some(rejection) = browsers::reject_host(port, &request)
    {
        return rejection;
    }
    if port.has_gateway && port.has_kv_route && request.uri().path() == kv::PATH {
        let has_known_host = transport != Transport::Plain
            || call.shared.site.is_addressed_by(&request, &port.host_whitelist);
        return Box::pin(kv::respond(call, request, has_known_host)).await;
    }
    let origin = browsers::take_origin(port, request.headers_mut());
    let is_json = request.uri().path().starts_with("/v3") && request.method() != Method::OPTIONS;
    let mut response = if port.has_gateway && is_json {
        json::respond(call, request).await
    } else {
        Box::pin(plain::respond(call, request)).await
    };
    if let Some(origin) = origin {
        browsers::allow_origin(origin, response.headers_mut());
    }
    response
}

/// Whether a request is for monitoring or a backup, which the connection limits do not reject.
fn is_probe<B>(request: &Request<B>) -> bool {
    let path = request.uri().path();
    request.method() == Method::OPTIONS
        || crate::api::http::is_probe(path)
        || path.starts_with("/metrics")
        || ["/version", UPGRADE_PATH].contains(&path)
        || routes::is_for_operators(path)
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

/// How long a node that is shutting down keeps an idle HTTP/1 connection open.
const IDLE_GRACE: Duration = Duration::from_millis(250);
/// How long an idle HTTP/1 connection stays open after its certificate has been superseded.
const SUPERSEDED_GRACE: Duration = Duration::from_secs(60);
/// The maximum size of a request's headers.
const HEADER_BYTES_MAX: usize = 64 << 10;
