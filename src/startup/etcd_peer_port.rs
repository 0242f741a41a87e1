//! HTTP requests to the peer port of a member that runs etcd. They need the peer certificate, but
//! neither an etcd user nor a quorum.

use std::io;

use bytes::Bytes;
use http::Request;
use http_body_util::{BodyExt, Full, Limited};
use tonic::body::Body;

use crate::api::etcd_client::Connection;
use crate::proto::PROBE_ALPN;
use crate::server::{EtcdUrl, Settings};
use crate::tls::etcd_connector;

pub(super) struct Response {
    /// The header of `/members`, which a proxy's error page lacks.
    pub(super) cluster_id: Option<u64>,
    pub(super) body: Bytes,
}

/// Connects with this member's peer certificate. Unless `verifies`, the caller checks the server's.
pub(super) async fn connect(
    url: &EtcdUrl,
    settings: &Settings,
    verifies: bool,
) -> io::Result<Connection> {
    let files = settings.etcd_member.as_ref().and_then(|member| member.peer_files.as_ref());
    let ca = files.and_then(|files| files.server.ca.as_deref()).filter(|_| verifies);
    let own = files.map(|files| files.client.as_ref().unwrap_or(&files.server));
    let own = own.and_then(|own| own.cert.as_deref().zip(own.key.as_deref()));
    let load = || etcd_connector(ca, own, ca.is_none(), &[b"http/1.1", PROBE_ALPN]);
    let tls = url.is_https().then(load).transpose().map_err(io::Error::other)?;
    Connection::open(&url.address, tls.as_ref()).await
}

/// Sends a `GET` request. The caller must apply a timeout.
pub(super) async fn get(
    connection: Connection,
    url: &EtcdUrl,
    path: &str,
    body: String,
) -> Option<Response> {
    let body = Body::new(Full::new(Bytes::from(body)));
    let request = Request::get(path).header("host", &url.address).body(body).ok()?;
    let (head, body) = connection.send(request).await.ok()?.into_parts();
    let id = head.headers.get("x-etcd-cluster-id");
    let cluster_id = id.and_then(|id| u64::from_str_radix(id.to_str().ok()?, 16).ok());
    let body = Limited::new(body, BODY_BYTES_MAX).collect().await.ok()?.to_bytes();
    Some(Response { cluster_id, body })
}

/// Sends one request on a new connection that verifies the member.
pub(super) async fn fetch(
    url: &EtcdUrl,
    settings: &Settings,
    path: &str,
    body: String,
) -> Option<Response> {
    get(connect(url, settings, true).await.ok()?, url, path, body).await
}

const BODY_BYTES_MAX: usize = 1 << 20;
