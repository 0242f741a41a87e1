//! Serves the status page on a loopback port, and fetches it over the client's own connection.
//!
//! Other local users and other web sites can reach that port, so the page's data requires the
//! random token in the printed link.

use std::convert::Infallible;
use std::net::Ipv4Addr;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::TryStreamExt;
use http::header::{AUTHORIZATION, CONTENT_TYPE};
use http::{HeaderValue, Method, Request, Response, StatusCode};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Full, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::net::TcpListener;
use tokio::task::JoinSet;

use crate::cli::console::{Failure, Result};
use crate::client::{Client, Error};
use crate::pki::token_digest;
use crate::proto::inspect::PageRequest;
use crate::random;

/// The local HTTP server.
pub(super) struct Proxy {
    pub(super) url: String,
    pub(super) token: Arc<str>,
    listener: TcpListener,
    client: Client,
}

type Body = UnsyncBoxBody<Bytes, Error>;

impl Proxy {
    pub(super) async fn bind(port: u16, client: &Client) -> Result<Proxy> {
        let failed = |error| Failure::usage(format!("cannot listen on 127.0.0.1:{port}: {error}"));
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).await.map_err(failed)?;
        let url = format!("http://{}", listener.local_addr().map_err(failed)?);
        let secret = random::hex::<32>();
        Ok(Proxy { url, token: format!("qct_{secret}").into(), listener, client: client.clone() })
    }

    /// Serves browsers until the listener fails.
    pub(super) async fn run(&self) -> Failure {
        let mut connections = JoinSet::new();
        loop {
            if connections.len() >= CONNECTIONS_MAX {
                connections.join_next().await;
            }
            let stream = match self.listener.accept().await {
                Ok((stream, _)) => TokioIo::new(stream),
                Err(error) => return Failure::refused(format!("cannot serve the page: {error}")),
            };
            let (client, token) = (self.client.clone(), Arc::clone(&self.token));
            let service = service_fn(move |request| {
                let (client, token) = (client.clone(), Arc::clone(&token));
                async move { Ok::<_, Infallible>(respond(&client, &token, request).await) }
            });
            let mut http = http1::Builder::new();
            connections.spawn(http.timer(TokioTimer::new()).serve_connection(stream, service));
        }
    }
}

async fn respond(client: &Client, token: &str, request: Request<Incoming>) -> Response<Body> {
    let header = |name: &str| request.headers().get(name).and_then(|value| value.to_str().ok());
    let presented = header(AUTHORIZATION.as_str()).and_then(|it| it.strip_prefix("Bearer "));
    let target = request.uri().path_and_query().map_or("/", |it| it.as_str()).to_owned();
    if request.method() != Method::GET || !target.starts_with('/') {
        return text(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed");
    }
    if target.starts_with("/api/") && presented.map(token_digest) != Some(token_digest(token)) {
        return text(StatusCode::UNAUTHORIZED, "not authenticated: open the link that was printed");
    }
    let last_event_id = header("last-event-id").map(str::to_owned);
    let (head, body) = match client.page(&PageRequest { target, last_event_id }).await {
        Ok(page) => page,
        Err(error) => return text(StatusCode::SERVICE_UNAVAILABLE, &error.to_string()),
    };
    let response = Response::builder().status(head.status);
    let response = head.headers.iter().fold(response, |it, (name, value)| it.header(name, value));
    let response = response.body(StreamBody::new(body.map_ok(Frame::data)).boxed_unsync());
    response.unwrap_or_else(|error| text(StatusCode::BAD_GATEWAY, &error.to_string()))
}

fn text(status: StatusCode, line: &str) -> Response<Body> {
    let body = Full::from(format!("{line}\n")).map_err(|never| match never {});
    let mut response = Response::new(body.boxed_unsync());
    *response.status_mut() = status;
    let plain = HeaderValue::from_static("text/plain; charset=utf-8");
    response.headers_mut().insert(CONTENT_TYPE, plain);
    response
}

const CONNECTIONS_MAX: usize = 64;
