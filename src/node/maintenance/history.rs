//! Decides when history is discarded before the end of its retention, and how much of it.
//!
//! History is the last thing that can undo a mistake, so it goes only for the sake of writes:
//!
//! - A write that lacks memory or disk space is retried while the leader discards as much of the
//!   oldest history as the write needs.
//! - Freeing space takes time, so a store or disk that is almost full loses 1/8 of its size in
//!   advance. That affects only *settled* revisions, after which the store has grown by 1/32.
//!
//! A strict retention is never shortened. `history_walk` converts a [`Discard`] to a revision.

use super::disk::THROTTLE_TICKS;
use super::{Maintenance, Reason, Shortage, Usage};
use crate::proto::client::Refusal;
use crate::proto::command::Revision;
use crate::store::Measures;

/// How much of the oldest history to discard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Discard {
    pub(crate) shortage: Shortage,
    /// What a waiting write needs, whichever revisions that takes.
    pub(crate) required_bytes: u64,
    /// Nothing is discarded if the whole history is smaller than this.
    pub(crate) least_bytes: u64,
    /// Further revisions are discarded while the total stays within this size.
    pub(crate) allowed_bytes: u64,
    /// The revisions up to `settled` are discarded until the total reaches this size.
    pub(crate) wanted_bytes: u64,
    pub(crate) settled: Revision,
    /// Long values of this size are freed before the shortage decreases.
    pub(crate) exempt_bytes: u64,
}

#[derive(Default)]
pub(super) struct HistoryDiscards {
    phase: Phase,
    /// The revisions at which the store last completed a step of growth, the older one first.
    marks: [Revision; 2],
    steps_since_discard: u32,
    /// The total and the counted size of the store at the last turn, and their growth in this step.
    sizes: [u64; 2],
    growth: [u64; 2],
    /// The revision at which the whole history was last found too small to be worth discarding.
    futile_at: Option<Revision>,
    /// Until then, other members may still be freeing the space of the last discard.
    awaited_until: u64,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Phase {
    #[default]
    Idle,
    Requested(Discard),
    /// Lasts until the compaction is applied, and for the store until a round has started.
    Proposed(Shortage, Revision),
}

impl HistoryDiscards {
    pub(super) fn new(store: &Measures) -> HistoryDiscards {
        HistoryDiscards { sizes: [store.bytes, store.counted()], ..HistoryDiscards::default() }
    }

    fn record_growth(&mut self, store: &Measures) {
        let sizes = [store.bytes, store.counted()];
        let mut completes_step = false;
        for ((growth, before), size) in self.growth.iter_mut().zip(self.sizes).zip(sizes) {
            *growth += size.saturating_sub(before);
            completes_step |= *growth > size / STEP_DIVISOR;
        }
        self.sizes = sizes;
        if completes_step {
            self.growth = [0; 2];
            self.marks = [self.marks[1], store.revision];
            self.steps_since_discard = self.steps_since_discard.saturating_add(1);
        }
    }
}

impl Maintenance {
    /// The discard that the leader must propose. `voter_headroom` is the least disk headroom of the
    /// other running voters.
    pub(crate) fn poll_discard(&mut self, usage: &Usage, voter_headroom: u64) -> Option<Discard> {
        self.history.record_growth(&usage.store);
        let has_ended = match self.history.phase {
            Phase::Proposed(Shortage::Store, below) => self.last_round.oldest >= below,
            Phase::Proposed(Shortage::Disk, below) => usage.store.oldest >= below,
            Phase::Idle | Phase::Requested(_) => false,
        };
        if has_ended || !usage.is_leader {
            self.history.phase = Phase::Idle;
        }

        if let Some(shortage) = self.expected_shortage(usage, voter_headroom) {
            self.request_discard(usage, shortage, 0);
        }
        if let Phase::Requested(discard) = self.history.phase { Some(discard) } else { None }
    }

    /// Records that the requested discard was proposed, or that it covers no revision.
    pub(crate) fn on_discard_planned(&mut self, below: Option<Revision>, newest: Revision) {
        let Phase::Requested(discard) = self.history.phase else { return };
        self.history.phase = below.map_or(Phase::Idle, |it| Phase::Proposed(discard.shortage, it));
        self.history.steps_since_discard = 0;
        if below.is_some() {
            self.history.awaited_until = self.now + u64::from(THROTTLE_TICKS);
        } else if discard.required_bytes > 0 {
            self.history.futile_at = Some(newest);
        }
    }

    /// The response to a write for which the store lacks `bytes`. Makes room if history can.
    pub(crate) fn lack_memory(&mut self, usage: &Usage, bytes: u64) -> Refusal {
        let awaits_member = usage.is_limited_by_member && self.now < self.history.awaited_until;
        if awaits_member || self.will_free_space(usage) {
            return Refusal::BUSY;
        }
        self.make_room(usage, Shortage::Store, bytes)
    }

