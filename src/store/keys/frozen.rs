//! The memory of the store at one moment, while the store goes on to write to it.
//!
//! So the checkpoint thread can take its time to write a file.
//!
//! **In and out:** [`FrozenPart::of`] freezes a part for another thread. [`FrozenPart::read`]
//! returns the arena's bytes, once, from the first to the last, and [`FrozenPart::copy`] some of
//! them. [`Frozen::values`] has the long values of all parts, which never change.
//!
//! **Always:** the bytes are as they were when the image was frozen. In there the writer changes
//! only words: links, newest versions, buckets. Before it changes a word that was not read yet, it
//! keeps the old content. So a kept word is never read from the arena. A word that is not kept is
//! not stored to while the lock is held.
//!
//! **Left out:** later allocations, which lie behind the image.

use std::ops::Range;
#[cfg(not(model_check))]
use std::sync::atomic::Ordering;
use std::sync::{Arc, MutexGuard};

#[cfg(model_check)]
use loom::sync::atomic::Ordering;

use super::arena::{Arena, ArenaWriter, UNIT_BYTES};
use super::count::Counts;
use super::extents::Extent;
use super::overwritten::Overwritten;
use super::saved::{Lines, Saved};
use crate::lock::Mutex;

/// All parts that have keys, in the order of these.
pub(crate) struct Frozen {
    pub(crate) parts: Vec<FrozenPart>,
}

/// The reader's half of a part.
pub(crate) struct FrozenPart {
    /// The least key that belongs to it.
    pub(crate) from: Box<[u8]>,
    arena: Arc<Arena>,
    overwritten: Arc<Overwritten>,
    saved: Arc<Mutex<Saved>>,
    /// The changed lines that `saved` lacks. Adding them would hold up the arena's writer.
    changed: Mutex<Lines>,
    /// The extents, and their lengths in the image.
    extents: Vec<(Arc<Extent>, usize)>,
    /// The dead bytes in them that are too spread for a compaction.
    pub(crate) spread_bytes: u64,
    pub(crate) counts: Counts,
    /// About how many bytes a compaction would free.
    pub(crate) dead_bytes: u64,
}

impl Frozen {
    /// The extents with their lengths in the image.
    pub(crate) fn extents(&self) -> impl Iterator<Item = (&Extent, usize)> {
        self.parts.iter().flat_map(FrozenPart::extents)
    }

    /// The long values, extent by extent.
    pub(crate) fn values(&self) -> impl Iterator<Item = &[u8]> {
        self.extents().map(|(extent, len)| &extent.bytes()[..len])
    }

    /// The dead bytes in the extents that are too spread for a compaction.
    pub(crate) fn spread_bytes(&self) -> u64 {
        self.parts.iter().map(|part| part.spread_bytes).sum()
    }
}

impl FrozenPart {
    /// Freezes all allocated bytes of an arena, and its long values. The numbers describe them.
    ///
    /// # Panics
    /// If an earlier image of the arena is not read yet.
    pub(crate) fn of(
        (writer, saved): (&mut ArenaWriter, &Arc<Mutex<Saved>>),
        counts: Counts,
        (spread_bytes, dead_bytes): (u64, u64),
    ) -> FrozenPart {
        let (overwritten, changed) = writer.keep_image();
        let (from, saved, changed) = (Box::default(), Arc::clone(saved), Mutex::new(changed));
        let arena = Arc::clone(writer.arena());
        let with_length = |extent: &Arc<Extent>| (Arc::clone(extent), extent.bytes().len());
        let extents = arena.extents().iter().map(with_length).collect();
        FrozenPart {
            from,
            arena,
            overwritten,
            saved,
            changed,
            extents,
            spread_bytes,
            counts,
            dead_bytes,
        }
    }

