//! Tests for backpressure on native streams, and for releasing the resources of abandoned ones.

use std::sync::Arc;
use std::time::{Duration, Instant};

use tempfile::TempDir;
use tokio::time::timeout;

use super::answers;
use super::requests::Asking;
use super::streams::{STREAM_REPLY_BYTES, STREAM_REQUESTS_MAX, STUCK_PATIENCE, Stream, Streams};
use crate::node::{Input, ReadView, Response};
use crate::pki::{Authority, Credentials, Identity, Issue, Role};
use crate::proto::client::{Consistency, Get, Scan, ScanMode};
use crate::proto::command::{Command, Op, Outcome, Principal, SessionId};
use crate::proto::frame::{Frame, FrameKind};
use crate::proto::txn::Filter;
use crate::proto::{self, STREAM_PARTIAL_FRAME, STREAM_REPLIES_UNREAD};
use crate::quic::{FrameWriter, Keyring, Progress, WriterDriver};
use crate::raft::Index;
use crate::server::{Caller, Service};
use crate::store::{Options, Store};

/// A frontend without an event loop. Requests stay in the inbox until the test responds.
struct Door {
    service: Arc<Service>,
    streams: Arc<Streams>,
    store: Store,
    caller: Arc<Caller>,
}

/// A stream that has no frame reader and whose writer driver is never polled.
struct Open {
    stream: Arc<Stream>,
    asking: Asking,
    _driver: WriterDriver,
}

impl Door {
    /// Returns the frontend and the directory that holds its certificates.
    fn new() -> (Door, TempDir) {
        let dir = tempfile::tempdir().unwrap();
        let authority = Authority::create(dir.path(), "demo").unwrap();
        authority.issue_node("n1", &[], Issue::default()).unwrap();
        let keyring = Keyring::new(Credentials::load(dir.path(), "n1").unwrap());
        let store = store_with_rows();
        let service = Arc::new(Service::without_node(keyring));
        service.publish(ticket(&store));
        let streams = Arc::new(Streams::new(Arc::clone(&service)));
        let caller = Arc::new(service.caller(Identity::client("demo-1", "a", Role::Admin)));
        (Door { service, streams, store, caller }, dir)
    }

    fn open(&self, is_shared: bool) -> Open {
        let caller = Arc::clone(&self.caller);
        let replies = Arc::clone(&caller.account.replies);
        let (writer, driver) = FrameWriter::metered(8 << 20, replies);
        let stream = self.streams.open(writer, is_shared, caller, Arc::default());
        let asking = Asking::new(Arc::clone(&stream));
        let (streams, answering) = (Arc::clone(&self.streams), Arc::clone(&stream));
        tokio::spawn(async move {
            answers::run(&answering).await;
            streams.forget(&answering);
        });
        Open { stream, asking, _driver: driver }
    }

    /// Grants a read view to every request in the inbox, and returns their number.
    fn answer(&self) -> usize {
        let mut input = Input::default();
        self.service.take_input(&mut input);
        let count = input.requests.len();
        for request in input.requests {
            request.responder.respond(Response::ReadView(ticket(&self.store)));
        }
        count
    }

    fn held(&self) -> (u64, usize) {
        (self.service.status().doors.held_reads, self.caller.account.deferred.bytes())
    }
}

/// Simulates a client disconnect.
impl Drop for Open {
    fn drop(&mut self) {
        self.stream.writer.close();
        self.stream.end();
    }
}

impl Open {
    fn ask(&mut self, frames: impl IntoIterator<Item = Frame>) {
        self.asking.ask(&mut frames.into_iter().collect());
    }

    /// Polls whether the stream may be read; `None` if the request task would have to wait.
    async fn look(&self) -> Option<Result<(), u32>> {
        timeout(Duration::ZERO, self.stream.until_clear()).await.ok()
    }

    fn fill(&self) {
        self.stream.writer.push(|buffer| buffer.resize(STREAM_REPLY_BYTES, 0)).unwrap();
    }
}

fn ticket(store: &Store) -> ReadView {
    let (at, users) = (store.revision(), Arc::clone(store.users()));
    ReadView { reader: store.reader(), at, users }
}

