//! The oracle: a global record of what the cluster has decided, against which every node is checked
//! after each turn. It records each committed entry when first seen, and applies it to an
//! independent model.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use quicraft::node::Node;
use quicraft::proto;
use quicraft::proto::command::{Command, decode_entry};
use quicraft::proto::range::KeyRange;
use quicraft::raft::{EntryKind, Index, Membership, NodeId, RoleKind, Term};

use crate::authors::ProposalTimes;
use crate::clients::Now;
use crate::clock::{LogClock, NodeClockState};
use crate::coverage::Coverage;
use crate::lease_expiry::Lifetimes;
use crate::member_rules::MemberRules;
use crate::model::Model;
use crate::state::{Committed, Row};
use crate::versions::LogLevel;

/// A description of a violated invariant.
pub(crate) type Violation = String;

#[derive(Default)]
pub(crate) struct Oracle {
    /// Whether a shard was fetched from a peer. That peer may have applied a later history
    /// compaction, which then takes effect early on the repaired node and in its snapshots.
    pub(crate) has_fetched_shard: bool,
    /// The term of each committed entry, starting at index 1.
    terms: Vec<Term>,
    /// For each entry, the term of the first node seen to commit it. The entry was committed in
    /// that term or earlier.
    committed_in: Vec<Term>,
    leaders: BTreeMap<Term, usize>,
    /// Each committed membership, by log index.
    memberships: BTreeMap<u64, Membership>,
    /// The store's state hash at each applied index at which any node was observed.
    states: HashMap<u64, u64>,
    pub(crate) member_rules: MemberRules,
    pub(crate) model: Model,
    pub(crate) clock: LogClock,
    pub(crate) proposal_times: ProposalTimes,
    pub(crate) lifetimes: Lifetimes,
    pub(crate) level: LogLevel,
    pub(crate) revocations: crate::revocation::RevocationLog,
    /// A logical clock that orders requests and responses.
    pub(crate) moment: u64,
}

/// What the oracle last observed of a node. It is reset when the node restarts.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct NodeProgress {
    commit: u64,
    applied: u64,
    /// The revision up to which the stamps have been checked.
    stamped: u64,
    role: Option<(Term, RoleKind)>,
    /// The limit on the node's uncommitted bytes after the current turn.
    pub(crate) uncommitted_max: u64,
    pub(crate) clock: NodeClockState,
}

impl Oracle {
    /// The current logical and simulated time.
    pub(crate) fn now(&self) -> Now {
        Now { moment: self.moment, us: self.clock.now_us }
    }

    /// The number of committed entries.
    pub(crate) fn committed(&self) -> u64 {
        self.terms.len() as u64
    }

    /// The term of a committed entry.
    pub(crate) fn term_at(&self, index: u64) -> Term {
        self.terms[index as usize - 1]
    }

    /// The latest committed membership.
    pub(crate) fn membership(&self) -> Option<&Membership> {
        self.memberships.last_key_value().map(|(_, membership)| membership)
    }

    /// Whether bootstrap is complete: the log records the initial members' data directories.
    pub(crate) fn is_bootstrapped(&self) -> bool {
        self.membership().is_some_and(|membership| !membership.is_bootstrapping())
    }

    /// Whether `holders` are a quorum for the entry at `index`, either in the membership at that
    /// index or in a later one that took effect before the entry was committed.
    pub(crate) fn has_quorum(&self, index: u64, holders: &BTreeSet<NodeId>) -> bool {
        let before = self.memberships.range(..=index).next_back();
        let after = self.memberships.range(index + 1..);
        before.into_iter().chain(after).any(|(_, membership)| membership.has_quorum(holders))
    }

    /// Checks a node's state against the oracle after a turn.
    pub(crate) fn check(
        &mut self,
        at: usize,
        node: &Node,
        seen: &mut NodeProgress,
        coverage: &mut Coverage,
    ) -> Result<(), Violation> {
        let core = node.core();
        let hard = core.hard_state();
        let commit = hard.commit_index.0;
        if commit < seen.commit {
            return Err(format!("n{}: commit index fell from {} to {commit}", at + 1, seen.commit));
        }
        for index in seen.commit + 1..=commit {
            self.check_entry(at, node, index, coverage)?;
        }
        seen.commit = commit;
        let members = &core.membership_at(hard.commit_index).membership;
        let known = self.memberships.range(..=commit).next_back();
        if known.is_some_and(|(_, known)| known != members) {
            return Err(format!("n{}: membership {members:?} at {commit}, not {known:?}", at + 1));
        }
        let (applied, hash) = node.applied();
        if applied.0 < seen.applied || applied.0 > commit {
            let was = seen.applied;
            return Err(format!("n{}: applied {applied} after {was}, commit {commit}", at + 1));
        }
        // An unfinished command must not have changed what readers see.
        if applied.0 > seen.applied || node.has_unfinished_command() {
            seen.applied = applied.0;
            let revision = node.reader().revision();
            let expected = self.model.state.revision_at(applied.0);
            if revision.0 != expected {
                let n = at + 1;
                return Err(format!("n{n}: revision {revision} at {applied}, not {expected}"));
            }
            let oldest = node.reader().oldest();
            let expected = self.model.state.oldest_at(applied.0);
            let horizon = if self.has_fetched_shard { u64::MAX } else { applied.0 };
            if !(expected..=self.model.state.oldest_at(horizon)).contains(&oldest.0) {
                let n = at + 1;
                return Err(format!("n{n}: oldest revision {oldest} at {applied}, not {expected}"));
            }
            let level = node.level();
            let expected = self.level.at(applied.0);
            if level != expected {
                let n = at + 1;
                return Err(format!("n{n}: feature level {level} at {applied}, not {expected}"));
            }
            match self.states.insert(applied.0, hash) {
                Some(other) if other != hash => {
                    return Err(format!("n{}: state diverged at index {applied}", at + 1));
                }
                Some(_) => coverage.count("check: state compared with another node's"),
                None => {}
            }
        }
        self.check_new_stamps(node, seen, coverage).map_err(|it| format!("n{}: {it}", at + 1))?;
        let role = (hard.term, core.role());
        if seen.role != Some(role) {
            seen.role = Some(role);
            if role.1 == RoleKind::Leader {
                self.check_leader(at, node, coverage)?;
            }
        }
        Ok(())
    }

