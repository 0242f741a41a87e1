//! A model test: random clients that obey the protocol, against the server on several threads.
//!
//! Each seed draws the memory limits, the requests, the order and sizes of frames, the clients'
//! windows, resets, and spurious wake-ups of the request tasks. The clients share one quota. After
//! the random phase they open all windows and then send nothing unnecessary, so a lost wake-up or a
//! flow-control deadlock leaves a response missing. The thread schedule is not seeded.
//!
//! The handlers measure the memory that they hold, independently of the server's accounting.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::future::{pending, poll_fn};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use http::{Request, Response};
use http_body_util::BodyExt;
use hyper::body::{Body, Frame};
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex};
use tokio::task::{JoinSet, yield_now};
use tokio::time::{sleep, timeout};

use super::account::{FREE_BYTES, SHORT_BYTES, STEP_BYTES, STREAM_BYTES};
use super::frame::{self, ErrorCode, Header};
use super::limits::{DEFAULT_WINDOW_BYTES, OUT_BYTES_MAX};
use super::{Incoming, Quota, serve};
use crate::lock::Mutex;
use crate::quic::Meter;
use crate::test_size::test_size;

const CONNECTIONS: usize = 3;
const REQUESTS: usize = 60;
const BODY_BYTES_MAX: usize = 400_000;
const TIMEOUT: Duration = Duration::from_secs(60);
const WIDE: i64 = 1 << 30;

/// SplitMix64.
struct Random(u64);

impl Random {
    fn below(&mut self, limit: usize) -> usize {
        self.0 = self.0.wrapping_add(0x9E37_79B9_7F4A_7C15);
        let mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        (mixed ^ (mixed >> 31)) as usize % limit
    }

    fn pick<T: Copy>(&mut self, values: &[T]) -> T {
        values[self.below(values.len())]
    }
}

/// What the handlers of all connections share.
struct Server {
    quota: Quota,
    /// The wakers of request tasks, for spurious wake-ups.
    wakers: Mutex<Vec<Waker>>,
    /// The memory of the running handlers, beyond what each stream's charge includes.
    held: AtomicUsize,
    /// The peaks of `held` and of the two meters.
    peaks: [AtomicUsize; 3],
}

/// The memory of one handler.
struct Held(Arc<Server>, usize);

impl Held {
    fn set(&mut self, bytes: usize) {
        let Server { quota, held, peaks, .. } = &*self.0;
        held.fetch_sub(std::mem::replace(&mut self.1, bytes), Ordering::SeqCst);
        let held = held.fetch_add(bytes, Ordering::SeqCst) + bytes;
        for (peak, now) in peaks.iter().zip([held, quota.streams.bytes(), quota.uploads.bytes()]) {
            peak.fetch_max(now, Ordering::SeqCst);
        }
    }
}

impl Drop for Held {
    fn drop(&mut self) {
        self.set(0);
    }
}

/// Serves `/KIND/LENGTH` with a response of LENGTH bytes. KIND is 0 to read the request first, 1 to
/// read it after the response headers, and 2 to ignore it.
async fn handle(server: Arc<Server>, request: Request<Incoming>) -> Response<Reply> {
    let (kind, length) = request.uri().path()[1..].split_once('/').unwrap();
    let (kind, left) = (kind.parse::<usize>().unwrap(), length.parse().unwrap());
    let waker = poll_fn(|context| Poll::Ready(context.waker().clone())).await;
    server.wakers.lock().push(waker);
    let mut held = Held(server, 0);
    held.set(STREAM_BYTES);
    let mut request = (kind != 2).then_some(request.into_body());
    if let Some(mut body) = request.take_if(|_| kind == 0) {
        let mut bytes = 0;
        while let Some(Ok(frame)) = body.frame().await {
            bytes += frame.into_data().unwrap().len();
            held.set(STREAM_BYTES + bytes.saturating_sub(SHORT_BYTES));
        }
        for _ in 0..left % 7 {
            yield_now().await;
        }
    }
    Response::new(Reply { request, left })
}

struct Reply {
    request: Option<Incoming>,
    left: usize,
}

