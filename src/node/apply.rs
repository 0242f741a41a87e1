//! Applies committed entries to the store at the end of each event-loop iteration.
//!
//! An iteration starts no further command once it has written or visited `slice_keys` keys, and a
//! single command is interrupted after that many, so heartbeats never wait for more than two
//! slices. The iteration that finishes an interrupted command applies nothing else: snapshots and
//! lease queries need a store without an unfinished command.

use bytes::Bytes;

use super::{Node, Output, Response, Responses, Settings};
use crate::proto;
use crate::proto::author::EntryStamp;
use crate::proto::command::{Command, Level, Outcome, Principal, decode_stamped_entry};
use crate::proto::level::Levels;
use crate::proto::peer::StateHash;
use crate::raft::{EntryKind, Index, RoleKind};
use crate::store::{CommandEntry, PreparedWrite, Slice, Unfinished, WouldBlock};
use crate::wal::{Batch, EntryMeta};

/// Committed entries that have been read from the log, in order to apply them up to `last`.
pub(super) struct Backlog {
    batches: Vec<Batch>,
    last: Index,
    /// Belongs to the first entry that has not been applied.
    pub(super) prepared: Option<Box<PreparedWrite>>,
}

/// Why applying stops before the end of a [`Backlog`].
enum Interruption {
    /// The iteration has done enough work.
    SliceUsed,
    /// This encoded command must be prepared on another thread.
    Unprepared(Bytes, WouldBlock),
}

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
    /// Applies a bounded amount of the committed entries, so that heartbeats are not delayed.
    pub(super) fn apply_committed(&mut self, output: &mut Output) {
        let commit_index = self.raft.hard_state().commit_index;
        let applied = self.store.applied_index();
        if applied >= commit_index || self.value_reads.is_paused_at(applied.next()) {
            return;
        }

        let replicated = self.raft.followers().into_iter().map(|follower| follower.match_index);
        let unneeded = replicated.chain(self.archive_needs_after()).fold(applied, Index::min);
        self.log.release(unneeded);

        // An unfinished command cannot wait for memory, because it blocks the jobs that free some.
        let is_admitted = self.leads_own_term() || self.store.has_unfinished_command();
        let limit = (!is_admitted).then(|| self.maintenance.apply_bytes_max(&self.usage()));
        let Some(store_bytes_max) = limit.unwrap_or(Some(u64::MAX)) else { return };

        let last = commit_index.min(applied.plus(APPLY_ENTRIES_MAX));
        let bytes_max = self.settings.memory.unsynced_bytes_max / 8;
        let backlog = self.value_reads.resume(applied.next()).map(Ok).unwrap_or_else(|| {
            let batches = self.log.read(applied.next(), last, bytes_max)?;
            Ok(Backlog { batches, last, prepared: None })
        });
        let mut backlog = match backlog {
            Ok(backlog) => backlog,
            Err(error) => return output.failure = Some(error),
        };

        match self.apply_backlog(&mut backlog, store_bytes_max, output) {
            Ok(()) => {}
            Err(Interruption::SliceUsed) => {
                self.value_reads.resume_next_turn(self.store.applied_index().next(), backlog);
            }
            Err(Interruption::Unprepared(command, cause)) => {
                return self.pause_applying(backlog, command, cause, output);
            }
        }
        let is_stopping = output.unknown.is_some() || output.level.is_some();
        output.has_more_work = self.store.applied_index() < commit_index && !is_stopping;
    }

    /// Applies entries until the store has grown to `store_bytes_max`.
    fn apply_backlog(
        &mut self,
        backlog: &mut Backlog,
        store_bytes_max: u64,
        output: &mut Output,
    ) -> Result<(), Interruption> {
        let applied = self.store.applied_index();
        let Backlog { batches, last, prepared } = backlog;
        let entries = batches.iter().flat_map(Batch::borrowed);
        let entries = entries.skip_while(|(entry, _)| entry.index <= applied);
        let mut entries = entries.take_while(|(entry, _)| entry.index <= *last).peekable();

        let Settings { levels, slice_keys, .. } = self.settings;
        let is_resumed = self.store.has_unfinished_command();
        let group_entries = if is_resumed { 1 } else { PREFETCH_ENTRIES };
        let mut group = Vec::with_capacity(group_entries);
        let mut keys = 0;
        while entries.peek().is_some() {
            let mut group_bytes = 0;
            for (meta, body) in entries.by_ref().take(group_entries) {
                group.push(decode_for_store(meta, body, &levels));
                group_bytes += body.len();
                if group_bytes >= PREFETCH_BYTES {
                    break;
                }
            }
            self.store.warm_up(group.iter().filter_map(|(_, decoded)| decoded.command()));

            for (index, decoded) in group.drain(..) {
                if keys >= slice_keys {
                    return Err(Interruption::SliceUsed);
                }

                let mut slice = Slice::of(slice_keys);
                let outcome = match decoded {
                    DecodedEntry::Unknown => {
                        output.unknown = Some(index);
                        return Ok(());
                    }
                    DecodedEntry::Raised(to) => {
                        output.level = Some(to);
                        return Ok(());
                    }
                    DecodedEntry::Command(owner, ref command, stamp) => {
                        let entry = CommandEntry { index, owner, command, stamp };
                        self.apply_command(entry, prepared, &mut slice, output)?
                    }
                    DecodedEntry::Nothing => {
                        self.store.advance(index);
                        Outcome::Done
                    }
                };
                keys += if is_resumed { slice_keys } else { slice_keys - slice.keys_left() };

                self.complete_proposal(index, outcome, &mut output.responses);
                if self.store.bytes() > store_bytes_max {
                    return Ok(());
                }
            }
        }
        Ok(())
    }

    /// Applies one slice of a command. `prepared` is kept until the command is finished.
    #[inline]
    fn apply_command(
        &mut self,
        entry: CommandEntry<'_, '_>,
        prepared: &mut Option<Box<PreparedWrite>>,
        slice: &mut Slice,
        output: &mut Output,
    ) -> Result<Outcome, Interruption> {
        if prepared.is_none() && !self.store.has_unfinished_command() {
            *prepared = self.store.try_prepare(entry.command, slice).map_err(|cause| {
                let mut encoded = Vec::new();
                proto::encode(entry.command, &mut encoded);
                Interruption::Unprepared(encoded.into(), cause)
            })?;
        }

        let outcome = self.store.apply_slice(entry, prepared.as_deref_mut(), slice);
        let outcome = outcome.map_err(|Unfinished| Interruption::SliceUsed)?;
        *prepared = None;

        if matches!(entry.command, Command::Clock { .. }) {
            self.on_clock(entry.index);
            self.compare_state_hash(entry.index, output);
        }
        Ok(outcome)
    }

    /// Applies the rest of an unfinished command at once, so that a stopping node can save it. Its
    /// client gets `Unknown`, because the result is not published.
    pub(super) fn finish_command(&mut self) {
        let mut output = Output::default();
        while self.store.has_unfinished_command() && output.failure.is_none() {
            self.apply_committed(&mut output);
        }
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
/// The size at which such a group ends early. If a slice ends inside a group, the next iteration
/// decodes the rest of it again.
const PREFETCH_BYTES: usize = 32 << 10;
/// Maximum number of entries applied per event-loop iteration.
const APPLY_ENTRIES_MAX: u64 = 8192;
