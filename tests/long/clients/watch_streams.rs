//! Watches at the frame level, one per stream: reported changes, invalid requests, very many
//! watches, and a client that does not read.

use std::time::Duration;

use harness::values::incompressible;
use harness::{Bootstrap, Cluster, test_native_and_etcd, until};
use quicraft::client::{Client, key};
use quicraft::proto::client::{ChangeKinds, Refusal, Reply, Watch};
use quicraft::proto::frame::{Frame, FrameKind};
use quicraft::proto::range::{End, KeyRange};
use quicraft::proto::{decode, encode};
use quicraft::quic::{FrameReader, PortKind};
use quinn::Connection;
use tokio::time::timeout;

use crate::network::malformed_frames::{exchange, frame};

test_native_and_etcd! {
    a_watch_reports_all_changes_from_its_start_revision,
    an_invalid_watch_is_rejected_with_a_reason,
    ten_thousand_watches_on_one_connection_each_report_their_own_key,
    an_unread_watch_blocks_neither_writes_nor_other_watches,
    a_node_without_a_leader_closes_its_watches,
}

/// The receiving side of a watch's QUIC stream.
struct WatchStream {
    reader: FrameReader,
    /// Received frames in reverse order, so that `pop` returns the next one.
    frames: Vec<Frame>,
}

const PLAIN: Watch<'static> =
    Watch { keys: KeyRange::ALL, from: None, previous: false, kinds: ChangeKinds::All };

impl WatchStream {
    async fn open(connection: &Connection, watch: &Watch<'_>) -> WatchStream {
        let (mut send, receive) = connection.open_bi().await.unwrap();
        let mut body = Vec::new();
        encode(watch, &mut body);
        send.write_all(&frame(FrameKind::Watch, &body)).await.unwrap();
        // No further requests are sent on this stream.
        send.finish().unwrap();
        WatchStream { reader: FrameReader::new(receive, 1 << 26), frames: Vec::new() }
    }

    /// Opens a watch and waits for its confirmation. Returns the stream and its start revision.
    async fn subscribe(connection: &Connection, watch: &Watch<'_>) -> (WatchStream, u64) {
        let mut stream = WatchStream::open(connection, watch).await;
        let first = stream.next().await.unwrap();
        match decode(&first.body, "reply").unwrap() {
            Reply::WatchStart { from } => (stream, from),
            other => panic!("{other:?}"),
        }
    }

    /// Returns the next frame, or `None` at the end of the stream.
    async fn next(&mut self) -> Option<Frame> {
        if self.frames.is_empty() {
            let read = self.reader.read_batch(&mut self.frames);
            timeout(Duration::from_secs(60), read).await.expect("no response").unwrap();
            self.frames.reverse();
        }
        self.frames.pop()
    }

    /// Skips to the `Refusal` that ends the stream, and returns it.
    async fn refusal(&mut self) -> Refusal {
        loop {
            let frame = self.next().await.expect("the stream ended without a refusal");
            if let Reply::Refused(refusal) = decode(&frame.body, "reply").unwrap() {
                assert!(self.next().await.is_none(), "a frame follows the refusal");
                return refusal;
            }
        }
    }

    /// Formats the changes up to revision `last` as `revision:key=value`, with a `|` after each
    /// complete, non-empty response.
    async fn changes(&mut self, last: u64) -> String {
        let mut lines = String::new();
        loop {
            let frame = self.next().await.expect("the watch ended early");
            let Reply::Changes { until, fragment: has_more, changes } =
                decode(&frame.body, "reply").unwrap()
            else {
                panic!("{frame:?}")
            };
            for change in &changes {
                let text = |value: &[u8]| String::from_utf8_lossy(value).into_owned();
                let now = change.now.as_ref().map_or("-".to_owned(), |row| text(&row.value));
                let before = change
                    .before
                    .as_ref()
                    .map_or(String::new(), |row| format!("<{}", text(&row.value)));
                lines += &format!("{}:{}={now}{before} ", change.revision, text(change.key));
            }
            if !changes.is_empty() && !has_more {
                lines.push_str("| ");
            }
            if until >= last && !has_more {
                return lines;
            }
        }
    }
}

