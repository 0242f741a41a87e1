//! Decides whether this node's disk has space for new data.
//!
//! Freeing disk space needs space: in the WAL for the deletes, and for the snapshot that replaces
//! the old files. New data is therefore accepted only while the disk also has a *reserve* for:
//!
//! - the long values that have no file yet, including those in entries that are not applied;
//! - all arenas, because deletes can change every chunk. Between snapshots, the second copies of
//!   the key files occupy this part, so they count as free space;
//! - one step of `checkpoints::reclaim`, which copies the live values out of the emptiest files.
//!
//! The *headroom* is the free space beyond the reserve. When it runs out while space is being
//! reclaimed, writes are *throttled* for a limited time. Otherwise the disk is full
//! ([`DiskSpace::Low`]) until there is headroom again.

use super::Node;
use crate::proto::client::Refusal;
use crate::proto::level;
use crate::raft::{Body, Message};
use crate::store::snapshot::{Copies, KeyFileBytes, Remainder};
use crate::store::{VALUE_FILE_BYTES, with_parity};
use crate::wal::{Batch, DiskSpace, FreeBytes, Persisted};

/// What the node knows about the use of its disk.
#[derive(Debug)]
pub(super) struct DiskUsage {
    /// The state and the free space that the WAL last reported.
    wal: (DiskSpace, FreeBytes),
    /// The estimated size of the newest snapshot.
    newest_bytes: u64,
    /// The estimated size of the files that only the older snapshot uses; 0 with one copy.
    pub(super) older_bytes: u64,
    key_files: KeyFileBytes,
    /// The size of the arenas when the last snapshot was started, loaded or installed.
    pub(super) saved_arena_bytes: u64,
    /// Whether a sole voter keeps only one copy of its files, because two do not fit.
    has_dropped_copy: bool,
    /// Whether replacing files frees nothing at present, because a reader has pinned them.
    has_pinned_files: bool,
    /// The bytes of new data that the disk can take; 0 if it is full, or [`THROTTLED`].
    pub(super) headroom_bytes: u64,
    /// Whether the headroom is so small that space must be reclaimed.
    pub(super) is_tight: bool,
    /// The headroom before the snapshot in progress was started.
    before_snapshot_bytes: u64,
    throttled_ticks: u32,
    /// Ticks for which other members may still be reclaiming what this node has reclaimed.
    grace_ticks: u32,
}

impl DiskUsage {
    pub(super) fn new(
        free: FreeBytes,
        newest_bytes: u64,
        saved_arena_bytes: u64,
        remainder: Remainder,
    ) -> DiskUsage {
        DiskUsage {
            wal: (DiskSpace::Available, free),
            newest_bytes,
            older_bytes: remainder.older_bytes,
            key_files: remainder.key_files,
            saved_arena_bytes,
            has_dropped_copy: false,
            has_pinned_files: false,
            headroom_bytes: u64::MAX,
            is_tight: false,
            before_snapshot_bytes: u64::MAX,
            throttled_ticks: 0,
            grace_ticks: 0,
        }
    }

    pub(super) fn advance(&mut self, ticks: u32) {
        self.grace_ticks = if self.has_headroom() {
            self.grace_ticks.saturating_sub(ticks)
        } else {
            THROTTLE_TICKS
        };
        let is_throttled = self.headroom_bytes == THROTTLED;
        self.throttled_ticks = if is_throttled { self.throttled_ticks + ticks } else { 0 };
    }

    /// Records a snapshot of this size. Unless it `is_later`, it has replaced the newest one.
    pub(super) fn on_snapshot(&mut self, bytes: u64, copies: Copies, is_later: bool) {
        match copies {
            Copies::One => self.older_bytes = 0,
            Copies::Two if is_later => self.older_bytes = self.newest_bytes,
            Copies::Two => {}
        }
        self.newest_bytes = bytes;
        // The snapshot may have taken the space of the copies. The next remainder has their size.
        self.key_files.copies = 0;
    }

    /// Corrects the estimates, because a snapshot that lacks space removes the older one.
    pub(super) fn on_remainder(&mut self, remainder: Remainder) {
        self.older_bytes = self.older_bytes.min(remainder.older_bytes);
        self.has_pinned_files = remainder.is_pinned;
        self.key_files = remainder.key_files;
    }

    /// The free space, including the copies of key files that a snapshot can remove.
    fn free(&self) -> FreeBytes {
        let FreeBytes { for_data, for_snapshot, segment } = self.wal.1;
        FreeBytes {
            for_data: for_data.saturating_add(self.key_files.copies),
            for_snapshot: for_snapshot.saturating_add(self.key_files.copies),
            segment,
        }
    }

    /// Whether a snapshot that writes `bytes` may have to remove the copies of key files.
    pub(super) fn may_displace_key_copies(&self, bytes: u64) -> bool {
        self.key_files.copies > 0 && self.wal.1.for_data / 2 < bytes
    }

    /// How much the key files will grow with a snapshot of arenas of this size.
    fn key_growth_bytes(&self, arena_bytes: u64) -> u64 {
        arena_bytes.saturating_sub(self.saved_arena_bytes).min(self.key_files.originals)
    }

