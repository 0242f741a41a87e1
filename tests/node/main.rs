//! Tests of complete nodes without threads, network or clock, on disks that lose unsynced writes.

mod archive;
mod authorization;
mod capacity;
mod cluster;
mod commit_notices;
mod disks;
mod floor;
mod footprint;
mod golden;
mod joining;
mod large_commands;
mod leases;
mod maintenance;
mod memory;
mod newer;
mod open_errors;
mod reclaim;
mod repair;
mod responses;
mod restore;
mod rollback;
mod sessions;
mod snapshots;
mod traffic;
mod truncation;
mod undo;
mod value_reads;

use cluster::Cluster;
use harness::test_size;
use quicraft::proto::client::{Refusal, Status};
use quicraft::proto::command::{Command, Op, Outcome, SessionId};
use quicraft::proto::peer::FetchEntries;
use quicraft::raft::{Index, Term};
use responses::Response;

fn put<'a>(session: SessionId, seq: u64, key: &'a str, value: &'a str) -> Command<'a> {
    let op = Op::Put { key: key.as_bytes(), value: value.as_bytes() };
    Command::Write { session, seq, acked_below: 0, op }
}

fn append<'a>(session: SessionId, seq: u64, key: &'a str, value: &'a str) -> Command<'a> {
    let op = Op::Append { key: key.as_bytes(), value: value.as_bytes() };
    Command::Write { session, seq, acked_below: 0, op }
}

#[test]
fn clusters_of_every_size_elect_a_leader_and_serve_requests() {
    for size in [1, 2, 3, 5, 7] {
        let mut cluster = Cluster::new(size);
        let leader = cluster.elect();
        let session = cluster.open_session(leader);
        let written = cluster.write(leader, &put(session, 1, "greeting", "hello"));
        assert!(matches!(written, Outcome::Written { existed: false, .. }), "{size}: {written:?}");
        assert_eq!(cluster.get(leader, "greeting"), Response::Value(b"hello".to_vec()));
        assert_eq!(cluster.get(leader, "nothing"), Response::NotFound);
    }
}

#[test]
fn a_follower_serves_linearizable_reads() {
    let mut cluster = Cluster::new(3);
    let leader = cluster.elect();
    let session = cluster.open_session(leader);
    cluster.write(leader, &put(session, 1, "k", "v"));
    let follower = (leader + 1) % 3;
    assert_eq!(cluster.get(follower, "k"), Response::Value(b"v".to_vec()));
}

/// A response meant for the previous process may still be in flight, and its read index would be
/// stale for a new request.
#[test]
fn a_restarted_follower_uses_new_read_ids() {
    let mut cluster = Cluster::new(3);
    let leader = cluster.elect();
    let session = cluster.open_session(leader);
    let follower = (leader + 1) % 3;
    for seq in 1..=3 {
        cluster.write(leader, &put(session, seq, "k", "v"));
        for _ in 0..5 {
            cluster.get(follower, "k");
        }
        cluster.crash(follower);
        cluster.start(follower);
        cluster.run(5);
    }
    let ids = &mut cluster.read_ids;
    let count = ids.len();
    ids.sort_unstable();
    ids.dedup();
    assert!(count >= 15 && ids.len() == count, "{count} requests, {} IDs", ids.len());
}

#[test]
fn a_retried_append_applies_once_also_at_another_leader() {
    let mut cluster = Cluster::new(3);
    let leader = cluster.elect();
    let session = cluster.open_session(leader);
    let first = cluster.write(leader, &append(session, 1, "log", "x"));
    assert_eq!(cluster.write(leader, &append(session, 1, "log", "x")), first);
    cluster.crash(leader);
    let next = cluster.elect();
    assert_eq!(cluster.write(next, &append(session, 1, "log", "x")), first);
    assert_eq!(cluster.get(next, "log"), Response::Value(b"x".to_vec()));
}

