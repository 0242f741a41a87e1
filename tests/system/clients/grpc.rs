//! A client for one member's etcd port. It never retries, so a request is applied at most once.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use h2::client::SendRequest;
use h2::{RecvStream, SendStream};
use http::{HeaderMap, Request, StatusCode};
use prost::Message;
use rustls::crypto::aws_lc_rs::default_provider;
use rustls::{ClientConfig, RootCertStore};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

use crate::Result;
use crate::plan::machine_set::MachineId;

pub(crate) const ETCD_PORT: u16 = 2379;
pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
/// This exceeds the time after which a member responds with its own timeout error.
pub(super) const PATIENT_TIMEOUT: Duration = Duration::from_secs(15);
const WINDOW_BYTES: u32 = 4 << 20;

/// A client certificate, and the CA of the members.
#[derive(Clone)]
pub(crate) struct Identity(TlsConnector);

impl Identity {
    pub(crate) fn load(dir: &Path, name: &str) -> Result<Identity> {
        let mut roots = RootCertStore::empty();
        roots.add(CertificateDer::from_pem_file(dir.join("ca.crt"))?)?;
        let chain = CertificateDer::pem_file_iter(dir.join(format!("{name}.crt")))?;
        let key = PrivateKeyDer::from_pem_file(dir.join(format!("{name}.key")))?;
        let builder = ClientConfig::builder_with_provider(Arc::new(default_provider()));
        let builder = builder.with_safe_default_protocol_versions()?.with_root_certificates(roots);
        let mut config = builder.with_client_auth_cert(chain.collect::<Result<_, _>>()?, key)?;
        config.alpn_protocols = vec![b"h2".to_vec()];
        Ok(Identity(Arc::new(config).into()))
    }

    /// Connects by IP address, so that a DNS outage affects only the members.
    pub(crate) async fn connect(&self, machine: MachineId) -> Result<Connection> {
        self.connect_with_window(machine, WINDOW_BYTES).await
    }

    pub(super) async fn connect_with_window(
        &self,
        machine: MachineId,
        window_bytes: u32,
    ) -> Result<Connection> {
        timeout(REQUEST_TIMEOUT, async {
            let tcp = TcpStream::connect((machine.ip(), ETCD_PORT)).await?;
            tcp.set_nodelay(true)?;
            let tls = self.0.connect(machine.host().try_into()?, tcp).await?;
            let mut builder = h2::client::Builder::new();
            builder.initial_window_size(window_bytes).initial_connection_window_size(WINDOW_BYTES);
            let (sender, driver) = builder.handshake(tls).await?;
            // The task ends when the last stream and the last clone of the sender are dropped.
            tokio::task::spawn_local(driver);
            Ok(Connection { machine, sender, call_timeout: REQUEST_TIMEOUT })
        })
        .await?
    }
}

#[derive(Clone)]
pub(crate) struct Connection {
    pub(crate) machine: MachineId,
    sender: SendRequest<Bytes>,
    call_timeout: Duration,
}

impl Connection {
    /// The same connection, with a longer timeout for unary calls.
    pub(crate) fn with_long_timeout(&self) -> Connection {
        Connection { call_timeout: PATIENT_TIMEOUT, ..self.clone() }
    }

    /// Calls a unary method such as `KV/Put`.
    pub(crate) async fn call<R: Message + Default>(
        &self,
        method: &str,
        request: impl Message,
    ) -> Result<R> {
        let call = async {
            let mut responses = self.send(method, [request], true).await?;
            let response = responses.next().await;
            // Dropping a stream before its trailers would reset it.
            let _ = responses.body.trailers().await;
            response
        };
        timeout(self.call_timeout, call).await?
    }

    /// Calls a unary method without reading its response.
    pub(super) async fn start_call(
        &self,
        method: &str,
        request: impl Message,
    ) -> Result<Responses> {
        timeout(self.call_timeout, self.send(method, [request], true)).await?
    }

    /// Sends requests on a new stream, which stays open.
    pub(crate) async fn stream(
        &self,
        method: &str,
        requests: impl IntoIterator<Item: Message>,
    ) -> Result<Responses> {
        timeout(REQUEST_TIMEOUT, self.send(method, requests, false)).await?
    }

    /// Succeeds if a health endpoint returns status 200.
    pub(crate) async fn probe(&self, path: &str) -> Result {
        let get = async {
            let request = Request::get(self.url(path)).body(())?;
            let (response, _) = self.sender.clone().ready().await?.send_request(request, true)?;
            let (head, mut body) = response.await?.into_parts();
            match head.status {
                StatusCode::OK => Ok(()),
                status => Err(format!("{path}: {status}: {:?}", body.data().await).into()),
            }
        };
        timeout(REQUEST_TIMEOUT, get).await?
    }

    async fn send(
        &self,
        method: &str,
        requests: impl IntoIterator<Item: Message>,
        is_complete: bool,
    ) -> Result<Responses> {
        let head = Request::post(self.url(&format!("/etcdserverpb.{method}")))
            .header("content-type", "application/grpc")
            .header("te", "trailers")
            .body(())?;
        let (response, mut stream) =
            self.sender.clone().ready().await?.send_request(head, false)?;
        stream.send_data(frame(requests), is_complete)?;
        let (head, body) = response.await?.into_parts();
        Ok(Responses { requests: stream, headers: head.headers, body, buffer: BytesMut::new() })
    }

    fn url(&self, path: &str) -> String {
        format!("https://{}:{ETCD_PORT}{path}", self.machine.host())
    }
}

pub(crate) struct Responses {
    requests: SendStream<Bytes>,
    headers: HeaderMap,
    body: RecvStream,
    buffer: BytesMut,
}

impl Responses {
    /// Sends another request. If the stream has ended, [`Responses::next`] returns the reason.
    pub(super) fn send(&mut self, request: impl Message) {
        let _ = self.requests.send_data(frame([request]), false);
    }

    /// The end of the stream is an error, with the message of its gRPC status.
    pub(crate) async fn next<R: Message + Default>(&mut self) -> Result<R> {
        loop {
            if let [0, a, b, c, d, rest @ ..] = &self.buffer[..]
                && let length = u32::from_be_bytes([*a, *b, *c, *d]) as usize
                && rest.len() >= length
            {
                self.buffer.advance(5);
                return Ok(R::decode(self.buffer.split_to(length).freeze())?);
            }
            self.receive().await?;
        }
    }

    /// Buffers the next piece of the response body.
    pub(super) async fn receive(&mut self) -> Result {
        let Some(data) = self.body.data().await.transpose()? else {
            self.headers.extend(self.body.trailers().await?.unwrap_or_default());
            let status = tonic::Status::from_header_map(&self.headers);
            return Err(status.as_ref().map_or("no gRPC status", |it| it.message()).into());
        };
        self.body.flow_control().release_capacity(data.len())?;
        self.buffer.extend_from_slice(&data);
        Ok(())
    }
}

fn frame(messages: impl IntoIterator<Item: Message>) -> Bytes {
    let mut framed = Vec::new();
    for message in messages {
        framed.push(0);
        framed.extend((message.encoded_len() as u32).to_be_bytes());
        message.encode(&mut framed).unwrap();
    }
    framed.into()
}
