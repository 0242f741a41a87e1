//! Decides whether this node's disk has space for new data.
//!
//! Freeing disk space needs space: in the WAL for the deletes, and for the snapshot that replaces
//! the old files. New data is therefore accepted only while the disk also has a *reserve* for:
//!
//! - the long values that have no file yet, including those in entries that are not applied;
//! - all arenas, because deletes can change every chunk. Between snapshots, the second copies of
//!   the key files occupy this part, so they count as free space;
//! - one step of `reclaim`, which copies the live values out of the emptiest files.
//!
//! The *headroom* is the free space beyond the reserve. When it runs out while space is being
//! reclaimed, writes are *throttled* for a limited time. Otherwise the disk is full
//! ([`DiskSpace::Low`]) until there is headroom again.

use super::reclaim::RELEASE_TICKS;
use super::{Maintenance, Usage};
use crate::proto::client::Refusal;
use crate::store::snapshot::{Copies, Remainder};
use crate::store::{VALUE_FILE_BYTES, with_parity};
use crate::wal::{DiskSpace, FreeBytes, Persisted};

/// What the node knows about the use of its disk.
#[derive(Clone, Copy, Debug)]
pub(crate) struct DiskUsage {
    /// The state and the free space that the WAL last reported.
    wal: (DiskSpace, FreeBytes),
    /// The estimated size of the newest snapshot.
    newest_bytes: u64,
    /// The last report on the other files, adjusted for the snapshots since.
    pub(super) files: Remainder,
    /// Whether a sole voter keeps only one copy of its files, because two do not fit.
    has_dropped_copy: bool,
    pub(crate) headroom: Headroom,
    /// Whether the headroom is so small that space must be reclaimed.
    pub(super) is_tight: bool,
    /// The headroom before the snapshot in progress was started.
    before_snapshot_bytes: u64,
    throttled_ticks: u32,
    /// Ticks until the space of purged segments and of unpinned files will have been measured.
    release_ticks: u64,
    /// Ticks for which other members may still be reclaiming what this node has reclaimed.
    grace_ticks: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Headroom {
    Full,
    Throttled,
    Bytes(u64),
}

impl Headroom {
    /// The bytes of new data that the disk can take, as they are reported to peers.
    pub(crate) fn bytes(self) -> u64 {
        match self {
            Headroom::Full => 0,
            Headroom::Throttled => THROTTLED,
            Headroom::Bytes(bytes) => bytes,
        }
    }
}

impl DiskUsage {
    pub(crate) fn new(free: FreeBytes, newest_bytes: u64, files: Remainder) -> DiskUsage {
        DiskUsage {
            wal: (DiskSpace::Available, free),
            newest_bytes,
            files,
            has_dropped_copy: false,
            headroom: Headroom::Bytes(u64::MAX),
            is_tight: false,
            before_snapshot_bytes: u64::MAX,
            throttled_ticks: 0,
            release_ticks: 0,
            grace_ticks: 0,
        }
    }

    pub(super) fn advance(&mut self, ticks: u32) {
        self.grace_ticks = if self.has_headroom() {
            self.grace_ticks.saturating_sub(ticks)
        } else {
            THROTTLE_TICKS
        };
        self.release_ticks = self.release_ticks.saturating_sub(ticks.into());
        let is_throttled = self.headroom == Headroom::Throttled;
        self.throttled_ticks = if is_throttled { self.throttled_ticks + ticks } else { 0 };
    }

    /// Records a snapshot of this size. Unless it `is_later`, it has replaced the newest one.
    pub(super) fn on_snapshot(&mut self, bytes: u64, copies: Copies, is_later: bool) {
        match copies {
            Copies::One => self.files.older_bytes = 0,
            Copies::Two if is_later => self.files.older_bytes = self.newest_bytes,
            Copies::Two => {}
        }
        self.newest_bytes = bytes;
        // The snapshot may have taken the space of the copies. The next remainder has their size.
        self.files.key_files.copies = 0;
    }

