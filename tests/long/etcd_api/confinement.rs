//! A client that is confined to a prefix, on every port.
//!
//! The client `app` may read and write `in/`, and read `shared/`. Everything else is outside, and
//! has [`SECRET`] in its key and its value.

mod advisories;
mod commands;
#[path = "../../../src/proto/tests/every.rs"]
mod every;
mod matrix;
mod model;
mod peer_limits;
mod withdrawals;

use std::net::SocketAddr;
use std::process::Output;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use harness::rpc::Connection;
use harness::web::free_address;
use harness::{Bootstrap, Cluster, WAIT_TIMEOUT, until};
use quicraft::pki::Credentials;
use quicraft::proto::client::{Refusal, Reply};
use quicraft::proto::command::{Command, Op};
use quicraft::proto::frame::{FrameKind, encode_frame};
use quicraft::proto::handshake::Hello;
use quicraft::proto::{decode, encode};
use quicraft::quic::{FrameReader, PortKind, client_endpoint, dial};
use quicraft::tls::{ServerVerifier, client};
use serde::Serialize;
use serde_json::Value as Json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

const SECRET: &str = "secret";
const DENIED: &str = "permission denied";
/// The leases 1 to `FOREIGN_LEASES` each have a key outside.
const FOREIGN_LEASES: u64 = 8;
/// A lease of `app`, with a key inside.
const OWN_LEASE: u64 = 100;

/// How `app` comes to be confined.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Mode {
    /// By its join token, while etcd authentication is disabled.
    Token,
    /// By its join token, although it logs in as `root` on the etcd port.
    TokenAsRoot,
    /// By an etcd user with its name, while authentication is enabled.
    EtcdUser,
}

struct Fixture {
    cluster: Cluster,
    etcd: SocketAddr,
    http: SocketAddr,
    /// An administrator's connection to the etcd port.
    admin: Connection,
}

impl Fixture {
    async fn start(mode: Mode) -> Fixture {
        let (etcd, http) = (free_address(), free_address());
        let extra = format!("etcd_listen = \"{etcd}\"\nhttp_listen = \"{http}\"\n");
        let cluster = Cluster::builder().mode(Bootstrap::Tokens).settings(&extra).start().await;
        let admin = Connection::from_stream(tls(&cluster, etcd, "client", "h2").await).await;
        let mut fixture = Fixture { cluster, etcd, http, admin };
        for id in 1..=FOREIGN_LEASES {
            let key = format!("out/secret{id}");
            fixture.admin("Lease/LeaseGrant", &format!("ID: {id} TTL: 3600")).await;
            fixture.admin("KV/Put", &format!("key: \"{key}\" lease: {id}")).await;
        }
        for key in ["in.secret", "in0secret", "out/secret", "in/a", "shared/a"] {
            let value = if key.contains(SECRET) { SECRET } else { "visible" };
            fixture.admin("KV/Put", &format!("key: \"{key}\" value: \"{value}\"")).await;
        }
        if mode == Mode::EtcdUser {
            enroll(&fixture.cluster, "app", "").await;
            fixture.admin("Auth/UserAdd", "name: \"app\" options: {no_password: true}").await;
            fixture.admin("Auth/RoleAdd", "name: \"app\"").await;
            fixture.admin("Auth/UserGrantRole", "user: \"app\" role: \"app\"").await;
            fixture.grant("READWRITE key: \"in/\" range_end: \"in0\"").await;
            fixture.grant("READ key: \"shared/\" range_end: \"shared0\"").await;
        } else {
            enroll(&fixture.cluster, "app", "--prefix in/ --read-prefix shared/").await;
        }
        let mut app = fixture.grpc("app").await;
        call(&mut app, "Lease/LeaseGrant", &format!("ID: {OWN_LEASE} TTL: 3600")).await;
        fixture.admin("KV/Put", &format!("key: \"in/leased\" lease: {OWN_LEASE}")).await;
        if mode != Mode::Token {
            fixture.enable_auth().await;
        }
        fixture
    }

    async fn enable_auth(&mut self) {
        self.admin("Auth/UserAdd", "name: \"root\" password: \"root-password\"").await;
        self.admin("Auth/UserAdd", "name: \"client\" options: {no_password: true}").await;
        for user in ["root", "client"] {
            self.admin("Auth/UserGrantRole", &format!("user: \"{user}\" role: \"root\"")).await;
        }
        self.admin("Auth/AuthEnable", "").await;
    }

