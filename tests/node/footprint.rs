//! When nodes take snapshots, how many copies they keep, and for whom they retain the log.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::path::PathBuf;

use harness::test_size;
use quicraft::node::RequestBody;
use quicraft::proto::command::{Command, Op, SessionId};
use quicraft::proto::level::Levels;
use quicraft::proto::txn::{NewLease, NewValue, Step, Txn};
use quicraft::raft::{Index, NodeId};
use quicraft::store::snapshot::Copies;

use crate::cluster::Cluster;
use crate::responses::Response;

const REPLAY_BYTES: u64 = 64 << 10;
/// At most 4 times this much log is retained.
const SNAPSHOT_LOG_BYTES: u64 = 1 << 20;

struct Load {
    cluster: Cluster,
    leader: usize,
    session: SessionId,
    seq: u64,
}

impl Load {
    fn start(size: usize, configure: impl FnOnce(&mut Cluster)) -> Load {
        let mut cluster = Cluster::with_snapshots_every(size, SNAPSHOT_LOG_BYTES);
        cluster.replay_bytes = Some(REPLAY_BYTES);
        configure(&mut cluster);
        (0..size).for_each(|node| restart(&mut cluster, node));
        let leader = cluster.elect();
        cluster.connect_to(leader);
        let session = cluster.open_session(leader);
        Load { cluster, leader, session, seq: 0 }
    }

    fn apply(&mut self, op: Op<'_>) {
        self.seq += 1;
        let Load { session, seq, .. } = *self;
        self.cluster.write(self.leader, &Command::Write { session, seq, acked_below: seq, op });
    }

    /// Adds this much to the log, while the store stays small.
    fn write_kib(&mut self, kib: u64) {
        for _ in 0..kib / 16 {
            self.apply(Op::Put { key: b"k", value: &[self.seq as u8; 16 << 10] });
            self.apply(Op::Compact { revision: self.cluster.status(self.leader).revision });
        }
    }

    /// Stops a follower that has reported its position. Returns it and the first entry it lacks.
    fn stop_follower(&mut self) -> (usize, Index) {
        self.cluster.run(60);
        let follower = (self.leader + 1) % 3;
        let next = Index(self.cluster.status(follower).last_log_index + 1);
        self.cluster.crash(follower);
        (follower, next)
    }

    /// The number of running nodes that have an entry.
    fn holders(&self, index: Index) -> usize {
        let running = self.cluster.cells.iter().filter_map(|cell| cell.running.as_ref());
        running.filter(|(node, _)| node.entry(index).is_ok()).count()
    }

    fn files(&self, node: usize, suffix: &str) -> Vec<PathBuf> {
        let mut files = self.cluster.cells[node].disk.files();
        files.retain(|path| path.to_str().unwrap().ends_with(suffix));
        files
    }
}

pub(crate) fn restart(cluster: &mut Cluster, node: usize) {
    cluster.crash(node);
    cluster.start(node);
    let others = (1..=cluster.cells.len() as u64).filter(|id| *id != node as u64 + 1);
    cluster.cells[node].input.levels.extend(others.map(|id| (NodeId(id), Levels::OWN.highest)));
}

#[test]
fn many_changed_keys_in_a_short_log_trigger_a_snapshot() {
    for replay_bytes in [Some(REPLAY_BYTES), None] {
        let mut load = Load::start(1, |cluster| cluster.replay_bytes = replay_bytes);
        let keys: Vec<[u8; 2]> = (0..600).map(u16::to_be_bytes).collect();
        for keys in keys.chunks(100) {
            let (value, lease) = (NewValue::Set(b"v"), NewLease::None);
            let steps = keys.iter().map(|key| Step::Put { key, value, lease, previous: false });
            load.apply(Op::Transact(Txn { steps: steps.collect() }));
        }
        let status = load.cluster.status(0);
        assert!(status.log_bytes < REPLAY_BYTES / 4);
        assert_eq!(status.snapshot_index > 0, replay_bytes.is_some());
    }
}

#[test]
fn a_stopped_follower_catches_up_from_the_log_after_restarts_and_a_change_of_leader() {
    let mut load = Load::start(3, |_| ());
    load.write_kib(256);
    let (follower, next) = load.stop_follower();
    load.write_kib(768);
    assert_eq!((load.holders(next.previous()), load.holders(next)), (0, 2));
    (0..3).filter(|node| *node != follower).for_each(|node| restart(&mut load.cluster, node));
    load.leader = load.cluster.elect();
    load.write_kib(256);
    load.cluster.isolate(load.leader);
    restart(&mut load.cluster, follower);
    load.cluster.elect();
    load.cluster.heal();
    load.cluster.expect_equal_states();
    assert_eq!(load.cluster.snapshots_sent, 0);
    load.cluster.run(600);
    assert_eq!(load.holders(next), 0, "the log is released without another snapshot");
}

