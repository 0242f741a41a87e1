//! Locks that ignore poisoning.
//!
//! A node aborts on any panic. In a client program a panic ends only one task, and other tasks must
//! continue. This is safe because no lock holder can panic with its state half updated.

use std::sync::{MutexGuard, PoisonError};
#[cfg(feature = "storage")]
use std::sync::{RwLockReadGuard, RwLockWriteGuard};

/// `std::sync::Mutex` without poison errors.
#[derive(Debug, Default)]
pub(crate) struct Mutex<T>(std::sync::Mutex<T>);

impl<T> Mutex<T> {
    pub(crate) const fn new(value: T) -> Mutex<T> {
        Mutex(std::sync::Mutex::new(value))
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, T> {
        #[cfg(all(test, feature = "storage"))]
        if let Some(guard) = crate::interleave::acquire(|| self.0.try_lock()) {
            return guard;
        }
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// `std::sync::RwLock` without poison errors.
#[cfg(feature = "storage")]
#[derive(Debug, Default)]
pub(crate) struct RwLock<T>(std::sync::RwLock<T>);

#[cfg(feature = "storage")]
impl<T> RwLock<T> {
    pub(crate) fn read(&self) -> RwLockReadGuard<'_, T> {
        #[cfg(test)]
        if let Some(guard) = crate::interleave::acquire(|| self.0.try_read()) {
            return guard;
        }
        self.0.read().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn write(&self) -> RwLockWriteGuard<'_, T> {
        #[cfg(test)]
        if let Some(guard) = crate::interleave::acquire(|| self.0.try_write()) {
            return guard;
        }
        self.0.write().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn try_read(&self) -> Option<RwLockReadGuard<'_, T>> {
        self.0.try_read().ok()
    }

    pub(crate) fn try_write(&self) -> Option<RwLockWriteGuard<'_, T>> {
        self.0.try_write().ok()
    }
}
