//! Leaders whose disks are full or hung.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::path::{Path, PathBuf};

use harness::test_size;
use quicraft::disk::MemDisk;
use quicraft::node::{self, SendResult, Transfer};
use quicraft::proto::client::Refusal;
use quicraft::proto::command::{Command, Op, Outcome, SessionId};
use quicraft::proto::peer::SnapshotHeader;
use quicraft::raft::{Index, NodeId, Term};

use crate::cluster::{Cluster, disk};
use crate::put;
use crate::responses::Response;
use crate::snapshots::Lost;

impl Cluster {
    /// Writes until the disks of these nodes are full.
    fn fill(&mut self, nodes: &[usize]) {
        for &node in nodes {
            self.cells[node].disk.set_capacity(Some(0));
        }
        let leader = self.elect();
        let session = self.open_session(leader);
        let value = "x".repeat(8 << 10);
        for seq in 1..200 {
            if nodes.iter().all(|&node| self.status(node).is_disk_full) {
                return;
            }
            let leader = self.elect();
            self.send_write(leader, &put(session, seq, "k", &value));
            self.run(2);
        }
        panic!("the disks of {nodes:?} are never full");
    }

    /// Advances time, and returns the number of leader changes.
    fn pass(&mut self, minutes: u64) -> u64 {
        let before = self.term();
        for _ in 0..2 * minutes {
            self.now_ms += 30_000;
            self.run(10);
        }
        self.term() - before
    }

    /// The number of WAL segment files.
    fn segments(&self, node: usize) -> usize {
        let is_segment = |path: &PathBuf| path.extension().is_some_and(|it| it == "wal");
        self.cells[node].disk.files().iter().filter(|path| is_segment(path)).count()
    }

    fn term(&self) -> u64 {
        (0..self.cells.len()).map(|node| self.status(node).term).max().unwrap()
    }

    /// Lets the sync threads do their idle work, then runs the cluster.
    pub(crate) fn idle(&mut self) {
        for cell in &mut self.cells {
            let Some((_, writer)) = &mut cell.running else { continue };
            cell.input.persisted.extend(writer.idle().unwrap());
        }
        self.run(100);
    }

    /// Asserts that this node is the leader and accepts new data.
    fn expect_writable(&mut self, leader: usize) {
        assert_eq!(self.elect(), leader);
        let session = self.open_session(leader);
        let written = self.write(leader, &put(session, 1, "new", "data"));
        assert!(matches!(written, Outcome::Written { .. }), "{written:?}");
    }
}

#[test]
fn a_leader_with_a_full_disk_always_transfers_leadership() {
    let mut cluster = Cluster::new(2);
    let full = cluster.elect();
    let other = 1 - full;
    cluster.fill(&[full]);
    for _ in 0..3 {
        cluster.pass(2);
        cluster.expect_writable(other);
        cluster.cells[other].input.transfer = true;
        assert_eq!(cluster.pass(1), 2, "there and back");
    }
    cluster.expect_writable(other);
}

#[test]
fn a_full_leader_responds_busy_until_it_transfers_leadership() {
    let mut cluster = Cluster::new(3);
    let full = cluster.elect();
    // The next voter has not responded yet, or lacks an entry.
    cluster.isolate((full + 1) % 3);
    cluster.fill(&[full]);
    let session = SessionId(u64::MAX);
    let request = cluster.send_write(full, &put(session, 1, "new", "data"));
    assert_eq!(cluster.wait(full, request), Response::Refused(Refusal::BUSY));
    cluster.now_ms += 1000;
    cluster.run(10);
    cluster.expect_writable((full + 2) % 3);
}

/// Leaves `bytes` of free space on each disk, and writes until snapshots no longer free any.
fn fill_small_disks(cluster: &mut Cluster, bytes: u64) -> u64 {
    for cell in &cluster.cells {
        cell.disk.set_capacity(Some(cell.disk.used_bytes() + bytes));
    }
    let leader = cluster.elect();
    let session = cluster.open_session(leader);
    let value = "x".repeat(8 << 10);
    let mut was_rejected = false;
    for seq in 1..10_000 {
        let leader = cluster.elect();
        let request = cluster.send_write(leader, &put(session, seq, &format!("key{seq}"), &value));
        let is_rejected = cluster.wait(leader, request) == Response::Refused(Refusal::NoSpace);
        if is_rejected && was_rejected {
            return seq;
        }
        if is_rejected {
            cluster.idle();
        }
        was_rejected = is_rejected;
    }
    panic!("the disks are never full");
}

