//! Simulates a node's sync thread, which writes one batch of WAL records at a time.

use quicraft::wal;

use crate::event::Event;
use crate::machines::write_us;
use crate::oracle::Violation;
use crate::world::World;

impl World {
    /// Starts writing the queued WAL records, unless a write is already in progress.
    pub(crate) fn write(&mut self, node: usize) {
        let host = &mut self.hosts[node];
        let sync_us = host.sync_us;
        let epoch = host.epoch;
        let Some(process) = &mut host.process else { return };
        if process.writing.is_empty() && !process.work.is_empty() {
            process.writing = std::mem::take(&mut process.work);
            let is_note = |(_, record): &(_, _)| matches!(record, wal::Record::Committed { .. });
            let syncs = !process.writing.iter().all(is_note);
            let wait = if syncs { write_us(sync_us, &process.writing, &mut self.rng) } else { 1 };
            self.schedule(wait, Event::Synced { node, epoch });
        }
    }

    /// Starts the WAL write after a turn, and updates the node's commit index bounds.
    pub(crate) fn write_turn(&mut self, node: usize, has_ticked: bool) {
        self.write(node);
        self.hosts[node].update_commit_bounds(has_ticked);
    }

    /// Completes the WAL write in progress, and crashes the node if the write fails.
    pub(crate) fn synced(&mut self, node: usize, epoch: u64) -> Result<(), Violation> {
        let Some(process) = self.hosts[node].alive(epoch) else { return Ok(()) };
        let work = std::mem::take(&mut process.writing);
        match process.writer.write_and_sync(work) {
            Ok(persisted) => {
                process.input.persisted.push(persisted);
                if process.node.core().awaits_persistence() {
                    self.wake(node, 5);
                }
                self.write(node);
                self.hosts[node].update_commit_bounds(false);
            }
            Err(error) => {
                let is_full = matches!(error, wal::Error::NoSpace { .. });
                self.coverage.count(if is_full {
                    "disk: full in mid-write"
                } else {
                    "disk: fsync failed"
                });
                let power = self.rng.coin();
                self.crash(node, power);
                self.restart_later(node);
            }
        }
        Ok(())
    }
}
