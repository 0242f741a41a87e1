//! Decides how much of the Raft log is retained although the snapshots cover it.
//!
//! The log is kept back to the older snapshot, so that the node can recover from either snapshot,
//! unless disk space is short.
//!
//! Earlier entries are kept for the members and the backup archive that still need them.
//! Followers do the same, from the members' reports, because any of them may become the leader.
//!
//! # Invariants
//!
//! - Retention is bounded by the memory of the log's index, and by the free disk space.
//! - A member that exceeds the bound loses only its own claim, and later receives a snapshot.

use super::{Maintenance, Usage};
use crate::raft::Index;

/// Who needs the log after an index.
#[derive(Clone, Copy)]
pub(crate) enum Claimant {
    /// A follower to which this leader is replicating.
    Follower,
    /// A follower that is receiving or loading a snapshot. Throttling writes would not help it.
    SnapshotReceiver,
    Member {
        is_running: bool,
    },
    Archive,
}

impl Maintenance {
    /// The index up to which this node does not need its log, if the claims should be evaluated.
    pub(crate) fn poll_purge(&mut self, usage: &Usage) -> Option<Index> {
        if !self.disk.has_headroom() && usage.newest_frees_wal && !self.is_corrupt {
            return Some(self.newest_index());
        }
        let is_due = self.now >= self.purge_at && self.older > usage.log_base;
        is_due.then_some(self.older).inspect(|_| self.purge_at = self.now + PURGE_TICKS)
    }

    /// A follower will need the log after this index once it has loaded or fetched a snapshot.
    pub(crate) fn on_snapshot_sent(&mut self, index: Index) {
        self.sent = (index, self.now + SNAPSHOT_LOAD_TICKS);
    }

    pub(crate) fn sent_index(&self) -> Option<Index> {
        (self.now < self.sent.1).then_some(self.sent.0)
    }

    /// The most entries and bytes of log that are retained for one claimant.
    pub(crate) fn retention_bound(&self, usage: &Usage, claimant: Claimant) -> (u64, u64) {
        let (interval, headroom) = (self.snapshot_interval(), self.disk.headroom.bytes());
        let entries = self.settings.memory.snapshot_entries.saturating_mul(INTERVALS_MAX);
        // Beyond the size of the store, sending a snapshot is cheaper than sending the log.
        let store_bytes = self.settings.replay_bytes.map_or(0, |_| usage.store.bytes);
        let ample = interval.saturating_mul(INTERVALS_MAX).max(store_bytes);
        // A member that is slightly behind must not need a snapshot, for which it has no space.
        let scarce = if self.disk.is_wal_full() { 0 } else { usage.store.reclaim_step };
        let fits_interval = headroom / 2 > interval.min(self.replay_bytes_max(usage));
        match claimant {
            Claimant::Follower if self.disk.can_await_follower() => (entries, ample),
            Claimant::SnapshotReceiver if self.disk.has_headroom() => (entries, ample),
            // A full disk would cause a leader change, and the receiver would lose its progress,
            // because each member has different files.
            Claimant::SnapshotReceiver if self.disk.is_about_to_be_full() => (0, 0),
            Claimant::Archive if fits_interval => (entries, ample),
            // A member may stay down for long, so it gets at most half of the available disk space.
            Claimant::Member { is_running } if !is_running || scarce <= ample.min(headroom) => {
                (entries / 2, ample.min(headroom))
            }
            _ => (entries, scarce),
        }
    }
}

/// The most log that is retained, as a multiple of the longest snapshot interval.
const INTERVALS_MAX: u64 = 4;
/// How long the log is retained for a follower that is loading a snapshot: 5 minutes.
const SNAPSHOT_LOAD_TICKS: u64 = 30_000;
/// The interval at which retention is reevaluated: 5 seconds.
const PURGE_TICKS: u64 = 500;
