//! Reclaims disk space in bounded steps, when the disk is tight or a client asks to defragment.
//!
//! A *step* is a memory compaction that copies the live values out of a shard's emptiest files, and
//! a snapshot that then removes those files. A step copies only what fits on the disk and in
//! memory, and frees more than it writes. Steps repeat until nothing is left to free.

use super::{COMPACTION_RETRY_TICKS, CheckpointState};
use crate::node::{Node, Responder, Response};
use crate::proto::client::Refusal;
use crate::proto::command::Revision;
use crate::raft::{Index, RoleKind};
use crate::store::snapshot::Copies;
use crate::store::{CopyReport, VALUE_FILE_BYTES};

#[derive(Default)]
pub(in crate::node) struct Reclaim {
    /// The oldest readable revision when the last reclaiming round started.
    examined: Revision,
    /// Whether that round replaced files, and left others for the next round.
    has_more: bool,
    /// The least disk space that the round lacked in order to replace any file.
    lacked_bytes: Option<u64>,
    /// Ticks until a round is repeated whose compaction failed.
    retry_ticks: Option<u32>,
    /// The most that the running compaction copies out of files.
    planned_bytes: u64,
    /// What compactions have copied out of files since the newest snapshot.
    copied_bytes: u64,
    /// Whether the snapshots have files that the store no longer needs.
    has_unused_files: bool,
    /// Ticks until the space that the last snapshot freed has been released and measured.
    settle_ticks: u32,
    defragmentation: Option<Defragmentation>,
    /// The finished defragmentations, each with the ticks until its response.
    finished: Vec<(Responder, u32)>,
}

struct Defragmentation {
    waiting: Vec<Responder>,
    /// The oldest readable revision at the last request.
    oldest: Revision,
    /// How much may still be copied. The limit ends the work under continuous writes.
    left_bytes: u64,
}

impl Reclaim {
    pub(super) fn advance(&mut self, ticks: u32) {
        self.settle_ticks = self.settle_ticks.saturating_sub(ticks);
        self.retry_ticks = self.retry_ticks.map(|left| left.saturating_sub(ticks));
        self.has_more |= self.retry_ticks.take_if(|left| *left == 0).is_some();
        self.finished.iter_mut().for_each(|(_, left)| *left = left.saturating_sub(ticks));
    }

    /// The disk space to keep free for the rest of a step of this size.
    pub(in crate::node) fn reserved_bytes(&self, step_bytes: u64) -> u64 {
        step_bytes.saturating_sub(self.copied_bytes).max(self.planned_bytes)
    }

    pub(super) fn on_round(&mut self, oldest: Revision) {
        (self.examined, self.has_more, self.lacked_bytes) = (oldest, false, None);
    }

    /// Records the most that the running compaction copies; 0 if none is running.
    pub(super) fn set_planned(&mut self, bytes: u64) {
        self.planned_bytes = bytes;
    }

    pub(super) fn on_compaction_failed(&mut self) {
        self.retry_ticks = Some(COMPACTION_RETRY_TICKS);
        self.fail_defragmentation(&Refusal::BUSY);
    }

    fn fail_defragmentation(&mut self, refusal: &Refusal) {
        let waiting = self.defragmentation.take().into_iter().flat_map(|it| it.waiting);
        waiting.for_each(|responder| responder.refuse(refusal.clone()));
    }

    pub(super) fn on_compacted(&mut self, copy: CopyReport, is_adopted: bool) {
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

    pub(super) fn on_checkpoint_started(&mut self) {
        self.has_unused_files = false;
    }

    pub(super) fn on_checkpoint(&mut self, has_succeeded: bool) {
        if has_succeeded {
            (self.copied_bytes, self.settle_ticks) = (0, SETTLE_TICKS);
        } else {
            self.has_unused_files = true;
            self.fail_defragmentation(&Refusal::NoSpace);
        }
    }

    /// The state after a snapshot has been installed, which has made the earlier one obsolete.
    pub(super) fn after_install(self) -> Reclaim {
        let Reclaim { defragmentation, finished, .. } = self;
        Reclaim { defragmentation, finished, has_unused_files: true, ..Reclaim::default() }
    }
}

impl Node {
    /// Frees the disk space of all compacted revisions, and responds when that is done.
    pub(in crate::node) fn defragment(&mut self, responder: Responder) {
        let reclaim = &mut self.snapshots.reclaim;
        if self.store.applied_index() == Index(0) {
            return reclaim.finished.push((responder, 0));
        }
        let mut waiting = reclaim.defragmentation.take().map(|it| it.waiting).unwrap_or_default();
        if waiting.len() < WAITING_MAX {
            waiting.push(responder);
        } else {
            responder.refuse(Refusal::BUSY);
        }
        let (oldest, left_bytes) = (self.store.oldest(), self.store.bytes());
        reclaim.defragmentation = Some(Defragmentation { waiting, oldest, left_bytes });
        (reclaim.has_more, reclaim.has_unused_files) = (true, true);
        self.snapshots.backoff.pause_ticks = 0;
    }

    pub(super) fn respond_to_defragmentations(&mut self) {
        let is_done = self.snapshots.reclaim.defragmentation.is_some()
            && !self.snapshots.is_running()
            && !self.is_fragmented()
            && !self.snapshots.reclaim.has_unused_files
            && !self.can_replace_second_copy();
        let reclaim = &mut self.snapshots.reclaim;
        if is_done && reclaim.lacked_bytes.is_some() && !reclaim.has_more {
            reclaim.fail_defragmentation(&Refusal::NoSpace);
        }
        if let Some(done) = reclaim.defragmentation.take_if(|_| is_done) {
            reclaim.finished.extend(done.waiting.into_iter().map(|it| (it, SETTLE_TICKS)));
        }
        let finished: Vec<_> = reclaim.finished.extract_if(.., |(_, left)| *left == 0).collect();
        for (responder, _) in finished {
            responder.respond(Response::Snapshot(self.snapshots.newest_index()));
        }
    }

