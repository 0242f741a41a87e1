//! Simulates a node's sync thread, which writes one batch of WAL records at a time.

use quicraft::wal;

use crate::event::Event;
use crate::truth::Broken;
use crate::world::World;

impl World {
    /// Starts writing the queued WAL records, unless a write is already in progress.
    pub(crate) fn write(&mut self, node: usize) {
        let cell = &mut self.cells[node];
        let (sync_us, life) = (cell.sync_us, cell.life);
        let Some(running) = &mut cell.running else { return };
        if running.writing.is_empty() && !running.work.is_empty() {
            running.writing = std::mem::take(&mut running.work);
            let is_note = |(_, record): &(_, _)| matches!(record, wal::Record::Committed { .. });
            let syncs = !running.writing.iter().all(is_note);
            let wait = if syncs { self.rng.spread(sync_us) } else { 1 };
            self.schedule(wait, Event::Synced { node, life });
        }
    }

    /// Starts the WAL write after a turn, and updates the node's commit index bounds.
    pub(crate) fn write_turn(&mut self, node: usize, has_ticked: bool) {
        self.write(node);
        self.cells[node].note_known(has_ticked);
    }

    /// Completes the WAL write in progress, and crashes the node if the write fails.
    pub(crate) fn synced(&mut self, node: usize, life: u64) -> Result<(), Broken> {
        let Some(running) = self.cells[node].alive(life) else { return Ok(()) };
        let work = std::mem::take(&mut running.writing);
        match running.writer.write_and_sync(work) {
            Ok(persisted) => {
                running.input.persisted.push(persisted);
                self.wake(node, 5);
                self.write(node);
                self.cells[node].note_known(false);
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