impl Body for Reply {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        while let Some(request) = &mut self.request {
            if !matches!(ready!(Pin::new(request).poll_frame(context)), Some(Ok(_))) {
                self.request = None;
            }
        }
        let length = self.left.min(1 + self.left % 30_000);
        self.left -= length;
        Poll::Ready((length > 0).then(|| Ok(Frame::data(vec![0; length].into()))))
    }
}

/// A client's view of an open stream. Each window is the initial window plus a credit.
#[derive(Debug)]
struct Call {
    /// The request bytes left to send; `None` after END_STREAM.
    unsent: Option<usize>,
    unreceived: usize,
    send_credit: i64,
    recv_credit: i64,
}

struct Client {
    random: Random,
    server: Arc<Server>,
    out: BytesMut,
    calls: BTreeMap<u32, Call>,
    started: usize,
    /// The number of calls that the server completed, and that it rejected for lack of memory.
    outcomes: [usize; 2],
    streams_max: usize,
    send_window: i64,
    send_initial: i64,
    recv_window: i64,
    /// The initial window that the server has acknowledged, followed by those in flight.
    recv_initial: Vec<i64>,
}

impl Client {
    fn send(&mut self, kind: u8, flags: u8, id: u32, payload: &[u8]) {
        let mut bytes = Vec::new();
        frame::write(&mut bytes, kind, flags, id, payload);
        self.out.extend_from_slice(&bytes);
    }

    fn set_initial_window(&mut self, bytes: i64) {
        let value = (bytes as u32).to_be_bytes();
        self.send(frame::SETTINGS, 0, 0, &[&[0, 4][..], &value].concat());
        self.recv_initial.push(bytes);
    }

    fn grow_window(&mut self, id: u32, bytes: i64) {
        *self.calls.get_mut(&id).map_or(&mut self.recv_window, |it| &mut it.recv_credit) += bytes;
        self.send(frame::WINDOW_UPDATE, 0, id, &(bytes as u32).to_be_bytes());
    }

    fn start_call(&mut self) {
        let id = 2 * self.started as u32 + 1;
        self.started += 1;
        let unsent = self.random.pick(&[1, 100, 5000, 70_000, BODY_BYTES_MAX]);
        let unsent = Some(self.random.below(unsent));
        let unreceived = self.random.pick(&[1, 100, 100, 20_000, 150_000]);
        let unreceived = self.random.below(unreceived);
        let path = format!("/{}/{unreceived}", self.random.pick(&[0, 0, 0, 1, 2]));
        let block = [b"\x83\x86\x04", &[path.len() as u8][..], path.as_bytes()].concat();
        let (first, rest) = block.split_at(self.random.below(block.len()));
        self.send(frame::HEADERS, 0, id, first);
        self.send(frame::CONTINUATION, frame::END_HEADERS, id, rest);
        self.calls.insert(id, Call { unsent, unreceived, send_credit: 0, recv_credit: 0 });
    }

    /// Sends one DATA frame, if the request is unfinished and the windows allow it.
    fn upload(&mut self, id: u32) {
        let call = self.calls.get_mut(&id).unwrap();
        let Some(unsent) = call.unsent else { return };
        let window = (self.send_initial + call.send_credit).min(self.send_window).max(0) as usize;
        let window = window.min(self.random.pick(&[500, 16_384, 16_384, 16_384]));
        if window == 0 && unsent > 0 {
            return;
        }
        let padding = self.random.pick(&[0, 0, 0, 1, 200]).min(window);
        let length = unsent.min(window - padding);
        let mut payload = vec![padding.saturating_sub(1) as u8];
        payload.resize(length + padding, 0);
        call.unsent = Some(unsent - length).filter(|rest| *rest > 0);
        call.send_credit -= payload.len() as i64;
        self.send_window -= payload.len() as i64;
        let end = if call.unsent.is_none() { frame::END_STREAM } else { 0 };
        self.send(frame::DATA, end | if padding > 0 { frame::PADDED } else { 0 }, id, &payload);
    }

