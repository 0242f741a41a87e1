//! Point-in-time images of the store's memory, which the checkpoint thread reads at its own pace
//! while the store keeps writing.
//!
//! [`FrozenShard::of`] freezes a shard. [`FrozenShard::read`] streams its arena once from start to
//! end, and [`FrozenShard::copy`] reads selected ranges. [`FrozenKeys::extents`] returns the long
//! values, which are immutable.
//!
//! # Invariants
//!
//! - The reader sees the bytes as they were at the freeze. Later allocations are not in the image.
//! - Within the image, the writer changes only words (links, newest versions, buckets). Before it
//!   changes a word that has not been read yet, it saves the old contents under a lock.
//! - The reader never reads a saved word from the arena, and an unsaved word is not written while
//!   the reader holds the lock.

use std::ops::Range;
#[cfg(not(model_check))]
use std::sync::atomic::Ordering;
use std::sync::{Arc, MutexGuard};

#[cfg(model_check)]
use loom::sync::atomic::Ordering;

use super::arena::{Arena, ArenaWriter, UNIT_BYTES};
use super::baseline::{Baseline, LineBitmap};
use super::count::SizeCounts;
use super::dictionaries::DictionarySet;
use super::extents::{Extent, ExtentRef};
use super::overwritten::OldWords;
use crate::lock::Mutex;

/// The frozen images of all non-empty shards, in key order.
pub(crate) struct FrozenKeys {
    pub(crate) shards: Vec<FrozenShard>,
}

/// A point-in-time image of one shard, for reading on another thread.
pub(crate) struct FrozenShard {
    /// The inclusive lower bound of the shard's key range.
    pub(crate) from: Box<[u8]>,
    arena: Arc<Arena>,
    overwritten: Arc<OldWords>,
    baseline: Arc<Mutex<Baseline>>,
    /// The 64-byte lines changed before the freeze, merged into `baseline` off the writer thread.
    changed: Mutex<LineBitmap>,
    /// The shard's extents, each with its length at the time of the freeze.
    pub(crate) extents: Vec<(ExtentRef, usize)>,
    /// The bytes of obsolete values in extents (value regions) too full to be worth compacting.
    pub(crate) fragmented_bytes: u64,
    pub(crate) counts: SizeCounts,
    /// An estimate of the bytes that a memory compaction would free.
    pub(crate) dead_bytes: u64,
    /// How much larger the shard would be without compression.
    pub(crate) saved_bytes: u64,
    pub(crate) dictionaries: DictionarySet,
}

impl FrozenKeys {
    /// The extents of all shards, each with its length at the time of the freeze.
    pub(crate) fn extents(&self) -> impl Iterator<Item = (&Extent, usize)> {
        self.shards.iter().flat_map(FrozenShard::extents)
    }

    /// The bytes of obsolete values in extents (value regions) too full to be worth compacting.
    pub(crate) fn fragmented_bytes(&self) -> u64 {
        self.shards.iter().map(|shard| shard.fragmented_bytes).sum()
    }
}

impl FrozenShard {
    /// Freezes an arena and its extents, and records the given size statistics with them.
    ///
    /// # Panics
    /// If the arena's previous image is still being read.
    pub(crate) fn of(
        writer: &mut ArenaWriter,
        baseline: &Arc<Mutex<Baseline>>,
        counts: SizeCounts,
        fragmented_bytes: u64,
        dead_bytes: u64,
    ) -> FrozenShard {
        let (overwritten, changed) = writer.freeze_image();
        let from = Box::default();
        let baseline = Arc::clone(baseline);
        let changed = Mutex::new(changed);
        let arena = Arc::clone(writer.arena());
        let with_length = |it: &ExtentRef| (it.clone(), it.extent.len());
        let extents = arena.extents().references().map(with_length).collect();
        FrozenShard {
            from,
            arena,
            overwritten,
            baseline,
            changed,
            extents,
            fragmented_bytes,
            counts,
            dead_bytes,
            saved_bytes: 0,
            dictionaries: DictionarySet::ALL,
        }
    }