#[test]
fn retention_for_a_stopped_follower_is_bounded_by_size_disk_space_and_memory() {
    let small_disks = |cluster: &mut Cluster| {
        cluster.cells.iter().for_each(|cell| cell.disk.set_capacity(Some(4 << 20)));
    };
    let cases = [
        (Load::start(3, |_| ()), 4608),
        (Load::start(3, small_disks), 2560),
        (Load::start(3, |cluster| cluster.memory.snapshot_entries = 50), 1024),
    ];
    for (mut load, kib) in cases {
        let (follower, next) = load.stop_follower();
        load.write_kib(kib / 2);
        assert_eq!(load.holders(next), 2, "{kib} KiB");
        load.write_kib(kib / 2);
        assert_eq!(load.holders(next), 0, "{kib} KiB");
        restart(&mut load.cluster, follower);
        load.cluster.expect_equal_states();
    }
}

#[test]
fn only_a_sole_voter_keeps_two_copies_by_default() {
    let (one, two) = (Some(Copies::One), Some(Copies::Two));
    for (size, copies, has_two) in
        [(1, None, true), (1, one, false), (3, None, false), (3, two, true)]
    {
        let mut load = Load::start(size, |cluster| cluster.snapshot_copies = copies);
        load.write_kib(256);
        assert_eq!(load.files(0, ".snap").len(), 2);
        assert_eq!(!load.files(0, ".b.values").is_empty(), has_two, "{size}, {copies:?}");
    }
}

/// A restore or a takeover also leaves one snapshot, and no WAL that could replace it.
#[test]
fn a_sole_voter_that_starts_with_one_copy_writes_the_second() {
    let mut load = Load::start(1, |cluster| cluster.snapshot_copies = Some(Copies::One));
    load.write_kib(256);
    load.apply(Op::Put { key: b"k", value: &[7; 16 << 10] });
    let request = load.cluster.send(0, RequestBody::Defragment);
    load.cluster.now_ms += 1000;
    load.cluster.wait(0, request);
    assert_eq!(load.files(0, ".snap").len(), 1);
    load.cluster.snapshot_copies = None;
    restart(&mut load.cluster, 0);
    load.cluster.elect();
    load.cluster.run(5);
    load.cluster.crash(0);
    for path in load.files(0, ".a.values") {
        load.cluster.cells[0].disk.tamper(&path, Vec::clear);
    }
    load.cluster.start(0);
    load.cluster.elect();
    assert!(load.cluster.get(0, "k") == Response::Value(vec![7; 16 << 10]));
}

/// No node could supply the only shard to another, and both snapshots use most of its files.
#[test]
fn three_nodes_that_each_lose_a_key_file_recover() {
    for lost in (0..8).step_by(test_size(7, 1)) {
        let mut load = Load::start(3, |cluster| cluster.store.chunk_bytes = 4096);
        let keys: Vec<String> = (0..1500).map(|key| format!("{key:060}")).collect();
        for keys in keys.chunks(100) {
            let (value, lease) = (NewValue::Set(b"v"), NewLease::None);
            let keys = keys.iter().map(String::as_bytes);
            let steps = keys.map(|key| Step::Put { key, value, lease, previous: false });
            load.apply(Op::Transact(Txn { steps: steps.collect() }));
        }
        for node in 0..3 {
            load.cluster.crash(node);
            assert_eq!(load.files(node, ".snap").len(), 2);
            let file = &load.files(node, ".a.values")[3 * lost + node];
            load.cluster.cells[node].disk.tamper(file, Vec::clear);
        }
        (0..3).for_each(|node| load.cluster.start(node));
        load.cluster.elect();
        load.cluster.expect_equal_states();
        assert_eq!(load.cluster.status(0).keys, 1500);
    }
}

/// No node could supply the only shard to another.
#[test]
fn three_nodes_with_a_flipped_byte_in_every_shared_file_recover() {
    let mut load = Load::start(3, |_| ());
    load.write_kib(768);
    let value = load.cluster.get(load.leader, "k");
    for node in 0..3 {
        load.cluster.crash(node);
        for path in load.files(node, ".values") {
            load.cluster.cells[node].disk.tamper(&path, |bytes| bytes[node] ^= 1);
        }
    }
    (0..3).for_each(|node| load.cluster.start(node));
    load.cluster.elect();
    for node in 0..3 {
        assert_eq!(load.cluster.get(node, "k"), value);
        assert!(load.files(node, ".damaged").is_empty());
    }
}
