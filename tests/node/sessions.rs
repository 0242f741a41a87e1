//! Session ownership, limits and expiry. Expiry follows log time, not any wall clock.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use quicraft::node::{ClientIdentity, RequestBody};
use quicraft::proto::command::{Command, Op, Outcome, Principal, SessionId, decode_entry};
use quicraft::proto::limits::SESSION_IDLE_MS_MAX;
use quicraft::raft::{EntryKind, Index};

use crate::cluster::Cluster;
use crate::responses::Response;

const DAY_MS: i64 = 24 * 3_600_000;

fn delete(session: SessionId, seq: u64) -> Command<'static> {
    Command::Write { session, seq, acked_below: seq, op: Op::Delete { key: b"k" } }
}

impl Cluster {
    pub(crate) fn send_write_as(
        &mut self,
        node: usize,
        owner: Principal,
        command: &Command<'_>,
    ) -> u64 {
        let bytes = postcard::to_vec(command).unwrap();
        self.send(
            node,
            RequestBody::Write {
                client: ClientIdentity::unrestricted(owner),
                command: bytes.into(),
            },
        )
    }

    fn write_as(&mut self, node: usize, owner: Principal, command: &Command<'_>) -> Outcome {
        let request = self.send_write_as(node, owner, command);
        match self.wait(node, request) {
            Response::Outcome(outcome) => outcome,
            response => panic!("{response:?}"),
        }
    }

    /// The time in the newest clock entry of a node's log.
    fn log_time_ms(&self, node: usize) -> u64 {
        let last = self.status(node).last_log_index;
        let (node, _) = self.cells[node].running.as_ref().unwrap();
        let mut entries = (1..=last).rev().map(|index| node.entry(Index(index)).unwrap());
        let time = entries.find_map(|entry| match decode_entry(&entry.body) {
            Ok((_, Command::Clock { now_ms })) if entry.kind == EntryKind::Command => Some(now_ms),
            _ => None,
        });
        time.expect("there is a clock entry")
    }

    /// Advances time by `count` seconds, with one write per second.
    fn seconds(&mut self, node: usize, session: SessionId, count: u64, seq: &mut u64) {
        for _ in 0..count {
            self.now_ms += 1000;
            *seq += 1;
            let outcome = self.write(node, &delete(session, *seq));
            assert!(matches!(outcome, Outcome::Written { .. }), "{outcome:?}");
        }
    }
}

#[test]
fn another_client_neither_uses_nor_closes_a_session() {
    let mut cluster = Cluster::new(3);
    let leader = cluster.elect();
    let session = cluster.open_session(leader);
    let thief = Principal(2);
    for seq in 1..=20 {
        let stolen = cluster.write_as(leader, thief, &delete(session, seq));
        assert_eq!(stolen, Outcome::SessionUnknown);
        let closed = cluster.write_as(leader, thief, &Command::CloseSession(session));
        assert_eq!(closed, Outcome::SessionUnknown);
        assert!(matches!(cluster.write(leader, &delete(session, seq)), Outcome::Written { .. }));
    }
    // The same holds under the next leader.
    cluster.crash(leader);
    let leader = cluster.elect();
    assert_eq!(cluster.write_as(leader, thief, &delete(session, 21)), Outcome::SessionUnknown);
    assert!(matches!(cluster.write(leader, &delete(session, 21)), Outcome::Written { .. }));
}

#[test]
fn a_clock_that_is_days_ahead_expires_no_session_or_history() {
    let mut cluster = Cluster::new(3);
    let first = cluster.elect();
    let session = cluster.open_session(first);
    let mut seq = 0;
    cluster.seconds(first, session, 10, &mut seq);
    let before = cluster.log_time_ms(first);
    cluster.ahead_ms = vec![5 * DAY_MS; 3];
    cluster.seconds(first, session, 8, &mut seq);
    cluster.crash(first);
    let next = cluster.elect();
    cluster.seconds(next, session, 8, &mut seq);
    let moved = cluster.log_time_ms(next) - before;
    // Log time runs at most 12.5% fast, and stands still while there is no leader.
    assert!((15_000..=18_000).contains(&moved), "the log's time moved by {moved} ms in 16 s");
    assert!(cluster.status(next).oldest_revision <= 1);
}

#[test]
fn a_clock_that_went_back_days_does_not_stop_the_logs_time() {
    let mut cluster = Cluster::new(3);
    cluster.ahead_ms = vec![5 * DAY_MS; 3];
    let first = cluster.elect();
    let session = cluster.open_session(first);
    let mut seq = 0;
    cluster.seconds(first, session, 10, &mut seq);
    let before = cluster.log_time_ms(first);
    cluster.ahead_ms = vec![-5 * DAY_MS; 3];
    cluster.seconds(first, session, 8, &mut seq);
    cluster.crash(first);
    let next = cluster.elect();
    // Log time also advances on a restarted node.
    cluster.start(first);
    cluster.seconds(next, session, 8, &mut seq);
    cluster.crash(next);
    let last = cluster.elect();
    cluster.seconds(last, session, 8, &mut seq);
    let moved = cluster.log_time_ms(last) - before;
    assert!((18_000..=24_000).contains(&moved), "the log's time moved by {moved} ms in 24 s");
}

#[test]
fn the_first_clock_entry_is_the_wall_clocks() {
    let mut cluster = Cluster::new(1);
    cluster.ahead_ms = vec![DAY_MS];
    cluster.elect();
    cluster.open_session(0);
    assert_eq!(cluster.log_time_ms(0), cluster.now_ms + DAY_MS as u64);
    // Log time advances even if the wall clock reads zero.
    let mut cluster = Cluster::new(1);
    cluster.ahead_ms = vec![i64::MIN];
    cluster.elect();
    let session = cluster.open_session(0);
    let mut seq = 0;
    assert_eq!(cluster.log_time_ms(0), 1);
    cluster.seconds(0, session, 8, &mut seq);
    assert_eq!(cluster.log_time_ms(0), 1 + 7000);
}

