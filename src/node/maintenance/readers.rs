//! Decides when long reads must give up the memory and the files that compactions have replaced.
//!
//! A reader keeps the shards from which it reads. That is tolerated until the node needs their
//! memory or their disk space. Stalled readers are then evicted first, and all readers later.

use super::reclaim::{RELEASE_TICKS, SETTLE_TICKS};
use super::{Maintenance, Usage};

/// Which long reads must drop their store readers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ReaderEviction {
    #[default]
    None,
    /// The reads that can resume later, or whose clients have stopped reading.
    Stalled,
    All,
}

impl ReaderEviction {
    /// Whether a read must drop its reader.
    pub fn applies(self, is_stalled: bool) -> bool {
        match self {
            ReaderEviction::None => false,
            ReaderEviction::Stalled => is_stalled,
            ReaderEviction::All => true,
        }
    }
}

/// What readers hold that the node needs.
#[derive(Default)]
pub(super) struct Pins {
    pub(super) memory: Option<MemoryPin>,
    /// Ticks for which readers have held replaced files that exceed the headroom.
    file_ticks: u32,
}

/// A period in which readers hold replaced shards, and the store cannot grow or be compacted.
#[derive(Clone, Copy)]
pub(super) struct MemoryPin {
    /// The store size at the start of the period.
    pub(super) store_bytes: u64,
    /// The number of writes that had been rejected at the start of the period.
    refused: u64,
    /// Ticks since a write was first rejected, or applying was first paused.
    needed_ticks: u32,
}

impl Maintenance {
    pub(crate) fn reader_eviction(&self) -> ReaderEviction {
        let memory_ticks = self.pins.memory.map_or(0, |pin| pin.needed_ticks);
        match memory_ticks.max(self.pins.file_ticks) {
            ..EVICT_STALLED_TICKS => ReaderEviction::None,
            EVICT_STALLED_TICKS..EVICT_ALL_TICKS => ReaderEviction::Stalled,
            EVICT_ALL_TICKS.. => ReaderEviction::All,
        }
    }

    /// Whether readers are expected to release needed disk space.
    pub(super) fn awaits_readers(&self) -> bool {
        (1..GIVE_UP_TICKS).contains(&self.pins.file_ticks)
    }

    /// Tracks how long writes have been waiting for the memory or the files that readers hold.
    pub(crate) fn count_pinned_ticks(
        &mut self,
        usage: &Usage,
        ticks: u32,
        refused: u64,
        may_pause: bool,
    ) {
        self.count_file_ticks(usage, ticks);
        if !self.is_pinned(usage) {
            self.pins.memory = None;
            return;
        }
        let is_paused = may_pause && self.apply_bytes_max(usage).is_none();
        let new = MemoryPin { store_bytes: usage.store.counted(), refused, needed_ticks: 0 };
        let pin = self.pins.memory.get_or_insert(new);
        if is_paused || refused > pin.refused {
            pin.needed_ticks = pin.needed_ticks.saturating_add(ticks);
        }
    }

    fn count_file_ticks(&mut self, usage: &Usage, ticks: u32) {
        let has_headroom = self.disk.has_headroom();
        let held_ticks = std::mem::take(&mut self.pins.file_ticks);
        if usage.store.retired_files > self.disk.headroom.bytes() {
            let most = if has_headroom { WITH_HEADROOM_TICKS } else { GIVE_UP_TICKS };
            self.pins.file_ticks = held_ticks.saturating_add(ticks).min(most);
        } else if held_ticks > SETTLE_TICKS && !has_headroom {
            self.reclaim.settled_at = self.now + RELEASE_TICKS;
        }
    }
}

/// Stalled readers are evicted after 0.5 seconds.
const EVICT_STALLED_TICKS: u32 = 50;
/// While writes still have disk space, at most 1 second counts, so active readers keep their files.
const WITH_HEADROOM_TICKS: u32 = 100;
/// All readers are evicted after 3 seconds, which is well below the timeouts of the waiting writes.
const EVICT_ALL_TICKS: u32 = 300;
/// After 5 seconds, the planner no longer expects the files to be released.
const GIVE_UP_TICKS: u32 = 500;

const _: () = assert!(EVICT_STALLED_TICKS <= WITH_HEADROOM_TICKS);
const _: () = assert!(WITH_HEADROOM_TICKS < EVICT_ALL_TICKS && EVICT_ALL_TICKS < GIVE_UP_TICKS);
