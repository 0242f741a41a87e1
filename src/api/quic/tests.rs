//! Tests for backpressure on native streams, and for releasing the resources of abandoned ones.

use std::sync::Arc;
use std::time::{Duration, Instant};

use tempfile::TempDir;
use tokio::time::timeout;

use super::requests::Dispatcher;
use super::streams::{
    BULK_GETS_MAX, BulkStream, EVICTION_TIMEOUT, RESERVED_REPLY_BYTES, STALL_TIMEOUT,
    STREAM_REPLY_BYTES, STREAM_REQUESTS_MAX, Stream, StreamKind, StreamLimits, Streams,
    send_replies,
};
use crate::node::{Input, ReadView, Response};
use crate::pki::{Authority, Credentials, Identity, Issue, Role};
use crate::proto::client::{Consistency, Get, Query, Scan, ScanMode};
use crate::proto::command::{Command, Op, Outcome, Principal, SessionId};
use crate::proto::frame::{Frame, FrameKind};
use crate::proto::handshake::Hello;
use crate::proto::limits::{LARGE_BYTES, SMALL_BYTES};
use crate::proto::range::KeyRange;
use crate::proto::txn::{Filter, Select, Step, Txn};
use crate::proto::users::MetadataOp;
use crate::proto::{self, STREAM_PARTIAL_FRAME, STREAM_REPLIES_UNREAD};
use crate::quic::{FrameWriter, Keyring, Meter, Progress, WriterDriver};
use crate::raft::Index;
use crate::server::{Caller, Service};
use crate::store::{Options, Store};

/// A frontend without an event loop. Requests stay in the inbox until the test responds.
struct Frontend {
    service: Arc<Service>,
    streams: Arc<Streams>,
    store: Store,
    caller: Arc<Caller>,
}

/// A stream that has no frame reader and whose writer driver is never polled.
struct TestStream {
    stream: Arc<Stream>,
    dispatcher: Dispatcher,
    _driver: WriterDriver,
}

impl Frontend {
    /// Returns the frontend and the directory that holds its certificates.
    fn new() -> (Frontend, TempDir) {
        let dir = tempfile::tempdir().unwrap();
        let authority = Authority::create(dir.path(), "demo").unwrap();
        authority.issue_node("n1", &[], Issue::default()).unwrap();
        let keyring = Keyring::new(Credentials::load(dir.path(), "n1").unwrap());
        let store = store_with_rows();
        let service = Arc::new(Service::without_node(keyring));
        service.publish_view(&ReadView::of(&store));
        let streams = Arc::new(Streams::new(Arc::clone(&service)));
        let caller = Arc::new(service.caller(Identity::client("demo-1", "a", Role::Admin)));
        (Frontend { service, streams, store, caller }, dir)
    }

    /// Opens a stream on a new connection.
    fn open(&self, is_shared: bool) -> TestStream {
        let unread = Meter::child_of(&self.caller.account.replies, RESERVED_REPLY_BYTES);
        let kind = if is_shared { StreamKind::First(None) } else { StreamKind::Dedicated };
        self.open_with(kind, unread, Arc::default())
    }

    /// Opens another stream on the connection of `other`.
    fn open_beside(&self, other: &TestStream, kind: StreamKind) -> TestStream {
        self.open_with(kind, Arc::clone(&other.stream.unread), Arc::clone(&other.stream.limits))
    }

    fn open_with(
        &self,
        kind: StreamKind,
        unread: Arc<Meter>,
        limits: Arc<StreamLimits>,
    ) -> TestStream {
        let (writer, driver) = FrameWriter::metered(8 << 20, Arc::clone(&unread));
        let stream = self.streams.open(writer, unread, kind, Arc::clone(&self.caller), limits);
        let dispatcher = Dispatcher::new(Arc::clone(&stream));
        let streams = Arc::clone(&self.streams);
        let responding = Arc::clone(&stream);
        tokio::spawn(async move {
            send_replies(&responding).await;
            streams.forget(&responding);
        });
        TestStream { stream, dispatcher, _driver: driver }
    }

    /// Grants a read view to every request in the inbox, and returns their number.
    fn respond(&self) -> usize {
        let mut input = Input::default();
        self.service.take_input(&mut input);
        let count = input.requests.len();
        for request in input.requests {
            request.responder.respond(Response::ReadView(ReadView::of(&self.store)));
        }
        count
    }

    fn deferred(&self) -> (u64, usize) {
        (self.service.status().doors.held_reads, self.caller.account.deferred.bytes())
    }
}