#[test]
fn deleting_keys_frees_a_disk_that_the_wal_has_filled() {
    for size in test_size(vec![1], vec![1, 3]) {
        let mut cluster = Cluster::new(size);
        let count = fill_small_disks(&mut cluster, 2 << 20);
        for _ in 0..5 {
            cluster.idle();
        }
        let leader = cluster.elect();
        let session = cluster.open_session(leader);
        // The leader is busy while it tries to make room by discarding history.
        let refusal = (0..10).find_map(|_| {
            let request = cluster.send_write(leader, &put(session, 1, "more", "data"));
            let response = cluster.wait(leader, request);
            cluster.idle();
            Some(response).filter(|it| *it != Response::Refused(Refusal::BUSY))
        });
        assert_eq!(refusal, Some(Response::Refused(Refusal::NoSpace)), "{size}");
        for seq in 1..count {
            let leader = cluster.elect();
            let key = format!("key{seq}");
            let op = Op::Delete { key: key.as_bytes() };
            cluster.write(leader, &Command::Write { session, seq: seq + 1, acked_below: 0, op });
        }
        let leader = cluster.elect();
        let op = Op::Compact { revision: cluster.status(leader).revision };
        let seq = count + 1;
        cluster.write(leader, &Command::Write { session, seq, acked_below: 0, op });
        // The backoff after a failed snapshot may be up to a minute.
        for _ in 0..100 {
            cluster.idle();
        }
        let leader = cluster.elect();
        cluster.expect_writable(leader);
        // Each node can also restart with the little space that it has.
        for node in 0..size {
            cluster.crash(node);
            cluster.start(node);
        }
        let leader = cluster.elect();
        cluster.expect_writable(leader);
    }
}

/// A single node with a snapshot and further log entries.
fn node_with_a_snapshot() -> (Cluster, usize) {
    let mut cluster = Cluster::with_snapshots_every(1, 200 << 10);
    let leader = cluster.elect();
    let session = cluster.open_session(leader);
    let value = "x".repeat(8 << 10);
    for seq in 1..=100 {
        cluster.write(leader, &put(session, seq, "k", &value));
    }
    (cluster, leader)
}

#[test]
fn a_full_disk_purges_the_log_up_to_the_existing_snapshot() {
    let (mut cluster, leader) = node_with_a_snapshot();
    let before = cluster.segments(leader);
    cluster.fill(&[leader]);
    cluster.idle();
    let after = cluster.segments(leader);
    assert!(after < before, "{after} segments of {before}");
    cluster.cells[leader].disk.set_capacity(None);
    cluster.idle();
    cluster.expect_writable(leader);
}

/// The log must be kept: without it the node could not restart from a corrupt snapshot.
#[test]
fn a_full_disk_keeps_the_log_while_the_snapshot_is_corrupt() {
    let (mut cluster, leader) = node_with_a_snapshot();
    let before = cluster.segments(leader);
    cluster.lost = Lost::Failed;
    cluster.cells[leader].input.snapshots_sent.push((NodeId(2), SendResult::Corrupt));
    cluster.turns();
    cluster.fill(&[leader]);
    cluster.idle();
    assert!(cluster.segments(leader) >= before);
    cluster.lost = Lost::Nothing;
    cluster.cells[leader].disk.set_capacity(None);
    for _ in 0..5 {
        cluster.idle();
    }
    let after = cluster.segments(leader);
    assert!(after < before, "{after} segments of {before}, though the snapshot was rewritten");
}

#[test]
fn a_snapshot_found_corrupt_by_a_client_is_rewritten() {
    let (mut cluster, leader) = node_with_a_snapshot();
    cluster.corrupt_newest_snapshot(leader);
    let cell = &mut cluster.cells[leader];
    let dir = node::snapshots_dir(&disk(&cell.disk), &cell.dir);
    assert!(dir.verify(&dir.list().unwrap()[0].1).is_err());
    cell.input.snapshot_is_corrupt = true;
    for _ in 0..5 {
        cluster.idle();
    }
    dir.verify(&dir.list().unwrap()[0].1).unwrap();
}

