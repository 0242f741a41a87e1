//! The old contents of the words that the writer has overwritten in a frozen arena image.
//!
//! `frozen` uses them to reconstruct the image.

use std::collections::BTreeMap;
use std::sync::PoisonError;

#[cfg(model_check)]
use loom::sync::{
    Mutex, MutexGuard,
    atomic::{AtomicU32, Ordering},
};
#[cfg(not(model_check))]
use std::sync::{
    Mutex, MutexGuard,
    atomic::{AtomicU32, Ordering},
};

/// The state shared between an arena's writer and the reader of its frozen image.
pub(crate) struct OldWords {
    /// The length of the image in 8-byte units.
    pub(crate) units: u32,
    /// The number of leading units that the reader has consumed.
    pub(crate) read: AtomicU32,
    /// The old contents of the words that were overwritten before being read, by unit.
    words: Mutex<BTreeMap<u32, u64>>,
}

impl OldWords {
    /// Creates the state for an unread image of `units` units.
    pub(crate) fn new(units: u32) -> OldWords {
        OldWords { units, read: AtomicU32::new(0), words: Mutex::new(BTreeMap::new()) }
    }

    /// Whether the image has been fully read or abandoned.
    #[cfg_attr(model_check, expect(dead_code, reason = "the model's arena has one image"))]
    pub(crate) fn is_read(&self) -> bool {
        self.read.load(Ordering::Acquire) >= self.units
    }

    /// Saves the old contents of `unit` if the reader still needs them. Called before each store.
    #[inline]
    pub(crate) fn before_store(&self, unit: u32, holds: impl FnOnce() -> u64) {
        if unit < self.units && unit >= self.read.load(Ordering::Acquire) {
            self.lock().entry(unit).or_insert_with(holds);
        }
    }

    /// Locks the saved words. Poisoning is ignored, because a panic cannot leave them inconsistent.
    pub(crate) fn lock(&self) -> MutexGuard<'_, BTreeMap<u32, u64>> {
        self.words.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