#[test]
fn acknowledged_writes_survive_the_power_cut_of_all_nodes() {
    for size in [1, 3] {
        let mut cluster = Cluster::new(size);
        let leader = cluster.elect();
        let session = cluster.open_session(leader);
        let keys: Vec<String> = (0..50).map(|number| format!("key{number:03}")).collect();
        for (seq, key) in (1..).zip(&keys) {
            cluster.write(leader, &put(session, seq, key, key));
        }
        for node in 0..size {
            cluster.crash(node);
        }
        for node in 0..size {
            cluster.start(node);
        }
        let leader = cluster.elect();
        for key in &keys {
            assert_eq!(cluster.get(leader, key), Response::Value(key.as_bytes().to_vec()), "{key}");
        }
        cluster.expect_equal_states();
    }
}

#[test]
fn a_follower_that_missed_the_log_catches_up_by_snapshot() {
    let mut cluster = Cluster::with_snapshots_every(3, 20_000);
    let leader = cluster.elect();
    let session = cluster.open_session(leader);
    let follower = (leader + 1) % 3;
    cluster.crash(follower);
    let value = "v".repeat(500);
    for seq in 1..=300 {
        cluster.write(leader, &put(session, seq, &format!("key{}", seq % 40), &value));
    }
    assert!(cluster.status(leader).snapshot_index > 0, "no snapshot was taken");
    cluster.start(follower);
    cluster.expect_equal_states();
    assert!(cluster.snapshots_sent > 0, "it caught up without a snapshot");
    // The received snapshot is durable, so the node restarts from it.
    cluster.crash(follower);
    cluster.start(follower);
    cluster.write(leader, &put(session, 301, "after", "x"));
    cluster.expect_equal_states();
}

#[test]
fn a_leader_without_a_quorum_serves_no_writes_or_reads() {
    let mut cluster = Cluster::new(3);
    let old = cluster.elect();
    let session = cluster.open_session(old);
    cluster.write(old, &put(session, 1, "k", "old"));
    cluster.isolate(old);
    let write = cluster.send_write(old, &put(session, 2, "k", "lost"));
    let read = cluster.send_get(old, "k");
    let new = cluster.elect();
    assert_ne!(new, old);
    cluster.write(new, &put(session, 3, "k", "new"));
    cluster.run(200);
    assert_eq!(cluster.response(old, write), Some(Response::Refused(Refusal::Unknown)));
    let refused = Some(Response::Refused(Refusal::NotLeader { leader: None }));
    assert_eq!(cluster.response(old, read), refused);
    cluster.heal();
    cluster.expect_equal_states();
    assert_eq!(cluster.get(new, "k"), Response::Value(b"new".to_vec()));
}

#[test]
fn a_node_without_its_data_does_not_come_back() {
    let mut cluster = Cluster::new(3);
    cluster.elect();
    cluster.crash(1);
    let error = cluster.start_wiped(1);
    assert!(error.contains("holds no data"), "{error}");
}

#[test]
fn an_interrupted_init_can_be_retried() {
    let mut cluster = Cluster::new(1);
    let broken = (1..).take_while(|&nth| cluster.start_after_broken_init(0, nth)).count();
    assert!(broken >= 4, "creation took only {broken} fsyncs");
}

/// Each append creates a new version of the whole value. Hundreds of them in one turn must not
/// exceed the available memory, because committed entries must be applied.
#[test]
fn appends_to_a_large_value_are_limited_by_store_capacity() {
    let mut cluster = Cluster::new(3);
    let leader = cluster.elect();
    let session = cluster.open_session(leader);
    cluster.write(leader, &put(session, 1, "long", &"v".repeat((1 << 20) - 1000)));
    let requests: Vec<u64> = (2..400)
        .map(|seq| cluster.send_write(leader, &append(session, seq, "long", "x")))
        .collect();
    cluster.run(20);
    let responses: Vec<_> =
        requests.iter().map(|&request| cluster.response(leader, request)).collect();
    let is_done =
        |a: &&Option<Response>| matches!(a, Some(Response::Outcome(Outcome::Written { .. })));
    let is_busy =
        |a: &&Option<Response>| matches!(a, Some(Response::Refused(Refusal::Busy { .. })));
    let done = responses.iter().filter(is_done).count();
    let busy = responses.iter().filter(is_busy).count();
    assert!(done > 100 && busy > 100 && done + busy == 398, "{done} applied, {busy} held back");
    let request = cluster.send_write(leader, &append(session, 1000, "long", "x"));
    cluster.run(20);
    let response = cluster.response(leader, request);
    assert!(is_busy(&&response), "only old versions fill the store: {response:?}");
    cluster.now_ms += 1000;
    cluster.run(200);
    let written = cluster.write(leader, &append(session, 1001, "long", "x"));
    assert!(matches!(written, Outcome::Written { .. }), "{written:?}");
}

