//! End-to-end tests of a connection, using hyper's client and hand-written frames.

use std::convert::Infallible;
use std::future::pending;
use std::io;
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderMap, Request, Response};
use http_body_util::combinators::BoxBody;
use http_body_util::{BodyExt, Full};
use hyper::client::conn::http2::{Builder, SendRequest};
use hyper_util::rt::{TokioExecutor, TokioIo};
use proptest::prelude::*;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex};
use tokio::sync::oneshot;
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::{sleep, timeout};

use super::frame::{self, ErrorCode, Header};
use super::{Incoming, PREFACE, serve};

const TIMEOUT: Duration = Duration::from_secs(20);

type EchoResponse = Response<BoxBody<Bytes, Infallible>>;

/// A handler that echoes the complete request body and adds trailers.
async fn echo(request: Request<Incoming>) -> EchoResponse {
    match request.uri().path() {
        "/never" => pending().await,
        "/later" => sleep(Duration::from_millis(100)).await,
        _ => {}
    }
    let status = if request.uri().path() == "/none" { 404 } else { 200 };
    let body =
        request.into_body().collect().await.map_or_else(|_| Bytes::new(), |it| it.to_bytes());
    let mut trailers = HeaderMap::new();
    trailers.insert("bytes", body.len().to_string().parse().unwrap());
    let body = Full::new(body).with_trailers(async move { Some(Ok(trailers)) });
    Response::builder().status(status).header("a", "b").body(body.boxed()).unwrap()
}

/// Spawns a server that consumes the client's preface and serves the connection.
fn server(
    mut stream: DuplexStream,
    stop: impl Future<Output = ()> + Send + 'static,
) -> JoinHandle<io::Result<()>> {
    tokio::spawn(async move {
        let mut preface = [0; PREFACE.len()];
        stream.read_exact(&mut preface).await?;
        assert_eq!(preface, PREFACE);
        serve(stream, echo, stop).await
    })
}

async fn client(
    builder: &Builder<TokioExecutor>,
    stream: DuplexStream,
) -> SendRequest<Full<Bytes>> {
    let (sender, connection) = builder.handshake(TokioIo::new(stream)).await.unwrap();
    tokio::spawn(connection);
    sender
}

async fn post(mut client: SendRequest<Full<Bytes>>, path: &str, body: Bytes) -> (u16, Bytes) {
    let request = Request::post(format!("http://a{path}")).body(Full::new(body)).unwrap();
    let exchange = async {
        let response = client.send_request(request).await.unwrap();
        let status = response.status().as_u16();
        let body = response.into_body().collect().await.unwrap();
        let bytes = body.trailers().unwrap()["bytes"].to_str().unwrap().to_owned();
        let body = body.to_bytes();
        assert_eq!(body.len().to_string(), bytes);
        (status, body)
    };
    timeout(TIMEOUT, exchange).await.expect("timed out waiting for the response")
}

#[tokio::test]
async fn requests_of_any_size_are_served_concurrently() {
    for (window, buffer) in [(1 << 20, 1 << 20), (70, 100), (65_535, 20_000)] {
        let (near, far) = duplex(buffer);
        let _server = server(far, pending());
        let mut builder = Builder::new(TokioExecutor::new());
        builder.initial_stream_window_size(window).initial_connection_window_size(1 << 16);
        let client = client(&builder, near).await;
        assert_eq!(post(client.clone(), "/none", Bytes::new()).await, (404, Bytes::new()));
        let mut requests = JoinSet::new();
        for number in 0..60_usize {
            // Some bodies exceed the window and the maximum frame size.
            let length =
                [0, 1, 1000, 16_384, 40_000][number % 5] * if window < 100 { 1 } else { 3 };
            let client = client.clone();
            let body = Bytes::from(vec![number as u8; length]);
            requests.spawn(async move {
                assert_eq!(post(client, "/", body.clone()).await, (200, body))
            });
        }
        while let Some(requests) = requests.join_next().await {
            requests.unwrap();
        }
    }
}

#[tokio::test]
async fn a_body_larger_than_the_window_is_received() {
    let (near, far) = duplex(1 << 16);
    let _server = server(far, pending());
    let client = client(&Builder::new(TokioExecutor::new()), near).await;
    let body = Bytes::from(vec![7; 20 << 20]);
    assert_eq!(post(client, "/", body.clone()).await, (200, body));
}

#[tokio::test]
async fn graceful_shutdown_completes_open_requests() {
    let (near, far) = duplex(1 << 16);
    let (stop, stopped) = oneshot::channel::<()>();
    let server = server(far, async { drop(stopped.await) });
    let mut client = client(&Builder::new(TokioExecutor::new()), near).await;
    let open = tokio::spawn(post(client.clone(), "/later", Bytes::from("a")));
    post(client.clone(), "/", Bytes::new()).await;
    drop(stop);
    assert_eq!(open.await.unwrap(), (200, Bytes::from("a")));
    // The client may close the connection first.
    let _ = timeout(TIMEOUT, server).await.expect("the server did not stop in time").unwrap();
    let request = Request::post("http://a/").body(Full::default()).unwrap();
    assert!(client.send_request(request).await.is_err());
}