    fn random_step(&mut self) {
        let id = self.calls.keys().nth(self.random.below(self.calls.len() + 1)).copied();
        let bytes = self.random.pick(&[1, 50, 5000, 40_000]);
        match (self.random.below(100), id) {
            (0..12, _) if self.started < REQUESTS && self.calls.len() < self.streams_max => {
                self.start_call();
            }
            (12..18, _) => self.grow_window(0, bytes),
            (18..26, Some(id)) => self.grow_window(id, bytes),
            (26..28, _) => self.set_initial_window(bytes - 1),
            (28, Some(id)) => {
                self.calls.remove(&id);
                self.send(frame::RST_STREAM, 0, id, &[0, 0, 0, 8]);
            }
            (29, _) => self.send(frame::PING, 0, 0, &[0; 8]),
            (30..45, _) => {
                let wakers = self.server.wakers.lock();
                if let Some(waker) = wakers.iter().rev().nth(self.random.below(40)) {
                    waker.wake_by_ref();
                }
            }
            (_, Some(id)) => self.upload(id),
            (_, None) => {}
        }
    }

    fn on_frame(&mut self, header: Header, mut payload: &[u8]) {
        let id = header.stream;
        match header.kind {
            frame::SETTINGS if header.has(frame::ACK) => drop(self.recv_initial.remove(0)),
            frame::SETTINGS => {
                while payload.has_remaining() {
                    match (payload.get_u16(), payload.get_u32()) {
                        (frame::INITIAL_WINDOW_SIZE, bytes) => self.send_initial = bytes.into(),
                        (frame::MAX_CONCURRENT_STREAMS, max) => self.streams_max = max as usize,
                        _ => {}
                    }
                }
                self.send(frame::SETTINGS, frame::ACK, 0, &[]);
            }
            frame::WINDOW_UPDATE => {
                let bytes = i64::from(payload.get_u32());
                assert!((1..WIDE).contains(&bytes), "{bytes}");
                match self.calls.get_mut(&id) {
                    Some(call) => call.send_credit += bytes,
                    None if id == 0 => self.send_window += bytes,
                    None => {}
                }
            }
            frame::DATA => self.on_data(header),
            frame::RST_STREAM if self.calls.remove(&id).is_some() => {
                let codes = [ErrorCode::Refused as u32, ErrorCode::EnhanceYourCalm as u32];
                let code = payload.get_u32();
                assert!(codes.contains(&code), "stream {id} was reset with code {code}");
                self.outcomes[1] += 1;
            }
            kind => assert_ne!(kind, frame::GO_AWAY, "{payload:?}"),
        }
    }

    fn on_data(&mut self, header: Header) {
        self.recv_window -= header.length as i64;
        assert!(self.recv_window >= 0, "the connection window was exceeded");
        let Some(call) = self.calls.get_mut(&header.stream) else { return };
        call.recv_credit -= header.length as i64;
        let window = self.recv_initial[0] + call.recv_credit;
        assert!(header.length == 0 || window >= 0, "the stream window was exceeded");
        call.unreceived -= header.length;
        if header.has(frame::END_STREAM) {
            assert_eq!(self.calls.remove(&header.stream).unwrap().unreceived, 0);
            self.outcomes[0] += 1;
        }
    }

    async fn run(mut self, stream: DuplexStream) -> [usize; 2] {
        let (mut from, mut to) = tokio::io::split(stream);
        let mut input = BytesMut::new();
        self.set_initial_window(100);
        let mut steps = 200 + self.random.below(1000);
        while steps > 0 || !self.calls.is_empty() {
            if steps > 0 {
                self.random_step();
                steps -= 1;
                if steps == 0 {
                    self.set_initial_window(WIDE);
                    self.grow_window(0, WIDE);
                }
            } else if self.out.is_empty() {
                self.calls
                    .keys()
                    .copied()
                    .collect::<Vec<_>>()
                    .into_iter()
                    .for_each(|id| self.upload(id));
            }
            input.reserve(1 << 14);
            let is_reading = steps == 0 || self.random.below(3) == 0;
            tokio::select! {
                biased;
                read = from.read_buf(&mut input), if is_reading => assert!(read.unwrap() > 0),
                sent = to.write(&self.out), if !self.out.is_empty() => {
                    self.out.advance(sent.unwrap());
                }
                () = yield_now(), if steps > 0 => {}
                () = sleep(TIMEOUT) => panic!("these calls made no progress: {:?}", self.calls),
            }
            while let Some(header) = Header::read(&input)
                && input.len() >= frame::HEADER_BYTES + header.length
            {
                let frame = input.split_to(frame::HEADER_BYTES + header.length);
                self.on_frame(header, &frame[frame::HEADER_BYTES..]);
            }
        }
        self.outcomes
    }
}

