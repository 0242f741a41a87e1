//! A replacement for `arena` that uses `loom`'s atomics, built only with `--cfg model_check`.
//!
//! The model checker explores every order in which a reader may observe the writer's stores.
//! Payloads are tracked by loom cells, so a read that is not ordered after the write is an error.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::{Arc, Mutex};

use loom::cell::UnsafeCell;
pub(crate) use loom::sync::atomic::fence;
use loom::sync::atomic::{AtomicU32, AtomicU64, Ordering};

use super::baseline::LineBitmap;
use super::dictionaries::Dictionaries;
use super::extents::Extents;
pub(crate) use super::offset::{Offset, UNIT_BYTES, word_of};
use super::overwritten::OldWords;
use crate::store::Error;

/// An arena whose memory accesses are tracked by loom.
pub(crate) struct Arena {
    half_words: Mutex<BTreeMap<usize, Arc<AtomicU32>>>,
    words: Mutex<BTreeMap<usize, Arc<AtomicU64>>>,
    payloads: Mutex<BTreeMap<usize, &'static Payload>>,
    used: AtomicU32,
    extents: Extents,
    dictionaries: Dictionaries,
}

struct Payload {
    bytes: Box<[u8]>,
    watched: UnsafeCell<()>,
}

// SAFETY: the model checker runs one thread at a time and reports unsynchronized accesses to the
// cell.
unsafe impl Sync for Payload {}
// SAFETY: as above.
unsafe impl Send for Payload {}

/// The only handle that can allocate and store.
pub(crate) struct ArenaWriter {
    arena: Arc<Arena>,
    overwritten: Option<Arc<OldWords>>,
}

impl Arena {
    pub(crate) fn reserve(_: u64) -> Result<ArenaWriter, Error> {
        let arena = Arena {
            half_words: Mutex::default(),
            words: Mutex::default(),
            payloads: Mutex::default(),
            used: AtomicU32::new(1),
            extents: Extents::default(),
            dictionaries: Dictionaries::default(),
        };
        Ok(ArenaWriter { arena: Arc::new(arena), overwritten: None })
    }

    pub(crate) fn capacity_for(bytes: u64) -> u64 {
        bytes
    }

    pub(crate) fn recycle(_: Arc<Arena>) -> Option<ArenaWriter> {
        None
    }

    pub(crate) fn shrink(_: &mut Arc<Arena>, _: u64) {}

    pub(crate) fn used_bytes(&self) -> u64 {
        u64::from(self.used.load(Ordering::Relaxed)) * UNIT_BYTES as u64
    }

    /// Always empty, because the model does not cover long values.
    pub(crate) fn extents(&self) -> &Extents {
        &self.extents
    }

    /// The dictionaries of this arena's compressed values.
    pub(crate) fn dictionaries(&self) -> &Dictionaries {
        &self.dictionaries
    }

    pub(crate) fn capacity_bytes(&self) -> u64 {
        u64::from(u32::MAX)
    }

    pub(crate) fn half(&self, at: Offset, index: usize) -> u32 {
        self.half_at(at, index).load(Ordering::Acquire)
    }

    pub(crate) fn word(&self, at: Offset, index: usize) -> u64 {
        self.word_at(at, index).load(Ordering::Acquire)
    }

    pub(crate) fn prefetch(&self, _: Offset, _: usize) {}

    fn half_at(&self, at: Offset, index: usize) -> Arc<AtomicU32> {
        let half_words = self.half_words.lock().expect("the lock is not poisoned");
        Arc::clone(half_words.get(&(at.0 as usize * 2 + index)).expect("the offset is allocated"))
    }

    fn word_at(&self, at: Offset, index: usize) -> Arc<AtomicU64> {
        let words = self.words.lock().expect("the lock is not poisoned");
        Arc::clone(words.get(&(at.0 as usize + index)).expect("the offset is allocated"))
    }

    /// Reads 8 bytes, whether written as one `u64` or as two `u32`s. Payload bytes read as 0.
    fn unit(
        &self,
        unit: u32,
        load: impl Fn(&AtomicU64) -> u64,
        half: impl Fn(&AtomicU32) -> u32,
    ) -> u64 {
        let unit = unit as usize;
        let words = self.words.lock().expect("the lock is not poisoned");
        let half_words = self.half_words.lock().expect("the lock is not poisoned");
        let word = words.get(&unit);
        let pair = [2 * unit + 1, 2 * unit].map(|i| half_words.get(&i));
        let whole = word.map_or(0, |word| load(word));
        pair.into_iter().fold(0, |high, low| high << 32 | u64::from(low.map_or(0, |low| half(low))))
            | whole
    }