    /// Adds a permission to the role `app`, as `etcdctl role grant-permission` does.
    async fn grant(&mut self, permission: &str) {
        let request = format!("name: \"app\" perm: {{permType: {permission}}}");
        self.admin("Auth/RoleGrantPermission", &request).await;
    }

    /// Calls an etcd method as the administrator, which must succeed.
    async fn admin(&mut self, method: &str, request: &str) -> String {
        let response = call(&mut self.admin, method, request).await;
        // A retry may find that its first attempt was applied.
        let is_ok = !response.starts_with("error") || response.contains("already exists");
        assert!(is_ok, "{method} {request}: {response}");
        response
    }

    async fn grpc(&self, name: &str) -> Connection {
        Connection::from_stream(tls(&self.cluster, self.etcd, name, "h2").await).await
    }

    /// Sends an HTTP/1 request to the etcd port as `app`.
    async fn http(&self, line: &str, headers: &str, body: &str) -> String {
        http(&self.cluster, self.etcd, "app", line, headers, body).await
    }

    /// Opens a connection to the native port as `app`.
    async fn native(&self) -> Native {
        let credentials = credentials(&self.cluster, "app");
        let address = self.cluster.endpoint(0).parse().unwrap();
        let endpoint = client_endpoint().unwrap();
        let connection = until("a connection", async || {
            dial(&endpoint, address, "n1", &credentials, PortKind::Client).await.ok()
        });
        let native = Native(connection.await);
        // The first stream is the shared one, which carries no scans or watches.
        native.send(FrameKind::Hello, &Hello::OWN).await;
        native
    }
}

/// Runs the command-line tool as `name`, with the space-separated arguments in `line`.
fn run_as(cluster: &Cluster, name: &str, line: &str) -> Output {
    let (command, flags) = line.split_once(" -- ").unwrap_or((line, ""));
    let mut args: Vec<&str> = command.split_whitespace().collect();
    args.extend(["--certs", certs_of(cluster, name), "--name", name]);
    if !command.contains("--timeout") {
        args.extend(["--timeout", "30s"]);
    }
    if !flags.is_empty() {
        args.extend(["--"].into_iter().chain(flags.split(' ')));
    }
    cluster.cli(&args)
}

/// Runs a command that must succeed, and returns its standard output.
fn succeeds(cluster: &Cluster, name: &str, line: &str) -> String {
    let output = run_as(cluster, name, line);
    assert!(output.status.success(), "{line}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// Runs a command that must fail with `text` and print nothing.
fn fails(cluster: &Cluster, name: &str, line: &str, text: &str) {
    let output = run_as(cluster, name, line);
    let has_text = String::from_utf8_lossy(&output.stderr).contains(text);
    assert!(!output.status.success() && has_text && output.stdout.is_empty(), "{line}: {output:?}");
}

/// Enrolls a client, whose certificate directory has its name.
async fn enroll(cluster: &Cluster, name: &str, flags: &str) {
    until("an enrollment", async || {
        let output = run_as(cluster, "client", &format!("token client {name} {flags} -o json"));
        let pass: Json = serde_json::from_slice(&output.stdout).ok()?;
        let (address, token) = (pass["address"].as_str()?, pass["token"].as_str()?);
        let login = cluster.cli(&["login", address, "--token", token, "--certs", name]);
        login.status.success().then_some(())
    })
    .await;
}

/// The certificate directory of a client: its own if it has enrolled, and otherwise the CA's.
fn certs_of<'a>(cluster: &Cluster, name: &'a str) -> &'a str {
    if cluster.path(name).exists() { name } else { "certs" }
}

fn credentials(cluster: &Cluster, name: &str) -> Credentials {
    Credentials::load(&cluster.path(certs_of(cluster, name)), name).unwrap()
}

async fn tls(cluster: &Cluster, to: SocketAddr, name: &str, alpn: &str) -> TlsStream<TcpStream> {
    let credentials = credentials(cluster, name);
    let verifier = Arc::new(ServerVerifier::new(&credentials, None));
    let settings = Arc::new(client(alpn.as_bytes(), &credentials, verifier).unwrap());
    until("a TLS connection", async || {
        let stream = TcpStream::connect(to).await.ok()?;
        stream.set_nodelay(true).unwrap();
        TlsConnector::from(Arc::clone(&settings)).connect(to.ip().into(), stream).await.ok()
    })
    .await
}