    /// Checks all retained stamps after a restart, and then those of every few new revisions.
    fn check_new_stamps(
        &self,
        node: &Node,
        seen: &mut NodeProgress,
        coverage: &mut Coverage,
    ) -> Result<(), Violation> {
        let reader = node.reader();
        let newest = reader.revision().0;
        if seen.stamped > 0 && newest < seen.stamped + 4 {
            return Ok(());
        }
        let first = std::mem::replace(&mut seen.stamped, newest) + 1;
        self.check_stamps(&reader, first..=newest, coverage)
    }

    /// Checks election safety and leader completeness (Raft 5.4.3).
    fn check_leader(
        &mut self,
        at: usize,
        node: &Node,
        coverage: &mut Coverage,
    ) -> Result<(), Violation> {
        let core = node.core();
        let term = core.hard_state().term;
        coverage.count("role: leader");
        let other = *self.leaders.entry(term).or_insert(at);
        if other != at {
            return Err(format!("n{} and n{} are both leaders in term {term}", at + 1, other + 1));
        }
        // A node may win an old election after a later term already has a leader. It need not have
        // the entries committed in that later term.
        let before = self.committed_in.iter().rposition(|committed_in| *committed_in < term);
        let last = Index(before.map_or(0, |index| index as u64 + 1));
        coverage.count("check: leader has all committed entries");
        if core.last_index() < last {
            let has = core.last_index();
            return Err(format!("n{} is leader with last index {has}, below {last}", at + 1));
        }
        match core.term_at(last) {
            Some(term) if last.0 > 0 && term != self.terms[last.0 as usize - 1] => {
                Err(format!("n{} is leader with a conflicting entry at {last}", at + 1))
            }
            _ => Ok(()),
        }
    }

    fn check_entry(
        &mut self,
        at: usize,
        node: &Node,
        index: u64,
        coverage: &mut Coverage,
    ) -> Result<(), Violation> {
        let Some(term) = node.core().term_at(Index(index)) else { return Ok(()) };
        if let Some(&known) = self.terms.get(index as usize - 1) {
            coverage.count("check: entry compared with another node's");
            if known != term {
                let n = at + 1;
                return Err(format!("n{n} committed term {term} at {index}, but a peer {known}"));
            }
            return Ok(());
        }
        if index != self.committed() + 1 {
            return Err(format!("n{} commits {index}, last known is {}", at + 1, self.committed()));
        }
        let entry = match node.entry(Index(index)) {
            Ok(entry) => entry,
            // Unreadable entries on a corrupt node are handled before this check.
            Err(error) => return Err(format!("n{}: cannot read entry {index}: {error}", at + 1)),
        };
        self.terms.push(term);
        self.committed_in.push(node.core().hard_state().term);
        if entry.kind == EntryKind::Membership {
            let membership = proto::decode(&entry.body, "membership")
                .map_err(|error| format!("entry {index}: {error}"))?;
            if let Some(old) = self.membership() {
                self.member_rules.check(old, &membership, coverage)?;
            }
            self.memberships.insert(index, membership);
        }
        if entry.kind == EntryKind::Command {
            let (owner, command) =
                decode_entry(&entry.body).map_err(|error| format!("entry {index}: {error}"))?;
            if let Command::Clock { now_ms } = command {
                self.clock.committed((index, term), now_ms, coverage)?;
            }
            self.level.committed((index, &command), &self.memberships, coverage)?;
            self.check_leases((index, term), &command, coverage)?;
            let by = Committed { index, moment: self.moment };
            self.model.apply(by, owner, &command, coverage);
            self.revocations.committed(index, owner, &command, &self.model, coverage)?;
        }
        Ok(())
    }

    fn check_leases(
        &mut self,
        position: (u64, Term),
        command: &Command<'_>,
        coverage: &mut Coverage,
    ) -> Result<(), Violation> {
        match command {
            Command::ExpireLeases { ids } => {
                coverage.count("lease: expired");
                let proposed_us = self.clock.proposed(position)?;
                ids.iter().try_for_each(|&id| self.lifetimes.end(id, proposed_us))?;
            }
            Command::CheckpointLeases { .. } => coverage.count("lease: checkpointed"),
            Command::RenewLease { .. } => coverage.count("lease: renewed through the log"),
            _ => {}
        }
        Ok(())
    }

    /// Checks that all keys in a node's store match the model.
    pub(crate) fn check_content(&self, at: usize, node: &Node) -> Result<(), Violation> {
        let reader = node.reader();
        let revision = reader.revision();
        let rows: Vec<_> =
            reader.scan(quicraft::store::Range::ALL, revision).map(|row| Row::of(&row)).collect();
        let expected = self.model.state.rows_at(&KeyRange::ALL, revision.0);
        if rows == expected {
            return Ok(());
        }
        Err(format!(
            "n{}: at revision {revision} it holds {rows:?} instead of {expected:?}",
            at + 1
        ))
    }
}