/// Connects to node `i` and opens the first stream, which is reserved for short requests.
async fn connection(cluster: &Cluster, i: usize) -> Connection {
    let connection = cluster.connect(i, PortKind::Client, "client").await;
    exchange(&connection, &frame(FrameKind::Status, b"")).await;
    connection
}

async fn revision(client: &Client) -> u64 {
    client.txn().then(key("none").get()).commit().await.unwrap().revision
}

async fn a_watch_reports_all_changes_from_its_start_revision(mode: Bootstrap) {
    let cluster = Cluster::builder().mode(mode).size(3).start().await;
    let client = cluster.client().await;
    until("a write", async || client.put("a", "0").await.ok()).await;
    let newest = revision(&client).await;
    let first = connection(&cluster, 1).await;
    let (mut all, from) = WatchStream::subscribe(&first, &PLAIN).await;
    assert_eq!(from, newest + 1);
    let one = Watch { keys: KeyRange::key(b"b"), previous: true, from: Some(newest), ..PLAIN };
    let (mut one, _) = WatchStream::subscribe(&first, &one).await;
    let deletes = Watch { kinds: ChangeKinds::Deletes, ..PLAIN };
    let (mut deletes, _) = WatchStream::subscribe(&first, &deletes).await;

    client.txn().then(key("b").put("1")).then(key("a").put("2")).commit().await.unwrap();
    client.put("b", "3").await.unwrap();
    client.delete("b").await.unwrap();
    let [first, second, third] = [1, 2, 3].map(|more| newest + more);
    let expected = format!("{first}:b=1 {first}:a=2 {second}:b=3 {third}:b=- ");
    assert_eq!(all.changes(third).await.replace("| ", ""), expected);
    let expected = format!("{first}:b=1 {second}:b=3<1 {third}:b=-<3 ");
    assert_eq!(one.changes(third).await.replace("| ", ""), expected);
    assert_eq!(deletes.changes(third).await, format!("{third}:b=- | "));

    // Replay the history on another node.
    let second = connection(&cluster, 2).await;
    let (mut again, _) = WatchStream::subscribe(&second, &Watch { from: Some(1), ..PLAIN }).await;
    let found = again.changes(third).await;
    assert!(found.starts_with("2:a=0 ") && found.contains(&format!("{first}:b=1 {first}:a=2 ")));
}

async fn an_invalid_watch_is_rejected_with_a_reason(mode: Bootstrap) {
    let cluster = Cluster::builder().mode(mode).start().await;
    let client = cluster.client().await;
    for _ in 0..5 {
        client.put("k", "v").await.unwrap();
    }
    client.compact(4).await.unwrap();
    let connection = connection(&cluster, 0).await;
    let refusal =
        async |watch: &Watch<'_>| WatchStream::open(&connection, watch).await.refusal().await;

    let backwards = KeyRange { from: b"b", to: End::Before(b"a") };
    let reason = "the range is empty: its end must be greater than its start".to_owned();
    assert_eq!(refusal(&Watch { keys: backwards, ..PLAIN }).await, Refusal::Invalid { reason });
    let long = vec![7; 3 << 20];
    for keys in [KeyRange::key(&long), KeyRange { from: b"", to: End::Before(&long) }] {
        let too_large = Refusal::TooLarge { limit: 2 << 20 };
        assert_eq!(refusal(&Watch { keys, ..PLAIN }).await, too_large);
    }
    let empty_key = refusal(&Watch { keys: KeyRange::key(b""), ..PLAIN }).await;
    assert!(matches!(empty_key, Refusal::Invalid { .. }));
    for from in [0, 1, 3] {
        let compacted = Refusal::Compacted { oldest: 4 };
        assert_eq!(refusal(&Watch { from: Some(from), ..PLAIN }).await, compacted);
    }
    // A watch can start at the oldest revision or at a future one.
    let (mut oldest, _) =
        WatchStream::subscribe(&connection, &Watch { from: Some(4), ..PLAIN }).await;
    assert_eq!(oldest.changes(6).await, "4:k=v 5:k=v 6:k=v | ");
    let (mut future, _) =
        WatchStream::subscribe(&connection, &Watch { from: Some(9), ..PLAIN }).await;
    let (_never, _) =
        WatchStream::subscribe(&connection, &Watch { from: Some(u64::MAX), ..PLAIN }).await;
    for _ in 7..=10 {
        client.put("k", "w").await.unwrap();
    }
    assert_eq!(future.changes(10).await.replace("| ", ""), "9:k=w 10:k=w ");
}

