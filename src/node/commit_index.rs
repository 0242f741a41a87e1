//! Persists the commit index lazily, and arranges for followers to receive it.
//!
//! A node that restarts without a quorum applies only the entries that it knows to be committed, so
//! the WAL must record the commit index soon even if nothing else is written. This never causes an
//! fsync: the index is written with other records or as an unsynced hint, at most once per tick.
//! During a stream of writes it waits up to [`HINT_TICKS_MAX`] for other records.

use super::{Input, Node, Output};
use crate::raft::{Event, Index, RoleKind, Term, WriteStreak};
use crate::wal::{Ordinal, Record};

/// The commit index that was last written to the WAL.
#[derive(Debug, Default)]
pub(super) struct CommitHints {
    index: Index,
    streak: WriteStreak,
}

impl CommitHints {
    /// Starts from the commit index recovered from the WAL.
    pub(super) fn recovered(index: Index) -> CommitHints {
        CommitHints { index, streak: WriteStreak::default() }
    }
}

/// Whether this follower's clients need the commit index without delay.
#[derive(Debug, Default)]
pub(super) struct CommitDemand {
    /// Ticks for which the last client activity still counts.
    active_ticks: u32,
    /// The last request to the leader, with its term.
    sent: Option<(Term, bool)>,
    /// Ticks until the request is repeated, because it may have been lost.
    repeat_ticks: u32,
}

impl CommitDemand {
    pub(super) fn advance(&mut self, input: &Input) {
        self.active_ticks = self.active_ticks.saturating_sub(input.ticks);
        self.repeat_ticks = self.repeat_ticks.saturating_sub(input.ticks);
        if input.has_watchers || input.was_read {
            self.active_ticks = DEMAND_TICKS;
        }
        if input.has_connected {
            self.sent = None;
        }
    }
}

impl Node {
    /// Persists the commit index if due, and sends or requests commit notices.
    pub(super) fn publish_commit_index(&mut self, ticks: u32, output: &mut Output) {
        self.commit_hints.streak.advance(ticks);
        if self.ticks_until_hint(!output.log_work.is_empty()) == Some(0) {
            self.save_commit_hint();
        }
        if self.raft.role() == RoleKind::Leader {
            self.step(Event::BroadcastCommit, None, output);
        } else if self.leader().is_some() {
            self.request_commit_notices(output);
        }
    }

    /// Ticks until the commit index must be written to the WAL; `None` if the WAL has it.
    pub(super) fn ticks_until_hint(&self, has_other_records: bool) -> Option<u32> {
        let CommitHints { index, streak } = &self.commit_hints;
        let waits = streak.is_continuous() && !has_other_records;
        let interval = if waits { HINT_TICKS_MAX } else { 1 };
        let is_new = self.raft.hard_state().commit_index > *index;
        is_new.then(|| interval.saturating_sub(streak.age_ticks()))
    }

    fn request_commit_notices(&mut self, output: &mut Output) {
        let term = self.term();
        let demand = &mut self.commit_demand;
        if !output.forwards.is_empty() {
            demand.active_ticks = DEMAND_TICKS;
        }
        let wanted = demand.active_ticks > 0;
        if demand.sent != Some((term, wanted)) || demand.repeat_ticks == 0 {
            (demand.sent, demand.repeat_ticks) = (Some((term, wanted)), DEMAND_TICKS);
            self.step(Event::RequestNotices(wanted), None, output);
        }
    }

    /// The final WAL records to write at shutdown.
    pub fn last_records(&mut self) -> Vec<(Ordinal, Record)> {
        self.save_commit_hint();
        self.log.take_pending()
    }

    fn save_commit_hint(&mut self) {
        let committed = self.raft.hard_state().commit_index;
        if committed > self.commit_hints.index {
            self.commit_hints.index = committed;
            self.commit_hints.streak.on_write();
            self.log.save_commit_hint(committed);
        }
    }
}

/// The longest time for which the WAL lacks the commit index: 50 ms.
const HINT_TICKS_MAX: u32 = 5;
/// How long a follower wants commit notices after a client was active, and how often it repeats
/// its request: one second.
const DEMAND_TICKS: u32 = 100;