    /// Corrects the estimates, because a snapshot that lacks space removes the older one.
    pub(crate) fn on_remainder(&mut self, remainder: Remainder) {
        let older_bytes = self.files.older_bytes.min(remainder.older_bytes);
        self.files = Remainder { older_bytes, ..remainder };
    }

    /// The free space, including the copies of key files that a snapshot can remove.
    fn free(&self) -> FreeBytes {
        let FreeBytes { for_data, for_snapshot, segment } = self.wal.1;
        FreeBytes {
            for_data: for_data.saturating_add(self.files.key_files.copies),
            for_snapshot: for_snapshot.saturating_add(self.files.key_files.copies),
            segment,
        }
    }

    /// Whether a snapshot that writes `bytes` may have to remove the copies of key files.
    pub(super) fn may_displace_key_copies(&self, bytes: u64) -> bool {
        self.files.key_files.copies > 0 && self.wal.1.for_data / 2 < bytes
    }

    pub(crate) fn has_headroom(&self) -> bool {
        matches!(self.headroom, Headroom::Bytes(_))
    }

    /// Whether the WAL itself cannot allocate space, so that not even the reserve is left.
    pub(super) fn is_wal_full(&self) -> bool {
        self.wal.0 != DiskSpace::Available
    }

    /// A lagging follower loses its log early enough that the disk does not count as full.
    pub(super) fn can_await_follower(&self) -> bool {
        self.headroom != Headroom::Full && !self.is_about_to_be_full()
    }

    /// Whether writes have been throttled for half of the time after which the disk counts as full.
    pub(crate) fn is_about_to_be_full(&self) -> bool {
        self.throttled_ticks >= THROTTLE_TICKS / 2
    }

    pub(crate) fn space(&self) -> DiskSpace {
        match (self.wal.0, self.headroom) {
            (DiskSpace::Exhausted, _) => DiskSpace::Exhausted,
            (_, Headroom::Full) => DiskSpace::Low,
            _ => DiskSpace::Available,
        }
    }

    /// Records the disk space that the WAL reported. Returns whether it has changed.
    pub(crate) fn on_persisted(&mut self, &Persisted { space, free, .. }: &Persisted) -> bool {
        std::mem::replace(&mut self.wal, (space, free)) != (space, free)
    }

    /// How far the unapplied entries of a log of this size must be added up, if they matter.
    pub(crate) fn backlog_bytes_max(&self, log_bytes: u64) -> Option<u64> {
        let free = self.free().for_snapshot;
        (log_bytes >= free / 8).then_some(free.max(BACKLOG_BYTES_MIN))
    }
}

impl Maintenance {
    /// Reevaluates the disk space after the WAL, the store or the snapshots have changed.
    pub(crate) fn update_disk_space(&mut self, usage: &Usage) {
        let (wal_space, free) = (self.disk.wal.0, self.disk.free());
        let headroom = if self.is_writing() {
            // The snapshot has taken an unknown part of the space that was set aside for it.
            let logged = self.log_bytes;
            let keys = self.key_growth_bytes(usage);
            let written = (logged * DISK_BYTES_PER_BYTE).max(logged + 2 * keys);
            free.for_data.min(self.disk.before_snapshot_bytes.saturating_sub(written))
        } else {
            self.update_copies(usage);
            self.disk.before_snapshot_bytes =
                self.headroom_with(usage, self.snapshot_copies(usage));
            self.disk.before_snapshot_bytes
        };
        let least = self.headroom_bytes_min();
        let has_space = wal_space == DiskSpace::Available && headroom >= least;
        self.disk.is_tight =
            !has_space || headroom - least < least + usage.store.bytes / TIGHT_DIVISOR;
        if self.disk.files.is_pinned || (usage.newest_frees_wal && !self.disk.is_wal_full()) {
            self.disk.release_ticks = RELEASE_TICKS;
        }
        let was_full = std::mem::replace(&mut self.disk.headroom, Headroom::Full) == Headroom::Full;
        if has_space {
            self.disk.headroom = Headroom::Bytes(headroom);
        } else if !was_full && wal_space != DiskSpace::Exhausted && self.may_throttle(usage) {
            self.disk.headroom = Headroom::Throttled;
        }
    }