async fn ten_thousand_watches_on_one_connection_each_report_their_own_key(mode: Bootstrap) {
    let cluster = Cluster::builder().mode(mode).start().await;
    let client = cluster.client().await;
    until("a write", async || client.put("a", "0").await.ok()).await;
    let connection = connection(&cluster, 0).await;
    let mut watches = Vec::new();
    for number in 0..10_000_u32 {
        let key = number.to_be_bytes();
        let watch = Watch { keys: KeyRange::key(&key), from: Some(1), ..PLAIN };
        watches.push(WatchStream::open(&connection, &watch).await);
    }
    for stream in &mut watches {
        let first = stream.next().await.unwrap();
        assert!(matches!(decode(&first.body, "reply"), Ok(Reply::WatchStart { from: 1 })));
    }
    assert_eq!(client.status(1).await.unwrap().watches, 10_000);
    for number in [0_u32, 77, 9_999] {
        client.put(&number.to_be_bytes()[..], "v").await.unwrap();
        let revision = revision(&client).await;
        let changes = watches[number as usize].changes(revision).await;
        assert!(changes.starts_with(&format!("{revision}:")), "{changes}");
    }
    drop(watches);
    until("the watches are closed", async || {
        (client.status(1).await.unwrap().watches == 0).then_some(())
    })
    .await;
}

async fn an_unread_watch_blocks_neither_writes_nor_other_watches(mode: Bootstrap) {
    let cluster = Cluster::builder().mode(mode).start().await;
    let client = cluster.client().await;
    until("a write", async || client.put("a", "0").await.ok()).await;
    let connection = connection(&cluster, 0).await;
    let (mut stuck, _) = WatchStream::subscribe(&connection, &PLAIN).await;
    let (mut reads, _) = WatchStream::subscribe(&connection, &PLAIN).await;
    for _ in 0..100 {
        let mut value = incompressible(100_000);
        // The changes are counted by a pattern, which no value may contain.
        value.retain(|&byte| byte != b':');
        client.put("k", &value).await.unwrap();
        let revision = revision(&client).await;
        assert!(reads.changes(revision).await.len() > value.len());
    }
    // The node buffers at most one response, in addition to QUIC's send buffer.
    let buffered = client.status(1).await.unwrap().doors.reply_bytes;
    assert!(buffered < 300_000, "{buffered} bytes are buffered");
    let last = revision(&client).await;
    let changes = stuck.changes(last).await;
    assert_eq!(changes.matches(":k=").count(), 100);
}

async fn a_node_without_a_leader_closes_its_watches(mode: Bootstrap) {
    let mut cluster = Cluster::builder().mode(mode).size(3).start().await;
    let client = cluster.client().await;
    until("a write", async || client.put("a", "0").await.ok()).await;
    let connection = connection(&cluster, 0).await;
    let (mut stream, _) = WatchStream::subscribe(&connection, &PLAIN).await;
    cluster.kill9(1);
    cluster.kill9(2);
    assert_eq!(stream.refusal().await, Refusal::NotLeader { leader: None });
    let late = Watch { from: Some(1), ..PLAIN };
    let refusal = WatchStream::open(&connection, &late).await.refusal().await;
    assert_eq!(refusal, Refusal::NotLeader { leader: None });
}
