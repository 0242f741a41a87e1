//! The load generator's connections: nonblocking loopback sockets that one thread serves.

use std::io::{self, ErrorKind, Read, Write};
use std::net::{IpAddr, Ipv4Addr, TcpStream};
use std::os::fd::AsRawFd;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ClientConfig, ClientConnection, RootCertStore};

use crate::etcd::{self, Request};
use crate::http2::{self, Delivery};
use crate::{floor, nats, zookeeper};

/// A server's port on the loopback interface, and its protocol.
#[derive(Clone)]
pub struct Endpoint {
    pub port: u16,
    pub tls: Option<Arc<ClientConfig>>,
    pub protocol: Protocol,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Protocol {
    Http2,
    ZooKeeper,
    Nats,
    Floor,
}

/// Identifies a request: the number of its connection, and its stream.
pub type RequestId = (usize, u32);

/// The response to a request, or one message of a watch.
pub struct Response {
    pub id: RequestId,
    pub body: Vec<u8>,
}

impl Response {
    /// The gRPC message without its prefix, or `None` if the call failed.
    pub fn message(&self) -> Option<&[u8]> {
        self.body.get(5..)
    }
}

/// Several connections to one server.
pub struct Client {
    connections: Vec<Connection>,
    buffer: Vec<u8>,
}

struct Connection {
    socket: TcpStream,
    tls: Option<ClientConnection>,
    session: Session,
    /// Received plaintext that is not a complete frame yet.
    input: Vec<u8>,
    /// Bytes that the socket has not accepted yet.
    output: Vec<u8>,
}

enum Session {
    Http2(http2::Session),
    ZooKeeper(zookeeper::Session),
    Nats(nats::Session),
    Floor { last_id: u32 },
}

impl Client {
    /// Opens the connections and completes their handshakes.
    pub fn connect(endpoint: &Endpoint, connections: usize) -> Result<Client> {
        let connections = (0..connections).map(|_| Connection::open(endpoint));
        let connections = connections.collect::<Result<_>>()?;
        let mut client = Client { connections, buffer: vec![0; 256 << 10] };
        let deadline = Instant::now() + TIMEOUT;
        while !client.connections.iter().all(Connection::is_ready) {
            ensure!(Instant::now() < deadline, "port {} sent no handshake", endpoint.port);
            client.poll(deadline)?;
        }
        Ok(client)
    }

    /// Queues a gRPC request, which the next [`Client::poll`] sends.
    pub fn send(&mut self, number: usize, request: &Request) -> RequestId {
        let (path, message) = (request.path, &request.body.0);
        let body = [&[0], &(message.len() as u32).to_be_bytes()[..], message].concat();
        let is_watch = path == etcd::WATCH;
        let connection = &mut self.connections[number];
        if let Session::Floor { last_id } = &mut connection.session {
            *last_id += 1;
            let kind = if is_watch { floor::Kind::Watch } else { floor::Kind::Write };
            floor::encode(&mut connection.output, kind, *last_id, &body);
            return (number, *last_id);
        }
        let delivery = if is_watch { Delivery::Messages } else { Delivery::Body };
        self.send_http(number, ["POST", path, "application/grpc"], body, delivery)
    }

    /// Queues an HTTP request with a method, a path and a content type.
    pub fn send_http(
        &mut self,
        number: usize,
        [method, path, content_type]: [&str; 3],
        body: Vec<u8>,
        delivery: Delivery,
    ) -> RequestId {
        let connection = &mut self.connections[number];
        let headers = [
            (":method", method),
            (":scheme", if connection.tls.is_some() { "https" } else { "http" }),
            (":path", path),
            (":authority", "127.0.0.1"),
            ("content-type", content_type),
            ("te", "trailers"),
        ];
        let Session::Http2(session) = &mut connection.session else {
            panic!("the server does not use HTTP/2")
        };
        (number, session.request(&headers, body, delivery))
    }

    /// Queues a ZooKeeper request.
    pub fn send_zookeeper(&mut self, number: usize, request: &zookeeper::Request<'_>) -> RequestId {
        let Session::ZooKeeper(session) = &mut self.connections[number].session else {
            panic!("the server is not ZooKeeper")
        };
        (number, session.request(request))
    }

    /// Queues a NATS request.
    pub fn send_nats(&mut self, number: usize, request: &nats::Request<'_>) -> RequestId {
        let Session::Nats(session) = &mut self.connections[number].session else {
            panic!("the server is not NATS")
        };
        (number, session.request(request))
    }

    /// Closes the connection with the highest number.
    pub fn close_last(&mut self) {
        self.connections.pop();
    }

    /// Sends a request and returns its first message. Drops all other responses in the meantime.
    pub fn call(&mut self, number: usize, request: &Request) -> Result<Vec<u8>> {
        let id = self.send(number, request);
        let response = self.wait_for(id)?;
        Ok(response.message().with_context(|| format!("{} failed", request.path))?.to_vec())
    }

    /// Waits for the response to one request. Drops all other responses in the meantime.
    pub fn wait_for(&mut self, id: RequestId) -> Result<Response> {
        let deadline = Instant::now() + TIMEOUT;
        while Instant::now() < deadline {
            if let Some(response) = self.poll(deadline)?.into_iter().find(|it| it.id == id) {
                return Ok(response);
            }
        }
        bail!("no response within {TIMEOUT:?}")
    }