    /// Whether writes wait for the headroom that has run out, because it is likely to return soon.
    fn may_throttle(&self, usage: &Usage) -> bool {
        self.disk.throttled_ticks < THROTTLE_TICKS
            && (self.disk.release_ticks > 0 || self.is_reclaiming(usage))
    }

    /// Whether the disks are likely to have space soon without discarding history.
    pub(super) fn expects_disk_space(&self, usage: &Usage) -> bool {
        let has_recovered = self.disk.has_headroom() && self.disk.grace_ticks > 0;
        has_recovered || self.is_reclaiming(usage)
    }

    /// The response to any write while not even the reserve is left.
    pub(crate) fn exhausted_refusal(&self, usage: &Usage) -> Refusal {
        if self.is_reclaiming(usage) { Refusal::BUSY } else { Refusal::NoSpace }
    }

    /// `snapshot_log_bytes` scales with the disk, so a small disk is not full from the start.
    pub(super) fn headroom_bytes_min(&self) -> u64 {
        (self.settings.value_bytes_max as u64).min(self.settings.snapshot_log_bytes).max(2)
    }

    /// How much the key files will grow with the next snapshot.
    fn key_growth_bytes(&self, usage: &Usage) -> u64 {
        let arena_growth = usage.store.mutable.saturating_sub(self.base.mutable);
        arena_growth.min(self.disk.files.key_files.originals)
    }

    /// The reserve for the arenas: the growth of the key files, their copies, and a margin for the
    /// WAL, which cannot remove the copies.
    fn key_reserve_bytes(&self, usage: &Usage) -> u64 {
        let originals = self.disk.files.key_files.originals;
        let growth = self.key_growth_bytes(usage);
        let margin = (originals / 4).min(2 * self.disk.wal.1.segment);
        growth + usage.store.mutable.max(originals + growth) + margin
    }

    fn headroom_with(&self, usage: &Usage, copies: Copies) -> u64 {
        self.disk.free().for_data.saturating_sub(self.reserve_bytes(usage, copies))
    }

    /// How much space this node's disk lacks before it takes new data.
    pub(super) fn disk_deficit_bytes(&self, usage: &Usage) -> u64 {
        let reserve = self.reserve_bytes(usage, self.snapshot_copies(usage));
        (reserve + self.headroom_bytes_min()).saturating_sub(self.disk.free().for_data)
    }

    fn reserve_bytes(&self, usage: &Usage, copies: Copies) -> u64 {
        let free = self.disk.free();
        let all = usage.store.bytes + usage.store.metadata;
        let next_snapshot = match copies {
            Copies::One => usage.store.unwritten_value + self.key_reserve_bytes(usage),
            // The next snapshot replaces the older one.
            Copies::Two => all.saturating_sub(self.disk.files.older_bytes),
        };
        let step = usage.store.reclaim_step;
        let step = self.reclaim.reserved_bytes(step) + free.segment.min(step);
        with_parity(next_snapshot + usage.backlog_bytes) + step
    }

    /// The free space that would be left after the next snapshot, with the ballast file.
    fn spare_bytes(&self, usage: &Usage) -> u64 {
        self.disk.free().for_snapshot.saturating_sub(usage.store.unwritten)
    }

    /// The disk space for the values that the next memory compaction copies out of files: the
    /// reserve for that purpose and half of the headroom, as far as they really are free.
    pub(super) fn copy_bytes_max(&self, usage: &Usage) -> u64 {
        if !usage.store.shares_files {
            // Every snapshot has its own files, and cannot share one among shards.
            return u64::MAX;
        }
        let share = self.headroom_with(usage, self.snapshot_copies(usage)) / 2;
        if self.disk.files.is_pinned || usage.store.retired_files > 0 {
            return share;
        }
        let step = self.reclaim.reserved_bytes(usage.store.reclaim_step);
        // A copy cannot be undone, so all but the smallest step leave space for the arenas that
        // the compaction or later writes change, and for another WAL segment.
        let free = self.disk.free();
        let rewritten = usage.store.unwritten_value + usage.store.mutable;
        let certain = free.for_snapshot.saturating_sub(with_parity(rewritten) + free.segment);
        (step + share).min(certain).max(VALUE_FILE_BYTES).min(self.spare_bytes(usage))
    }