    /// The response to a write for which the disks lack `bytes`. Makes room if history can.
    pub(crate) fn lack_disk_space(&mut self, usage: &Usage, bytes: u64) -> Refusal {
        if self.now < self.history.awaited_until || self.expects_disk_space(usage) {
            return Refusal::BUSY;
        }
        self.make_room(usage, Shortage::Disk, bytes + self.disk_deficit_bytes(usage))
    }

    pub(super) fn make_room(&mut self, usage: &Usage, shortage: Shortage, bytes: u64) -> Refusal {
        if !self.is_discarding() && !self.can_make_room(usage, shortage, bytes) {
            return Refusal::NoSpace;
        }
        let least = usage.size_for(shortage) / GAIN_DIVISOR;
        self.request_discard(usage, shortage, (bytes + least).max(1));
        Refusal::BUSY
    }

    /// Whether discarding history may free `bytes`. Its size is an estimate, hence the margin.
    pub(super) fn can_make_room(&self, usage: &Usage, shortage: Shortage, bytes: u64) -> bool {
        let history = usage.history_bytes_for(shortage);
        !self.settings.retention.is_strict()
            && usage.store.oldest < usage.store.revision
            && self.history.futile_at != Some(usage.store.revision)
            && history > usage.size_for(shortage) / GAIN_DIVISOR
            && history >= bytes / 2
    }

    pub(super) fn is_discarding(&self) -> bool {
        self.history.phase != Phase::Idle
    }

    /// Whether history has been discarded for the store, and no round has freed its memory yet.
    pub(super) fn has_discarded_for_store(&self, usage: &Usage) -> bool {
        let oldest = usage.store.oldest;
        matches!(self.history.phase, Phase::Proposed(Shortage::Store, below) if oldest >= below)
    }

    /// Why the deleted keys could not be restored if a range were deleted now.
    pub(crate) fn undo_obstacle(&self, usage: &Usage) -> Option<Shortage> {
        let limit = usage.size_for(Shortage::Store);
        if self.settings.retention.is_strict() {
            None
        } else if self.store_available_bytes(usage).0 < limit / ALLOWED_DIVISOR {
            Some(Shortage::Store)
        } else {
            (!self.disk.has_headroom()).then_some(Shortage::Disk)
        }
    }

    /// The resource that steady writes are about to exhaust, if much of it holds history.
    fn expected_shortage(&self, usage: &Usage, voter_headroom: u64) -> Option<Shortage> {
        let is_freeing =
            self.round.is_some_and(|it| matches!(it.reason, Reason::Memory | Reason::Garbage));
        if self.history.steps_since_discard < STEPS_BETWEEN_DISCARDS || is_freeing {
            return None;
        }
        // Another voter reclaims its garbage at twice this headroom.
        let headroom_min = usage.store.bytes / 16 + self.headroom_bytes_min();
        let is_disk_tight = self.disk.is_tight || voter_headroom < headroom_min;
        let (shortage, size) = if usage.is_almost_full() && !self.has_expired_history(usage) {
            (Shortage::Store, usage.bytes_max())
        } else if is_disk_tight && !self.has_garbage(usage) {
            (Shortage::Disk, usage.store.bytes)
        } else {
            return None;
        };
        let is_worthwhile = usage.history_bytes_for(shortage) >= size / WANTED_DIVISOR;
        (is_worthwhile && self.can_make_room(usage, shortage, 0)).then_some(shortage)
    }

    fn request_discard(&mut self, usage: &Usage, shortage: Shortage, required_bytes: u64) {
        if !usage.is_leader || self.is_discarding() {
            return;
        }
        let size = usage.size_for(shortage);
        let counts_files = shortage == Shortage::Disk || usage.quota.is_some();
        self.history.phase = Phase::Requested(Discard {
            shortage,
            required_bytes,
            least_bytes: size / GAIN_DIVISOR,
            allowed_bytes: if required_bytes > 0 { size / ALLOWED_DIVISOR } else { 0 },
            wanted_bytes: size / WANTED_DIVISOR,
            settled: self.history.marks[0],
            exempt_bytes: if counts_files { 0 } else { usage.exempt_bytes },
        });
    }
}

/// A step of growth is 1/32 of the store.
const STEP_DIVISOR: u64 = 32;
/// Discards in advance remove history at most twice as fast as writes add data.
const STEPS_BETWEEN_DISCARDS: u32 = 2;
/// Each discard costs a memory compaction, which should free 1/8 of the store, and at least 1/64.
const WANTED_DIVISOR: u64 = 8;
const ALLOWED_DIVISOR: u64 = 64;
/// A full store is compacted if that frees at least 1/4096 of it: 1 MiB of 4 GiB.
pub(super) const GAIN_DIVISOR: u64 = 4096;