#[test]
fn log_time_converges_on_the_wall_clock() {
    let mut cluster = Cluster::new(1);
    cluster.elect();
    let session = cluster.open_session(0);
    let mut seq = 0;
    cluster.ahead_ms = vec![2000];
    cluster.seconds(0, session, 15, &mut seq);
    assert_eq!(cluster.log_time_ms(0), cluster.now_ms + 15 * 125);
    cluster.seconds(0, session, 2, &mut seq);
    assert_eq!(cluster.log_time_ms(0), cluster.now_ms + 2000);
}

#[test]
fn idle_sessions_expire_while_the_wall_clock_stands_still() {
    let mut cluster = Cluster::new(1);
    cluster.elect();
    let idle = cluster.open_session(0);
    let session = cluster.open_session(0);
    let mut seq = 0;
    for _ in 0..10 {
        cluster.now_ms += SESSION_IDLE_MS_MAX / 8;
        cluster.ahead_ms[0] -= (SESSION_IDLE_MS_MAX / 8) as i64;
        cluster.seconds(0, session, 1, &mut seq);
    }
    assert_eq!(cluster.write(0, &delete(idle, 1)), Outcome::SessionUnknown);
    // A jump of the monotonic clock counts too, but does not expire a recently used session.
    cluster.now_ms += SESSION_IDLE_MS_MAX / 2;
    cluster.seconds(0, session, 1, &mut seq);
}

/// A newly elected leader may have clock entries in its log that it has not applied yet.
#[test]
fn log_time_continues_from_the_newest_clock_entry() {
    let mut cluster = Cluster::new(3);
    let first = cluster.elect();
    let session = cluster.open_session(first);
    let mut seq = 0;
    cluster.seconds(first, session, 5, &mut seq);
    let late = (first + 1) % 3;
    cluster.crash(late);
    cluster.seconds(first, session, 20, &mut seq);
    let before = (cluster.log_time_ms(first), cluster.now_ms);
    cluster.start(late);
    cluster.expect_equal_states();
    cluster.crash(first);
    let next = cluster.elect();
    cluster.seconds(next, session, 4, &mut seq);
    let moved = cluster.log_time_ms(next) - before.0;
    let passed = cluster.now_ms - before.1;
    assert!(moved <= passed && moved >= passed / 8 * 6, "{moved} of {passed} ms");
}

/// The clock entries that a node missed are only in its snapshot, including after a restart.
#[test]
fn log_time_continues_from_a_received_snapshot() {
    for restarts in [false, true] {
        let mut cluster = Cluster::with_snapshots_every(3, 20_000);
        let first = cluster.elect();
        let late = (first + 1) % 3;
        let third = (first + 2) % 3;
        let session = cluster.open_session(first);
        let mut seq = 0;
        cluster.seconds(first, session, 5, &mut seq);
        cluster.crash(late);
        cluster.now_ms += 100_000;
        cluster.seconds(first, session, 1, &mut seq);
        let before = cluster.log_time_ms(first);
        let value = vec![0; 500];
        for _ in 0..300 {
            seq += 1;
            let op = Op::Put { key: b"k", value: &value };
            cluster.write(first, &Command::Write { session, seq, acked_below: seq, op });
        }
        cluster.start(late);
        cluster.expect_equal_states();
        assert!(cluster.snapshots_sent > 0, "it caught up without a snapshot");
        if restarts {
            cluster.crash(late);
            cluster.start(late);
            cluster.expect_equal_states();
        }
        cluster.ahead_ms = vec![DAY_MS; 3];
        // Only the late node is left to take over.
        cluster.crash(third);
        cluster.cells[first].input.transfer = true;
        cluster.run(50);
        assert_eq!(cluster.elect(), late);
        cluster.seconds(late, session, 2, &mut seq);
        let moved = cluster.log_time_ms(late) - before;
        assert!((1750..=2250).contains(&moved), "the log's time moved by {moved} ms in 2 s");
    }
}

#[test]
fn unacknowledged_outcomes_count_toward_the_store_size() {
    let mut cluster = Cluster::new(1);
    cluster.elect();
    let before = cluster.status(0).store_bytes;
    let session = cluster.open_session(0);
    let opened = cluster.status(0).store_bytes;
    assert!(opened > before);
    // Deleting a missing key needs memory only for the retained outcome.
    for seq in 1..=200 {
        let op = Op::Delete { key: b"k" };
        cluster.write(0, &Command::Write { session, seq, acked_below: 1, op });
    }
    let full = cluster.status(0).store_bytes;
    assert!(full >= opened + 200 * 24, "{opened} and then {full} bytes");
    cluster.write(0, &delete(session, 201));
    assert!(cluster.status(0).store_bytes < full - 199 * 24);
}

#[test]
fn an_idle_cluster_expires_sessions_and_then_stops_writing() {
    let mut cluster = Cluster::new(3);
    let leader = cluster.elect();
    cluster.open_session(leader);
    let start_ms = cluster.log_time_ms(leader);
    let mut minutes = |count| {
        for _ in 0..count {
            cluster.now_ms += 60_000;
            cluster.run(3);
        }
        (cluster.log_time_ms(leader) - start_ms, cluster.status(leader).last_log_index)
    };
    let (moved_ms, last) = minutes(90);
    assert!((3_600_000..3_900_000).contains(&moved_ms), "the log's time moved by {moved_ms} ms");
    assert_eq!(minutes(30), (moved_ms, last), "it still writes with nothing left to expire");
}
