//! Persists the commit index lazily, and sends it to idle followers.
//!
//! A node that restarts without a quorum applies only the entries that it knows to be committed, so
//! the WAL must record the commit index soon even if nothing else is written. This never causes an
//! fsync: the index is written with other records or as an unsynced note, at most once per tick.

use super::{Node, Output};
use crate::raft::{Event, Index, RoleKind};
use crate::wal::{Ordinal, Record};

/// The commit indexes that were last persisted and broadcast.
#[derive(Debug, Default)]
pub(super) struct CommitMarks {
    /// The commit index last written to the WAL.
    log: Index,
    /// The commit index last broadcast to idle followers.
    followers: Index,
    /// Whether a tick has passed since the commit index was last written to the WAL.
    is_due: bool,
}

impl CommitMarks {
    /// Starts from the commit index recovered from the WAL.
    pub(super) fn recovered(commit_index: Index) -> CommitMarks {
        CommitMarks { log: commit_index, ..CommitMarks::default() }
    }
}

impl Node {
    /// Persists and broadcasts the commit index if due. `has_ticked`: a tick passed in this turn.
    pub(super) fn publish_commit_index(&mut self, has_ticked: bool, output: &mut Output) {
        let committed = self.raft.hard_state().commit_index;
        self.commit_marks.is_due |= has_ticked;
        if self.commit_marks.is_due && committed > self.commit_marks.log {
            self.commit_marks.is_due = false;
            self.note_committed();
        }
        // While entries are in flight, their messages carry the commit index.
        let is_quiet = has_ticked && committed == self.raft.last_index();
        let is_leader = self.raft.role() == RoleKind::Leader;
        if is_leader && is_quiet && committed > self.commit_marks.followers {
            self.commit_marks.followers = committed;
            self.step(Event::BroadcastCommit, None, output);
        }
    }

    /// The final WAL records to write at shutdown.
    pub fn last_records(&mut self) -> Vec<(Ordinal, Record)> {
        self.note_committed();
        self.log.take_pending()
    }

    fn note_committed(&mut self) {
        let committed = self.raft.hard_state().commit_index;
        if committed > self.commit_marks.log {
            self.commit_marks.log = committed;
            self.log.save_commit_hint(committed);
        }
    }
}
