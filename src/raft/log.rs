//! Metadata of the Raft log: terms, lengths and memberships by index, without the entry payloads.
//!
//! Terms are run-length encoded, and each entry has a length. Entries up to `base` are covered by a
//! snapshot; only the term and the membership at `base` are retained.

use std::collections::VecDeque;

use super::{EntryKind, EntryMeta, Index, Membership, MembershipAt, Payload, Term};

#[derive(Debug)]
pub(super) struct Log {
    base: Index,
    base_term: Term,
    /// The first index and the term of each run of same-term entries after `base`, in order.
    runs: VecDeque<(Index, Term)>,
    entries: VecDeque<EntryShape>,
    /// The sum of all lengths in `entries`.
    bytes: u64,
    /// The membership in effect just before the first log entry, followed by all later ones.
    memberships: Vec<MembershipAt>,
    /// How often the effective membership has changed.
    membership_changes: u64,
}

#[derive(Clone, Copy, Debug)]
struct EntryShape {
    bytes: u32,
    kind: EntryKind,
}

impl Log {
    /// Creates a log that starts after a snapshot, or at index and term 0.
    pub(super) fn new(base: Index, base_term: Term, membership: MembershipAt) -> Log {
        assert!(membership.index <= base, "membership index {} is past the base", membership.index);
        Log {
            base,
            base_term,
            runs: VecDeque::new(),
            entries: VecDeque::new(),
            bytes: 0,
            memberships: vec![membership],
            membership_changes: 0,
        }
    }

    /// The total size of all entries.
    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// The total size of the entries after `after` up to `last`. Counting stops at `limit`.
    pub(super) fn bytes_between(&self, after: Index, last: Index, limit: u64) -> u64 {
        let offset = |index: Index| index.0.saturating_sub(self.base.0) as usize;
        let mut entries = self.entries.iter().take(offset(last)).skip(offset(after));
        let add = |sum: u64, entry: &EntryShape| {
            Some(sum + u64::from(entry.bytes)).filter(|&sum| sum < limit)
        };
        entries.try_fold(0, add).unwrap_or(limit)
    }

    /// The index before the first entry.
    pub(super) fn base(&self) -> Index {
        self.base
    }

    pub(super) fn last_index(&self) -> Index {
        self.base.plus(self.entries.len() as u64)
    }

    pub(super) fn last_term(&self) -> Term {
        self.runs.back().map_or(self.base_term, |&(_, term)| term)
    }

    /// The effective membership: the latest in the log, committed or not (thesis 4.1).
    pub(super) fn membership(&self) -> &Membership {
        &self.latest_membership().membership
    }

    /// A counter that increases whenever the effective membership changes.
    pub(super) fn membership_changes(&self) -> u64 {
        self.membership_changes
    }

    /// Discards all entries, because a snapshot replaces the log.
    pub(super) fn reset(&mut self, base: Index, base_term: Term, membership: MembershipAt) {
        let membership_changes = self.membership_changes + 1;
        *self = Log { membership_changes, ..Log::new(base, base_term, membership) };
    }

    /// The newest membership, with the index of its entry.
    pub(super) fn latest_membership(&self) -> &MembershipAt {
        self.memberships.last().expect("the base membership is never removed")
    }

    pub(super) fn membership_at(&self, index: Index) -> &MembershipAt {
        let after = self.memberships.partition_point(|at| at.index <= index);
        &self.memberships[after.saturating_sub(1)]
    }

    /// The term of an entry; `None` if `index` is below the compaction point or past the end.
    pub(super) fn term_at(&self, index: Index) -> Option<Term> {
        if index == self.base {
            return Some(self.base_term);
        }
        if index < self.base || index > self.last_index() {
            return None;
        }
        let after = self.runs.partition_point(|&(first, _)| first <= index);
        Some(self.runs[after - 1].1)
    }

    /// Whether a candidate's log is at least as up to date as this one (Raft 5.4.1).
    pub(super) fn is_up_to_date(&self, last_index: Index, last_term: Term) -> bool {
        (last_term, last_index) >= (self.last_term(), self.last_index())
    }