#[tokio::test]
async fn small_responses_do_not_wait_for_large_ones_on_a_slow_connection() {
    let (near, far) = duplex(1000);
    let _server = server(far, pending());
    let mut builder = Builder::new(TokioExecutor::new());
    builder.initial_stream_window_size(64 << 20).initial_connection_window_size(64 << 20);
    let client = client(&builder, near).await;
    let body = Bytes::from(vec![1; 8 << 20]);
    let long = [(), ()].map(|()| tokio::spawn(post(client.clone(), "/", body.clone())));
    for _ in 0..20 {
        post(client.clone(), "/", Bytes::from("short")).await;
    }
    assert!(long.iter().all(|long| !long.is_finished()));
    for long in long {
        assert_eq!(long.await.unwrap().1.len(), body.len());
    }
}

/// A client that sends raw frames.
struct Frames(DuplexStream);

impl Frames {
    async fn start() -> (Frames, JoinHandle<io::Result<()>>) {
        let (near, far) = duplex(1 << 20);
        let server = server(far, pending());
        let mut client = Frames(near);
        client.0.write_all(PREFACE).await.unwrap();
        client.send(frame::SETTINGS, 0, 0, &[]).await;
        (client, server)
    }

    async fn send(&mut self, kind: u8, flags: u8, stream: u32, payload: &[u8]) {
        let mut out = Vec::new();
        frame::write(&mut out, kind, flags, stream, payload);
        // The server may have closed the connection.
        let _ = self.0.write_all(&out).await;
    }

    /// Reads frames until one of this type arrives, and returns it.
    async fn next(&mut self, kind: u8) -> (Header, Vec<u8>) {
        let next = async {
            loop {
                let mut header = [0; frame::HEADER_BYTES];
                self.0.read_exact(&mut header).await.unwrap();
                let header = Header::read(&header).unwrap();
                let mut payload = vec![0; header.length];
                self.0.read_exact(&mut payload).await.unwrap();
                if header.kind == kind {
                    return (header, payload);
                }
            }
        };
        timeout(TIMEOUT, next).await.expect("timed out waiting for a frame")
    }

    async fn code(&mut self, kind: u8) -> u8 {
        *self.next(kind).await.1.last().unwrap()
    }
}

/// The header blocks of `POST /` and `POST /never`.
const POST: &[u8] = b"\x83\x86\x84";
const NEVER: &[u8] = b"\x83\x86\x04\x06/never";
const COMPLETE: u8 = frame::END_STREAM | frame::END_HEADERS;

