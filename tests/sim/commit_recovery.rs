//! Checks the commit index that a node recovers when it restarts without its peers.
//!
//! After a kill it must be at least the commit index of five ticks before the last tick whose WAL
//! work completed.
//! After a power failure, the same holds as of the last time the idle WAL was synced.

use quicraft::disk::Disk;
use quicraft::node::{Input, Node, Output};
use quicraft::store::Pace;

use crate::host::Host;
use crate::oracle::Violation;
use crate::world::{TICK_US, World};

/// Lower bounds on the commit index that a node must recover at its next start.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct CommitBounds {
    /// The node's commit index at its last six ticks, oldest first.
    ticked: [u64; 6],
    after_kill: u64,
    after_power_loss: u64,
    /// Whether the disk was full, so that commit hints may be missing until the next fsync.
    pub(crate) was_full: bool,
}

impl CommitBounds {
    /// Resets the bounds to the commit index recovered at startup.
    fn reset(&mut self, commit: u64) {
        (self.ticked, self.after_kill) = ([commit; 6], commit);
    }

    /// Records a power failure or failed fsync, which may lose unsynced commit hints.
    pub(crate) fn lose_unsynced(&mut self) {
        self.after_kill = self.after_power_loss;
    }

    /// Records an fsync of the idle WAL. If the disk was full, commit hints are not relied on until
    /// the next fsync.
    pub(crate) fn synced(&mut self, was_full: bool) {
        self.was_full = was_full;
        if !was_full {
            self.after_power_loss = self.after_kill;
        }
    }
}

impl Host {
    /// Updates a node's commit index bounds after a turn or a WAL write.
    pub(crate) fn update_commit_bounds(&mut self, has_ticked: bool) {
        let is_full = self.commit_bounds.was_full || self.may_be_full();
        let Some(process) = &self.process else { return };
        self.commit_bounds.was_full = is_full;
        if has_ticked {
            self.commit_bounds.ticked.rotate_left(1);
            self.commit_bounds.ticked[5] = process.node.core().hard_state().commit_index.0;
        }
        if process.writing.is_empty() && process.work.is_empty() && !self.commit_bounds.was_full {
            self.commit_bounds.after_kill = self.commit_bounds.ticked[0];
        }
    }

    /// Whether the next write or fsync may fail for lack of space.
    pub(crate) fn may_be_full(&self) -> bool {
        let space = self.disk.space(&self.dir);
        space.is_ok_and(|space| space.free_bytes < u64::MAX) || self.disk.is_sync_failure_pending()
    }

    /// Called before a node starts: an fsync failure during recovery may lose commit hints.
    pub(crate) fn note_start(&mut self) {
        self.commit_bounds.was_full |= self.disk.is_sync_failure_pending();
    }

    /// Checks that a node that has just started recovered the required commit index.
    pub(crate) fn check_recovered_commit(&mut self) -> Result<(), Violation> {
        let Some(process) = &self.process else { return Ok(()) };
        let commit = process.node.core().hard_state().commit_index.0;
        let known = self.commit_bounds.after_kill;
        if commit < known && !self.is_corrupt && !self.commit_bounds.was_full {
            let n = self.id + 1;
            return Err(format!("n{n}: recovered commit index {commit}, below {known}"));
        }
        self.commit_bounds.reset(commit);
        Ok(())
    }
}

impl World {
    /// Cuts the power of each node shortly after the cluster has settled, and checks that the node
    /// recovers every write without its peers.
    pub(crate) fn check_isolated_recovery(&mut self) -> Result<(), Violation> {
        let mut settled_at = self.now;
        while self.now < settled_at + 15 * TICK_US {
            self.step()?;
            // The leader may have appended a clock entry.
            if !self.is_settled() {
                settled_at = self.now;
            }
        }
        for at in 0..self.hosts.len() {
            let host = &mut self.hosts[at];
            let was_full = host.may_be_full();
            let Some(process) = &mut host.process else { continue };
            let is_idle = process.writing.is_empty() && process.work.is_empty();
            if !is_idle || process.writer.idle().is_err() {
                continue;
            }
            host.commit_bounds.synced(was_full);
            let before = process.node.core().hard_state().commit_index;
            // A node whose pause was cut short by the healing may not have ticked since.
            if host.commit_bounds.ticked[0] < before.0 {
                continue;
            }
            host.crash(true, false, &mut self.rng, &mut self.coverage);
            if !host.start(&self.options, &mut self.coverage)? {
                continue;
            }
            // The restart found latent corruption, so the node is being repaired.
            let Some(process) = &mut host.process else { continue };
            if host.is_corrupt || host.is_misconfigured {
                continue;
            }
            let term = process.node.core().hard_state().term;
            replay(&mut process.node);
            let applied = process.node.applied().0;
            if applied != before {
                let (n, commit) = (at + 1, process.node.core().hard_state().commit_index);
                return Err(format!("n{n} alone applied {applied} of {before}, commit {commit}"));
            }
            self.oracle.check_content(at, &process.node)?;
            self.coverage.count("check: isolated node recovers all writes");
            if process.node.core().hard_state().term != term {
                // A single voter has started an election, which `replay` does not persist.
                host.crash(true, false, &mut self.rng, &mut self.coverage);
                host.start(&self.options, &mut self.coverage)?;
            }
        }
        Ok(())
    }
}

/// Lets a restarted node apply its log. Replay waits for a memory compaction whenever the store
/// exceeds its limit, so compactions run too. Snapshots fail, which leaves the disk unchanged.
fn replay(node: &mut Node) {
    let mut input = Input::default();
    for _ in 0..REPLAY_TURNS_MAX {
        let mut output = Output::default();
        node.step_in(&mut input, &mut output);
        node.step_out(&mut output);
        let compacted = output.compaction.map(|job| job.compaction.run(&Pace::default()).ok());
        input.compacted.extend(compacted);
        input.compacted.extend(output.catch_up.map(|part| Some(part.run())));
        input.value_reads.extend(output.value_reads.into_iter().map(|job| job.run()));
        input.checkpoints.extend(output.checkpoint.map(|_| None));
        let is_busy = output.has_more_work || !input.value_reads.is_empty();
        if !is_busy && input.compacted.is_empty() && input.checkpoints.is_empty() {
            if node.applied().0 >= node.core().hard_state().commit_index {
                return;
            }
            // Replay is paused, and resumes on a later tick.
            input.ticks = 1;
        }
    }
}

const REPLAY_TURNS_MAX: usize = 5000;