fn get(request_id: u64, key: &[u8], consistency: Consistency) -> Frame {
    let mut body = Vec::new();
    proto::encode(&Get { key, consistency, revision: None }, &mut body);
    Frame { kind: FrameKind::Get, request_id, body: body.into() }
}

fn open_session(request_id: u64) -> Frame {
    let mut body = Vec::new();
    proto::encode(&Command::OpenSession, &mut body);
    Frame { kind: FrameKind::Write, request_id, body: body.into() }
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
    let (session, op) = (SessionId(1), Op::Put { key, value });
    let command = Command::Write { session, seq, acked_below: seq, op };
    store.apply(store.applied_index().next(), OWNER, &command);
}

const OWNER: Principal = Principal(7);

/// Lets all tasks run until they block.
async fn settle() {
    for _ in 0..20 {
        tokio::task::yield_now().await;
    }
}

#[tokio::test]
async fn gets_that_arrive_together_need_one_ticket_and_local_ones_none() {
    let (door, _dir) = Door::new();
    let mut open = door.open(true);
    open.ask((1..=5).map(|id| get(id, b"k", Consistency::Linearizable)));
    assert_eq!(open.stream.writer.queued_bytes(), 0, "read without a view");
    assert_eq!(door.answer(), 1);
    settle().await;
    let five = open.stream.writer.queued_bytes();
    assert!(five > 0 && door.held() == (0, 0));
    open.ask((1..=5).map(|id| get(id, b"k", Consistency::Local)));
    assert_eq!((door.answer(), open.stream.writer.queued_bytes()), (0, 2 * five));
}

#[tokio::test]
async fn a_get_without_room_is_a_question_until_there_is_room_and_reads_what_is_newest_then() {
    let (mut door, _dir) = Door::new();
    let mut open = door.open(true);
    open.ask([get(1, b"k", Consistency::Linearizable)]);
    // Other streams of the same principal have exhausted its reply limit.
    let replies = Arc::clone(&door.caller.account.replies);
    replies.add(16 << 20);
    assert_eq!(open.look().await, None);
    assert_eq!(door.answer(), 1);
    settle().await;
    assert!(door.held().0 == 1 && door.held().1 > 0);
    assert_eq!(open.stream.writer.queued_bytes(), 0, "read without buffer space");
    put(&mut door.store, 10, b"k", &[2; 1000]);
    door.service.publish(ticket(&door.store));
    replies.remove(16 << 20);
    settle().await;
    assert_eq!((door.held(), door.answer()), ((0, 0), 0), "the node was queried again");
    assert!(open.stream.writer.queued_bytes() > 1000);
    assert_eq!(open.look().await, Some(Ok(())));
}

#[tokio::test]
async fn gets_that_wait_are_limited_and_go_with_their_stream() {
    let (door, _dir) = Door::new();
    let mut open = door.open(true);
    let account = Arc::clone(&door.caller.account);
    account.deferred.add(8 << 20);
    open.ask([get(1, b"k", Consistency::Linearizable)]);
    assert_eq!((door.answer(), door.service.status().doors.busy), (0, 1));
    account.deferred.remove(8 << 20);
    account.replies.add(16 << 20);
    open.ask([get(2, b"k", Consistency::Linearizable)]);
    assert_eq!(door.answer(), 1);
    settle().await;
    assert_eq!(door.held().0, 1);
    // The client disconnects while the principal's other replies are still unread.
    drop(open);
    settle().await;
    assert_eq!(door.held(), (0, 0));
    account.replies.remove(16 << 20);
}

#[tokio::test]
async fn questions_count_until_they_are_answered_also_when_the_node_drops_them() {
    let (door, _dir) = Door::new();
    let mut open = door.open(true);
    let all = door.caller.account.request_capacity();
    open.ask((0..STREAM_REQUESTS_MAX as u64).map(open_session));
    open.ask([open_session(1 << 20)]);
    assert_eq!(door.service.status().doors.busy, 1, "one too many");
    open.stream.writer.close();
    open.stream.end();
    settle().await;
    assert!(door.caller.account.request_capacity() < all, "the requests are still in the inbox");
    door.service.take_input(&mut Input::default());
    settle().await;
    assert_eq!(door.caller.account.request_capacity(), all);
    assert_eq!((Arc::strong_count(&open.stream.mailbox), door.streams.count()), (1, 0));
}