    /// Whether disk space takes precedence over disk traffic and over the older snapshot.
    pub(super) fn wants_disk_space(&self) -> bool {
        self.disk_usage.is_tight || self.snapshots.reclaim.defragmentation.is_some()
    }

    /// Whether work is running or due that is expected to free needed disk space.
    pub(in crate::node) fn is_reclaiming(&self) -> bool {
        self.disk_usage.is_tight
            && self.snapshots.backoff.failures == 0
            && self.snapshots.checkpoint != CheckpointState::Rewriting
            && (self.snapshots.is_running()
                || self.is_settling()
                || self.has_garbage()
                || self.would_snapshot_free_space())
    }

    /// Whether the next step must wait for a new measurement of the free space.
    pub(super) fn is_settling(&self) -> bool {
        self.disk_usage.is_tight && self.snapshots.reclaim.settle_ticks > 0
    }

    /// Whether a reclaiming round is due.
    pub(super) fn has_garbage(&self) -> bool {
        let is_worthwhile = || {
            let (garbage, bytes) = (self.store.garbage_bytes(), self.store.bytes());
            garbage >= bytes / TIGHT_DIVISOR
                || !self.disk_usage.has_headroom()
                    && garbage.max(self.store.reclaimable_bytes()) >= bytes / FULL_DIVISOR
        };
        self.is_fragmented()
            || self.disk_usage.is_tight && self.may_free(self.store.oldest()) && is_worthwhile()
    }

    /// Whether a defragmentation needs another round.
    fn is_fragmented(&self) -> bool {
        let defragmentation = self.snapshots.reclaim.defragmentation.as_ref();
        defragmentation.is_some_and(|it| it.left_bytes > 0 && self.may_free(it.oldest))
    }

    /// Whether another round can free more of the revisions below `oldest` than the last one did.
    fn may_free(&self, oldest: Revision) -> bool {
        let reclaim = &self.snapshots.reclaim;
        oldest > reclaim.examined
            || reclaim.has_more
            || reclaim.lacked_bytes.is_some_and(|bytes| bytes <= self.step_bytes_max())
    }

    /// The most that a step copies. It takes a limited time, and its values fit in memory next to
    /// new writes, so that no entry has to wait for it.
    pub(super) fn step_bytes_max(&self) -> u64 {
        let by_time = STEP_BYTES_MAX.max(self.store.mutable_bytes() / 2);
        let step = by_time.min(self.unsaved_bytes_max() / 2).max(VALUE_FILE_BYTES);
        step.saturating_sub(self.snapshots.reclaim.copied_bytes).min(self.copy_bytes_max())
    }

    /// Whether a compaction has copied values, so that a snapshot must complete the step.
    pub(super) fn is_step_pending(&self) -> bool {
        self.wants_disk_space() && self.snapshots.reclaim.copied_bytes > 0
    }

    /// Whether a snapshot would free disk space that is wanted.
    pub(super) fn would_snapshot_free_space(&self) -> bool {
        let is_later = self.store.applied_index() > self.snapshots.newest_index();
        self.would_remove_files()
            || self.wants_disk_space()
                && is_later
                && (self.would_free_wal() || self.is_second_copy_outdated())
    }

    /// Whether a snapshot would free wanted disk space even at the index of the newest one.
    pub(super) fn would_remove_files(&self) -> bool {
        let has_older = self.disk_usage.older_bytes > 0 && self.snapshot_copies() == Copies::One;
        self.wants_disk_space() && (self.snapshots.reclaim.has_unused_files || has_older)
    }

    fn would_free_wal(&self) -> bool {
        let (log_bytes, newest) = (self.snapshots.log_bytes, self.snapshots.newest_index());
        // Another snapshot does not free the entries that are retained for a member. It does free a
        // segment that has outlived its purged entries, because it was active during the purge.
        let is_retained = self.log.base().0 < newest && self.log.is_freed_by(newest);
        (!is_retained || log_bytes >= self.headroom_bytes_min())
            && log_bytes >= self.disk_usage.headroom_bytes / 2
            && self.log.is_freed_by(self.store.applied_index())
    }

    fn is_second_copy_outdated(&self) -> bool {
        let bytes = self.store.bytes();
        self.disk_usage.older_bytes > bytes + bytes / 16 + OUTDATED_BYTES_MIN
    }

    /// Only a snapshot at a later index replaces the second copy, and only a leader can append the
    /// entry for it.
    pub(in crate::node) fn can_replace_second_copy(&self) -> bool {
        self.wants_disk_space()
            && self.is_second_copy_outdated()
            && self.raft.role() == RoleKind::Leader
            && self.snapshots.backoff.failures == 0
    }
}

/// Covers the purge of the WAL and the sync thread's next measurement, which follows within 0.1 s.
const SETTLE_TICKS: u32 = 15;
/// On a tight disk, a round starts once 1/16 of the store is garbage; on a full disk, at 1/256.
const TIGHT_DIVISOR: u64 = 16;
const FULL_DIVISOR: u64 = 256;
const STEP_BYTES_MAX: u64 = 64 << 20;
/// The least disk space that justifies a snapshot only to replace the second copy.
const OUTDATED_BYTES_MIN: u64 = 64 << 10;
/// The most requests that wait for one defragmentation.
const WAITING_MAX: usize = 1024;