    /// Sends the queued requests, and waits for data, at most until `deadline`.
    pub fn poll(&mut self, deadline: Instant) -> Result<Vec<Response>> {
        let mut sockets = Vec::with_capacity(self.connections.len());
        for connection in &mut self.connections {
            connection.flush()?;
            let writable = if connection.output.is_empty() { 0 } else { libc::POLLOUT };
            let fd = connection.socket.as_raw_fd();
            sockets.push(libc::pollfd { fd, events: libc::POLLIN | writable, revents: 0 });
        }
        let mut left = deadline.saturating_duration_since(Instant::now());
        if matches!(self.connections[0].session, Session::ZooKeeper(_)) {
            left = left.min(zookeeper::PING_AFTER);
        }
        let timeout =
            libc::timespec { tv_sec: left.as_secs() as _, tv_nsec: left.subsec_nanos() as _ };
        // SAFETY: the pointers are valid for the call, and the length is that of `sockets`.
        let ready = unsafe {
            libc::ppoll(sockets.as_mut_ptr(), sockets.len() as _, &timeout, std::ptr::null())
        };
        ensure!(ready >= 0, io::Error::last_os_error());
        if ready == 0
            && let Session::ZooKeeper(session) = &mut self.connections[0].session
        {
            session.maybe_ping();
        }
        let mut responses = Vec::new();
        for (number, connection) in self.connections.iter_mut().enumerate() {
            if sockets[number].revents & !libc::POLLOUT != 0 {
                let mut deliver = |id, body| responses.push(Response { id: (number, id), body });
                connection.receive(&mut self.buffer, &mut deliver)?;
            }
        }
        Ok(responses)
    }
}

impl Connection {
    fn open(endpoint: &Endpoint) -> Result<Connection> {
        let host = IpAddr::V4(Ipv4Addr::LOCALHOST);
        let socket = TcpStream::connect((host, endpoint.port))?;
        socket.set_nodelay(true)?;
        socket.set_nonblocking(true)?;
        let tls = endpoint.tls.clone().map(|config| ClientConnection::new(config, host.into()));
        let mut tls = tls.transpose()?;
        tls.iter_mut().for_each(|tls| tls.set_buffer_limit(None));
        let session = match endpoint.protocol {
            Protocol::Http2 => Session::Http2(http2::Session::new()),
            Protocol::ZooKeeper => Session::ZooKeeper(zookeeper::Session::new()),
            Protocol::Nats => Session::Nats(nats::Session::new(socket.local_addr()?.port())),
            Protocol::Floor => Session::Floor { last_id: 0 },
        };
        Ok(Connection { socket, tls, session, input: Vec::new(), output: Vec::new() })
    }

    fn is_ready(&self) -> bool {
        match &self.session {
            Session::Http2(session) => session.is_ready,
            Session::ZooKeeper(session) => session.is_ready,
            Session::Nats(session) => session.is_ready,
            Session::Floor { .. } => true,
        }
    }

    fn flush(&mut self) -> Result<()> {
        match (&mut self.session, &mut self.tls) {
            (Session::Http2(session), Some(tls)) => {
                tls.writer().write_all(&session.output)?;
                session.output.clear();
                while tls.wants_write() {
                    tls.write_tls(&mut self.output)?;
                }
            }
            (Session::Http2(session), None) => self.output.append(&mut session.output),
            (Session::ZooKeeper(session), _) => self.output.append(&mut session.output),
            (Session::Nats(session), _) => self.output.append(&mut session.output),
            (Session::Floor { .. }, _) => {}
        }
        if !self.output.is_empty() {
            match self.socket.write(&self.output) {
                Ok(written) => _ = self.output.drain(..written),
                Err(error) => ensure!(error.kind() == ErrorKind::WouldBlock, error),
            }
        }
        Ok(())
    }

    fn receive(&mut self, buffer: &mut [u8], deliver: &mut dyn FnMut(u32, Vec<u8>)) -> Result<()> {
        let length = self.socket.read(buffer)?;
        ensure!(length > 0, "the server closed the connection");
        let mut received = &buffer[..length];
        match &mut self.tls {
            None => self.input.extend_from_slice(received),
            Some(tls) => {
                while !received.is_empty() && tls.read_tls(&mut received)? > 0 {
                    let start = self.input.len();
                    let plaintext = tls.process_new_packets()?.plaintext_bytes_to_read();
                    self.input.resize(start + plaintext, 0);
                    tls.reader().read_exact(&mut self.input[start..])?;
                }
            }
        }
        let used = match &mut self.session {
            Session::Http2(session) => session.receive(&self.input, deliver)?,
            Session::ZooKeeper(session) => session.receive(&self.input, deliver)?,
            Session::Nats(session) => session.receive(&self.input, deliver)?,
            Session::Floor { .. } => {
                floor::decode(&self.input, |_, id, body| deliver(id, body.to_vec()))
            }
        };
        self.input.drain(..used);
        Ok(())
    }
}

/// The TLS configuration of a client with `ca.crt`, `client.crt` and `client.key` from `dir`.
pub fn tls_config(dir: &Path) -> Result<Arc<ClientConfig>> {
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file(dir.join("ca.crt"))?)?;
    let chain = CertificateDer::pem_file_iter(dir.join("client.crt"))?.collect::<Result<_, _>>()?;
    let key = PrivateKeyDer::from_pem_file(dir.join("client.key"))?;
    #[expect(deprecated, reason = "a load generator needs no post-quantum key exchange")]
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let builder =
        ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
    let mut config = builder?.with_root_certificates(roots).with_client_auth_cert(chain, key)?;
    config.alpn_protocols = vec![b"h2".to_vec()];
    Ok(Arc::new(config))
}

/// The time after which a workload fails if a server has not responded.
pub const TIMEOUT: Duration = Duration::from_secs(60);
