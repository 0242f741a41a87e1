//! End-to-end tests of a connection, using hyper's client and hand-written frames.

use std::convert::Infallible;
use std::future::pending;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Wake, Waker};
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderMap, Request, Response};
use http_body_util::combinators::BoxBody;
use http_body_util::{BodyExt, Full};
use hyper::body::Body;
use hyper::client::conn::http2::{Builder, SendRequest};
use hyper_util::rt::{TokioExecutor, TokioIo};
use proptest::prelude::*;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex};
use tokio::sync::oneshot;
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::{sleep, timeout};

use super::account::{PROBES_MAX, SHORT_BYTES};
use super::frame::{self, ErrorCode, Header};
use super::streams::{Admission, Streams};
use super::{Incoming, LongLived, PREFACE, Quota, serve};
use crate::quic::Meter;

const TIMEOUT: Duration = Duration::from_secs(120);

type EchoResponse = Response<BoxBody<Bytes, Infallible>>;

/// A handler that echoes the complete request body and adds trailers.
async fn echo(request: Request<Incoming>) -> EchoResponse {
    match request.uri().path() {
        "/never" => pending().await,
        "/later" => sleep(Duration::from_millis(100)).await,
        "/ignore" => return Response::new(BoxBody::default()),
        "/long" => return Response::new(Full::new(vec![0; 600_000].into()).boxed()),
        "/watch" => {
            let body = Full::new(Bytes::from("event")).with_trailers(pending());
            return Response::builder().extension(LongLived).body(body.boxed()).unwrap();
        }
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

fn quota(streams: usize, uploads: usize) -> Quota {
    let is_probe = |request: &Request<()>, _| request.uri().query() == Some("probe");
    Quota {
        guaranteed_bytes: streams,
        streams: Meter::new(streams),
        uploads: Meter::new(uploads),
        is_probe,
        admit: Arc::new(|| true),
        keep_alive: Default::default(),
    }
}

fn ample() -> Quota {
    quota(256 << 20, 16 << 20)
}

fn server(
    stream: DuplexStream,
    stop: impl Future<Output = ()> + Send + 'static,
) -> JoinHandle<io::Result<()>> {
    server_within(ample(), stream, stop)
}

/// Spawns a server that consumes the client's preface and serves the connection.
fn server_within(
    quota: Quota,
    mut stream: DuplexStream,
    stop: impl Future<Output = ()> + Send + 'static,
) -> JoinHandle<io::Result<()>> {
    tokio::spawn(async move {
        let mut preface = [0; PREFACE.len()];
        stream.read_exact(&mut preface).await?;
        assert_eq!(preface, PREFACE);
        serve(stream, quota, echo, stop).await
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
        Frames::start_with(ample(), pending()).await
    }

    async fn start_with(
        quota: Quota,
        stop: impl Future<Output = ()> + Send + 'static,
    ) -> (Frames, JoinHandle<io::Result<()>>) {
        let (near, far) = duplex(1 << 20);
        let server = server_within(quota, far, stop);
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

    async fn read(&mut self) -> (Header, Vec<u8>) {
        let read = async {
            let mut header = [0; frame::HEADER_BYTES];
            self.0.read_exact(&mut header).await.unwrap();
            let header = Header::read(&header).unwrap();
            let mut payload = vec![0; header.length];
            self.0.read_exact(&mut payload).await.unwrap();
            (header, payload)
        };
        timeout(TIMEOUT, read).await.expect("timed out waiting for a frame")
    }

    /// Reads frames until one of this type arrives, and returns it.
    async fn next(&mut self, kind: u8) -> (Header, Vec<u8>) {
        loop {
            let (header, payload) = self.read().await;
            if header.kind == kind {
                return (header, payload);
            }
        }
    }

    /// Returns the stream IDs and codes of the resets that the frames sent so far have caused.
    async fn resets(&mut self) -> Vec<(u32, u8)> {
        self.send(frame::PING, 0, 0, &[0; 8]).await;
        let mut resets = Vec::new();
        loop {
            match self.read().await {
                (Header { kind: frame::PING, .. }, _) => return resets,
                (Header { kind: frame::RST_STREAM, stream, .. }, code) => {
                    resets.push((stream, code[3]))
                }
                _ => {}
            }
        }
    }

    async fn post(&mut self, stream: u32, flags: u8, path: &str) {
        let block = [b"\x83\x86\x04", &[path.len() as u8][..], path.as_bytes()].concat();
        self.send(frame::HEADERS, flags, stream, &block).await;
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

#[tokio::test]
async fn concurrent_uploads_that_exceed_the_memory_limit_all_finish() {
    for (writers, bytes) in [(30, 500_000), (300, 40_000)] {
        let (near, far) = duplex(1 << 16);
        let _server = server_within(quota(8 << 20, 256 << 10), far, pending());
        let client = client(&Builder::new(TokioExecutor::new()), near).await;
        // The client has the server's settings after this request.
        post(client.clone(), "/", Bytes::new()).await;
        let body = Bytes::from(vec![7; bytes]);
        let uploads: JoinSet<_> =
            (0..writers).map(|_| post(client.clone(), "/", body.clone())).collect();
        assert!(uploads.join_all().await.iter().all(|(_, echoed)| *echoed == body));
    }
}

#[tokio::test]
async fn a_connection_with_many_unread_bodies_is_throttled_until_they_are_gone() {
    let (mut client, _server) = Frames::start_with(quota(4 << 20, 16 << 20), pending()).await;
    let streams = (1..40).step_by(2);
    for stream in streams.clone() {
        client.post(stream, frame::END_HEADERS, "/never").await;
        client.send(frame::DATA, 0, stream, &[0; 16_384]).await;
    }
    let next_window = async |client: &mut Frames| loop {
        if let [0, 4, value @ ..] = &client.next(frame::SETTINGS).await.1[..] {
            return u32::from_be_bytes(value.try_into().unwrap()) as usize;
        }
    };
    assert_eq!(next_window(&mut client).await, SHORT_BYTES);
    for stream in streams {
        client.send(frame::RST_STREAM, 0, stream, &[0; 4]).await;
    }
    assert_eq!(next_window(&mut client).await, 65_535);
}

#[tokio::test]
async fn an_exhausted_quota_still_serves_probes_and_the_oldest_upload() {
    let quota = ample();
    let (mut client, _server) = Frames::start_with(quota.clone(), pending()).await;
    let _others = quota.streams.track(quota.streams.bytes_max());
    for stream in [1, 3, 5] {
        client.post(stream, frame::END_HEADERS, "/").await;
    }
    for stream in [1, 3, 1] {
        client.send(frame::DATA, 0, stream, &[0; 16_384]).await;
    }
    let expected = [(5, ErrorCode::Refused as u8), (3, ErrorCode::EnhanceYourCalm as u8)];
    assert_eq!(client.resets().await, expected);
    client.send(frame::DATA, frame::END_STREAM, 1, &[]).await;
    assert_eq!(client.next(frame::HEADERS).await.0.stream, 1);
    for stream in (7..107).step_by(2) {
        client.post(stream, COMPLETE, "/never").await;
    }
    assert!(client.resets().await.len() > 40);
    client.post(107, COMPLETE, "/?probe").await;
    assert_eq!(client.next(frame::HEADERS).await.0.stream, 107);
    for stream in (109..209).step_by(2) {
        client.post(stream, COMPLETE, "/never?probe").await;
    }
    assert!(client.resets().await.len() >= 50 - PROBES_MAX - 2, "probes are limited too");
}

#[tokio::test]
async fn a_body_is_not_awaited_while_it_waits_for_memory() {
    let quota = ample();
    let others = quota.uploads.track(quota.uploads.bytes_max());
    let streams = Streams::new(quota);
    streams.lock().open_stream(1, Admission::default(), false, None);
    let mut body = Incoming::new(Arc::clone(&streams), 1);
    let is_awaited = |body: &mut Incoming| {
        let context = &mut Context::from_waker(Waker::noop());
        while Pin::new(&mut *body).poll_frame(context).is_ready() {}
        body.is_awaited()
    };
    assert!(is_awaited(&mut body));
    streams.lock().recv_data(1, &[0; 60_000], 60_000, false);
    assert!(!is_awaited(&mut body));
    drop(others);
    streams.lock().resume_uploads(None);
    assert!(is_awaited(&mut body));
}

#[tokio::test]
async fn long_headers_are_charged() {
    let quota = ample();
    let (mut client, _server) = Frames::start_with(quota.clone(), pending()).await;
    // A field of 4,000 bytes enters the dynamic table, and each request repeats it ten times.
    let field = [b"\x40\x01a\x7f\xa1\x1e".as_slice(), &[b'x'; 4000]].concat();
    client.send(frame::HEADERS, COMPLETE, 1, &[NEVER, &field].concat()).await;
    for stream in (3..203).step_by(2) {
        client.send(frame::HEADERS, COMPLETE, stream, &[NEVER, &[0xbe; 10]].concat()).await;
    }
    assert_eq!(client.resets().await, []);
    assert!(quota.streams.bytes() > 100 * 40_000);
}

#[tokio::test]
async fn a_connection_for_probes_sends_other_requests_away() {
    let quota = Quota { admit: Arc::new(|| false), ..ample() };
    let (mut client, _server) = Frames::start_with(quota, pending()).await;
    client.post(1, COMPLETE, "/?probe").await;
    client.next(frame::HEADERS).await;
    client.post(3, COMPLETE, "/").await;
    assert_eq!(client.code(frame::RST_STREAM).await, ErrorCode::Refused as u8);
    assert_eq!(client.code(frame::GO_AWAY).await, ErrorCode::NoError as u8);
}

#[tokio::test]
async fn bad_headers_affect_only_their_stream() {
    let (mut client, _server) = Frames::start().await;
    let fields: [&[u8]; 4] = [b"\x40\x01a\x01\x7f", b"\x40\x01A\x01b", b"\x88", b"\xbf"];
    for (stream, field) in (1..).step_by(2).zip(fields) {
        client.send(frame::HEADERS, COMPLETE, stream, &[POST, field].concat()).await;
    }
    // Trailers that do not end the stream.
    client.send(frame::HEADERS, frame::END_HEADERS, 9, NEVER).await;
    client.send(frame::HEADERS, frame::END_HEADERS, 9, b"\0\x01a\x01b").await;
    assert_eq!(client.resets().await, [1, 3, 5, 7, 9].map(|id| (id, ErrorCode::Protocol as u8)));
    // A block of 100 kB.
    client.send(frame::HEADERS, frame::END_STREAM, 11, POST).await;
    for flags in [0; 9].into_iter().chain([frame::END_HEADERS]) {
        client.send(frame::CONTINUATION, flags, 11, &b"\0\x01a\x01b".repeat(2000)).await;
    }
    assert!(client.next(frame::HEADERS).await.1.ends_with(b"431"));
}

#[tokio::test]
async fn frames_in_flight_to_a_reset_stream_are_ignored() {
    let (mut client, _server) = Frames::start().await;
    client.post(1, frame::END_HEADERS, "/ignore").await;
    assert_eq!(client.code(frame::RST_STREAM).await, ErrorCode::NoError as u8);
    client.send(frame::HEADERS, frame::END_HEADERS, 3, &POST[1..]).await;
    assert_eq!(client.code(frame::RST_STREAM).await, ErrorCode::Protocol as u8);
    for stream in [1, 3] {
        client.send(frame::DATA, 0, stream, b"a").await;
        client.send(frame::WINDOW_UPDATE, 0, stream, &[0; 4]).await;
        client.send(frame::HEADERS, COMPLETE, stream, b"\0\x01a\x01b").await;
    }
    assert_eq!(client.resets().await, []);
}

struct WakeCounter(AtomicUsize);

impl Wake for WakeCounter {
    fn wake(self: Arc<Self>) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }
}

#[tokio::test]
async fn a_settings_change_wakes_at_most_one_blocked_response() {
    let wakes = Arc::new(WakeCounter(AtomicUsize::new(0)));
    let waker = Waker::from(Arc::clone(&wakes));
    let context = &mut Context::from_waker(&waker);
    let streams = Streams::new(ample());
    let mut state = streams.lock();
    assert!(state.set_initial_window(0).is_ok());
    let ids = (1..200_u64).step_by(2);
    for id in ids.clone() {
        state.open_stream(id, Admission::default(), true, None);
        assert!(state.poll_send(id, &mut Bytes::from("x"), false, context).is_pending());
    }
    assert!(state.set_initial_window(0).is_ok());
    assert_eq!(wakes.0.load(Ordering::Relaxed), 0);
    assert!(state.set_initial_window(1).is_ok());
    // Each response wakes the next one when it has sent its data.
    for (sent, id) in ids.enumerate() {
        assert_eq!(wakes.0.load(Ordering::Relaxed), sent + 1);
        assert!(state.poll_send(id, &mut Bytes::from("x"), false, context).is_ready());
    }
}

#[tokio::test]
async fn a_short_response_waits_for_few_frames_of_any_number_of_longer_ones() {
    let context = &mut Context::from_waker(Waker::noop());
    let streams = Streams::new(ample());
    let mut state = streams.lock();
    assert!(state.set_initial_window(1 << 20).is_ok());
    assert!(state.grow_connection_window(1 << 30).is_ok());
    let lengths = [100_000, 1000].into_iter().cycle().take(400).chain([50]);
    let mut responses = Vec::from_iter((1..).step_by(2).zip(lengths.map(|it| vec![0; it].into())));
    for (id, _) in &responses {
        state.open_stream(*id, Admission::default(), true, None);
    }

    // Each task sends for as long as it may. The client reads when none can continue.
    let mut waits = Vec::new();
    let mut sent_bytes = 0;
    let mut short_since = 0;
    while responses.len() > 1 {
        let before = state.out.len();
        responses.retain_mut(|(id, data): &mut (u64, Bytes)| {
            while !data.is_empty() && state.poll_send(*id, data, false, context).is_ready() {}
            if *id == 801 && data.is_empty() {
                waits.push(sent_bytes + state.out.len() - short_since);
                short_since = sent_bytes + state.out.len();
                *data = vec![0; 50].into();
            }
            !data.is_empty()
        });
        if state.out.len() == before {
            sent_bytes += std::mem::take(&mut state.out).len();
        }
    }
    // The first round fills the buffer before the short response is polled.
    let longest = waits[1..].iter().max().unwrap();
    assert!(*longest <= 6 * frame::PAYLOAD_BYTES_MAX, "waited for {longest} bytes");
}

#[tokio::test]
async fn a_settings_change_that_overflows_a_stream_window_is_an_error() {
    let (mut client, _server) = Frames::start().await;
    client.send(frame::HEADERS, COMPLETE, 1, NEVER).await;
    client.send(frame::WINDOW_UPDATE, 0, 1, b"\x70\0\0\0").await;
    client.send(frame::SETTINGS, 0, 0, b"\0\x04\x70\0\0\0").await;
    assert_eq!(client.code(frame::GO_AWAY).await, ErrorCode::FlowControl as u8);
}

#[tokio::test(start_paused = true)]
async fn shutdown_waits_for_requests_in_flight_but_not_for_long_lived_responses() {
    let (stop, stopped) = oneshot::channel::<()>();
    let (mut client, server) = Frames::start_with(ample(), async { drop(stopped.await) }).await;
    client.post(1, COMPLETE, "/watch").await;
    client.next(frame::DATA).await;
    drop(stop);
    let (_, ping) = client.next(frame::PING).await;
    sleep(Duration::from_secs(2)).await;
    client.post(3, COMPLETE, "/later").await;
    client.send(frame::PING, frame::ACK, 0, &ping).await;
    assert_eq!(client.next(frame::GO_AWAY).await.1[..4], [0, 0, 0, 3]);
    assert_eq!(client.next(frame::HEADERS).await.0.stream, 3);
    timeout(TIMEOUT, server).await.expect("the server did not stop in time").unwrap().unwrap();
}

#[tokio::test(start_paused = true)]
async fn only_the_bandwidth_ping_of_an_idle_connection_is_acknowledged_late() {
    use super::dispatch::BANDWIDTH_PING;
    let (mut client, _server) = Frames::start().await;
    client.send(frame::PING, 0, 0, &BANDWIDTH_PING).await;
    client.send(frame::PING, 0, 0, &[0; 8]).await;
    assert_eq!(client.next(frame::PING).await.1, [0; 8]);
    sleep(super::keep_alive::TICK).await;
    assert_eq!(client.next(frame::PING).await.1, BANDWIDTH_PING);
    let started = tokio::time::Instant::now();
    client.send(frame::PING, 0, 0, &BANDWIDTH_PING).await;
    client.post(1, frame::END_HEADERS, "/").await;
    client.send(frame::DATA, frame::END_STREAM, 1, &[0; 16 << 10]).await;
    assert_eq!(client.next(frame::PING).await.1, BANDWIDTH_PING);
    assert!(started.elapsed() < Duration::from_secs(1), "the paused clock has advanced");
}

#[tokio::test(start_paused = true)]
async fn a_silent_client_stays_connected_for_two_hours() {
    let (mut client, server) = Frames::start().await;
    client.send(frame::SETTINGS, 0, 0, b"\0\x04\x01\0\0\0").await;
    client.send(frame::WINDOW_UPDATE, 0, 0, b"\x01\0\0\0").await;
    client.post(1, COMPLETE, "/long").await;
    // The whole response fits in the pipe, so the server observes no progress for five minutes.
    while !client.next(frame::DATA).await.0.has(frame::END_STREAM) {
        sleep(Duration::from_secs(8)).await;
    }
    sleep(Duration::from_secs(110 * 60)).await;
    assert!(!server.is_finished());
    let ended = timeout(Duration::from_secs(600), server).await.expect("the server must give up");
    assert_eq!(ended.unwrap().unwrap_err().kind(), io::ErrorKind::TimedOut);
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