/// Simulates a client disconnect.
impl Drop for TestStream {
    fn drop(&mut self) {
        self.stream.writer.close();
        self.stream.end();
    }
}

impl TestStream {
    fn send(&mut self, frames: impl IntoIterator<Item = Frame>) {
        self.dispatcher.dispatch(&mut frames.into_iter().collect());
    }

    /// Polls whether the stream may be read; `None` if the request task would have to wait.
    async fn poll_readable(&self) -> Option<Result<(), u32>> {
        timeout(Duration::ZERO, self.stream.until_readable()).await.ok()
    }

    fn has_reply_memory(&self) -> bool {
        self.stream.reply_memory() > 0
    }

    /// Sends requests that need no event loop, and returns the bytes that are queued afterwards.
    async fn exchange(&mut self, frames: impl IntoIterator<Item = Frame>) -> usize {
        self.send(frames);
        while self.stream.request_capacity() < STREAM_REQUESTS_MAX {
            settle().await;
        }
        self.stream.writer.queued_bytes()
    }

    fn fill(&self) {
        self.stream.writer.push(|buffer| buffer.resize(STREAM_REPLY_BYTES, 0)).unwrap();
    }
}

fn get(request_id: u64, key: &[u8], consistency: Consistency) -> Frame {
    let mut body = Vec::new();
    proto::encode(&Get { key, consistency, revision: None }, &mut body);
    Frame { kind: FrameKind::Get, request_id, body: body.into() }
}

fn query(request_id: u64, key: &[u8]) -> Frame {
    let txn = Txn { steps: vec![Step::Select(Select::all(KeyRange::key(key)))] };
    let mut body = Vec::new();
    proto::encode(&Query { consistency: Consistency::Local, txn }, &mut body);
    Frame { kind: FrameKind::Query, request_id, body: body.into() }
}

fn hello() -> Frame {
    let mut body = Vec::new();
    proto::encode(&Hello::OWN, &mut body);
    Frame { kind: FrameKind::Hello, request_id: 0, body: body.into() }
}

fn open_session(request_id: u64) -> Frame {
    let mut body = Vec::new();
    proto::encode(&Command::OpenSession, &mut body);
    Frame { kind: FrameKind::Write, request_id, body: body.into() }
}

#[tokio::test]
async fn an_administrator_cannot_write_a_join_token_directly() {
    let (frontend, _certs) = Frontend::new();
    let op = Op::Users(MetadataOp::CreateJoinToken { digest: [1; 32], join_token: Box::default() });
    let mut body = Vec::new();
    proto::encode(&Command::WriteOnce { id: 1, since_index: 0, op }, &mut body);
    let mut stream = frontend.open(true);
    let frame = Frame { kind: FrameKind::Write, request_id: 1, body: body.clone().into() };
    stream.send([frame, open_session(2)]);
    let mut input = Input::default();
    frontend.service.take_input(&mut input);
    assert_eq!(input.requests.len(), 1, "only the session is opened");
    // Transaction frames are submitted this way.
    let write = frontend.service.write(&frontend.caller, body.into(), true);
    let response = timeout(Duration::from_secs(60), write).await;
    assert!(matches!(response, Ok(Response::Refused(_))), "{response:?}");
}

/// A store with a small value at `k`, and more data than one scan may leave unread.
fn store_with_rows() -> Store {
    let mut store = Store::new(Options::new(64 << 20, 1)).unwrap();
    let opened = store.apply(Index(1), OWNER, &Command::OpenSession);
    assert!(matches!(opened, Outcome::SessionOpened(_)));
    for seq in 1..=8 {
        put(&mut store, seq, &[seq as u8], &[1; 100_000]);
    }
    put(&mut store, 9, b"k", b"old");
    store
}

fn put(store: &mut Store, seq: u64, key: &[u8], value: &[u8]) {
    let session = SessionId(1);
    let op = Op::Put { key, value };
    let command = Command::Write { session, seq, acked_below: seq, op };
    store.apply(store.applied_index().next(), OWNER, &command);
}

const OWNER: Principal = Principal(7);
/// The node's limit on unread replies.
const NODE_REPLY_BYTES: usize = 512 << 20;

/// Lets all tasks run until they block.
async fn settle() {
    for _ in 0..20 {
        tokio::task::yield_now().await;
    }
}

