//! The keys that exist in the caller's copy of a watched range.
//!
//! After a compaction, the cluster no longer knows which keys were deleted. A watch finds them by
//! comparing these keys with the ones that are left.

use std::collections::BTreeSet;

use bytes::Bytes;

use crate::client::data::rows::{Change, Row};

/// The log target, which differs from the module path so that existing log filters still match.
const LOG_TARGET: &str = "quicraft::client::requests::watch::state";
/// The memory overhead of one key, in addition to its bytes.
const KEY_BYTES: usize = 48;
/// The memory limit for all keys.
pub(super) const BYTES_MAX: usize = 128 << 20;
/// This many keys exceed the memory limit, however short they are.
pub(super) const TOO_MANY_KEYS: u64 = (BYTES_MAX / KEY_BYTES + 1) as u64;

#[derive(Debug, Default)]
pub(super) struct KnownKeys {
    keys: BTreeSet<Box<[u8]>>,
    bytes: usize,
}

impl KnownKeys {
    /// Returns `None` if the keys exceed the memory limit.
    pub(super) fn of<'k>(keys: impl IntoIterator<Item = &'k [u8]>) -> Option<KnownKeys> {
        let mut known = KnownKeys::default();
        for key in keys {
            known.insert(key)?;
        }
        Some(known)
    }

    /// Applies a change. Returns `None` if the keys exceed the memory limit.
    pub(super) fn after(mut self, change: &Change) -> Option<KnownKeys> {
        if change.now.is_some() {
            self.insert(&change.key)?;
        } else if self.keys.remove(&change.key[..]) {
            self.bytes -= change.key.len() + KEY_BYTES;
        }
        Some(self)
    }

    /// The keys that are not among these rows, which must be in key order.
    pub(super) fn missing_from(self, rows: &[Row]) -> impl Iterator<Item = Bytes> {
        let is_missing = |key: &[u8]| rows.binary_search_by(|row| row.key[..].cmp(key)).is_err();
        self.keys.into_iter().filter(move |key| is_missing(key)).map(Bytes::from)
    }

    fn insert(&mut self, key: &[u8]) -> Option<()> {
        if !self.keys.contains(key) {
            self.keys.insert(key.into());
            self.bytes += key.len() + KEY_BYTES;
        }
        if self.bytes > BYTES_MAX {
            tracing::warn!(
                target: LOG_TARGET,
                "the watch has too many keys to track: it will fail if it falls behind a compaction"
            );
            return None;
        }
        Some(())
    }
}