    pub(super) fn append(&mut self, meta: EntryMeta) -> Index {
        let index = self.last_index().next();
        let last_term = self.last_term();
        assert!(meta.term >= last_term, "entry {index}: term {} is below {last_term}", meta.term);
        if meta.term > last_term || self.runs.is_empty() {
            self.runs.push_back((index, meta.term));
        }
        self.bytes += u64::from(meta.bytes);
        self.entries.push_back(EntryShape { bytes: meta.bytes, kind: meta.payload.kind() });
        if let Payload::Membership(membership) = meta.payload {
            self.memberships.push(MembershipAt { index, membership });
            self.membership_changes += 1;
        }
        index
    }

    /// Removes all entries from index `from` onward.
    pub(super) fn truncate(&mut self, from: Index) {
        assert!(from > self.base, "cannot truncate at {from}: compacted up to {}", self.base);
        let gone = self.entries.drain((from.0 - self.base.0 - 1) as usize..);
        self.bytes -= gone.map(|entry| u64::from(entry.bytes)).sum::<u64>();
        while self.runs.back().is_some_and(|&(first, _)| first >= from) {
            self.runs.pop_back();
        }
        let before = self.memberships.len();
        self.memberships.retain(|at| at.index < from);
        self.membership_changes += u64::from(self.memberships.len() < before);
    }

    /// Discards the entries up to `index`, which a snapshot covers.
    pub(super) fn compact(&mut self, index: Index) {
        if index <= self.base {
            return;
        }
        let term = self.term_at(index).expect("the compaction index is in the log");
        let gone = self.memberships.partition_point(|at| at.index <= index).saturating_sub(1);
        self.memberships.drain(..gone);
        let gone = self.entries.drain(..(index.0 - self.base.0) as usize);
        self.bytes -= gone.map(|entry| u64::from(entry.bytes)).sum::<u64>();
        while self.runs.get(1).is_some_and(|&(first, _)| first <= index.next()) {
            self.runs.pop_front();
        }
        if let Some(run) = self.runs.front_mut() {
            run.0 = run.0.max(index.next());
        }
        if self.entries.is_empty() {
            self.runs.clear();
        }
        (self.base, self.base_term) = (index, term);
    }

    /// The entries after `prev` that fit into `bytes_max` (at least one), and their total size.
    pub(super) fn metas_after(
        &self,
        prev: Index,
        bytes_max: u64,
        entries_max: usize,
    ) -> (Vec<EntryMeta>, u64) {
        assert!(prev >= self.base && prev <= self.last_index(), "index {prev} is not in the log");
        let start = (prev.0 - self.base.0) as usize;
        let mut run = self.runs.partition_point(|&(first, _)| first <= prev.next());
        let mut metas = Vec::new();
        let mut bytes = 0;
        let mut index = prev;
        for shape in self.entries.range(start..) {
            index = index.next();
            bytes += u64::from(shape.bytes) + ENTRY_OVERHEAD_BYTES;
            if !metas.is_empty() && (bytes > bytes_max || metas.len() >= entries_max) {
                bytes -= u64::from(shape.bytes) + ENTRY_OVERHEAD_BYTES;
                break;
            }
            while self.runs.get(run).is_some_and(|&(first, _)| first <= index) {
                run += 1;
            }
            metas.push(EntryMeta {
                term: self.runs[run - 1].1,
                bytes: shape.bytes,
                payload: self.payload_at(index, shape.kind),
            });
        }
        (metas, bytes)
    }

    fn payload_at(&self, index: Index, kind: EntryKind) -> Payload {
        match kind {
            EntryKind::Noop => Payload::Noop,
            EntryKind::Command => Payload::Command,
            EntryKind::Membership => {
                Payload::Membership(self.membership_at(index).membership.clone())
            }
        }
    }

    /// The highest index at or below `index` whose term is at most `term`, or `None` if that is
    /// below the base. This is where two logs may still match after a conflict at `index` (Raft
    /// 5.3).
    pub(super) fn last_at_or_below(&self, index: Index, term: Term) -> Option<Index> {
        let mut index = index.min(self.last_index());
        for &(first, run_term) in self.runs.iter().rev() {
            if first > index {
                continue;
            }
            if run_term <= term {
                return Some(index);
            }
            index = first.previous();
        }
        (index >= self.base && self.base_term <= term).then_some(self.base)
    }
}

/// Per-entry overhead in addition to the body, on the wire and in the WAL.
const ENTRY_OVERHEAD_BYTES: u64 = 13;
