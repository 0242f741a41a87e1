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

use crate::node::{Node, Output, SendResult, SnapshotAt};
use crate::raft::{Event, Index};

/// The most log that is retained for one member or for the archive.
#[derive(Clone, Copy)]
struct Bound {
    entries: u64,
    bytes: u64,
}

#[derive(Default)]
pub(crate) struct LogRetention {
    /// Ticks until the retention is reevaluated.
    purge_ticks: u32,
    /// The index after which a follower will need the log once it has loaded or fetched a snapshot,
    /// and the ticks since the transfer.
    sent: Option<(Index, u32)>,
}

impl LogRetention {
    /// Records the result of sending a snapshot. Returns its index if it arrived.
    pub(super) fn on_sent(&mut self, result: SendResult, log_base: Index) -> Option<Index> {
        if result == SendResult::NoSpace {
            self.sent = Some((log_base, 0));
        }
        let SendResult::Arrived(index) = result else { return None };
        self.sent = Some((index, 0));
        Some(index)
    }
}

impl Node {
    /// Releases retained entries between snapshots, once a member has caught up or been removed.
    pub(in crate::node) fn maybe_purge(&mut self, ticks: u32, output: &mut Output) {
        let LogRetention { purge_ticks, sent } = &mut self.log_retention;
        *sent = sent.map(|(it, age)| (it, age + ticks)).filter(|it| it.1 < SNAPSHOT_LOAD_TICKS);
        *purge_ticks = purge_ticks.saturating_sub(ticks);
        if *purge_ticks == 0 && self.maintenance.older_index() > self.log.base().0 {
            self.purge_unneeded(output);
        }
        self.purge_if_disk_full(output);
    }

    pub(super) fn purge_unneeded(&mut self, output: &mut Output) {
        self.log_retention.purge_ticks = PURGE_TICKS;
        self.purge_log(self.maintenance.older_index().min(self.retain_log_after()), output);
    }

    /// On a full disk, purges the log up to the newest snapshot instead of the older one.
    fn purge_if_disk_full(&mut self, output: &mut Output) {
        let newest = self.maintenance.newest().filter(|_| !self.maintenance.is_corrupt());
        let is_needed = |at: &&SnapshotAt| {
            !self.maintenance.disk.has_headroom() && self.log.is_freed_by(at.index)
        };
        if let Some(newest) = newest.filter(is_needed) {
            self.purge_log(newest.index.min(self.retain_log_after()), output);
        }
    }

    pub(in crate::node) fn purge_log(&mut self, cut: Index, output: &mut Output) {
        if cut > self.log.base().0 {
            self.step(Event::Compact(cut), None, output);
            self.log.purge(cut.next());
        }
    }

    /// The index after which a member or the archive needs the log.
    fn retain_log_after(&self) -> Index {
        let base = self.log.base().0;
        let interval = self.maintenance.snapshot_interval();
        let replay_bytes = self.maintenance.replay_bytes_max(&self.usage());
        let headroom = self.maintenance.disk.headroom.bytes();
        let is_automatic = self.settings.replay_bytes.is_some();
        // Beyond the size of the store, sending a snapshot is cheaper than sending the log.
        let store_bytes = if is_automatic { self.store.bytes() } else { 0 };
        let ample = Bound {
            entries: self.settings.memory.snapshot_entries.saturating_mul(INTERVALS_MAX),
            bytes: interval.saturating_mul(INTERVALS_MAX).max(store_bytes),
        };
        // A member that is slightly behind must not need a snapshot, for which it has no space.
        let has_reserve = !self.maintenance.disk.is_wal_full();
        let least = if has_reserve { self.store.reclaim_step_bytes() } else { 0 };
        let scarce = Bound { bytes: least, ..ample };
        let bound = if headroom > 0 { ample } else { scarce };
        let followers = self.raft.followers().into_iter().filter(|it| it.is_alive);
        // A follower that is behind the log is receiving a snapshot, and needs the log after it.
        let active = followers.map(|it| it.match_index.max(base));
        let active = active.chain(self.log_retention.sent.map(|(index, _)| index));
        let has_space = headroom / 2 > interval.min(replay_bytes);
        let archive =
            self.archive_needs_after().map(|it| (it, if has_space { ample } else { scarce }));
        // A member may stay down for long, so it gets at most half of the available disk space.
        let lasting = Bound { entries: bound.entries / 2, bytes: bound.bytes.min(headroom) };
        let members = self.raft.membership().members().into_iter();
        let members = members.filter(|id| is_automatic && *id != self.raft.id());
        let reported = members.map(|id| {
            let is_close = self.is_running(id) && scarce.bytes > lasting.bytes;
            (self.reported_index(id).unwrap_or(base), if is_close { scarce } else { lasting })
        });
        let claims = active.map(|it| (it, bound)).chain(reported);
        let granted = claims.chain(archive).filter(|&(after, bound)| self.can_retain(after, bound));
        granted.map(|(after, _)| after).min().unwrap_or(Index(u64::MAX))
    }

    /// Whether the log has all entries after an index, and they are within the bound.
    fn can_retain(&self, after: Index, bound: Bound) -> bool {
        after >= self.log.base().0
            && self.log.last_index().0.saturating_sub(after.0) <= bound.entries
            && (self.raft.log_bytes() <= bound.bytes
                || self.raft.committed_bytes_after(after, bound.bytes) < bound.bytes)
    }
}

/// The most log that is retained, as a multiple of the longest snapshot interval.
const INTERVALS_MAX: u64 = 4;
/// How long the log is retained for a follower that is loading a snapshot: 5 minutes.
const SNAPSHOT_LOAD_TICKS: u32 = 30_000;
/// The interval at which retention is reevaluated: 5 seconds.
const PURGE_TICKS: u32 = 500;
