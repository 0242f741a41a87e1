//! The etcd port as proxies and load balancers use it: health probes, and graceful shutdown.

use std::net::SocketAddr;

use harness::etcd_server::Server;
use harness::rpc::Connection;
use harness::web::free_address;
use harness::web::{send, send_head};
use harness::{Cluster, until};
use rustix::process::Signal;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const GO_AWAY: u8 = 7;

/// An HTTP/2 client that sends single frames.
struct Frames(TcpStream);

impl Frames {
    async fn open(address: SocketAddr) -> Frames {
        let stream = until("the etcd port", async || TcpStream::connect(address).await.ok()).await;
        let mut client = Frames(stream);
        client.0.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").await.unwrap();
        client.send(SETTINGS, 0, 0, &[]).await;
        client.next(SETTINGS, 0).await;
        client
    }

    async fn send(&mut self, kind: u8, flags: u8, stream: u32, payload: &[u8]) {
        let length = (payload.len() as u32).to_be_bytes();
        let frame = [&length[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat();
        self.0.write_all(&frame).await.unwrap();
    }

    /// Starts a gRPC call with one message, and with `padding` added to its headers.
    async fn call(&mut self, stream: u32, path: &str, message: &[u8], padding: &[u8]) {
        let kind = b"\x0f\x10\x10application/grpc";
        let block = [b"\x83\x86\x04", &[path.len() as u8][..], path.as_bytes(), kind, padding];
        self.send(HEADERS, 4, stream, &block.concat()).await;
        self.send(DATA, 1, stream, &[&[0, 0, 0, 0, message.len() as u8], message].concat()).await;
    }

    /// Returns the type, the stream ID and the payload of the next frame.
    async fn read(&mut self) -> (u8, u32, Vec<u8>) {
        let length_and_kind = self.0.read_u32().await.unwrap();
        self.0.read_u8().await.unwrap();
        let stream = self.0.read_u32().await.unwrap();
        let mut payload = vec![0; (length_and_kind >> 8) as usize];
        self.0.read_exact(&mut payload).await.unwrap();
        (length_and_kind as u8, stream, payload)
    }

    /// Returns the payload of the next frame of this type on this stream, which must not be reset.
    async fn next(&mut self, kind: u8, stream: u32) -> Vec<u8> {
        loop {
            let frame = self.read().await;
            if (frame.0, frame.1) == (kind, stream) {
                return frame.2;
            }
            assert_ne!((frame.0, frame.1), (RST_STREAM, stream), "{frame:?}");
        }
    }
}

#[tokio::test]
async fn a_node_that_stops_serves_a_put_that_was_in_flight() {
    let address = free_address();
    let settings = format!("etcd_listen = \"{address}\"\netcd_tls = \"off\"\n");
    let mut cluster = Cluster::builder().settings(&settings).start().await;
    let mut client = Frames::open(address).await;
    client.call(1, "/etcdserverpb.Watch/Watch", b"\x0a\x03\x0a\x01k", &[]).await;
    client.next(DATA, 1).await;
    cluster.signal(0, Signal::TERM);
    // The client sent the put before it received GOAWAY, but the put arrives later.
    client.next(GO_AWAY, 0).await;
    let ping = client.next(PING, 0).await;
    client.call(3, "/etcdserverpb.KV/Put", b"\x0a\x01k", &[]).await;
    client.send(PING, 1, 0, &ping).await;
    client.next(DATA, 3).await;
    client.0.read_to_end(&mut Vec::new()).await.unwrap();
    drop(client);
    assert!(cluster.exit(0).await.success());
}

#[tokio::test]
async fn probes_are_answered_when_streams_have_exhausted_their_memory() {
    let server = Server::start_node().await;
    let mut client = Frames::open(server.address).await;
    // A field of 4,000 bytes enters the dynamic table, and later calls repeat it 15 times.
    let field = [b"\x40\x01a\x7f\xa1\x1e".as_slice(), &[b'x'; 4000]].concat();
    let mut streams = (1..).step_by(2);
    for (calls, padding) in [(1, &field[..]), (1500, &[0xbe; 15]), (50, &[])] {
        for stream in streams.by_ref().take(calls) {
            client.call(stream, "/etcdserverpb.Watch/Watch", &[], padding).await;
        }
    }
    let last = streams.next().unwrap() - 2;
    assert_eq!(client.next(RST_STREAM, last).await, [0, 0, 0, 7], "REFUSED_STREAM");
    let probe = streams.next().unwrap();
    client.call(probe, "/grpc.health.v1.Health/Check", &[], &[]).await;
    assert_eq!(client.next(DATA, probe).await, b"\0\0\0\0\x02\x08\x01");
    for path in ["/health", "/livez", "/readyz"] {
        // On a busy machine, the read behind a check can time out.
        let probe = || send_head(server.address, &format!("GET {path} HTTP/1.1\r\n")).unwrap();
        let code = until(path, async || Some(probe().code).filter(|code| *code != 503)).await;
        assert_eq!(code, 200, "{path}");
    }
    let mut other = Connection::open(server.address).await;
    assert!(other.call("KV/Put", "key: \"a\"").await.unwrap().starts_with("PutResponse"));
}

#[tokio::test]
async fn load_balancers_can_check_with_options_and_list_the_services() {
    let server = Server::start_node().await;
    let mut client = Connection::open(server.address).await;
    let services = client.call("Health/List", "").await.unwrap();
    assert!(services.starts_with("HealthListResponse") && services.contains("status:SERVING"));
    for (path, body) in [("/", ""), ("*", ""), ("/v3/kv/put", ""), ("/livez", "ok\n")] {
        let response = send(server.address, &format!("OPTIONS {path} HTTP/1.0\r\n\r\n")).unwrap();
        assert_eq!((response.code, &*response.body), (200, body), "{path}");
        assert!(!response.head.contains("access-control"), "{response:?}");
    }
}

#[tokio::test]
async fn errors_repeat_only_the_start_of_a_long_input() {
    let server = Server::start_node().await;
    let long = "x".repeat(20_000);
    let document = format!("{{\"limit\": \"{long}\", \"sort_order\": 1}}");
    let enumeration = format!("{{\"sort_order\": \"{long}\"}}");
    for (path, headers, body) in [
        (&*format!("/{long}"), "content-type: application/grpc\r\n", ""),
        ("/v3/kv/range", &format!("grpc-metadata-grpc-encoding: {long}\r\n"), ""),
        ("/v3/kv/range", "", &document),
        ("/v3/kv/range", "", &enumeration),
    ] {
        let length = body.len();
        let request = format!(
            "POST {path} HTTP/1.1\r\nconnection: close\r\n{headers}content-length: {length}\r\n\
             \r\n{body}"
        );
        let response = send(server.address, &request).unwrap();
        assert!(response.head.len() + response.body.len() < 2000, "{}", response.head);
    }
}

#[tokio::test]
async fn an_error_repeats_little_of_an_unknown_method() {
    let server = Server::start_node().await;
    let mut client = Frames::open(server.address).await;
    // `POST`, `http`, a path of 4,000 bytes, and the content type.
    let start = b"\x83\x86\x04\x7f\xa1\x1e/".as_slice();
    let block = [start, &[b'x'; 3999], b"\x0f\x10\x10application/grpc"].concat();
    client.send(HEADERS, 5, 1, &block).await;
    let response = client.next(HEADERS, 1).await;
    let text = String::from_utf8_lossy(&response);
    assert!(text.contains("xxx...") && response.len() < 1000, "{text}");
}
