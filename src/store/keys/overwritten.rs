//! The old contents of the words that the writer has overwritten in a frozen arena image.
//!
//! `frozen` uses them to reconstruct the image.

use std::collections::BTreeMap;
#[cfg(not(model_check))]
use std::sync::{
    MutexGuard,
    atomic::{AtomicU32, Ordering},
};

#[cfg(model_check)]
use loom::sync::{
    Mutex, MutexGuard,
    atomic::{AtomicU32, Ordering},
};

#[cfg(not(model_check))]
use crate::lock::Mutex;

/// The state shared by an arena's writer and the thread that copies the arena to a snapshot.
pub(crate) struct OldWords {
    /// The arena's length at the checkpoint, in 8-byte units.
    pub(crate) units: u32,
    /// The number of 8-byte units that the snapshot thread has copied from the start of the arena.
    pub(crate) read: AtomicU32,
    /// The old contents of words overwritten before the snapshot copied them, by arena offset.
    words: Mutex<BTreeMap<u32, u64>>,
}

impl OldWords {
    /// Creates the state for a checkpoint of an arena that is `units` * 8 bytes long.
    pub(crate) fn new(units: u32) -> OldWords {
        OldWords { units, read: AtomicU32::new(0), words: Mutex::new(BTreeMap::new()) }
    }

    /// Whether the snapshot thread has finished or abandoned copying the arena.
    #[cfg_attr(model_check, expect(dead_code, reason = "the loom arena is frozen only once"))]
    pub(crate) fn is_read(&self) -> bool {
        self.read.load(Ordering::Acquire) >= self.units
    }

    /// Saves the word at offset `unit` before it is overwritten, if a snapshot has yet to copy it.
    #[inline]
    pub(crate) fn before_store(&self, unit: u32, holds: impl FnOnce() -> u64) {
        if unit < self.units && unit >= self.read.load(Ordering::Acquire) {
            self.lock().entry(unit).or_insert_with(holds);
        }
    }

    /// Locks the saved words.
    pub(crate) fn lock(&self) -> MutexGuard<'_, BTreeMap<u32, u64>> {
        let words = self.words.lock();
        #[cfg(model_check)]
        let words = words.expect("the lock is not poisoned");
        words
    }
}
