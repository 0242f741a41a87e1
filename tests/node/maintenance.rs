//! Time-driven maintenance of a store that is full or idle.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use harness::test_size;
use quicraft::node::Retention;
use quicraft::proto::client::Refusal;
use quicraft::proto::command::{Command, Op, Outcome, SessionId};

use crate::cluster::Cluster;
use crate::responses::Response;
use crate::snapshots::Lost;

/// A sessionless write, which leaves no state behind after one minute.
fn once(id: u64, op: Op<'_>) -> Command<'_> {
    Command::WriteOnce { id, since_index: u64::MAX >> 1, op }
}

impl Cluster {
    fn seconds_pass(&mut self, seconds: u64) {
        self.seconds_pass_with_tick(seconds, 10);
    }

    fn seconds_pass_with_tick(&mut self, seconds: u64, tick_ms: u64) {
        for _ in 0..seconds * 1000 / tick_ms {
            self.now_ms += tick_ms;
            for node in 0..self.cells.len() {
                self.cells[node].input.ticks += 1;
                self.turn(node);
            }
        }
    }

    /// Puts values of this size until the store rejects them. Returns the number of keys.
    fn fill_store(
        &mut self,
        leader: usize,
        session: SessionId,
        seq: &mut u64,
        bytes: usize,
    ) -> u64 {
        let value = vec![7; bytes];
        for key in 0.. {
            *seq += 1;
            let name = format!("fill/{key:06}");
            let op = Op::Put { key: name.as_bytes(), value: &value };
            let put = Command::Write { session, seq: *seq, acked_below: *seq, op };
            let request = self.send_write(leader, &put);
            match self.wait(leader, request) {
                Response::Outcome(Outcome::Written { .. }) => {}
                Response::Refused(Refusal::NoSpace) => return key,
                // A snapshot is in progress.
                Response::Refused(Refusal::Busy { .. }) => self.seconds_pass(1),
                other => panic!("{other:?}"),
            }
        }
        unreachable!("every store fills up eventually");
    }

    /// The seconds until a put is accepted. Nothing else is written.
    fn seconds_until_writable(&mut self, leader: usize, session: SessionId, seq: &mut u64) -> u64 {
        for seconds in 0..7200 {
            *seq += 1;
            let op = Op::Put { key: b"new", value: b"1" };
            let put = Command::Write { session, seq: *seq, acked_below: *seq, op };
            let request = self.send_write(leader, &put);
            match self.wait(leader, request) {
                Response::Outcome(Outcome::Written { .. }) => return seconds,
                Response::Refused(Refusal::NoSpace | Refusal::Busy { .. }) => self.seconds_pass(1),
                other => panic!("{other:?}"),
            }
        }
        panic!("there is no space after two hours");
    }
}

#[test]
fn a_full_store_accepts_writes_soon_after_keys_are_deleted() {
    // Delete all, half or a few of the keys, with large and with small values.
    for (size, bytes, removed) in [(1, 20_000, 1), (3, 20_000, 2), (3, 200, 1), (1, 30, 20)] {
        let store_max = if bytes < 1000 { test_size(128 << 10, 1 << 20) } else { 1 << 20 };
        let mut cluster = Cluster::with_limits(size, u64::MAX, store_max);
        let leader = cluster.elect();
        let session = cluster.open_session(leader);
        let mut seq = 0;
        let keys = cluster.fill_store(leader, session, &mut seq, bytes);
        cluster.seconds_pass(5);
        for key in (0..keys).filter(|key| key % removed == 0) {
            seq += 1;
            let name = format!("fill/{key:06}");
            let op = Op::Delete { key: name.as_bytes() };
            let delete = Command::Write { session, seq, acked_below: seq, op };
            cluster.write(leader, &delete);
        }
        let seconds = cluster.seconds_until_writable(leader, session, &mut seq);
        assert!(seconds <= 3, "{size} nodes, {keys} keys of {bytes} bytes: {seconds} s");
        cluster.expect_equal_states();
    }
}

#[test]
fn compacted_history_is_freed_without_further_writes() {
    let mut cluster = Cluster::with_limits(1, u64::MAX, 1 << 30);
    let leader = cluster.elect();
    let session = cluster.open_session(leader);
    let write = |cluster: &mut Cluster, seq, op| {
        cluster.write(leader, &Command::Write { session, seq, acked_below: seq, op });
    };
    for seq in 1..=600 {
        write(&mut cluster, seq, Op::Put { key: b"hot", value: &[7; 10_000] });
    }
    cluster.seconds_pass(40);
    let before = cluster.status(leader);
    assert!(before.store_bytes > 6_000_000, "readable history is retained");
    write(&mut cluster, 601, Op::Compact { revision: before.revision });
    cluster.seconds_pass(1);
    let left = cluster.status(leader).store_bytes;
    assert!(left < 100_000, "{left} bytes");
}

#[test]
fn history_is_compacted_once_per_interval() {
    let mut cluster = Cluster::new(1);
    cluster.retention = Retention { revisions: 5, age_ms: u64::MAX, interval_ms: 100_000 };
    cluster.crash(0);
    cluster.start(0);
    let leader = cluster.elect();
    let session = cluster.open_session(leader);
    let mut oldest = Vec::new();
    for seq in 1..=25 {
        let op = Op::Put { key: b"k", value: b"v" };
        cluster.write(leader, &Command::Write { session, seq, acked_below: seq, op });
        cluster.seconds_pass_with_tick(10, test_size(100, 10));
        oldest.push(cluster.status(leader).oldest_revision);
    }
    oldest.dedup();
    assert!(matches!(oldest[..], [1, 5..=7, 15..=17]), "{oldest:?}");
}

#[test]
fn a_store_full_of_live_keys_rejects_writes_and_keeps_its_history() {
    let mut cluster = Cluster::with_limits(1, u64::MAX, 1 << 20);
    let leader = cluster.elect();
    let session = cluster.open_session(leader);
    let mut seq = 0;
    cluster.fill_store(leader, session, &mut seq, 10_000);
    let before = cluster.status(leader);
    cluster.seconds_pass(30);
    assert_eq!(cluster.status(leader).oldest_revision, before.oldest_revision);
    let op = Op::Put { key: b"new", value: b"1" };
    let put = Command::Write { session, seq: seq + 1, acked_below: 1, op };
    let request = cluster.send_write(leader, &put);
    assert_eq!(cluster.wait(leader, request), Response::Refused(Refusal::NoSpace));
}

#[test]
fn a_store_full_of_retained_outcomes_recovers_within_a_minute() {
    let mut cluster = Cluster::with_limits(1, u64::MAX, test_size(256 << 10, 1 << 20));
    let leader = cluster.elect();
    let session = cluster.open_session(leader);
    let mut seq = 0;
    let is_refused = |cluster: &mut Cluster, id| {
        let request = cluster.send_write(leader, &once(id, Op::Put { key: b"k", value: b"v" }));
        matches!(cluster.wait(leader, request), Response::Refused(_))
    };
    // Old values of the key are removed within a second.
    let is_full = (1..10_000).any(|id| {
        is_refused(&mut cluster, id) && {
            cluster.seconds_pass(2);
            is_refused(&mut cluster, id)
        }
    });
    assert!(is_full);
    let seconds = cluster.seconds_until_writable(leader, session, &mut seq);
    assert!((30..=50).contains(&seconds), "{seconds} s");
}

#[test]
fn a_failed_compaction_of_a_full_store_is_tried_again() {
    let mut cluster = Cluster::with_limits(1, u64::MAX, 1 << 20);
    let leader = cluster.elect();
    let session = cluster.open_session(leader);
    let mut seq = 0;
    let keys = cluster.fill_store(leader, session, &mut seq, 20_000);
    cluster.lost = Lost::Failed;
    for key in 0..keys {
        seq += 1;
        let name = format!("fill/{key:06}");
        let op = Op::Delete { key: name.as_bytes() };
        cluster.write(leader, &Command::Write { session, seq, acked_below: seq, op });
    }
    cluster.seconds_pass(5);
    cluster.lost = Lost::Nothing;
    let seconds = cluster.seconds_until_writable(leader, session, &mut seq);
    assert!(seconds <= 31, "{seconds} s");
}

#[test]
fn an_idle_cluster_expires_old_state_and_then_stops_writing() {
    let tick_ms = test_size(200, 10);
    let mut cluster = Cluster::new(3);
    let leader = cluster.elect();
    for id in 1..=100 {
        let op = Op::Put { key: b"k", value: b"v" };
        cluster.write(leader, &once(id, op));
    }
    cluster.seconds_pass(1);
    let before = cluster.status(leader);
    cluster.seconds_pass_with_tick(150, tick_ms);
    let forgotten = before.store_bytes - cluster.status(leader).store_bytes;
    assert!(forgotten >= 100 * 100, "outcomes of writes are kept: {forgotten} bytes were freed");
    // History is retained for an hour.
    assert!(cluster.status(leader).oldest_revision < before.revision);
    cluster.now_ms += 3_600_000;
    cluster.seconds_pass_with_tick(100, tick_ms);
    let after = cluster.status(leader);
    assert_eq!((after.oldest_revision, after.revision), (before.revision, before.revision));
    cluster.now_ms += 3_600_000;
    cluster.seconds_pass_with_tick(100, tick_ms);
    assert_eq!(cluster.status(leader).last_log_index, after.last_log_index, "nothing was left");
    cluster.expect_equal_states();
}