/// The second corruption hits the snapshot that was taken after the first.
#[test]
fn a_node_survives_repeated_corruption_of_its_newest_snapshot() {
    // With the longer log, startup skips the part that the newest snapshot covers.
    for bytes in [20_000, 300_000] {
        corrupt_newest_snapshots(bytes);
    }
}

fn corrupt_newest_snapshots(snapshots_every: u64) {
    let mut cluster = Cluster::with_snapshots_every(1, snapshots_every);
    let value = "v".repeat(500);
    let mut written = 0;
    for snapshots in [2, 1, 1] {
        cluster.elect();
        let session = cluster.open_session(0);
        for _ in 0..snapshots {
            let newest = cluster.status(0).snapshot_index;
            while cluster.status(0).snapshot_index == newest {
                written += 1;
                cluster.write(0, &put(session, written, &format!("key{written}"), &value));
            }
        }
        cluster.crash(0);
        cluster.corrupt_newest_snapshot(0);
        cluster.start(0);
    }
    cluster.elect();
    for key in 1..=written {
        let found = cluster.get(0, &format!("key{key}"));
        assert!(found == Response::Value(value.clone().into()), "key{key}: {found:?}");
    }
}

#[test]
fn an_idle_snapshot_waits_until_reads_stop_too() {
    let mut cluster = Cluster::new(1);
    cluster.elect();
    let session = cluster.open_session(0);
    let value = "v".repeat(1 << 20);
    for seq in 1..=20 {
        cluster.write(0, &put(session, seq, "key", &value));
    }
    for _ in 0..400 {
        cluster.run(1);
        assert!(matches!(cluster.get(0, "key"), Response::Value(_)));
    }
    assert_eq!(cluster.status(0).snapshot_index, 0, "reads defer the snapshot");
    cluster.run(400);
    assert!(cluster.status(0).snapshot_index > 0);
}

/// Memory is freed only when a compaction finishes, so writes that outpace it wait in order.
#[test]
fn writes_wait_for_a_checkpoint_that_they_outrun() {
    let value_bytes = test_size(128 << 10, 1 << 20);
    let mut cluster = Cluster::with_limits(1, 4 * value_bytes, 128 * value_bytes);
    cluster.elect();
    let session = cluster.open_session(0);
    cluster.lost = snapshots::Lost::All;
    let value = "v".repeat(value_bytes as usize);
    let delayed = (1..=128).find_map(|seq| {
        let request = cluster.send_write(0, &put(session, seq, "k", &value));
        cluster.run(1);
        let Some(response) = cluster.response(0, request) else { return Some((seq, request)) };
        assert!(matches!(response, Response::Outcome(_)), "{response:?}");
        None
    });
    let (seq, first) = delayed.expect("a write waits before the store is full");
    assert!(seq > 64, "only {seq} values were accepted");
    let small = cluster.send_write(0, &put(session, 200, "small", "v"));
    let delete = Op::Delete { key: b"k" };
    let delete = Command::Write { session, seq: 201, acked_below: 1, op: delete };
    assert!(matches!(cluster.write(0, &delete), Outcome::Written { existed: true, .. }));
    for request in [first, small] {
        assert_eq!(cluster.wait(0, request), Response::Refused(Refusal::BUSY));
    }
}

