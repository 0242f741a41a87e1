//! Measures how long the leader's log entries wait until they are applied.
//!
//! Some keep-alives wait for the entries before them, at the leader or at a follower, and the later
//! keep-alives of the same etcd stream do not reach the leader in the meantime. The leader cannot
//! see those, so it postpones all expiries by the delay of its own entries.
//!
//! # Invariants
//!
//! - The delay is at least the age of the oldest entry that has not been applied, up to
//!   [`DELAY_MS_MAX`]. While that entry waits, the lease timers therefore stop.
//! - The delay falls by at most half of the time that passes, so the keep-alives that were held up
//!   have time to arrive.

use std::collections::VecDeque;
use std::ops::RangeInclusive;

use crate::raft::Index;

#[derive(Debug, Default)]
pub(super) struct ApplyDelay {
    /// For groups of unapplied entries, oldest first: the last index, and the time since which the
    /// first entry has been waiting.
    groups: VecDeque<(Index, u64)>,
    ms: u64,
}

impl ApplyDelay {
    pub(super) fn ms(&self) -> u64 {
        self.ms
    }

    /// Accounts for the time between two event-loop iterations, in which the entries `unapplied`
    /// were waiting.
    pub(super) fn update(
        &mut self,
        time_ms: RangeInclusive<u64>,
        unapplied: RangeInclusive<Index>,
    ) {
        let (since_ms, now_ms) = time_ms.into_inner();
        let (first, last) = unapplied.into_inner();
        while self.groups.pop_front_if(|(index, _)| *index < first).is_some() {}

        let is_full = self.groups.len() >= GROUPS_MAX;
        match self.groups.back_mut() {
            Some((index, _)) if *index >= last => {}
            Some((index, group_ms)) if is_full || since_ms < *group_ms + GROUP_MS => *index = last,
            Some(_) | None if first <= last => self.groups.push_back((last, since_ms)),
            Some(_) | None => {}
        }

        let age_ms = self.groups.front().map_or(0, |(_, group_ms)| now_ms - group_ms);
        // Halving the clock rather than the difference loses no odd milliseconds.
        let decayed_ms = self.ms.saturating_sub(now_ms / 2 - since_ms / 2);
        self.ms = decayed_ms.max(age_ms.min(DELAY_MS_MAX));
    }
}

/// A lease expires at most this late.
const DELAY_MS_MAX: u64 = 30_000;
/// Entries that are appended within this time form one group.
const GROUP_MS: u64 = 10;
const GROUPS_MAX: usize = (DELAY_MS_MAX / GROUP_MS) as usize;