#[tokio::test]
async fn a_principal_that_holds_its_share_waits_on_all_its_streams() {
    let (door, _dir) = Door::new();
    let streams: Vec<_> = (0..16).map(|_| door.open(true)).collect();
    for open in &streams {
        assert_eq!(open.look().await, Some(Ok(())));
        open.fill();
    }
    assert_eq!(door.open(true).look().await, None);
    let other = Arc::new(door.service.caller(Identity::client("demo-1", "b", Role::Admin)));
    let door = Door { caller: other, ..door };
    assert_eq!(door.open(true).look().await, Some(Ok(())), "another principal is blocked");
}

#[tokio::test]
async fn a_stream_of_which_nothing_is_taken_ends_with_its_code() {
    let (door, _dir) = Door::new();
    let (stuck, idle) = (door.open(true), door.open(true));
    stuck.fill();
    let now = Instant::now();
    door.streams.end_stuck(now);
    door.streams.end_stuck(now + STUCK_PATIENCE - Duration::from_secs(1));
    assert_eq!(stuck.look().await, None);
    door.streams.end_stuck(now + STUCK_PATIENCE);
    assert_eq!(stuck.look().await, Some(Err(STREAM_REPLIES_UNREAD)));
    assert_eq!(idle.look().await, Some(Ok(())));
    assert!(stuck.stream.push(|_| ()).is_err());
    assert_eq!(door.service.status().doors.not_taken, 1);
}

#[tokio::test]
async fn a_request_that_is_not_whole_in_time_ends_its_stream() {
    let (door, _dir) = Door::new();
    let open = door.open(true);
    let progress = Arc::<Progress>::default();
    open.stream.show(Arc::clone(&progress));
    let now = Instant::now();
    progress.set(3, true);
    door.streams.end_stuck(now);
    // The partial frame is a different one now, so the timeout restarts.
    progress.set(4, true);
    door.streams.end_stuck(now + STUCK_PATIENCE);
    assert_eq!(open.look().await, Some(Ok(())));
    door.streams.end_stuck(now + 2 * STUCK_PATIENCE);
    assert_eq!(open.look().await, Some(Err(STREAM_PARTIAL_FRAME)));
    assert_eq!(door.service.status().doors.half_frames, 1);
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
async fn a_scan_is_answered_to_its_end_and_leaves_nothing_behind() {
    let (door, _dir) = Door::new();
    // The client finishes its side of the stream before or after the scan gets its view.
    for is_early in [true, false] {
        let mut open = door.open(false);
        open.ask([scan()]);
        settle().await;
        if is_early {
            open.stream.end();
        }
        assert_eq!(door.answer(), 1);
        open.stream.end();
        assert!(!open.stream.is_over(), "the stream ended before the scan");
        settle().await;
        assert!(open.stream.writer.queued_bytes() >= 256 << 10);
        drop(open);
        settle().await;
        assert_eq!(door.streams.count(), 0);
    }
    let mut shared = door.open(true);
    shared.ask([scan()]);
    assert!(shared.stream.writer.queued_bytes() > 0 && door.answer() == 0, "shared stream");
}

#[tokio::test]
async fn a_scan_that_nobody_takes_lets_its_reader_go() {
    let (mut door, _dir) = Door::new();
    let mut open = door.open(false);
    open.ask([scan()]);
    settle().await;
    assert_eq!(door.answer(), 1);
    settle().await;
    assert!(open.stream.writer.queued_bytes() >= 256 << 10);
    // Replace the store's memory while the scan still holds a reader.
    door.store.replace(store_with_rows());
    door.service.publish(ticket(&door.store));
    assert!(door.store.take_unused().is_empty(), "the scan pins the old memory");
    let begun = Instant::now();
    while door.store.take_unused().is_empty() {
        assert!(begun.elapsed() < Duration::from_secs(10), "the scan did not release its reader");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}