/// Memory is freed before the snapshot is written, but the log is purged only afterward.
#[test]
fn a_store_is_compacted_though_its_file_is_never_written_and_nothing_is_lost() {
    let mut cluster = Cluster::with_snapshots_every(1, 100_000);
    cluster.elect();
    let session = cluster.open_session(0);
    let value_of = |seq: u64| format!("{seq:0500}");
    let mut seq = 0;
    // Writes once, and returns whether the store shrank.
    let mut write = |cluster: &mut Cluster| {
        seq += 1;
        // Advance time, so that history is compacted periodically.
        cluster.now_ms += 20;
        let before = cluster.status(0).store_bytes;
        let key = format!("key{}", seq % 100);
        let value = value_of(seq);
        let op = Op::Put { key: key.as_bytes(), value: value.as_bytes() };
        let command = Command::Write { session, seq, acked_below: seq, op };
        assert!(matches!(cluster.write(0, &command), Outcome::Written { .. }));
        // Expiring stamps free a little memory even without a memory compaction.
        cluster.status(0).store_bytes + 32_000 < before
    };
    assert!((0..5000).any(|_| write(&mut cluster)));
    cluster.lost = snapshots::Lost::Files;
    let newest = cluster.status(0).snapshot_index;
    assert!(newest > 0);
    assert!((0..5000).any(|_| write(&mut cluster)));
    // No other checkpoint starts before this one has finished.
    for _ in 0..3000 {
        assert!(!write(&mut cluster));
    }
    let Status { snapshot_index, keys, .. } = cluster.status(0);
    assert_eq!((snapshot_index, keys), (newest, 100));
    cluster.crash(0);
    cluster.lost = snapshots::Lost::Nothing;
    cluster.start(0);
    cluster.elect();
    for last in seq - 99..=seq {
        let found = cluster.get(0, &format!("key{}", last % 100));
        assert!(found == Response::Value(value_of(last).into()), "write {last} of {seq}");
    }
    let session = cluster.open_session(0);
    for seq in 1..=1000 {
        cluster.write(0, &put(session, seq, "key", &value_of(seq)));
    }
    assert!(cluster.status(0).snapshot_index > newest);
}

#[test]
fn commands_that_clients_may_not_send_are_refused() {
    let mut cluster = Cluster::new(1);
    let leader = cluster.elect();
    let session = cluster.open_session(leader);
    let long = "k".repeat(3 << 20);
    for command in [
        Command::Clock { now_ms: u64::MAX },
        put(session, 1, "", "empty key"),
        put(session, 1, &long, "long key"),
        put(session, 1, "large", &"v".repeat(2 << 20)),
    ] {
        let request = cluster.send_write(leader, &command);
        cluster.run(20);
        let response = cluster.response(leader, request);
        assert!(matches!(response, Some(Response::Refused(_))), "{response:?}");
    }
    let unknown = cluster.write(leader, &put(SessionId(77), 1, "k", "v"));
    assert_eq!(unknown, Outcome::SessionUnknown);
}

#[test]
fn entries_are_fetched_by_an_anchor_that_both_logs_have() {
    let mut cluster = Cluster::new(3);
    let leader = cluster.elect();
    let session = cluster.open_session(leader);
    for seq in 1..=5 {
        cluster.write(leader, &put(session, seq, "k", "v"));
    }
    let last = cluster.status(leader).last_log_index;
    let term = cluster.status(leader).term;
    let want = |first, end, at: (u64, u64)| FetchEntries {
        first: Index(first),
        last: Index(end),
        anchor: (Index(at.0), Term(at.1)),
    };
    let fetch = |want: FetchEntries| cluster.fetch(leader, &want);
    let found = fetch(want(last - 3, last - 1, (last, term))).unwrap();
    assert_eq!((found.first_index(), found.last_index()), (Index(last - 3), Index(last - 1)));
    for bad in [
        want(last - 3, last - 1, (last, term + 1)),
        want(last - 3, last - 1, (last + 1, term)),
        want(last - 3, last, (last - 1, term)),
        want(last, last - 1, (last, term)),
        want(0, 0, (last, term)),
    ] {
        assert!(fetch(bad).is_none(), "{bad:?}");
    }
}
