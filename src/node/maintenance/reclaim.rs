//! Reclaims disk space in bounded steps, at any size of the store.
//!
//! A *step* is a memory compaction that copies the live values out of a shard's emptiest files, and
//! a snapshot that then removes those files. A step copies only what fits on the disk and in
//! memory, and frees more than it writes. Steps repeat while too much garbage is left.

use super::{CheckpointState, Maintenance, Usage};
use crate::proto::client::Refusal;
use crate::proto::command::Revision;
use crate::raft::Index;
use crate::store::snapshot::Copies;
use crate::store::{CopyReport, Measures, VALUE_FILE_BYTES};

#[derive(Default)]
pub(super) struct Reclaim {
    /// The oldest readable revision when the last reclaiming round started.
    examined: Revision,
    /// Whether that round replaced files, and left others for the next round.
    has_more: bool,
    /// The least disk space that the round lacked in order to replace any file.
    lacked_bytes: Option<u64>,
    pub(super) started_at: u64,
    /// Whether that round also copied the files that are nearly full.
    was_thorough: bool,
    /// The most that the running compaction copies out of files.
    pub(super) planned_bytes: u64,
    /// What compactions have copied out of files since the newest snapshot.
    pub(super) copied_bytes: u64,
    /// Whether the snapshots have files that the store no longer needs.
    pub(super) has_unused_files: bool,
    /// When the space that the last snapshot freed will have been released and measured.
    pub(super) settled_at: u64,
    pub(super) defragmentation: Option<Defragmentation>,
}

#[derive(Clone, Copy)]
pub(super) struct Defragmentation {
    /// The oldest readable revision at the last request.
    oldest: Revision,
    /// How much may still be copied. The limit ends the work under continuous writes.
    left_bytes: u64,
    /// The newest snapshot at the last request, which keeps the files that are replaced.
    snapshot: Index,
}

impl Reclaim {
    /// The disk space to keep free for the rest of a step of this size.
    pub(super) fn reserved_bytes(&self, step_bytes: u64) -> u64 {
        step_bytes.saturating_sub(self.copied_bytes).max(self.planned_bytes)
    }

    pub(super) fn on_round(&mut self, now: u64, oldest: Revision, is_thorough: bool) {
        self.started_at = now;
        self.was_thorough = is_thorough;
        self.examined = oldest;
        self.has_more = false;
        self.lacked_bytes = None;
    }

    pub(super) fn on_compaction_failed(&mut self) {
        self.has_more = true;
        self.planned_bytes = 0;
        self.defragmentation = None;
    }

    pub(super) fn on_compacted(&mut self, copy: CopyReport, is_adopted: bool) {
        self.planned_bytes = 0;
        // A copy that could not keep up with the writes is repeated.
        let is_incomplete = !is_adopted || copy.next_bytes.is_some() || copy.is_divided;
        self.has_more |= copy.has_replaced && is_incomplete;
        if is_adopted {
            self.has_unused_files = true;
            self.copied_bytes += copy.disk_bytes;
            if let Some(defragmentation) = &mut self.defragmentation {
                defragmentation.left_bytes =
                    defragmentation.left_bytes.saturating_sub(copy.disk_bytes);
            }
        }
        let lacked = copy.next_bytes.filter(|bytes| *bytes > copy.disk_bytes_max);
        self.lacked_bytes = self.lacked_bytes.into_iter().chain(lacked).min();
    }

    /// The state after a snapshot has been installed, which has made the earlier one obsolete.
    pub(super) fn after_install(&self) -> Reclaim {
        let defragmentation = self.defragmentation;
        Reclaim { defragmentation, has_unused_files: true, ..Reclaim::default() }
    }
}

impl Maintenance {
    /// Starts freeing the disk space of all compacted revisions. A failed job ends that.
    pub(crate) fn defragment(&mut self, usage: &Usage) {
        let oldest = usage.store.oldest;
        let left_bytes = usage.store.bytes;
        let snapshot = self.newest_index();
        self.reclaim.defragmentation = Some(Defragmentation { oldest, left_bytes, snapshot });
        self.reclaim.has_more = true;
        self.reclaim.has_unused_files = true;
        self.retry_at = 0;
        self.compaction_retry_at = 0;
    }

    /// The result of the defragmentation, if it has just run out of work.
    pub(crate) fn finish_defragmentation(&mut self, usage: &Usage) -> Option<Result<(), Refusal>> {
        let has_work = self.is_running()
            || self.is_fragmented(usage)
            || self.reclaim.has_unused_files
            || self.awaits_readers()
            || self.can_replace_second_copy(usage);
        self.reclaim.defragmentation.take_if(|_| !has_work)?;
        let lacks_space = self.reclaim.lacked_bytes.is_some() && !self.reclaim.has_more;
        Some(if lacks_space { Err(Refusal::NoSpace) } else { Ok(()) })
    }

    /// Whether disk space takes precedence over disk traffic and over the older snapshot.
    pub(super) fn wants_disk_space(&self) -> bool {
        self.disk.is_tight || self.reclaim.defragmentation.is_some()
    }