    /// # Safety
    /// None: the model checker verifies the real arena's requirements.
    pub(crate) unsafe fn copy(&self, units: Range<u32>, to: &mut Vec<u8>) {
        for unit in units {
            // SAFETY: loom reports any store that races with these loads.
            let old =
                self.unit(unit, |it| unsafe { it.unsync_load() }, |it| unsafe { it.unsync_load() });
            to.extend(old.to_ne_bytes());
        }
    }

    /// Creates the loom atomics for `count` words in advance, because they must not be created
    /// lazily on first access.
    fn make_words(&self, at: usize, count: usize) {
        let mut half_words = self.half_words.lock().expect("the lock is not poisoned");
        let mut words = self.words.lock().expect("the lock is not poisoned");
        for unit in at..at + count {
            words.insert(unit, Arc::new(AtomicU64::new(0)));
            half_words.insert(2 * unit, Arc::new(AtomicU32::new(0)));
            half_words.insert(2 * unit + 1, Arc::new(AtomicU32::new(0)));
        }
    }

    /// # Safety
    /// None: the model checker verifies the real arena's requirements.
    pub(crate) unsafe fn payload(&self, at: Offset, words: usize, len: usize) -> &[u8] {
        let payload = self.payloads.lock().expect("the lock is not poisoned");
        let payload = *payload.get(&(at.0 as usize + words)).expect("the payload was allocated");
        payload.watched.with(|_| ());
        &payload.bytes[..len]
    }
}

impl ArenaWriter {
    pub(crate) fn advise_huge_pages(&mut self, _: u64) {}

    pub(crate) fn arena(&self) -> &Arc<Arena> {
        &self.arena
    }

    /// Allocates a record. Each word is modeled both whole and as two independent halves.
    pub(crate) fn alloc(&mut self, words: &[u64], payload: [&[u8]; 2]) -> Option<Offset> {
        let bytes: Vec<u8> = payload.concat();
        let Offset(at) = self.bump(words.len(), bytes.len().div_ceil(UNIT_BYTES));
        for (unit, &word) in (at as usize..).zip(words) {
            // Write with atomic stores: loom makes initial values visible to all threads at once.
            let at = Offset(unit as u32);
            self.arena.word_at(at, 0).store(word, Ordering::Relaxed);
            self.arena.half_at(at, 0).store(word as u32, Ordering::Relaxed);
            self.arena.half_at(at, 1).store((word >> 32) as u32, Ordering::Relaxed);
        }
        let words = words.len();
        let payload = Payload { bytes: bytes.into(), watched: UnsafeCell::new(()) };
        payload.watched.with_mut(|_| ());
        // Leak the payload: a test allocates only a few, and executions do not share them.
        let payload: &'static Payload = Box::leak(Box::new(payload));
        let mut payloads = self.arena.payloads.lock().expect("the lock is not poisoned");
        payloads.insert(at as usize + words, payload);
        Some(Offset(at))
    }

    pub(crate) fn alloc_zeros(&mut self, words: usize) -> Option<Offset> {
        Some(self.bump(words, 0))
    }

    fn bump(&mut self, words: usize, payload_units: usize) -> Offset {
        let at = self.arena.used.load(Ordering::Relaxed);
        self.arena.used.store(at + (words + payload_units) as u32, Ordering::Relaxed);
        self.arena.make_words(at as usize, words);
        Offset(at)
    }

    pub(crate) fn set_extents(&mut self, _: Extents) {
        unreachable!("the loom arena does not support loading snapshots")
    }

    pub(crate) fn set_half(&mut self, at: Offset, index: usize, value: u32) {
        self.before_store(at.0 + index as u32 / 2);
        self.arena.half_at(at, index).store(value, Ordering::Release);
    }

    pub(crate) fn set_word(&mut self, at: Offset, index: usize, value: u64) {
        self.before_store(at.0 + index as u32);
        self.arena.word_at(at, index).store(value, Ordering::Release);
    }

    fn before_store(&self, unit: u32) {
        let relaxed = Ordering::Relaxed;
        let old = || self.arena.unit(unit, |it| it.load(relaxed), |it| it.load(relaxed));
        self.overwritten.iter().for_each(|words| words.before_store(unit, old));
    }

    /// Freezes the arena for a checkpoint. Does not track changes, which readers never look at.
    pub(crate) fn freeze_image(&mut self) -> (Arc<OldWords>, LineBitmap) {
        let units = self.arena.used.load(Ordering::Relaxed);
        (Arc::clone(self.overwritten.insert(Arc::new(OldWords::new(units)))), LineBitmap::default())
    }

    #[cfg(test)]
    pub(crate) fn image(&self) -> &[u8] {
        unreachable!("the loom arena does not expose its raw bytes")
    }

    pub(crate) fn restore(&mut self, _: u64) -> Result<&mut [u8], Error> {
        unreachable!("the loom arena does not support loading snapshots")
    }
}