    /// What earlier snapshots have of the arena, and what has changed until it was frozen.
    pub(crate) fn saved(&self) -> MutexGuard<'_, Saved> {
        let mut saved = self.saved.lock();
        saved.changed.add(&std::mem::take(&mut self.changed.lock()));
        saved
    }

    /// The length of the arena in units.
    pub(crate) fn units(&self) -> u32 {
        self.overwritten.units
    }

    /// The length of the arena's bytes.
    pub(crate) fn bytes(&self) -> u64 {
        u64::from(self.units()) * UNIT_BYTES as u64
    }

    /// The extents with their lengths in the image.
    pub(crate) fn extents(&self) -> impl Iterator<Item = (&Extent, usize)> {
        self.extents.iter().map(|(extent, len)| (&**extent, *len))
    }

    /// Passes the arena's bytes on, once, in blocks of this length, which is whole units. The
    /// last is shorter.
    ///
    /// # Errors
    /// The first error of `each`, which ends the reading.
    pub(crate) fn read<E>(
        &self,
        block_bytes: usize,
        mut each: impl FnMut(&[u8]) -> Result<(), E>,
    ) -> Result<(), E> {
        self.note_changes();
        let (mut block, step) = (Vec::with_capacity(block_bytes), block_bytes / UNIT_BYTES);
        for from in (0..self.units()).step_by(step) {
            block.clear();
            self.copy(from..self.units().min(from.saturating_add(step as u32)), &mut block);
            each(&block)?;
        }
        Ok(())
    }

    /// Adds these units to `to`. Those before them cannot be read any more.
    ///
    /// # Panics
    /// If they lie before some that were read, or behind the end.
    pub(crate) fn copy(&self, units: Range<u32>, to: &mut Vec<u8>) {
        let unread = self.overwritten.read.load(Ordering::Acquire)..=self.units();
        assert!(unread.contains(&units.start) && units.end <= self.units(), "units {units:?}");
        for from in units.clone().step_by(STEP_UNITS as usize) {
            self.copy_at_once(from..units.end.min(from.saturating_add(STEP_UNITS)), to);
        }
    }

    /// No more of the arena is read, so its writer need not keep old words.
    pub(crate) fn end_reading(&self) {
        self.overwritten.read.store(self.units(), Ordering::Release);
        // They are dropped without the lock.
        let _words = std::mem::take(&mut *self.overwritten.lock());
    }

    /// The next snapshot needs the changed lines, also if this one does not.
    fn note_changes(&self) {
        drop(self.saved());
    }

    fn copy_at_once(&self, units: Range<u32>, to: &mut Vec<u8>) {
        let mut words = self.overwritten.lock();
        let mut from = units.start;
        for (&unit, held) in words.range(units.clone()) {
            // SAFETY: the image was allocated; a store to one of its units that is not kept waits
            // for the lock, in `before_store`, as long as this has not been read.
            unsafe { self.arena.copy(from..unit, to) };
            to.extend(held.to_ne_bytes());
            from = unit + 1;
        }
        // SAFETY: as above.
        unsafe { self.arena.copy(from..units.end, to) };
        // One by one, because splitting the map would count the rest.
        while words.first_key_value().is_some_and(|(&unit, _)| unit < units.end) {
            words.pop_first();
        }
        self.overwritten.read.store(units.end, Ordering::Release);
    }
}

impl Drop for FrozenPart {
    fn drop(&mut self) {
        self.note_changes();
        self.end_reading();
    }
}

/// Copied at once. The writer waits for less than a microsecond.
const STEP_UNITS: u32 = 512;

#[cfg(all(test, not(model_check)))]
mod tests {
    use super::*;
    use crate::store::keys::arena::Offset;

    #[test]
    fn what_is_read_is_what_was_frozen() {
        const RECORDS: u32 = 2000;
        let mut state = 1_u32;
        let mut random = move |below: u32| {
            state = state.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
            (state >> 8) % below
        };
        for pieces in [1, 3] {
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
            let frozen = FrozenPart::of((&mut writer, &Arc::default()), Counts::default(), (0, 0));
            disturb(&mut writer);
            let (mut read, mut blocks) = (Vec::new(), 0);
            let each = |block: &[u8]| {
                read.extend_from_slice(block);
                blocks += 1;
                disturb(&mut writer);
                Ok::<(), ()>(())
            };
            frozen.read(pieces * 4096, each).unwrap();
            assert!(blocks > 4 && read == expected, "blocks of {pieces}");
            assert_ne!(writer.image()[..expected.len()], expected);
        }
    }
}
