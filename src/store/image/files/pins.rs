//! Pins the shared files of snapshots that are being written or sent, so they are not removed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, MutexGuard};

use crate::lock::Mutex;

/// The set of pinned files in one directory. Clones share the same set.
#[derive(Clone, Debug, Default)]
pub(crate) struct PinnedFiles(Arc<Files>);

#[derive(Debug, Default)]
struct Files {
    /// The pin count of each file. This lock is held only briefly.
    counts: Mutex<BTreeMap<String, usize>>,
    /// Serializes the removal of files with the pinning of files.
    removal: Mutex<()>,
    /// The files that the last removal kept only because they were pinned.
    deferred: Mutex<Vec<String>>,
}

/// A guard that keeps files pinned until it is dropped.
pub(crate) struct PinGuard {
    pins: PinnedFiles,
    names: Vec<String>,
}

impl PinnedFiles {
    pub(crate) fn pin(&self, names: Vec<String>) -> PinGuard {
        let _removal = self.0.removal.lock();
        let mut counts = self.0.counts.lock();
        names.iter().for_each(|name| *counts.entry(name.clone()).or_default() += 1);
        PinGuard { pins: self.clone(), names }
    }

    pub(crate) fn set_deferred(&self, names: Vec<String>) {
        *self.0.deferred.lock() = names;
    }

    pub(crate) fn has_deferred(&self) -> bool {
        !self.0.deferred.lock().is_empty()
    }

    /// Whether a file whose removal was deferred can be removed now.
    pub(crate) fn has_released(&self) -> bool {
        let counts = self.0.counts.lock();
        self.0.deferred.lock().iter().any(|name| !counts.contains_key(name))
    }

    /// Returns the pinned files, and a guard that blocks new pins until it is dropped.
    pub(crate) fn lock(&self) -> (MutexGuard<'_, ()>, BTreeMap<String, usize>) {
        let removal = self.0.removal.lock();
        let names = self.0.counts.lock().clone();
        (removal, names)
    }
}

impl PinGuard {
    /// The files of the directory that remain only because of a pin.
    pub(crate) fn deferred(&self) -> BTreeSet<String> {
        self.pins.0.deferred.lock().iter().cloned().collect()
    }
}

impl Drop for PinGuard {
    fn drop(&mut self) {
        let mut counts = self.pins.0.counts.lock();
        for name in &self.names {
            match counts.get_mut(name) {
                Some(count) if *count > 1 => *count -= 1,
                Some(_) | None => _ = counts.remove(name),
            }
        }
    }
}
