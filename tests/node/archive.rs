//! The replicated backup schedule, and the WAL that nodes retain for the backup archive.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use quicraft::node::{ArchiveHold, Node};
use quicraft::proto::backup::Schedule;
use quicraft::proto::command::{Command, Op, Outcome, SessionId};
use quicraft::proto::users::MetadataOp;
use quicraft::raft::Index;

use crate::cluster::Cluster;
use crate::put;

const SNAPSHOT_LOG_BYTES: u64 = 128 << 10;

/// Three nodes with backups enabled, and a session for writing.
struct Archived {
    cluster: Cluster,
    leader: usize,
    session: SessionId,
    seq: u64,
}

fn set_schedule(id: u64, is_enabled: bool) -> Command<'static> {
    let schedule = Schedule { is_enabled, interval_s: 60, ..Schedule::default() };
    let op = Op::Users(MetadataOp::SetBackupSchedule(Box::new(schedule)));
    Command::WriteOnce { id, since_index: 0, op }
}

impl Archived {
    fn start() -> Archived {
        let mut cluster = Cluster::with_snapshots_every(3, SNAPSHOT_LOG_BYTES);
        let leader = cluster.elect();
        cluster.connect_to(leader);
        assert_eq!(cluster.write(leader, &set_schedule(1, true)), Outcome::Done);
        let session = cluster.open_session(leader);
        Archived { cluster, leader, session, seq: 0 }
    }

    /// Writes enough log for this many snapshots of a small store.
    fn write(&mut self, snapshots: u64) {
        let value = "x".repeat(8 << 10);
        let before = self.cluster.status(self.leader).snapshot_index;
        for _ in 0..snapshots * SNAPSHOT_LOG_BYTES / value.len() as u64 {
            self.seq += 1;
            self.cluster.write(self.leader, &put(self.session, self.seq, "k", &value));
        }
        self.cluster.run(5);
        assert!(self.cluster.status(self.leader).snapshot_index > before);
    }

    fn restart_with_capacity(&mut self, bytes: u64) {
        for node in 0..3 {
            self.cluster.crash(node);
            self.cluster.cells[node].disk.set_capacity(Some(bytes));
            self.cluster.start(node);
        }
        self.leader = self.cluster.elect();
    }

    fn hold(&mut self, hold: ArchiveHold) {
        self.cluster.cells.iter_mut().for_each(|cell| cell.input.archive_hold = Some(hold));
    }

    fn node(&self, node: usize) -> &Node {
        &self.cluster.cells[node].running.as_ref().unwrap().0
    }

    /// Which nodes can supply the entries after an index.
    fn have(&self, after: u64) -> [bool; 3] {
        [0, 1, 2].map(|i| self.node(i).committed_after(Index(after), 1).batches.is_some())
    }

    fn applied(&self) -> u64 {
        self.cluster.status(self.leader).applied_index
    }
}

#[test]
fn every_node_retains_unarchived_entries_across_snapshots_and_restarts() {
    let mut test = Archived::start();
    let (archived, revision) = (test.applied(), test.cluster.status(test.leader).revision);
    assert_eq!(revision, 1, "the schedule creates no revision");
    test.hold(ArchiveHold::After(Index(archived)));
    test.write(4);
    assert_eq!(test.have(archived), [true; 3]);
    assert_eq!(test.have(archived - 1), [false; 3], "archived entries are purged");

    let follower = (test.leader + 1) % 3;
    test.cluster.crash(follower);
    test.cluster.start(follower);
    test.cluster.expect_equal_states();
    assert_eq!(test.have(archived), [true; 3]);
    assert_eq!(test.node(follower).metadata().backup_schedule().unwrap().interval_s, 60);

    test.hold(ArchiveHold::After(Index(test.applied())));
    test.write(8);
    assert_eq!(test.have(archived), [false; 3]);
}

#[test]
fn an_archive_that_makes_no_progress_retains_a_limited_log() {
    let mut test = Archived::start();
    let archived = test.applied();
    test.write(4);
    assert_eq!(test.have(archived), [true; 3], "the end of the archive is not known yet");
    test.hold(ArchiveHold::After(Index(archived)));
    test.write(24);
    assert_eq!(test.have(archived), [false; 3]);
}

#[test]
fn nothing_is_retained_on_a_small_disk_or_without_an_active_schedule() {
    let cases: [fn(&mut Archived); 3] = [
        |test| test.hold(ArchiveHold::Nothing),
        |test| assert_eq!(test.cluster.write(test.leader, &set_schedule(2, false)), Outcome::Done),
        |test| test.restart_with_capacity(15 * SNAPSHOT_LOG_BYTES),
    ];
    for (number, case) in cases.into_iter().enumerate() {
        let mut test = Archived::start();
        let archived = test.applied();
        case(&mut test);
        test.write(4);
        assert_eq!(test.have(archived), [false; 3], "case {number}");
        assert!(!test.cluster.status(test.leader).is_disk_full, "case {number}");
    }
}