#[tokio::test]
async fn a_protocol_violation_gets_goaway_with_its_error_code() {
    type Case = ((u8, u8), u32, &'static [u8], ErrorCode);
    let cases: [Case; 14] = [
        ((frame::DATA, 0), 0, b"a", ErrorCode::Protocol),
        ((frame::DATA, 0), 9, b"a", ErrorCode::Protocol),
        ((frame::HEADERS, COMPLETE), 2, POST, ErrorCode::Protocol),
        ((frame::HEADERS, COMPLETE), 1, b"\xff", ErrorCode::Compression),
        ((frame::HEADERS, COMPLETE | frame::PADDED), 1, b"\x09\x83", ErrorCode::Protocol),
        ((frame::CONTINUATION, 0), 1, POST, ErrorCode::Protocol),
        ((frame::RST_STREAM, 0), 1, &[0; 4], ErrorCode::Protocol),
        ((frame::SETTINGS, 0), 0, &[0; 5], ErrorCode::FrameSize),
        ((frame::SETTINGS, 0), 0, b"\0\x04\xff\xff\xff\xff", ErrorCode::FlowControl),
        ((frame::PING, 0), 0, &[0; 7], ErrorCode::FrameSize),
        ((frame::WINDOW_UPDATE, 0), 0, &[0; 4], ErrorCode::Protocol),
        ((frame::WINDOW_UPDATE, 0), 0, b"\x7f\xff\xff\xff", ErrorCode::FlowControl),
        ((frame::PUSH_PROMISE, 0), 1, POST, ErrorCode::Protocol),
        ((frame::PING, 0), 0, &[0; 20_000], ErrorCode::FrameSize),
    ];
    for ((kind, flags), stream, payload, expected) in cases {
        let (mut client, server) = Frames::start().await;
        client.send(kind, flags, stream, payload).await;
        assert_eq!(client.code(frame::GO_AWAY).await, expected as u8, "{kind:?} {payload:x?}");
        assert!(server.await.unwrap().is_err());
    }
}

#[tokio::test]
async fn a_stream_error_resets_only_that_stream() {
    let (mut client, _server) = Frames::start().await;
    client.send(frame::HEADERS, COMPLETE, 1, &POST[1..]).await;
    assert_eq!(client.code(frame::RST_STREAM).await, ErrorCode::Protocol as u8);
    // DATA on a stream that both sides have closed.
    client.send(frame::HEADERS, COMPLETE, 3, POST).await;
    client.next(frame::HEADERS).await;
    client.send(frame::DATA, 0, 3, b"a").await;
    assert_eq!(client.code(frame::RST_STREAM).await, ErrorCode::StreamClosed as u8);
    // A body that does not match its `Content-Length`.
    let fields = [POST, b"\x0f\x0d\x013"].concat();
    client.send(frame::HEADERS, frame::END_HEADERS, 5, &fields).await;
    client.send(frame::DATA, frame::END_STREAM, 5, b"ab").await;
    assert_eq!(client.code(frame::RST_STREAM).await, ErrorCode::Protocol as u8);
    // A padded header block that is split across two frames.
    client.send(frame::HEADERS, frame::END_STREAM | frame::PADDED, 7, b"\x02\x83\x86ab").await;
    client.send(frame::CONTINUATION, frame::END_HEADERS, 7, &POST[2..]).await;
    assert_eq!(client.next(frame::HEADERS).await.0.stream, 7);
}

#[tokio::test]
async fn a_reset_stream_frees_its_task() {
    let (mut client, _server) = Frames::start().await;
    // More requests than the limit on concurrent streams.
    for number in 0..30_000 {
        client.send(frame::HEADERS, COMPLETE, 2 * number + 1, NEVER).await;
        client.send(frame::RST_STREAM, 0, 2 * number + 1, &[0; 4]).await;
    }
    client.send(frame::HEADERS, COMPLETE, 60_001, POST).await;
    let (header, _) = client.next(frame::HEADERS).await;
    assert_eq!(header.stream, 60_001);
}

/// HEADERS frames bypass flow control, so they fill the buffer if the client does not read.
#[tokio::test(start_paused = true)]
async fn reading_resumes_when_a_stalled_client_drains_its_responses() {
    let (near, far) = duplex(1000);
    let _server = server(far, pending());
    let (mut from, mut to) = tokio::io::split(near);
    to.write_all(PREFACE).await.unwrap();
    let mut bytes = Vec::new();
    frame::write(&mut bytes, frame::SETTINGS, 0, 0, &[]);
    for number in 0..20_000 {
        frame::write(&mut bytes, frame::HEADERS, COMPLETE, 2 * number + 1, POST);
    }
    let sending = tokio::spawn(async move {
        to.write_all(&bytes).await.unwrap();
        to
    });
    sleep(Duration::from_millis(300)).await;
    assert!(!sending.is_finished(), "the server did not stop reading");
    let reading = tokio::spawn(async move {
        let mut payload = Vec::new();
        let mut end = [0; 8];
        while end != *b"the last" {
            let mut header = [0; frame::HEADER_BYTES];
            from.read_exact(&mut header).await.unwrap();
            payload.resize(Header::read(&header).unwrap().length, 0);
            from.read_exact(&mut payload).await.unwrap();
            end = payload.first_chunk().copied().unwrap_or_default();
        }
    });
    let mut to = timeout(TIMEOUT, sending).await.expect("reading resumes").unwrap();
    // The server has nothing left to send by now, and must still read this PING.
    sleep(Duration::from_millis(300)).await;
    let mut ping = Vec::new();
    frame::write(&mut ping, frame::PING, 0, 0, b"the last");
    to.write_all(&ping).await.unwrap();
    timeout(TIMEOUT, reading).await.expect("timed out waiting for the PING response").unwrap();
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]
    /// Arbitrary frames never make the server panic or hang.
    #[test]
    fn arbitrary_frames_are_accepted_or_rejected(
        frames in prop::collection::vec((0..11_u8, any::<u8>(), 0..8_u32, any::<Vec<u8>>()), 0..20),
        part in 1..50_usize,
    ) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async {
            let (mut client, server) = Frames::start().await;
            let mut bytes = Vec::new();
            for (kind, flags, stream, payload) in &frames {
                frame::write(&mut bytes, *kind, *flags, *stream, payload);
            }
            for part in bytes.chunks(part) {
                let _ = client.0.write_all(part).await;
            }
            client.0.shutdown().await.unwrap();
            let mut response = Vec::new();
            client.0.read_to_end(&mut response).await.unwrap();
            let ended = timeout(TIMEOUT, server).await.expect("the server did not stop in time");
            assert!(ended.is_ok(), "the server panicked");
        });
    }
}
