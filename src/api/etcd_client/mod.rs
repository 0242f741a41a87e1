//! Calls the client and peer URLs of etcd, with HTTP/1 or with gRPC (`grpc`).

pub(crate) mod grpc;

use std::io;
use std::time::Duration;

use http::{Request, Response};
use hyper::body::Incoming;
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use rustls::pki_types::{CertificateDer, ServerName};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tonic::body::Body;

use crate::proto::address::host_of;
use crate::quic::connect_tcp;
use crate::task;
use crate::tls;

trait Stream: AsyncRead + AsyncWrite + Unpin + Send {}
impl<S: AsyncRead + AsyncWrite + Unpin + Send> Stream for S {}

/// A connection on which nothing has been sent yet.
pub(crate) struct Connection {
    stream: TokioIo<Box<dyn Stream>>,
    /// The server's certificates; empty without TLS.
    pub(crate) chain: Vec<CertificateDer<'static>>,
}

impl Connection {
    /// Connects to `HOST:PORT`. The caller must apply a timeout to the TLS handshake.
    pub(crate) async fn open(address: &str, tls: Option<&TlsConnector>) -> io::Result<Connection> {
        let tcp = timeout(CONNECT_TIMEOUT, connect_tcp(address)).await??;
        tcp.set_nodelay(true)?;
        let Some(connector) = tls else {
            return Ok(Connection { stream: TokioIo::new(Box::new(tcp)), chain: Vec::new() });
        };
        let name = ServerName::try_from(host_of(address).to_owned()).map_err(io::Error::other)?;
        let stream = connector.connect(name, tcp).await;
        let stream = stream.map_err(|error| io::Error::other(tls::describe_io(&error)))?;
        let chain = stream.get_ref().1.peer_certificates().unwrap_or_default().to_vec();
        Ok(Connection { stream: TokioIo::new(Box::new(stream)), chain })
    }

    /// Sends one HTTP/1 request.
    pub(crate) async fn send(self, request: Request<Body>) -> hyper::Result<Response<Incoming>> {
        let (mut sender, connection) = http1::handshake(self.stream).await?;
        // The task ends with the response, which reports its error.
        task::spawn(connection);
        sender.send_request(request).await
    }
}

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