    /// The reserve for arenas of this size: the growth of the key files, their copies, and a margin
    /// for the WAL, which cannot remove the copies.
    fn key_reserve_bytes(&self, arena_bytes: u64) -> u64 {
        let (originals, growth) = (self.key_files.originals, self.key_growth_bytes(arena_bytes));
        growth + arena_bytes.max(originals + growth) + (originals / 4).min(2 * self.wal.1.segment)
    }

    pub(super) fn has_headroom(&self) -> bool {
        self.headroom_bytes > THROTTLED
    }

    /// Whether the WAL itself cannot allocate space, so that not even the reserve is left.
    pub(super) fn is_wal_full(&self) -> bool {
        self.wal.0 != DiskSpace::Available
    }
}

impl Node {
    /// Records the disk space that the WAL reported.
    pub(super) fn on_disk_space(&mut self, persisted: &Persisted) {
        let wal = (persisted.space, persisted.free);
        if std::mem::replace(&mut self.disk_usage.wal, wal) != wal {
            self.update_disk_space();
        }
    }

    /// Reevaluates the disk space after the WAL, the store or the snapshots have changed.
    pub(super) fn update_disk_space(&mut self) {
        let (wal_space, free) = (self.disk_usage.wal.0, self.disk_usage.free());
        let headroom = if self.snapshots.is_writing() {
            // The snapshot has taken an unknown part of the space that was set aside for it.
            let logged = self.snapshots.log_bytes;
            let keys = self.disk_usage.key_growth_bytes(self.store.mutable_bytes());
            let written = (logged * DISK_BYTES_PER_BYTE).max(logged + 2 * keys);
            free.for_data.min(self.disk_usage.before_snapshot_bytes.saturating_sub(written))
        } else {
            self.update_copies();
            self.disk_usage.before_snapshot_bytes = self.headroom_with(self.snapshot_copies());
            self.disk_usage.before_snapshot_bytes
        };
        let least = self.headroom_bytes_min();
        let has_space = wal_space == DiskSpace::Available && headroom >= least;
        self.disk_usage.is_tight =
            !has_space || headroom - least < least + self.store.bytes() / TIGHT_DIVISOR;
        self.disk_usage.headroom_bytes = if has_space { headroom } else { 0 };
        self.disk_space = match wal_space {
            DiskSpace::Exhausted => DiskSpace::Exhausted,
            _ if has_space => DiskSpace::Available,
            _ if self.may_throttle() => {
                self.disk_usage.headroom_bytes = THROTTLED;
                DiskSpace::Available
            }
            _ => DiskSpace::Low,
        };
    }

    /// Whether writes wait for the headroom that has run out, because it is likely to return soon.
    fn may_throttle(&self) -> bool {
        let retains_log =
            !self.disk_usage.is_wal_full() && self.log.is_freed_by(self.snapshots.newest_index());
        self.disk_space == DiskSpace::Available
            && self.disk_usage.throttled_ticks < THROTTLE_TICKS
            && (retains_log || self.is_reclaiming())
    }

    /// The response to a write for which the disks have no space at present.
    pub(super) fn disk_refusal(&self) -> Refusal {
        let has_recovered = self.disk_usage.has_headroom() && self.disk_usage.grace_ticks > 0;
        if has_recovered || self.is_reclaiming() { Refusal::BUSY } else { Refusal::NoSpace }
    }

    /// `snapshot_log_bytes` scales with the disk, so a small disk is not full from the start.
    pub(super) fn headroom_bytes_min(&self) -> u64 {
        (self.settings.value_bytes_max as u64).min(self.settings.snapshot_log_bytes).max(2)
    }

    fn headroom_with(&self, copies: Copies) -> u64 {
        let free = self.disk_usage.free();
        let next_snapshot = match copies {
            Copies::One => {
                self.store.unwritten_value_bytes()
                    + self.disk_usage.key_reserve_bytes(self.store.mutable_bytes())
            }
            // The next snapshot replaces the older one.
            Copies::Two => (self.store.bytes() + self.store.metadata_bytes())
                .saturating_sub(self.disk_usage.older_bytes),
        };
        let step = self.store.reclaim_step_bytes();
        let step = self.snapshots.reclaim.reserved_bytes(step) + free.segment.min(step);
        free.for_data.saturating_sub(with_parity(next_snapshot + self.backlog_bytes()) + step)
    }

    /// The size of the committed entries that are not applied; 0 if the disk has ample space.
    fn backlog_bytes(&self) -> u64 {
        let free = self.disk_usage.free().for_snapshot;
        if self.raft.log_bytes() < free / 8 {
            return 0;
        }
        self.raft.committed_bytes_after(self.store.applied_index(), free.max(BACKLOG_BYTES_MIN))
    }

    /// The free space that would be left after the next snapshot, with the ballast file.
    fn spare_bytes(&self) -> u64 {
        self.disk_usage.free().for_snapshot.saturating_sub(self.store.unwritten_bytes())
    }