#[tokio::test]
async fn batched_gets_share_one_read_request_and_local_gets_need_none() {
    let (frontend, _dir) = Frontend::new();
    let mut open = frontend.open(true);
    open.send((1..=5).map(|id| get(id, b"k", Consistency::Linearizable)));
    assert_eq!(open.stream.writer.queued_bytes(), 0, "read without a view");
    assert_eq!(frontend.respond(), 1);
    settle().await;
    let five = open.stream.writer.queued_bytes();
    assert!(five > 0 && frontend.deferred() == (0, 0));
    open.send((1..=5).map(|id| get(id, b"k", Consistency::Local)));
    assert_eq!((frontend.respond(), open.stream.writer.queued_bytes()), (0, 2 * five));
}

#[tokio::test]
async fn a_get_without_buffer_space_is_deferred_and_then_reads_the_latest_value() {
    let (mut frontend, _dir) = Frontend::new();
    let mut open = frontend.open(true);
    open.send([get(1, b"k", Consistency::Linearizable)]);
    // Other streams have exhausted the node's memory for replies.
    let replies = Arc::clone(&open.stream.unread);
    replies.add(NODE_REPLY_BYTES);
    assert_eq!(open.poll_readable().await, None);
    assert_eq!(frontend.respond(), 1);
    settle().await;
    assert!(frontend.deferred().0 == 1 && frontend.deferred().1 > 0);
    assert_eq!(open.stream.writer.queued_bytes(), 0, "read without buffer space");
    put(&mut frontend.store, 10, b"k", &[2; 1000]);
    frontend.service.publish_view(&ReadView::of(&frontend.store));
    replies.remove(NODE_REPLY_BYTES);
    settle().await;
    assert_eq!(
        (frontend.deferred(), frontend.respond()),
        ((0, 0), 0),
        "the node was queried again"
    );
    assert!(open.stream.writer.queued_bytes() > 1000);
    assert_eq!(open.poll_readable().await, Some(Ok(())));
}

#[tokio::test]
async fn deferred_gets_are_limited_and_dropped_with_their_stream() {
    let (frontend, _dir) = Frontend::new();
    let mut open = frontend.open(true);
    let account = Arc::clone(&frontend.caller.account);
    account.deferred.add(8 << 20);
    open.send([get(1, b"k", Consistency::Linearizable)]);
    assert_eq!((frontend.respond(), frontend.service.status().doors.busy), (0, 1));
    account.deferred.remove(8 << 20);
    let unread = Arc::clone(&open.stream.unread);
    unread.add(NODE_REPLY_BYTES);
    open.send([get(2, b"k", Consistency::Linearizable)]);
    assert_eq!(frontend.respond(), 1);
    settle().await;
    assert_eq!(frontend.deferred().0, 1);
    // The client disconnects while the principal's other replies are still unread.
    drop(open);
    settle().await;
    assert_eq!(frontend.deferred(), (0, 0));
    unread.remove(NODE_REPLY_BYTES);
}

#[tokio::test]
async fn requests_stay_pending_until_the_node_completes_or_drops_them() {
    let (frontend, _dir) = Frontend::new();
    let mut open = frontend.open(true);
    let all = frontend.caller.account.request_capacity();
    open.send((0..STREAM_REQUESTS_MAX as u64).map(open_session));
    open.send([open_session(1 << 20)]);
    assert_eq!(frontend.service.status().doors.busy, 1, "one too many");
    open.stream.writer.close();
    open.stream.end();
    settle().await;
    assert!(
        frontend.caller.account.request_capacity() < all,
        "the requests are still in the inbox"
    );
    frontend.service.take_input(&mut Input::default());
    settle().await;
    assert_eq!(frontend.caller.account.request_capacity(), all);
    assert_eq!((Arc::strong_count(&open.stream.mailbox), frontend.streams.count()), (1, 0));
}

