//! Simulates the checkpoint thread and snapshot transfers for the single-threaded cluster.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use quicraft::disk::Disk;
use quicraft::node::{
    self, CheckpointJob, CompactionJob, ReceivedSnapshot, SendResult, SnapshotAt,
};
use quicraft::raft::NodeId;
use quicraft::store::{self, Pace, Store};
use quicraft::{proto, raft};

use crate::cluster::{CLUSTER, Cluster, STORE, TestNode, disk};

/// Which jobs of the checkpoint thread never succeed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Lost {
    Nothing,
    /// Snapshots never finish, and nothing of them is written.
    Files,
    /// Neither snapshots nor compactions finish.
    All,
    /// Snapshots and compactions fail, and the failure is reported to the node.
    Failed,
}

/// Runs a compaction as the checkpoint thread would.
pub(crate) fn compact(cell: &mut TestNode, job: CompactionJob, lost: Lost) {
    match lost {
        Lost::All => {}
        Lost::Failed => cell.input.compacted.push(None),
        Lost::Nothing | Lost::Files => {
            cell.input.compacted.push(job.compaction.run(&Pace::default()).ok());
        }
    }
}

/// Writes a snapshot as the checkpoint thread would.
pub(crate) fn checkpoint(cell: &mut TestNode, job: CheckpointJob, lost: Lost) {
    match lost {
        Lost::All | Lost::Files => {}
        Lost::Failed => cell.input.checkpoints.push(None),
        Lost::Nothing => {
            let dir = node::snapshots_dir(&disk(&cell.disk), &cell.dir);
            let (_, writer) = cell.running.as_ref().expect("the node is running");
            let dir = dir.with_reserve(writer.reserve());
            let mut checkpointer = node::run::Checkpointer::new(dir, CLUSTER, Pace::default(), 0);
            let written = checkpointer.checkpoint(job, &mut || ());
            cell.input.checkpoints.push(written.ok());
            cell.input.remainder = checkpointer.remainder();
        }
    }
}

impl Cluster {
    /// Corrupts a node's newest snapshot.
    pub(crate) fn corrupt_newest_snapshot(&mut self, node: usize) {
        let cell = &self.cells[node];
        let dir = cell.dir.join("snapshots");
        let names = cell.disk.list(&dir).unwrap();
        let newest = names.iter().rfind(|name| name.ends_with(".snap")).unwrap();
        cell.disk.tamper(&dir.join(newest), |bytes| bytes[100] ^= 1);
    }

    pub(crate) fn send_snapshot(&mut self, from: usize, to: NodeId, term: raft::Term) {
        let target = to.0 as usize - 1;
        let source = &self.cells[from];
        let dir = node::snapshots_dir(&disk(&source.disk), &source.dir);
        let (index, _) = dir.list().unwrap().remove(0);
        let outgoing = store::Outgoing::open(&dir, index).unwrap().unwrap();
        let is_cut = self.isolated == Some(from) || self.isolated == Some(target);
        if is_cut || self.cells[target].running.is_none() {
            self.cells[from].input.snapshots_sent.push((to, SendResult::Lost));
            return;
        }
        let receiver = &self.cells[target];
        let dir = node::snapshots_dir(&disk(&receiver.disk), &receiver.dir);
        let receive = || {
            let mut incoming = store::Incoming::create(&dir)?;
            while incoming.bytes() < outgoing.bytes() {
                incoming.write(&outgoing.read(incoming.bytes(), 1 << 20).unwrap())?;
            }
            incoming.finish(&CLUSTER)
        };
        let path = match receive() {
            Err(store::Error::Disk(quicraft::disk::Error::NoSpace { .. })) => {
                return self.cells[from].input.snapshots_sent.push((to, SendResult::Lost));
            }
            received => received.unwrap(),
        };
        let (store, meta) = Store::load(&dir, &path, STORE).unwrap();
        let membership = proto::decode(&meta.membership, "membership").unwrap();
        let at = SnapshotAt { index: meta.index, term: meta.term };
        let from_id = NodeId(from as u64 + 1);
        let (source, _) = self.cells[from].running.as_ref().expect("the sender is running");
        let data = source.core().data();
        let received = ReceivedSnapshot { from: from_id, data, term, at, membership, store };
        self.cells[target].input.snapshots_received.push(received);
        self.cells[from].input.snapshots_sent.push((to, SendResult::Arrived(index)));
        self.snapshots_sent += 1;
    }
}