    /// Whether work is running or due that is expected to free needed disk space.
    pub(crate) fn is_reclaiming(&self, usage: &Usage) -> bool {
        self.disk.is_tight
            && self.failures == 0
            && !matches!(self.checkpoint, CheckpointState::Writing(it) if it.is_rewrite)
            && (self.is_running()
                || self.is_settling()
                || self.awaits_readers()
                || self.has_garbage(usage)
                || self.would_snapshot_free_space(usage))
    }

    /// Whether the next step must wait for a new measurement of the free space.
    pub(super) fn is_settling(&self) -> bool {
        self.disk.is_tight && self.now < self.reclaim.settled_at
    }

    /// Whether a reclaiming round is due. The less disk space is left, the less garbage may stay.
    pub(super) fn has_garbage(&self, usage: &Usage) -> bool {
        let Measures { bytes, estimated_garbage: garbage, superseded, oldest, .. } = usage.store;
        let is_much = if !self.disk.has_headroom() {
            garbage.max(superseded) >= bytes / 256
        } else if self.disk.is_tight {
            garbage >= bytes / 16
        } else {
            let is_rested = self.now - self.reclaim.started_at >= GARBAGE_TICKS;
            garbage >= (bytes / 5).max(if is_rested { GARBAGE_BYTES_MIN } else { STEP_BYTES_MAX })
        };
        self.now >= self.compaction_retry_at
            && (self.is_fragmented(usage) || is_much && self.may_free(usage, oldest))
    }

    /// Whether a defragmentation needs another round.
    fn is_fragmented(&self, usage: &Usage) -> bool {
        let defragmentation = self.reclaim.defragmentation.as_ref();
        defragmentation.is_some_and(|it| it.left_bytes > 0 && self.may_free(usage, it.oldest))
    }

    /// Whether another round can free more of the revisions below `oldest` than the last one did.
    fn may_free(&self, usage: &Usage, oldest: Revision) -> bool {
        let reclaim = &self.reclaim;
        oldest > reclaim.examined
            || reclaim.has_more
            || self.disk.is_tight && !reclaim.was_thorough && oldest > Revision::default()
            || reclaim.lacked_bytes.is_some_and(|bytes| bytes <= self.step_bytes_max(usage))
    }

    /// The most that a step copies. It takes a limited time, and its values fit in memory next to
    /// new writes, so that no entry has to wait for it.
    pub(super) fn step_bytes_max(&self, usage: &Usage) -> u64 {
        let by_time = STEP_BYTES_MAX.max(usage.store.mutable / 2);
        let step = by_time.min(self.unevicted_bytes_max(usage) / 2).max(VALUE_FILE_BYTES);
        step.saturating_sub(self.reclaim.copied_bytes).min(self.copy_bytes_max(usage))
    }

    /// Whether a snapshot would free disk space that is wanted.
    pub(super) fn would_snapshot_free_space(&self, usage: &Usage) -> bool {
        let is_later = usage.applied > self.newest_index();
        self.would_remove_files(usage)
            || self.wants_disk_space()
                && is_later
                && (self.would_free_wal(usage) || self.is_second_copy_outdated(usage))
    }

    /// Whether a snapshot would free wanted disk space even at the index of the newest one.
    pub(super) fn would_remove_files(&self, usage: &Usage) -> bool {
        let has_older =
            self.disk.files.older_bytes > 0 && self.snapshot_copies(usage) == Copies::One;
        self.wants_disk_space() && (self.reclaim.has_unused_files || has_older)
    }

    fn would_free_wal(&self, usage: &Usage) -> bool {
        let log_bytes = self.log_bytes;
        let newest = self.newest_index();
        // Another snapshot does not free the entries that are retained for a member. It does free a
        // segment that has outlived its purged entries, because it was active during the purge.
        let is_retained = usage.log_base < newest && usage.newest_frees_wal;
        (!is_retained || log_bytes >= self.headroom_bytes_min())
            && log_bytes >= self.disk.headroom.bytes() / 2
            && usage.applied_frees_wal
    }

    fn is_second_copy_outdated(&self, usage: &Usage) -> bool {
        let bytes = usage.store.bytes;
        self.disk.files.older_bytes > bytes + bytes / 16 + OUTDATED_BYTES_MIN
            || self.reclaim.defragmentation.is_some_and(|it| self.older <= it.snapshot)
                && self.older > Index(0)
                && self.snapshot_copies(usage) == Copies::Two
    }

    /// Only a snapshot at a later index replaces the second copy, and only a leader can append the
    /// entry for it.
    pub(crate) fn can_replace_second_copy(&self, usage: &Usage) -> bool {
        self.wants_disk_space()
            && self.is_second_copy_outdated(usage)
            && usage.is_leader
            && self.failures == 0
    }
}

/// Covers the purge of the WAL and the sync thread's next measurement, which follows within 0.1 s.
pub(crate) const SETTLE_TICKS: u32 = 15;
/// Covers a release of space in the background, which an idle sync thread measures within 1 s.
pub(super) const RELEASE_TICKS: u64 = SETTLE_TICKS as u64 + 100;
/// Less garbage than a step is reclaimed at most once per 30 seconds.
const GARBAGE_BYTES_MIN: u64 = 4 << 20;
const GARBAGE_TICKS: u64 = 3000;
const STEP_BYTES_MAX: u64 = 64 << 20;
/// The least disk space that justifies a snapshot only to replace the second copy.
const OUTDATED_BYTES_MIN: u64 = 64 << 10;