    /// Locks the record of what earlier snapshots stored, and updates it with the changes since.
    pub(crate) fn baseline(&self) -> MutexGuard<'_, Baseline> {
        let mut baseline = self.baseline.lock();
        baseline.changed.add(&std::mem::take(&mut self.changed.lock()));
        baseline
    }

    /// The length of the frozen arena in 8-byte units.
    pub(crate) fn units(&self) -> u32 {
        self.overwritten.units
    }

    /// The length of the frozen arena in bytes.
    pub(crate) fn bytes(&self) -> u64 {
        u64::from(self.units()) * UNIT_BYTES as u64
    }

    /// The shard's extents, each with its length at the time of the freeze.
    pub(crate) fn extents(&self) -> impl Iterator<Item = (&Extent, usize)> {
        self.extents.iter().map(|(it, len)| (&*it.extent, *len))
    }

    /// Streams the arena to `each` in blocks of `block_bytes`, which must be a whole number of
    /// units. The last block may be shorter. An image can be read only once.
    ///
    /// # Errors
    /// The first error returned by `each`, which stops the read.
    pub(crate) fn read<E>(
        &self,
        block_bytes: usize,
        mut each: impl FnMut(&[u8]) -> Result<(), E>,
    ) -> Result<(), E> {
        self.note_changes();
        let mut block = Vec::with_capacity(block_bytes);
        let step = block_bytes / UNIT_BYTES;
        for from in (0..self.units()).step_by(step) {
            block.clear();
            self.copy(from..self.units().min(from.saturating_add(step as u32)), &mut block);
            each(&block)?;
        }
        Ok(())
    }

    /// Appends a range of the frozen arena (in 8-byte units) to `to`. Reads must move forward.
    ///
    /// # Panics
    /// If the range starts before the end of an earlier read, or extends past the image.
    pub(crate) fn copy(&self, units: Range<u32>, to: &mut Vec<u8>) {
        let unread = self.overwritten.read.load(Ordering::Acquire)..=self.units();
        assert!(unread.contains(&units.start) && units.end <= self.units(), "bad range {units:?}");
        for from in units.clone().step_by(STEP_UNITS as usize) {
            self.copy_step(from..units.end.min(from.saturating_add(STEP_UNITS)), to);
        }
    }

    /// Marks the frozen arena as fully read, so that writes stop saving the bytes they overwrite.
    pub(crate) fn end_reading(&self) {
        self.overwritten.read.store(self.units(), Ordering::Release);
        // Drop the saved words after releasing the lock.
        let _words = std::mem::take(&mut *self.overwritten.lock());
    }

    /// Records which memory changed, so that the next snapshot writes it even if this one fails.
    fn note_changes(&self) {
        drop(self.baseline());
    }

    fn copy_step(&self, units: Range<u32>, to: &mut Vec<u8>) {
        let mut words = self.overwritten.lock();
        let mut from = units.start;
        for (&unit, old) in words.range(units.clone()) {
            // SAFETY: the range is allocated. Before the writer overwrites a word that is neither
            // copied nor saved yet, it waits in `before_store` for the lock that we hold.
            unsafe { self.arena.copy(from..unit, to) };
            to.extend(old.to_ne_bytes());
            from = unit + 1;
        }
        // SAFETY: as above.
        unsafe { self.arena.copy(from..units.end, to) };
        // Drop the saved words one by one, because `BTreeMap::split_off` would count the rest.
        while words.first_key_value().is_some_and(|(&unit, _)| unit < units.end) {
            words.pop_first();
        }
        self.overwritten.read.store(units.end, Ordering::Release);
    }
}

impl Drop for FrozenShard {
    fn drop(&mut self) {
        self.note_changes();
        self.end_reading();
    }
}

/// The 8-byte units copied per lock acquisition, which blocks the store's writer for under 1 µs.
const STEP_UNITS: u32 = 512;

#[cfg(all(test, not(model_check)))]
mod tests {
    use super::*;
    use crate::store::keys::arena::Offset;

    #[test]
    fn a_frozen_image_is_unaffected_by_later_writes() {
        const RECORDS: u32 = 2000;
        let mut state = 1_u32;
        let mut random = move |below: u32| {
            state = state.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
            (state >> 8) % below
        };
        for pages in [1, 3] {
            let mut writer = Arena::reserve(1 << 20).unwrap();
            let records: Vec<Offset> =
                (0..RECORDS).map(|_| writer.alloc(&[0; 2], [&[7; 20], &[]]).unwrap()).collect();
            for (number, &at) in (0..).zip(&records) {
                writer.set_word(at, 0, number);
            }
            let expected = writer.image().to_vec();
            let mut disturb = |writer: &mut ArenaWriter| {
                for _ in 0..random(400) {
                    let at = records[random(RECORDS) as usize];
                    match random(4) {
                        0 => writer.set_word(at, 0, u64::MAX),
                        1 => writer.set_half(at, 2, 1),
                        2 => writer.set_half(at, 3, 2),
                        _ => _ = writer.alloc(&[0], [&[9; 3], &[]]),
                    }
                }
            };
            let frozen = FrozenShard::of(&mut writer, &Arc::default(), SizeCounts::default(), 0, 0);
            disturb(&mut writer);
            let mut read = Vec::new();
            let mut blocks = 0;
            let each = |block: &[u8]| {
                read.extend_from_slice(block);
                blocks += 1;
                disturb(&mut writer);
                Ok::<(), ()>(())
            };
            frozen.read(pages * 4096, each).unwrap();
            assert!(blocks > 4 && read == expected, "blocks of {pages}");
            assert_ne!(writer.image()[..expected.len()], expected);
        }
    }
}
