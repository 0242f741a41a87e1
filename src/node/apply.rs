//! Applies committed entries to the store at the end of each event-loop iteration.

use bytes::Bytes;

use super::value_reads::Backlog;
use super::{Node, Output, Response, Responses};
use crate::proto;
use crate::proto::author::EntryStamp;
use crate::proto::command::{Command, Level, Outcome, Principal, decode_stamped_entry};
use crate::proto::level::Levels;
use crate::proto::peer::StateHash;
use crate::raft::{EntryKind, Index, RoleKind};
use crate::wal::{Batch, EntryMeta};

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

impl Node {
    /// Applies a bounded number of committed entries, so that heartbeats are not delayed.
    pub(super) fn apply_committed(&mut self, output: &mut Output) {
        let commit_index = self.raft.hard_state().commit_index;
        let applied = self.store.applied_index();
        if applied >= commit_index || self.value_reads.is_paused_at(applied.next()) {
            return;
        }
        let replicated = self.raft.followers().into_iter().map(|follower| follower.match_index);
        let unneeded = replicated.chain(self.archive_needs_after()).fold(applied, Index::min);
        self.log.release(unneeded);
        let limit =
            (!self.leads_own_term()).then(|| self.maintenance.apply_bytes_max(&self.usage()));
        let Some(store_bytes_max) = limit.unwrap_or(Some(u64::MAX)) else { return };
        let last = commit_index.min(applied.plus(APPLY_ENTRIES_MAX));
        let bytes_max = self.settings.memory.unsynced_bytes_max / 8;
        let backlog = self.value_reads.resume(applied.next()).map(Ok).unwrap_or_else(|| {
            let batches = self.log.read(applied.next(), last, bytes_max)?;
            Ok(Backlog { batches, last, prepared: None })
        });
        match backlog {
            Ok(mut backlog) => {
                if let Some(command) = self.apply_backlog(&mut backlog, store_bytes_max, output) {
                    self.pause_applying(backlog, command, output);
                }
            }
            Err(error) => output.failure = Some(error),
        }
    }

    /// Applies entries. Stops at a command whose values are slow to read, and returns it.
    fn apply_backlog(
        &mut self,
        backlog: &mut Backlog,
        store_bytes_max: u64,
        output: &mut Output,
    ) -> Option<Bytes> {
        let applied = self.store.applied_index();
        let last = backlog.last;
        let entries = backlog.batches.iter().flat_map(Batch::borrowed);
        let entries = entries.skip_while(|(entry, _)| entry.index <= applied);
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
                        return None;
                    }
                    DecodedEntry::Raised(to) => {
                        output.level = Some(to);
                        return None;
                    }
                    DecodedEntry::Command(owner, command @ Command::Clock { .. }, stamp) => {
                        let outcome = self.store.apply_stamped(index, owner, &command, stamp);
                        self.on_clock(index);
                        self.compare_state_hash(index, output);
                        outcome
                    }
                    DecodedEntry::Command(owner, command, stamp) => {
                        let prepared = match backlog.prepared.take() {
                            Some(prepared) => Ok(Some(prepared)),
                            None => self.store.try_prepare(&command),
                        };
                        let Ok(mut prepared) = prepared else {
                            let mut encoded = Vec::new();
                            proto::encode(&command, &mut encoded);
                            return Some(encoded.into());
                        };

                        let prepared = prepared.as_deref_mut();
                        self.store.apply_prepared(index, owner, &command, stamp, prepared)
                    }
                    DecodedEntry::Nothing => {
                        self.store.advance(index);
                        Outcome::Done
                    }
                };

                self.complete_proposal(index, outcome, &mut output.responses);
                if self.store.bytes() > store_bytes_max {
                    break 'apply;
                }
            }
        }

        output.has_more_work = self.store.applied_index() < self.raft.hard_state().commit_index;
        None
    }

    /// Outputs the state hash after the entry at `index`, and any divergence that it reveals.
    fn compare_state_hash(&mut self, index: Index, output: &mut Output) {
        let own = StateHash { index, hash: self.store.state_hash() };
        let members = self.raft.membership();
        let found = self.comparison.on_applied(own, self.raft.id(), members);
        output.divergences.extend(found);
        output.state_hash = Some(own);
    }

    /// Updates log time (the replicated clock) after applying the clock entry at `index`. A leader
    /// skips its own entries, because it recorded their time when it proposed them.
    fn on_clock(&mut self, index: Index) {
        let is_own_term = self.raft.term_at(index) == Some(self.raft.hard_state().term);
        if self.raft.role() != RoleKind::Leader || !is_own_term {
            self.log_time.set(self.store.time_ms());
        }
    }

    fn complete_proposal(&mut self, index: Index, outcome: Outcome, responses: &mut Responses) {
        if let Some(proposal) = self.proposals.pop_front_if(|proposal| proposal.index == index) {
            self.growth.remove(proposal.growth);
            self.outcomes.applied += 1;
            responses.push(proposal.responder, Response::Applied(outcome));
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