#[tokio::test]
async fn stuck_connections_block_their_principal_only_if_memory_is_short() {
    let (frontend, _dir) = Frontend::new();
    let streams: Vec<_> = (0..16).map(|_| frontend.open(true)).collect();
    for open in &streams {
        assert_eq!(open.poll_readable().await, Some(Ok(())));
        open.fill();
    }
    // A stream waits only until its own replies have been read, and not for its connection's.
    assert!(!streams[0].has_reply_memory());
    let mut small = frontend.open_beside(&streams[0], StreamKind::First(None));
    small.send([get(1, b"k", Consistency::Local)]);
    assert!(frontend.deferred().0 == 0 && small.stream.writer.queued_bytes() > 0);

    let backlogged = frontend.open_beside(&streams[0], StreamKind::Dedicated);
    let large = frontend.open(false);
    let excess = frontend.caller.account.replies.track(8 << 20);
    assert!(!backlogged.has_reply_memory() && large.has_reply_memory());
    drop(excess);
    let mut charges = Vec::new();
    for expected in [[true; 3], [false, true, true], [false, false, true], [false; 3]] {
        assert_eq!([&backlogged, &large, &small].map(TestStream::has_reply_memory), expected);
        // The requests of any stream are read while small replies fit.
        assert_eq!(backlogged.poll_readable().await.is_some(), expected[2]);
        charges.push(frontend.caller.account.replies.track(NODE_REPLY_BYTES / 4));
    }
    charges.pop();
    let other = Arc::new(frontend.service.caller(Identity::client("demo-1", "b", Role::Admin)));
    let frontend = Frontend { caller: other, ..frontend };
    assert_eq!(
        frontend.open(true).poll_readable().await,
        Some(Ok(())),
        "another principal is blocked"
    );
}

#[tokio::test]
async fn an_unread_stream_is_reset_with_its_error_code() {
    let (frontend, _dir) = Frontend::new();
    let stuck = frontend.open(true);
    let idle = frontend.open(true);
    stuck.fill();
    let now = Instant::now();
    frontend.streams.reset_stalled(now);
    frontend.streams.reset_stalled(now + STALL_TIMEOUT - Duration::from_secs(1));
    assert_eq!(stuck.poll_readable().await, None);
    frontend.streams.reset_stalled(now + STALL_TIMEOUT);
    assert_eq!(stuck.poll_readable().await, Some(Err(STREAM_REPLIES_UNREAD)));
    assert_eq!(idle.poll_readable().await, Some(Ok(())));
    assert!(stuck.stream.push(|_| ()).is_err());
    assert_eq!(frontend.service.status().doors.not_taken, 1);
}

#[tokio::test]
async fn only_an_unread_scan_or_watch_is_reset_early_and_only_if_memory_is_short() {
    let (frontend, _dir) = Frontend::new();
    let mut scanning = frontend.open(false);
    scanning.send([scan()]);
    let other = frontend.open_beside(&scanning, StreamKind::Dedicated);
    scanning.fill();
    other.fill();
    let now = Instant::now();
    let check_at = |elapsed| {
        frontend.streams.reset_stalled(now + elapsed);
        [&scanning, &other].map(|it| it.stream.writer.is_closed())
    };
    assert_eq!([Duration::ZERO, EVICTION_TIMEOUT].map(check_at), [[false; 2]; 2]);
    let _quarter = frontend.caller.account.replies.track(NODE_REPLY_BYTES / 4);
    assert_eq!(check_at(EVICTION_TIMEOUT), [true, false]);
}

#[tokio::test]
async fn small_gets_pass_the_backlog_of_the_bulk_stream() {
    let (mut frontend, _dir) = Frontend::new();
    put(&mut frontend.store, 10, b"bulk", &[2; SMALL_BYTES + 1]);
    frontend.service.publish_view(&ReadView::of(&frontend.store));
    let bulk = frontend.open_beside(&frontend.open(false), StreamKind::Bulk);
    let stream = Arc::clone(&bulk.stream);
    let kind = StreamKind::First(Some(BulkStream::new(Box::new(|| stream))));
    let mut first = frontend.open_beside(&bulk, kind);
    first.send([get(1, b"bulk", Consistency::Local)]);
    assert!(first.stream.writer.queued_bytes() == 0 && bulk.stream.writer.queued_bytes() > 0);

    bulk.fill();
    first.send((0..BULK_GETS_MAX as u64).map(|id| get(id, b"bulk", Consistency::Local)));
    assert_eq!(frontend.deferred().0, BULK_GETS_MAX as u64);
    assert_eq!(first.poll_readable().await, Some(Ok(())));
    first.send([get(1, b"k", Consistency::Local)]);
    assert!(first.stream.writer.queued_bytes() > 0);
    first.send([get(2, b"bulk", Consistency::Local)]);
    assert_eq!(frontend.service.status().doors.busy, 1, "one too many");

    // The bulk stream ends with the first stream.
    drop(first);
    bulk.stream.writer.close();
    settle().await;
    assert!(bulk.stream.is_finished() && frontend.deferred() == (0, 0));
}

#[tokio::test]
async fn a_stream_with_a_hello_carries_no_large_reply() {
    let (frontend, _dir) = Frontend::new();
    for request in [query(1, &[1]), get(1, &[1], Consistency::Local)] {
        assert!(frontend.open(false).exchange([request.clone()]).await > LARGE_BYTES);
        assert!(frontend.open(false).exchange([hello(), request]).await < SMALL_BYTES);
    }
}