    /// The disk space for the values that the next memory compaction copies out of files: the
    /// reserve for that purpose and half of the headroom, as far as they really are free.
    pub(super) fn copy_bytes_max(&self) -> u64 {
        if self.store.level() < level::PARITY {
            // Every snapshot has its own files, and cannot share one among shards.
            return u64::MAX;
        }
        let share = self.headroom_with(self.snapshot_copies()) / 2;
        if self.disk_usage.has_pinned_files {
            return share;
        }
        let step = self.snapshots.reclaim.reserved_bytes(self.store.reclaim_step_bytes());
        // A copy cannot be undone, so all but the smallest step leave space for the arenas that
        // the compaction or later writes change, and for another WAL segment.
        let free = self.disk_usage.free();
        let rewritten = self.store.unwritten_value_bytes() + self.store.mutable_bytes();
        let certain = free.for_snapshot.saturating_sub(with_parity(rewritten) + free.segment);
        (step + share).min(certain).max(VALUE_FILE_BYTES).min(self.spare_bytes())
    }

    /// How much applying entries may add to the store now; `None` if it must wait.
    ///
    /// If the WAL holds more new data than a snapshot could write, that data is applied in steps,
    /// each followed by a snapshot that frees its part of the WAL. Applying waits only for work in
    /// progress, and never for space.
    pub(super) fn disk_apply_bytes_max(&self) -> Option<u64> {
        let fits = || self.backlog_bytes() < self.spare_bytes().max(BACKLOG_BYTES_MIN);
        if self.disk_usage.has_headroom() || fits() {
            return Some(u64::MAX);
        }
        (!self.is_reclaiming()).then_some(BACKLOG_BYTES_MIN / 4)
    }

    /// Whether to ignore entries, which the leader will send again. A follower that is catching up
    /// must not fill its reserve with the WAL while the earlier entries can still free space. The
    /// entries are already committed, so no write waits for them.
    pub(super) fn should_defer_entries(&self, message: &Message, batch: &Batch) -> bool {
        let Body::AppendEntries { prev_log_index, commit_index, .. } = message.body else {
            return false;
        };
        let bytes = batch.byte_len() as u64;
        if bytes < DEFERRED_BYTES_MIN || commit_index < prev_log_index.plus(batch.len() as u64) {
            return false;
        }
        let pending = self.backlog_bytes().max(self.log.unpersisted_bytes() as u64);
        (pending + bytes) * DISK_BYTES_PER_BYTE > self.disk_usage.headroom_bytes
            && (pending >= BACKLOG_BYTES_MIN / 2 || self.is_reclaiming())
    }

    /// A node needs no second copy of its snapshot files if another voter can repair them.
    pub(super) fn snapshot_copies(&self) -> Copies {
        match self.settings.snapshot_copies {
            _ if self.store.level() < level::PARITY => Copies::Two,
            Some(copies) => copies,
            None if self.is_sole_voter() && !self.disk_usage.has_dropped_copy => Copies::Two,
            None => Copies::One,
        }
    }

    /// Whether the next snapshot removes the second copy of a sole voter's files.
    pub(super) fn is_dropping_copy(&self) -> bool {
        self.disk_usage.has_dropped_copy && self.disk_usage.older_bytes > 0
    }

    pub(super) fn is_sole_voter(&self) -> bool {
        self.raft.membership().voters.iter().all(|id| *id == self.raft.id())
    }

    /// By default, a sole voter gives up its second copy rather than reject writes.
    fn update_copies(&mut self) {
        let is_optional = self.settings.snapshot_copies.is_none()
            && self.store.level() >= level::PARITY
            && self.is_sole_voter();
        let had_dropped = self.disk_usage.has_dropped_copy;
        let margin = if had_dropped { self.store.bytes() / 2 } else { 0 };
        let drops =
            is_optional && self.headroom_with(Copies::Two) < self.headroom_bytes_min() + margin;
        if drops && !had_dropped {
            tracing::warn!(
                "the disk has no space for a second copy of the snapshot files, so only one is \
                 kept: enlarge the disk, or set snapshot_copies to 2 to reject writes instead"
            );
        }
        self.disk_usage.has_dropped_copy = drops;
    }
}

/// The headroom that a node reports while writes must wait for it to reclaim space.
pub(super) const THROTTLED: u64 = 1;
/// The disk space that a byte of new data may take: one in the WAL, and one in the next snapshot.
pub(super) const DISK_BYTES_PER_BYTE: u64 = 2;
/// How long writes are throttled before the disk is considered full: 4 seconds.
const THROTTLE_TICKS: u32 = 400;
/// Space is reclaimed once the headroom is below 1/8 of the store. Starting earlier would copy
/// fuller files.
const TIGHT_DIVISOR: u64 = 8;
/// Fewer committed bytes than this are always applied at once.
const BACKLOG_BYTES_MIN: u64 = 1 << 20;
/// Smaller batches of entries are always accepted.
const DEFERRED_BYTES_MIN: u64 = 8 << 10;
