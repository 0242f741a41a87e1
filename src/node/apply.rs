//! Applies committed entries to the store at the end of each event-loop iteration, persists the
//! commit index lazily, and sends the commit index to idle followers.
//!
//! A node that restarts without a quorum applies only the entries that it knows to be committed, so
//! the WAL must record the commit index soon even if nothing else is written. This never causes an
//! fsync: the index is written with other records or as an unsynced hint, at most once per tick.

use super::{Node, Output, Response};
use crate::proto::author::EntryStamp;
use crate::proto::command::{Command, Level, Outcome, Principal, decode_stamped_entry};
use crate::proto::level::Levels;
use crate::proto::peer::StateHash;
use crate::raft::{EntryKind, Event, Index, RoleKind};
use crate::wal::{Batch, EntryMeta, Ordinal, Record};

pub(super) enum DecodedEntry<'a> {
    /// A command, with the principal that submitted it and its stamp.
    Command(Principal, Command<'a>, Option<EntryStamp<'a>>),
    /// A no-op or membership entry, which does not affect the store.
    Nothing,
    /// Raises the cluster to a feature level that this binary does not support.
    Raised(Level),
    /// A command from a newer version. Skipping it would lose an acknowledged write.
    Unknown,
}

impl<'a> DecodedEntry<'a> {
    fn command(&self) -> Option<&Command<'a>> {
        match self {
            DecodedEntry::Command(_, command, _) => Some(command),
            DecodedEntry::Nothing | DecodedEntry::Raised(_) | DecodedEntry::Unknown => None,
        }
    }
}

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
    /// Applies a bounded number of committed entries, so that heartbeats are not delayed.
    pub(super) fn apply_committed(&mut self, output: &mut Output) {
        let commit_index = self.raft.hard_state().commit_index;
        let applied = self.store.applied_index();
        if applied >= commit_index {
            return;
        }
        let Some(store_bytes_max) = self.apply_bytes_max() else { return };
        let last = commit_index.min(applied.plus(APPLY_ENTRIES_MAX));
        let bytes_max = self.settings.memory.unsynced_bytes_max / 8;
        let batches = match self.log.read(applied.next(), last, bytes_max) {
            Ok(batches) => batches,
            Err(error) => {
                output.failure = Some(error);
                return;
            }
        };
        let entries = batches.iter().flat_map(Batch::borrowed);
        let mut entries = entries.take_while(|(entry, _)| entry.index <= last).peekable();
        let mut batch = Vec::with_capacity(PREFETCH_ENTRIES);
        let levels = self.settings.levels;
        'apply: while entries.peek().is_some() {
            let next = entries.by_ref().take(PREFETCH_ENTRIES);
            batch.extend(next.map(|(meta, body)| decode_for_store(meta, body, &levels)));
            self.store.warm_up(batch.iter().filter_map(|(_, decoded)| decoded.command()));
            for (index, decoded) in batch.drain(..) {
                let outcome = match decoded {
                    DecodedEntry::Unknown => {
                        output.unknown = Some(index);
                        return;
                    }
                    DecodedEntry::Raised(to) => {
                        output.level = Some(to);
                        return;
                    }
                    DecodedEntry::Command(owner, command @ Command::Clock { .. }, stamp) => {
                        let outcome = self.store.apply_stamped(index, owner, &command, stamp);
                        self.on_clock(index);
                        let own = StateHash { index, hash: self.store.state_hash() };
                        let members = self.raft.membership();
                        let found = self.comparison.on_applied(own, self.raft.id(), members);
                        output.divergences.extend(found);
                        output.state_hash = Some(own);
                        outcome
                    }
                    DecodedEntry::Command(owner, command, stamp) => {
                        self.store.apply_stamped(index, owner, &command, stamp)
                    }
                    DecodedEntry::Nothing => {
                        self.store.advance(index);
                        Outcome::Done
                    }
                };
                self.complete_proposal(index, outcome);
                if self.store.bytes() > store_bytes_max {
                    break 'apply;
                }
            }
        }
        output.has_more_work = self.store.applied_index() < commit_index;
    }

    /// Updates log time (the replicated clock) after applying the clock entry at `index`. A leader
    /// skips its own entries, because it recorded their time when it proposed them.
    fn on_clock(&mut self, index: Index) {
        let is_own_term = self.raft.term_at(index) == Some(self.raft.hard_state().term);
        if self.raft.role() != RoleKind::Leader || !is_own_term {
            self.log_time.set(self.store.time_ms());
        }
    }

    fn complete_proposal(&mut self, index: Index, outcome: Outcome) {
        if let Some(proposal) = self.proposals.pop_front_if(|proposal| proposal.index == index) {
            self.growth.remove(proposal.growth);
            self.outcomes.applied += 1;
            proposal.responder.respond(Response::Applied(outcome));
        }
    }

    /// Persists and broadcasts the commit index if due. `has_ticked`: a timer tick just elapsed.
    pub(super) fn publish_commit_index(&mut self, has_ticked: bool, output: &mut Output) {
        let committed = self.raft.hard_state().commit_index;
        self.commit_marks.is_due |= has_ticked;
        if self.commit_marks.is_due && committed > self.commit_marks.log {
            self.commit_marks.is_due = false;
            self.save_commit_hint();
        }
        // Broadcast only when idle: `AppendEntries` messages already carry the commit index.
        let is_quiet = has_ticked && committed == self.raft.last_index();
        let is_leader = self.raft.role() == RoleKind::Leader;
        if is_leader && is_quiet && committed > self.commit_marks.followers {
            self.commit_marks.followers = committed;
            self.step(Event::BroadcastCommit, None, output);
        }
    }

    /// The final WAL records to write at shutdown.
    pub fn last_records(&mut self) -> Vec<(Ordinal, Record)> {
        self.save_commit_hint();
        self.log.take_pending()
    }

    fn save_commit_hint(&mut self) {
        let committed = self.raft.hard_state().commit_index;
        if committed > self.commit_marks.log {
            self.commit_marks.log = committed;
            self.log.save_commit_hint(committed);
        }
    }
}

pub(super) fn decode_for_store<'a>(
    entry: EntryMeta,
    body: &'a [u8],
    levels: &Levels,
) -> (Index, DecodedEntry<'a>) {
    let decoded = match entry.kind {
        EntryKind::Command => match decode_stamped_entry(body) {
            Ok((owner, command, stamp)) if levels.supports(&command) => {
                DecodedEntry::Command(owner, command, stamp)
            }
            Ok((_, Command::RaiseLevel { to }, _)) => DecodedEntry::Raised(to),
            Ok(_) | Err(_) => DecodedEntry::Unknown,
        },
        EntryKind::Noop | EntryKind::Membership => DecodedEntry::Nothing,
    };
    (entry.index, decoded)
}

/// The number of entries whose keys are prefetched into the CPU cache together.
const PREFETCH_ENTRIES: usize = 64;
/// Maximum number of entries applied per event-loop iteration.
const APPLY_ENTRIES_MAX: u64 = 8192;