/// Sends an HTTP/1 request to an etcd port. `line` has the method and the path. Returns the
/// response up to the end of its first JSON message.
async fn http(
    cluster: &Cluster,
    etcd: SocketAddr,
    name: &str,
    line: &str,
    headers: &str,
    body: &str,
) -> String {
    let request = format!(
        "{line} HTTP/1.1\r\nhost: {}\r\nconnection: close\r\n{headers}\
         content-length: {}\r\n\r\n{body}",
        etcd,
        body.len()
    );
    until(line, async || {
        let mut stream = tls(cluster, etcd, name, "http/1.1").await;
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut response = Vec::new();
        while !String::from_utf8_lossy(&response).contains("}\n") {
            let read = timeout(WAIT_TIMEOUT, stream.read_buf(&mut response)).await.unwrap();
            if !matches!(read, Ok(1..)) {
                break;
            }
        }
        Some(String::from_utf8(response).unwrap()).filter(|it| !it.starts_with("HTTP/1.1 503"))
    })
    .await
}

/// Calls an etcd method until its result is not `Unavailable`.
async fn call(client: &mut Connection, method: &str, request: &str) -> String {
    until(method, async || {
        let response = client.call(method, request).await.unwrap();
        let is_transient = response.starts_with("error 14") || response.contains("timed out");
        (!is_transient).then_some(response)
    })
    .await
}

/// A connection to the native port that sends each request on its own stream.
struct Native(quinn::Connection);

/// The first reply to a native request.
struct NativeReply(Vec<u8>);

impl NativeReply {
    fn decoded(&self) -> Reply<'_> {
        decode(&self.0, "reply").unwrap()
    }

    fn is_denied(&self) -> bool {
        matches!(self.decoded(), Reply::Refused(Refusal::Denied { .. }))
    }

    fn is_refused(&self) -> bool {
        matches!(self.decoded(), Reply::Refused(_))
    }

    /// The reason for which the request is invalid, or an empty string.
    fn invalid(&self) -> String {
        match self.decoded() {
            Reply::Refused(Refusal::Invalid { reason }) => reason,
            _ => String::new(),
        }
    }
}

impl Native {
    /// Sends a request until it is not rejected temporarily. The reply must reveal no secret.
    async fn send(&self, kind: FrameKind, request: &impl Serialize) -> NativeReply {
        let mut bytes = Vec::new();
        encode_frame(&mut bytes, kind, 1, |body| encode(request, body));
        let reply = until("a reply", async || {
            let reply = timeout(WAIT_TIMEOUT, self.exchange(&bytes)).await.unwrap();
            let is_transient = matches!(
                reply.decoded(),
                Reply::Refused(Refusal::Busy { .. } | Refusal::NotLeader { .. } | Refusal::Unknown)
            );
            (!is_transient).then_some(reply)
        });
        let reply = reply.await;
        let text = String::from_utf8_lossy(&reply.0).into_owned();
        assert!(!text.contains(SECRET), "{kind:?}: {text}");
        reply
    }

    async fn exchange(&self, bytes: &[u8]) -> NativeReply {
        let (mut send, receive) = self.0.open_bi().await.unwrap();
        send.write_all(bytes).await.unwrap();
        send.finish().unwrap();
        let mut reader = FrameReader::new(receive, 1 << 24);
        let mut frames = Vec::new();
        loop {
            let is_open = reader.read_batch(&mut frames).await.unwrap();
            let mut replies = frames.drain(..).map(|frame| NativeReply(frame.body.to_vec()));
            if let Some(reply) = replies.find(|it| it.decoded() != Reply::SnapshotPending) {
                return reply;
            }
            assert!(is_open, "the stream has ended without a reply");
        }
    }

    async fn write(&self, kind: FrameKind, op: Op<'_>) -> NativeReply {
        static IDS: AtomicU64 = AtomicU64::new(1000);
        let id = IDS.fetch_add(1, Ordering::Relaxed);
        self.send(kind, &Command::WriteOnce { id, since_index: 0, op }).await
    }
}
