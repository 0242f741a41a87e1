//! Log time (the replicated clock) and history compaction, both proposed by the leader itself.
//!
//! Log time advances at the rate of the leader's monotonic clock, and each clock entry slews it
//! toward the wall clock by at most 1/[`SLEW_DIVISOR`] of the elapsed time. Only a cluster's first
//! clock entry takes the wall clock directly. A wall clock that jumps forward therefore cannot
//! expire sessions or history early, and one that jumps back cannot stop their expiry. Time during
//! which no node is running does not count.
//!
//! A full store rejects writes, so expiry must not depend on one: [`Node::is_maintenance_due`]
//! makes the leader propose [`Node::internal_commands`] on its own. Only log entries change the
//! replicated state, so all replicas discard the same data at the same index.

use super::maintenance::Usage;
use super::{Input, Node};
use crate::proto::command::{Command, Revision};
use crate::raft::RoleKind;
use crate::wal::DiskSpace;

/// Log time (the replicated clock), extrapolated from the last clock entry by the monotonic clock.
#[derive(Clone, Copy, Debug)]
pub(super) struct LogTime {
    /// The time in the last clock entry that this node applied or proposed; 0 before the cluster's
    /// first one.
    entry_ms: u64,
    /// The monotonic time when `entry_ms` was set, or when the event loop first ran after startup.
    known_at_ms: Option<u64>,
    /// The current monotonic time.
    now_ms: u64,
    /// The current wall-clock time, in Unix milliseconds.
    pub(super) wall_ms: u64,
}

impl LogTime {
    /// Starts from the log time of a newly opened store.
    pub(super) fn opened(entry_ms: u64) -> LogTime {
        LogTime { entry_ms, known_at_ms: None, now_ms: 0, wall_ms: 0 }
    }

    /// Sets both clocks at the start of an event-loop iteration.
    pub(super) fn set_now(&mut self, input: &Input) {
        self.wall_ms = input.now_ms;
        self.now_ms = self.now_ms.max(input.clock_ms);
        self.known_at_ms.get_or_insert(self.now_ms);
    }

    /// Records that a log entry has set the replicated clock to `entry_ms`.
    pub(super) fn set(&mut self, entry_ms: u64) {
        self.entry_ms = entry_ms;
        self.known_at_ms = Some(self.now_ms);
    }

    /// Milliseconds since the last clock entry, by this node's monotonic clock.
    pub(super) fn elapsed(&self) -> u64 {
        self.known_at_ms.map_or(0, |known| self.now_ms - known)
    }

    /// The current log time; 0 before the cluster's first clock entry.
    pub(super) fn now(&self) -> u64 {
        if self.entry_ms == 0 { 0 } else { self.entry_ms.saturating_add(self.elapsed()) }
    }

    /// The timestamp for the next `Clock` log entry, if one is due.
    fn next(&self, wall_ms: u64) -> Option<u64> {
        if self.entry_ms == 0 {
            return Some(wall_ms.max(1));
        }
        let elapsed = self.now_ms - self.known_at_ms?;
        let on = self.entry_ms.saturating_add(elapsed);
        let slew = elapsed / SLEW_DIVISOR;
        (elapsed >= CLOCK_EVERY_MS).then(|| wall_ms.clamp(on - slew, on.saturating_add(slew)))
    }
}

impl Node {
    /// Whether a clock entry is due on an idle cluster. Without one, abandoned sessions would never
    /// expire, and times during an idle period could not be mapped to a revision.
    pub(super) fn is_clock_overdue(&self) -> bool {
        let elapsed = self.log_time.elapsed();
        let is_overdue = elapsed >= IDLE_CLOCK_EVERY_MS && self.store.sessions() > 0
            || elapsed >= LAST_CLOCK_AFTER_MS && self.store.needs_timestamp(self.log_time.now());
        is_overdue && self.raft.role() == RoleKind::Leader
    }

    /// Whether the leader must propose an entry so that old history or cached write outcomes can
    /// expire. An idle cluster writes such entries rarely, and none once nothing is left to expire.
    pub(super) fn is_maintenance_due(&self, usage: &Usage) -> bool {
        let elapsed = self.log_time.elapsed();
        let is_leader = self.raft.role() == RoleKind::Leader;
        if !is_leader || self.maintenance.disk.space() == DiskSpace::Exhausted {
            return false;
        }
        if self.discard_floor().is_some() {
            return true;
        }
        if elapsed < CLOCK_EVERY_MS {
            return false;
        }
        // A full store does not wait for the idle interval, since any expiry frees space.
        let is_due = elapsed >= IDLE_CLOCK_EVERY_MS || usage.is_full();
        let expires_history = || self.retention_floor(self.log_time.now()) > self.store.oldest();
        is_due && (self.store.has_cached_writes() || expires_history())
            || self.maintenance.can_replace_second_copy(usage)
    }

    /// The clock entry and history compaction that are due, if any. Sessions and history expire by
    /// log time.
    ///
    /// Returns nothing until all entries of earlier terms are applied, because the last clock entry
    /// is not known for certain before then.
    pub(super) fn internal_commands(&self, wall_ms: u64) -> Vec<Command<'static>> {
        if !self.has_applied_earlier_terms() {
            return Vec::new();
        }
        let now_ms = self.log_time.next(wall_ms);
        let floor = now_ms.map(|now_ms| self.retention_floor(now_ms)).max(self.discard_floor());
        let floor = floor.filter(|below| *below > self.store.oldest());
        let clock = now_ms.map(|now_ms| Command::Clock { now_ms });
        clock.into_iter().chain(floor.map(|below| Command::Compact { below: below.0 })).collect()
    }

    /// The oldest revision to retain, by count and by age.
    fn retention_floor(&self, now_ms: u64) -> Revision {
        let newest = self.store.revision();
        let retention = self.settings.retention;
        if self.store.metadata().is_migrating() {
            // The source decides when history is compacted.
            return self.store.oldest();
        }
        // Compact with the first clock entry of each interval.
        let interval = |time_ms: u64| time_ms.checked_div(retention.interval_ms);
        if interval(now_ms).is_some() && interval(now_ms) == interval(self.log_time.entry_ms) {
            return self.store.oldest();
        }
        let by_number = Revision(newest.0.saturating_sub(retention.revisions));
        let by_age = self.store.revision_at(now_ms.saturating_sub(retention.age_ms));
        by_number.max(by_age)
    }
}

/// The interval between `Clock` entries. It affects only when sessions and history expire.
const CLOCK_EVERY_MS: u64 = 1000;
/// The interval between `Clock` entries on an idle cluster, where each would wake the disks.
const IDLE_CLOCK_EVERY_MS: u64 = 60_000;
/// How long after the last write a final `Clock` entry is logged to timestamp that write.
const LAST_CLOCK_AFTER_MS: u64 = 5000;
/// Log time converges on the wall clock by 1/8 of the elapsed time, so a one-hour difference takes
/// eight hours to correct.
const SLEW_DIVISOR: u64 = 8;