#[test]
fn a_snapshot_too_large_for_the_disk_is_rejected_up_front() {
    let memory = MemDisk::new();
    let dir = node::snapshots_dir(&disk(&memory), Path::new("n1"));
    dir.create().unwrap();
    memory.set_capacity(Some(memory.used_bytes() + 100_000));
    let header = |bytes| SnapshotHeader { term: Term(1), index: Index(1), bytes, digest: [0; 16] };
    let refused = Transfer::start(header(200_000), None, &dir).err().unwrap();
    assert!(refused.to_string().contains("receive a snapshot"), "{refused}");
    assert!(Transfer::start(header(50_000), None, &dir).is_ok());
}

#[test]
fn old_values_are_reclaimed_before_they_fill_the_disk() {
    let mut cluster = Cluster::new(3);
    for cell in &cluster.cells {
        cell.disk.set_capacity(Some(cell.disk.used_bytes() + (2 << 20)));
    }
    let leader = cluster.elect();
    let session = cluster.open_session(leader);
    let value = "x".repeat(8 << 10);
    for seq in 1..test_size(600, 2000) {
        let leader = cluster.elect();
        let op = match seq % 20 {
            // Without compaction the old values stay readable, and snapshots include them.
            0 => Op::Compact { revision: cluster.status(leader).revision },
            _ => Op::Put { key: b"key", value: value.as_bytes() },
        };
        cluster.write(leader, &Command::Write { session, seq, acked_below: 0, op });
    }
}

#[test]
fn a_leader_transfers_again_soon_if_the_new_leader_was_lost() {
    let mut cluster = Cluster::new(3);
    let full = cluster.elect();
    cluster.fill(&[full]);
    cluster.run(10);
    let transferee = cluster.elect();
    assert_ne!(transferee, full);
    cluster.crash(transferee);
    // The third node's leader times out, and then the node with the full disk campaigns.
    cluster.cells[3 - full - transferee].input.ticks = 10;
    cluster.turns();
    cluster.cells[full].input.ticks = 20;
    cluster.turns();
    assert_eq!(cluster.elect(), full);
    cluster.start(transferee);
    cluster.pass(2);
    assert_ne!(cluster.elect(), full);
}

#[test]
fn full_disks_on_all_nodes_change_the_leader_rarely() {
    let mut cluster = Cluster::new(3);
    cluster.fill(&[0, 1, 2]);
    cluster.pass(2);
    let changes = cluster.pass(60);
    assert!((3..=15).contains(&changes), "{changes} in an hour");
    cluster.cells[1].disk.set_capacity(None);
    let (_, writer) = cluster.cells[1].running.as_mut().unwrap();
    let news = writer.idle().unwrap().expect("there is space");
    cluster.cells[1].input.persisted.push(news);
    cluster.pass(16);
    cluster.expect_writable(1);
    assert_eq!(cluster.pass(60), 0);
}

#[test]
fn a_leader_with_a_hung_disk_limits_its_unsynced_writes() {
    let mut cluster = Cluster::new(3);
    let leader = cluster.elect();
    let session = cluster.open_session(leader);
    cluster.hang_disk(leader);
    let value = "v".repeat(1 << 20);
    let mut requests = Vec::new();
    for seq in 1..=80 {
        requests.push(cluster.send_write(leader, &put(session, seq, "k", &value)));
        cluster.turns();
    }
    cluster.turns();
    let responses: Vec<_> =
        requests.iter().map(|&request| cluster.response(leader, request)).collect();
    // The followers form a quorum, so accepted writes are acknowledged.
    let is_done =
        |a: &&Option<Response>| matches!(a, Some(Response::Outcome(Outcome::Written { .. })));
    let is_busy =
        |a: &&Option<Response>| matches!(a, Some(Response::Refused(Refusal::Busy { .. })));
    let done = responses.iter().filter(is_done).count();
    let busy = responses.iter().filter(is_busy).count();
    assert!((60..70).contains(&done) && done + busy == 80, "{done} applied, {busy} held back");
    // While its disk blocks writes, the leader waits for three election timeouts.
    for seq in 81..=120 {
        cluster.send_write(leader, &put(session, seq, "k", "v"));
        cluster.run(1);
    }
    assert_ne!(cluster.elect(), leader);
}
