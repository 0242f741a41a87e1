//! Applies committed entries to the store at the end of a turn.

use super::{Answer, Node, Output};
use crate::proto::command::{Command, Level, Outcome, Principal, decode_entry};
use crate::proto::level::Levels;
use crate::proto::peer::StateHash;
use crate::raft::{EntryKind, Index, RoleKind};
use crate::wal::{Batch, EntryMeta};

impl Node {
    /// Applies a bounded number of committed entries, so that heartbeats are not delayed.
    pub(super) fn apply_committed(&mut self, output: &mut Output) {
        let commit_index = self.raft.hard_state().commit_index;
        let applied = self.store.applied_index();
        if applied >= commit_index {
            return;
        }
        let last = commit_index.min(applied.plus(APPLY_ENTRIES_MAX));
        let batches = match self.log.read(applied.next(), last, APPLY_BYTES) {
            Ok(batches) => batches,
            Err(error) => {
                output.failure = Some(error);
                return;
            }
        };
        let entries = batches.iter().flat_map(Batch::borrowed);
        let mut entries = entries.take_while(|(entry, _)| entry.index <= last).peekable();
        let mut lot = Vec::with_capacity(LOT_ENTRIES);
        let levels = self.settings.levels;
        while entries.peek().is_some() {
            let next = entries.by_ref().take(LOT_ENTRIES);
            lot.extend(next.map(|(meta, body)| meaning(meta, body, &levels)));
            self.store.warm_up(lot.iter().filter_map(|(_, meaning)| meaning.command()));
            for (index, meaning) in lot.drain(..) {
                let outcome = match meaning {
                    Meaning::Unknown => {
                        output.unknown = Some(index);
                        return;
                    }
                    Meaning::Raised(to) => {
                        output.level = Some(to);
                        return;
                    }
                    Meaning::Command(owner, command @ Command::Clock { .. }) => {
                        let outcome = self.store.apply(index, owner, &command);
                        self.on_clock(index);
                        let own = StateHash { index, hash: self.store.state_hash() };
                        let members = self.raft.membership();
                        let found = self.comparison.applied(own, self.raft.id(), members);
                        output.divergences.extend(found);
                        output.state_hash = Some(own);
                        outcome
                    }
                    Meaning::Command(owner, command) => self.store.apply(index, owner, &command),
                    Meaning::Nothing => {
                        self.store.advance(index);
                        Outcome::Done
                    }
                };
                self.answer_proposal(index, outcome);
            }
        }
        output.again = self.store.applied_index() < commit_index;
    }

    /// Updates log time after applying the clock entry at `index`. A leader skips its own entries,
    /// because it recorded their time when it proposed them.
    fn on_clock(&mut self, index: Index) {
        let is_own_term = self.raft.term_at(index) == Some(self.raft.hard_state().term);
        if self.raft.role() != RoleKind::Leader || !is_own_term {
            self.log_time.know(self.store.time_ms());
        }
    }

    fn answer_proposal(&mut self, index: Index, outcome: Outcome) {
        if let Some(proposal) = self.proposals.pop_front_if(|proposal| proposal.index == index) {
            self.growth.remove(proposal.growth);
            self.outcomes.applied += 1;
            proposal.asker.answer(Answer::Applied(outcome));
        }
    }
}

/// A log entry, decoded for the store.
pub(super) enum Meaning<'a> {
    /// A command, with its owner.
    Command(Principal, Command<'a>),
    /// A no-op or membership entry, which does not affect the store.
    Nothing,
    /// Raises the cluster to a feature level that this binary does not support.
    Raised(Level),
    /// A command from a newer version. Skipping it would lose an acknowledged write.
    Unknown,
}

impl<'a> Meaning<'a> {
    fn command(&self) -> Option<&Command<'a>> {
        match self {
            Meaning::Command(_, command) => Some(command),
            Meaning::Nothing | Meaning::Raised(_) | Meaning::Unknown => None,
        }
    }
}

pub(super) fn meaning<'a>(
    entry: EntryMeta,
    body: &'a [u8],
    levels: &Levels,
) -> (Index, Meaning<'a>) {
    let meaning = match entry.kind {
        EntryKind::Command => match decode_entry(body) {
            Ok((owner, command)) if levels.supports(&command) => Meaning::Command(owner, command),
            Ok((_, Command::RaiseLevel { to })) => Meaning::Raised(to),
            Ok(_) | Err(_) => Meaning::Unknown,
        },
        EntryKind::Noop | EntryKind::Membership => Meaning::Nothing,
    };
    (entry.index, meaning)
}

/// The number of entries whose keys are prefetched into the CPU cache together.
const LOT_ENTRIES: usize = 64;
/// Maximum number of entries applied per turn.
const APPLY_ENTRIES_MAX: u64 = 8192;
/// Approximate maximum number of bytes applied per turn.
const APPLY_BYTES: usize = 8 << 20;
