//! Checks the commit index that a node recovers when it restarts without its peers.
//!
//! After a kill it must be at least the commit index at the last tick whose WAL work completed.
//! After a power failure, the same holds as of the last time the idle WAL was synced.

use quicraft::disk::Disk;
use quicraft::node::{Input, Output};

use crate::cell::Cell;
use crate::truth::Broken;
use crate::world::{TICK_US, World};

/// Lower bounds on the commit index that a node must recover at its next start.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Known {
    /// The node's commit index at its last tick.
    ticked: u64,
    after_kill: u64,
    after_cut: u64,
    /// Whether the disk was full, so that commit hints may be missing until the next fsync.
    pub(crate) was_full: bool,
}

impl Known {
    /// Resets the bounds to the commit index recovered at startup.
    fn begin(&mut self, commit: u64) {
        (self.ticked, self.after_kill) = (commit, commit);
    }

    /// Records a power failure or failed fsync, which may lose unsynced commit hints.
    pub(crate) fn cut(&mut self) {
        self.after_kill = self.after_cut;
    }

    /// Records an fsync of the idle WAL. If the disk was full, commit hints are not relied on until
    /// the next fsync.
    pub(crate) fn synced(&mut self, lacked_room: bool) {
        self.was_full = lacked_room;
        if !lacked_room {
            self.after_cut = self.after_kill;
        }
    }
}

impl Cell {
    /// Updates a node's commit index bounds after a turn or a WAL write.
    pub(crate) fn note_known(&mut self, has_ticked: bool) {
        let is_full = self.may_lack_room();
        let Some(running) = &self.running else { return };
        self.known.was_full |= is_full;
        if has_ticked {
            self.known.ticked = running.node.core().hard_state().commit_index.0;
        }
        if running.writing.is_empty() && running.work.is_empty() && !self.known.was_full {
            self.known.after_kill = self.known.ticked;
        }
    }

    /// Whether the next write or fsync may fail for lack of space.
    pub(crate) fn may_lack_room(&self) -> bool {
        let space = self.disk.space(&self.dir);
        space.is_ok_and(|space| space.free_bytes < u64::MAX) || self.disk.is_sync_failure_pending()
    }

    /// Called before a node starts: an fsync failure during recovery may lose commit hints.
    pub(crate) fn note_start(&mut self) {
        self.known.was_full |= self.disk.is_sync_failure_pending();
    }

    /// Checks that a node that has just started recovered the required commit index.
    pub(crate) fn check_known(&mut self) -> Result<(), Broken> {
        let Some(running) = &self.running else { return Ok(()) };
        let commit = running.node.core().hard_state().commit_index.0;
        let known = self.known.after_kill;
        if commit < known && !self.is_damaged && !self.known.was_full {
            let n = self.id + 1;
            return Err(format!("n{n}: recovered commit index {commit}, below {known}"));
        }
        self.known.begin(commit);
        Ok(())
    }
}

impl World {
    /// Cuts the power of each node shortly after the cluster has settled, and checks that the node
    /// recovers every write without its peers.
    pub(crate) fn check_alone(&mut self) -> Result<(), Broken> {
        let mut settled_at = self.now;
        while self.now < settled_at + 5 * TICK_US {
            self.step()?;
            // The leader may have appended a clock entry.
            if !self.is_settled() {
                settled_at = self.now;
            }
        }
        for at in 0..self.cells.len() {
            let cell = &mut self.cells[at];
            let lacked_room = cell.may_lack_room();
            let Some(running) = &mut cell.running else { continue };
            let is_idle = running.writing.is_empty() && running.work.is_empty();
            if !is_idle || running.writer.idle().is_err() {
                continue;
            }
            cell.known.synced(lacked_room);
            let before = running.node.core().hard_state().commit_index;
            cell.crash(true, false, &mut self.rng, &mut self.coverage);
            if !cell.start(&self.options, &mut self.coverage)? {
                continue;
            }
            // The restart found latent corruption, so the node is being repaired.
            let Some(running) = &mut cell.running else { continue };
            if cell.is_damaged || cell.is_odd {
                continue;
            }
            let mut output = Output { again: true, ..Output::default() };
            while std::mem::take(&mut output.again) {
                running.node.step_in(&mut Input::default(), &mut output);
                running.node.step_out(&mut output);
            }
            let applied = running.node.applied().0;
            if applied != before {
                return Err(format!("n{} applied {applied} of {before} without peers", at + 1));
            }
            self.truth.check_content(at, &running.node)?;
            self.coverage.count("check: isolated node recovers all writes");
        }
        Ok(())
    }
}