/// Serves one random client, and returns its outcomes.
async fn connection(server: Arc<Server>, mut random: Random) -> [usize; 2] {
    let (near, far) = duplex(random.pick(&[1000, 20_000, 1 << 20]));
    let shared = Arc::clone(&server);
    let handler = move |request| handle(Arc::clone(&shared), request);
    let serving = tokio::spawn(serve(far, server.quota.clone(), handler, pending()));
    let window = DEFAULT_WINDOW_BYTES as i64;
    let client = Client {
        random,
        server,
        out: BytesMut::new(),
        calls: BTreeMap::new(),
        started: 0,
        outcomes: [0; 2],
        streams_max: 16,
        send_window: window,
        send_initial: window,
        recv_window: window,
        recv_initial: vec![window],
    };
    let outcomes = client.run(near).await;
    // The server fails to write if the client has disconnected first.
    let _ = serving.await.unwrap();
    outcomes
}

async fn run(seed: u64) -> [usize; 2] {
    let mut random = Random(seed);
    let [streams_max, uploads_max] =
        [random.pick(&[256 << 10, 2 << 20, 64 << 20]), random.pick(&[64 << 10, 1 << 20])];
    let [streams, uploads] = [streams_max, uploads_max].map(Meter::new);
    let quota = Quota {
        guaranteed_bytes: streams.bytes_max(),
        streams,
        uploads,
        is_probe: |_, _| false,
        admit: Arc::new(|| true),
        keep_alive: Default::default(),
    };
    let server = Arc::new(Server {
        quota,
        wakers: Mutex::default(),
        held: AtomicUsize::new(0),
        peaks: Default::default(),
    });
    let mut clients = JoinSet::new();
    for _ in 0..CONNECTIONS {
        clients.spawn(connection(Arc::clone(&server), Random(random.below(usize::MAX) as u64)));
    }
    let all = clients.join_all().await;
    let outcomes = [0, 1].map(|index| all.iter().map(|one| one[index]).sum::<usize>());
    assert!(streams_max < 64 << 20 || outcomes[1] == 0, "calls were rejected without need");

    let mut released = pin!(async {
        while server.quota.streams.bytes() + server.quota.uploads.bytes() > 0 {
            sleep(Duration::from_millis(1)).await;
        }
    });
    timeout(TIMEOUT, &mut released).await.expect("closed connections still hold memory");
    let [held, streams, uploads] = server.peaks.each_ref().map(|peak| peak.load(Ordering::SeqCst));
    // Each connection can add one step, its oldest upload and its two output buffers.
    let beyond = 2 * STEP_BYTES + 2 * DEFAULT_WINDOW_BYTES + 4 * OUT_BYTES_MAX;
    assert!(streams <= streams_max + CONNECTIONS * beyond, "{streams} bytes of streams");
    // The overdraft covers one request, and each connection can add one grant at the same time.
    let beyond = BODY_BYTES_MAX + (1 + CONNECTIONS) * (256 << 10);
    assert!(uploads <= uploads_max * 3 / 2 + beyond, "{uploads} bytes of uploads");
    // The grant of a reset stream is released just before its task exits.
    let accounted = streams + uploads + CONNECTIONS * FREE_BYTES + BODY_BYTES_MAX;
    assert!(held <= accounted, "handlers held {held} bytes, but only {accounted} were counted");
    outcomes
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn every_response_arrives_and_memory_stays_within_the_account() {
    let seeds = match std::env::var("SEED") {
        Ok(seed) => seed.parse().map(|seed| seed..seed + 1).unwrap(),
        Err(_) => 0..test_size(10, 100),
    };
    let is_replay = seeds.end - seeds.start == 1;
    let mut totals = [0; 2];
    for seed in seeds {
        let outcomes = tokio::spawn(run(seed)).await;
        let outcomes = outcomes.unwrap_or_else(|_| panic!("to repeat this run, set SEED={seed}"));
        totals = [0, 1].map(|index| totals[index] + outcomes[index]);
    }
    assert!(is_replay || totals[0] > totals[1] && totals[1] > 0, "completed, rejected: {totals:?}");
}