    /// How much applying entries may add to the store now; `None` if it must wait.
    ///
    /// If the WAL holds more new data than a snapshot could write, that data is applied in steps,
    /// each followed by a snapshot that frees its part of the WAL. Applying waits only for work in
    /// progress, and never for space.
    pub(super) fn disk_apply_bytes_max(&self, usage: &Usage) -> Option<u64> {
        let fits = || usage.backlog_bytes < self.spare_bytes(usage).max(BACKLOG_BYTES_MIN);
        if self.disk.has_headroom() || fits() {
            return Some(u64::MAX);
        }
        (!self.is_reclaiming(usage)).then_some(BACKLOG_BYTES_MIN / 4)
    }

    /// Whether to ignore entries, which the leader will send again. A follower that is catching up
    /// must not fill its reserve with the WAL while the earlier entries can still free space. The
    /// entries are already committed, so no write waits for them.
    pub(crate) fn should_defer_entries(&self, usage: &Usage, unsynced: u64, bytes: u64) -> bool {
        let pending = usage.backlog_bytes.max(unsynced);
        (pending + bytes) * DISK_BYTES_PER_BYTE > self.disk.headroom.bytes()
            && (pending >= BACKLOG_BYTES_MIN / 2 || self.is_reclaiming(usage))
    }

    /// A node needs no second copy of its snapshot files if another voter can repair them.
    pub(super) fn snapshot_copies(&self, usage: &Usage) -> Copies {
        match self.settings.snapshot_copies {
            _ if !usage.store.shares_files => Copies::Two,
            Some(copies) => copies,
            None if usage.is_sole_voter && !self.disk.has_dropped_copy => Copies::Two,
            None => Copies::One,
        }
    }

    /// Whether the next snapshot removes the second copy of a sole voter's files.
    pub(crate) fn is_dropping_copy(&self) -> bool {
        self.disk.has_dropped_copy && self.disk.files.older_bytes > 0
    }

    /// By default, a sole voter gives up its second copy rather than reject writes.
    fn update_copies(&mut self, usage: &Usage) {
        let is_optional = self.settings.snapshot_copies.is_none()
            && usage.store.shares_files
            && usage.is_sole_voter;
        let had_dropped = self.disk.has_dropped_copy;
        let margin = if had_dropped { usage.store.bytes / 2 } else { 0 };
        let drops = is_optional
            && self.headroom_with(usage, Copies::Two) < self.headroom_bytes_min() + margin;
        if drops && !had_dropped {
            tracing::warn!(
                "the disk has no space for a second copy of the snapshot files, so only one is \
                 kept: enlarge the disk, or set snapshot_copies to 2 to reject writes instead"
            );
        }
        self.disk.has_dropped_copy = drops;
    }
}

/// The headroom that a node reports while writes must wait for it to reclaim space.
pub(crate) const THROTTLED: u64 = 1;
/// The disk space that a byte of new data may take: one in the WAL, and one in the next snapshot.
pub(crate) const DISK_BYTES_PER_BYTE: u64 = 2;
/// How long writes are throttled before the disk is considered full: 4 seconds.
pub(crate) const THROTTLE_TICKS: u32 = 400;
/// Space is reclaimed once the headroom is below 1/8 of the store. Starting earlier would copy
/// fuller files.
const TIGHT_DIVISOR: u64 = 8;
/// Fewer committed bytes than this are always applied at once.
const BACKLOG_BYTES_MIN: u64 = 1 << 20;
