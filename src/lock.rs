//! A mutex that ignores poisoning.
//!
//! A node aborts on any panic. In a client program a panic ends only one task, and other tasks must
//! continue. This is safe because no lock holder can panic with its state half updated.

use std::sync::{MutexGuard, PoisonError};

/// `std::sync::Mutex` without poison errors.
#[derive(Debug, Default)]
pub(crate) struct Mutex<T>(std::sync::Mutex<T>);

impl<T> Mutex<T> {
    pub(crate) const fn new(value: T) -> Mutex<T> {
        Mutex(std::sync::Mutex::new(value))
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, T> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