#[tokio::test]
async fn unread_results_do_not_overflow_a_shared_stream() {
    let (mut frontend, _dir) = Frontend::new();
    put(&mut frontend.store, 10, b"bulk", &[2; 50_000]);
    frontend.service.publish_view(&ReadView::of(&frontend.store));
    for is_first in [true, false] {
        let mut open = frontend.open(is_first);
        open.send([hello()]);
        let queued = open.exchange((1..=400).map(|id| query(id, b"bulk"))).await;
        assert!((STREAM_REPLY_BYTES..2 * STREAM_REPLY_BYTES).contains(&queued), "{queued}");
        assert!(!open.stream.writer.is_closed());
    }
}

#[tokio::test]
async fn bulk_transactions_leave_memory_for_small_requests() {
    let (frontend, _dir) = Frontend::new();
    let pending = &frontend.caller.account.deferred;
    let _charge = pending.track(pending.bytes_max() - SMALL_BYTES);
    let mut open = frontend.open(true);
    open.exchange([query(1, b"k"), get(2, b"k", Consistency::Local)]).await;
    assert_eq!(frontend.service.status().doors.busy, 0);
    open.exchange([query(3, &[7; SMALL_BYTES])]).await;
    assert_eq!(frontend.service.status().doors.busy, 1);
}

#[tokio::test]
async fn an_incomplete_request_times_out_and_resets_its_stream() {
    let (frontend, _dir) = Frontend::new();
    let open = frontend.open(true);
    let progress = Arc::<Progress>::default();
    open.stream.set_progress(Arc::clone(&progress));
    let now = Instant::now();
    progress.set(3, true);
    frontend.streams.reset_stalled(now);
    // The partial frame is a different one now, so the timeout restarts.
    progress.set(4, true);
    frontend.streams.reset_stalled(now + STALL_TIMEOUT);
    assert_eq!(open.poll_readable().await, Some(Ok(())));
    frontend.streams.reset_stalled(now + 2 * STALL_TIMEOUT);
    assert_eq!(open.poll_readable().await, Some(Err(STREAM_PARTIAL_FRAME)));
    assert_eq!(frontend.service.status().doors.half_frames, 1);
}

fn scan() -> Frame {
    let scan = Scan {
        from: b"",
        to: None,
        limit: u64::MAX,
        reverse: false,
        mode: ScanMode::Rows,
        consistency: Consistency::Linearizable,
        revision: None,
        filter: Filter::ANY,
    };
    let mut body = Vec::new();
    proto::encode(&scan, &mut body);
    Frame { kind: FrameKind::Scan, request_id: 1, body: body.into() }
}

#[tokio::test]
async fn a_scan_runs_to_completion_and_releases_its_stream() {
    let (frontend, _dir) = Frontend::new();
    // The client finishes its side of the stream before or after the scan gets its view.
    for is_early in [true, false] {
        let mut open = frontend.open(false);
        open.send([scan()]);
        settle().await;
        if is_early {
            open.stream.end();
        }
        assert_eq!(frontend.respond(), 1);
        open.stream.end();
        assert!(!open.stream.is_finished(), "the stream ended before the scan");
        settle().await;
        assert!(open.stream.writer.queued_bytes() >= 256 << 10);
        drop(open);
        settle().await;
        assert_eq!(frontend.streams.count(), 0);
    }
    let mut shared = frontend.open(true);
    shared.send([scan()]);
    assert!(shared.stream.writer.queued_bytes() > 0 && frontend.respond() == 0, "shared stream");
}

#[tokio::test]
async fn a_stalled_scan_releases_its_reader() {
    let (mut frontend, _dir) = Frontend::new();
    let mut open = frontend.open(false);
    open.send([scan()]);
    settle().await;
    assert_eq!(frontend.respond(), 1);
    settle().await;
    assert!(open.stream.writer.queued_bytes() >= 256 << 10);
    // Replace the store's memory while the scan still holds a reader.
    frontend.store.replace(store_with_rows());
    frontend.service.publish_view(&ReadView::of(&frontend.store));
    assert!(frontend.store.take_unused().is_empty(), "the scan pins the old memory");
    let started = Instant::now();
    while frontend.store.take_unused().is_empty() {
        assert!(started.elapsed() < Duration::from_secs(10), "the scan did not release its reader");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}
