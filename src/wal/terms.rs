//! A run-length encoded map from log index to term: entries are many, but terms change rarely.

use std::collections::VecDeque;

use crate::raft::{Index, Term};

/// The terms of a contiguous range of log entries, and of the index that precedes it (the base).
///
/// Terms are stored as runs of consecutive entries with the same term, sorted by index.
#[derive(Clone, Debug)]
pub(super) struct Terms {
    base: (Index, Term),
    last: Index,
    /// The first index and the term of each run of consecutive entries with the same term.
    runs: VecDeque<(Index, Term)>,
}

impl Terms {
    /// Creates the term map of an empty log that starts after the index and term `base`.
    pub(super) fn new(base: (Index, Term)) -> Terms {
        Terms { base, last: base.0, runs: VecDeque::new() }
    }

    /// The index and term that precede the first entry.
    pub(super) fn base(&self) -> (Index, Term) {
        self.base
    }

    /// The index and term of the last entry or, if the log is empty, those that precede the log.
    pub(super) fn last(&self) -> (Index, Term) {
        (self.last, self.runs.back().map_or(self.base.1, |run| run.1))
    }

    /// The term at `index`. `None` unless `index` is in the log or directly precedes it.
    pub(super) fn term(&self, index: Index) -> Option<Term> {
        if index == self.base.0 {
            return Some(self.base.1);
        }
        if index < self.base.0 || index > self.last {
            return None;
        }
        let run = self.runs.partition_point(|run| run.0 <= index);
        run.checked_sub(1).map(|run| self.runs[run].1)
    }

    pub(super) fn push(&mut self, term: Term) {
        self.last = self.last.next();
        if self.runs.back().is_none_or(|run| run.1 != term) {
            self.runs.push_back((self.last, term));
        }
    }

    /// Drops the entries at and after `from`, which must be greater than the base index.
    pub(super) fn truncate(&mut self, from: Index) {
        self.last = self.last.min(from.previous());
        while self.runs.back().is_some_and(|run| run.0 >= from) {
            self.runs.pop_back();
        }
    }

    /// Discards the terms of the entries before `index`. The log then starts after `index`.
    pub(super) fn discard_through(&mut self, index: Index) {
        let Some(term) = self.term(index) else { return };
        self.base = (index, term);
        while self.runs.get(1).is_some_and(|run| run.0 <= index.next()) {
            self.runs.pop_front();
        }
        if let Some(run) = self.runs.front_mut() {
            run.0 = run.0.max(index.next());
        }
        if self.last == index {
            self.runs.clear();
        }
    }
}
