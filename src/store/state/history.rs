//! Tracks the oldest readable revision and maps past times to revisions.
//!
//! `Compact` commands advance [`History::oldest`], and `Clock` commands record timestamps. The
//! leader uses [`History::at_time`] to decide how much history to keep.
//!
//! This state is derived only from the Raft log, so every node rejects reads at the same revisions.
//! Compacted versions stay in memory until a memory compaction drops them.

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};

use crate::proto::command::Revision;

/// The oldest readable revision, and a sampled mapping from time to revision.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct History {
    /// The oldest readable revision. Snapshots store it in their header.
    #[serde(skip)]
    oldest: Revision,
    /// Samples of a time (Unix milliseconds) and the revision current at that time, ascending in
    /// both. At most one sample has a revision older than `oldest`.
    marks: VecDeque<(u64, Revision)>,
    /// The minimum interval between (time, revision) samples. It grows to bound their number.
    spacing_ms: u64,
}

impl History {
    /// The oldest revision that has not been compacted.
    pub(crate) fn oldest(&self) -> Revision {
        self.oldest
    }

    /// Decodes and validates the history of a snapshot with the revisions `oldest..=newest`.
    pub(crate) fn decode(bytes: &[u8], newest: Revision, oldest: Revision) -> Option<History> {
        let (mut history, rest) = postcard::take_from_bytes::<History>(bytes).ok()?;
        history.compact(newest, oldest);
        let is_valid = rest.is_empty() && history.is_valid(newest);
        (is_valid && history.oldest == oldest).then_some(history)
    }

    /// Makes the revisions before `below` unreadable. The `newest` revision always stays readable.
    pub(crate) fn compact(&mut self, newest: Revision, below: Revision) {
        self.oldest = self.oldest.max(below.min(newest));
        while self.marks.get(1).is_some_and(|mark| mark.1 <= self.oldest) {
            self.marks.pop_front();
        }
    }

    /// Makes `revision` the oldest one. It and all later revisions must have been skipped.
    pub(crate) fn rewind(&mut self, revision: Revision) {
        self.oldest = revision;
    }

    /// Whether a `Clock` command at `now_ms` would record a timestamp for the revision `newest`.
    pub(crate) fn needs_mark(&self, newest: Revision, now_ms: u64) -> bool {
        self.marks.back().is_none_or(|&(time_ms, revision)| {
            revision != newest && time_ms.saturating_add(self.spacing_ms) < now_ms
        })
    }

    /// Records that `newest` is the revision at `now_ms`. At the limit, drops every second sample.
    pub(crate) fn clock(&mut self, newest: Revision, now_ms: u64) {
        if !self.needs_mark(newest, now_ms) {
            return;
        }
        if self.marks.len() < MARKS_MAX / 4 {
            self.spacing_ms /= 2;
        }
        if self.marks.len() >= MARKS_MAX {
            self.spacing_ms = (self.spacing_ms * 2).max(SPACING_MS_MIN);
            let mut number = 0_usize;
            self.marks.retain(|_| {
                number += 1;
                number.is_multiple_of(2)
            });
        }
        self.marks.push_back((now_ms, newest));
    }

    /// The newest revision known to have existed at `time_ms`, or the first revision if there is
    /// none.
    pub(crate) fn at_time(&self, time_ms: u64) -> Revision {
        let after = self.marks.partition_point(|mark| mark.0 <= time_ms);
        after.checked_sub(1).map_or(Revision::default(), |index| self.marks[index].1)
    }

    /// The earliest recorded time whose revision has not been compacted, if there is one.
    pub(crate) fn start_ms(&self) -> Option<u64> {
        let mut marks = self.marks.iter();
        marks.find(|mark| mark.1 >= self.oldest).map(|mark| mark.0)
    }

    /// Whether the history is consistent with a snapshot taken at revision `newest`.
    pub(crate) fn is_valid(&self, newest: Revision) -> bool {
        let pairs = self.marks.iter().zip(self.marks.iter().skip(1));
        let ascending = pairs.into_iter().all(|(a, b)| a.0 < b.0 && a.1 < b.1);
        let past = self.oldest <= newest && self.marks.back().is_none_or(|mark| mark.1 <= newest);
        ascending && past && self.marks.len() <= MARKS_MAX
    }
}

/// The maximum number of (time, revision) samples. `Clock` commands add at most one per second.
const MARKS_MAX: usize = 8192;
/// The minimum interval between time samples once their limit is hit: two `Clock` intervals.
const SPACING_MS_MIN: u64 = 2000;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_gives_the_newest_revision_from_before_it() {
        let mut history = History::default();
        for second in 1..=100 {
            history.clock(Revision(second * 10), second * 1000);
        }
        assert_eq!(history.at_time(999), Revision(1));
        assert_eq!(history.at_time(1000), Revision(10));
        assert_eq!(history.at_time(50_999), Revision(500));
        history.compact(Revision(2000), Revision(500));
        let times = [50_999, 49_999].map(|time_ms| history.at_time(time_ms));
        assert_eq!(times, [Revision(500), Revision(1)]);
        history.compact(Revision(2000), Revision(3000));
        assert_eq!(history.oldest(), Revision(2000));
        history.compact(Revision(2001), Revision(1));
        assert_eq!(history.oldest(), Revision(2000));
    }

    #[test]
    fn history_starts_at_the_first_mark_with_a_readable_revision() {
        let mut history = History::default();
        assert_eq!(history.start_ms(), None);
        for second in 1..=100 {
            history.clock(Revision(second * 10), second * 1000);
        }
        assert_eq!(history.start_ms(), Some(1000));
        history.compact(Revision(2000), Revision(500));
        assert_eq!(history.start_ms(), Some(50_000));
        history.compact(Revision(2000), Revision(501));
        assert_eq!(history.start_ms(), Some(51_000), "the revision at 50 s was 500");
        history.compact(Revision(2000), Revision(1001));
        assert_eq!(history.start_ms(), None);
        assert!(history.needs_mark(Revision(2000), 200_000));
        history.clock(Revision(2000), 200_000);
        assert_eq!(history.start_ms(), Some(200_000));
        assert!(!history.needs_mark(Revision(2000), 300_000));
    }

    #[test]
    fn idle_time_adds_no_marks() {
        let mut history = History::default();
        for second in 1..=1000 {
            history.clock(Revision(1 + second / 500), second * 1000);
        }
        assert_eq!(history.marks.len(), 3);
        let times = [499_999, 500_000, 999_000].map(|time_ms| history.at_time(time_ms));
        assert_eq!(times, [Revision(1), Revision(2), Revision(2)]);
    }

    #[test]
    fn marks_are_bounded_and_reach_back() {
        let mut history = History::default();
        for second in 1..=1_000_000 {
            history.clock(Revision(second), second * 1000);
        }
        assert!(history.marks.len() <= MARKS_MAX && history.is_valid(Revision(1_000_000)));
        assert!(history.at_time(100_000_000).0.abs_diff(100_000) < 1000);
        assert!(!history.is_valid(Revision(900_000)));
    }
}
