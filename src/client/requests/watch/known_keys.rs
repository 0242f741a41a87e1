//! The keys that exist in the caller's copy of a watched range.
//!
//! After a compaction, the cluster no longer knows which keys were deleted. A watch finds them by
//! comparing these keys with the ones that are left. That needs only a pass in key order, so the
//! keys are packed into one buffer, into which later changes are merged in batches.

use std::collections::BTreeMap;
use std::iter;

use bytes::Bytes;

use crate::client::data::rows::Change;

/// The limit on the total length of the keys.
const BYTES_MAX: usize = 128 << 20;
/// The memory overhead of a changed key, in addition to its bytes.
const CHANGE_BYTES: usize = 48;
/// The changes are merged once they take this much memory, and 25% of the keys' total length.
const MERGE_BYTES_MIN: usize = 64 << 10;

#[derive(Debug, Default)]
pub(super) struct KnownKeys {
    packed: PackedKeys,
    /// The keys that have changed since the last merge, and whether each exists now.
    changed: BTreeMap<Box<[u8]>, bool>,
    changed_bytes: usize,
}

impl From<PackedKeys> for KnownKeys {
    fn from(packed: PackedKeys) -> KnownKeys {
        KnownKeys { packed, ..KnownKeys::default() }
    }
}

impl KnownKeys {
    /// Returns `None` if the keys exceed the memory limit.
    pub(super) fn within_limit(packed: PackedKeys) -> Option<KnownKeys> {
        if packed.exceeds_limit() {
            tracing::warn!(
                "the watch has too many keys to track: it will fail if it falls behind a compaction"
            );
            return None;
        }
        Some(packed.into())
    }

    /// Applies a change. Returns `None` if the keys exceed the memory limit.
    pub(super) fn after(mut self, change: &Change) -> Option<KnownKeys> {
        if self.changed.insert(change.key[..].into(), change.now.is_some()).is_none() {
            self.changed_bytes += change.key.len() + CHANGE_BYTES;
        }
        if self.changed_bytes < MERGE_BYTES_MIN.max(self.packed.key_bytes / 4) {
            return Some(self);
        }
        KnownKeys::within_limit(self.merge())
    }

    /// The keys that are not among `listed`, in key order.
    pub(super) fn missing_from(self, listed: &PackedKeys) -> Vec<Bytes> {
        let mut listed = listed.iter().peekable();
        let is_missing = |key: &Vec<u8>| {
            while listed.next_if(|listed| listed < key).is_some() {}
            listed.peek() != Some(key)
        };
        self.merge().iter().filter(is_missing).map(Bytes::from).collect()
    }

    fn merge(self) -> PackedKeys {
        let mut merged = PackedKeys::default();
        let mut old = self.packed.iter().peekable();
        for (key, exists) in self.changed {
            while let Some(earlier) = old.next_if(|old| old[..] < key[..]) {
                merged.push(&earlier);
            }
            old.next_if(|old| old[..] == key[..]);
            if exists {
                merged.push(&key);
            }
        }
        old.for_each(|later| merged.push(&later));
        merged
    }
}

/// Keys in ascending order. Each is stored as the length of the prefix that it shares with its
/// predecessor, the length of the rest, and the rest. Lengths are LEB128 numbers.
#[derive(Debug, Default)]
pub(super) struct PackedKeys {
    encoded: Vec<u8>,
    last: Vec<u8>,
    /// The total length of the keys.
    key_bytes: usize,
}

impl PackedKeys {
    /// Appends a key that is greater than all others.
    pub(super) fn push(&mut self, key: &[u8]) {
        let shared = iter::zip(&self.last, key).take_while(|(last, new)| last == new).count();
        let rest = &key[shared..];
        push_length(&mut self.encoded, shared);
        push_length(&mut self.encoded, rest.len());
        self.encoded.extend_from_slice(rest);

        self.last.truncate(shared);
        self.last.extend_from_slice(rest);
        self.key_bytes += key.len();
    }

    pub(super) fn exceeds_limit(&self) -> bool {
        self.key_bytes > BYTES_MAX
    }

    fn iter(&self) -> impl Iterator<Item = Vec<u8>> {
        let mut encoded = &self.encoded[..];
        let mut key = Vec::new();
        iter::from_fn(move || {
            key.truncate(take_length(&mut encoded)?);
            let rest = take_length(&mut encoded)?;
            key.extend_from_slice(encoded.split_off(..rest)?);
            Some(key.clone())
        })
    }
}

fn push_length(encoded: &mut Vec<u8>, mut length: usize) {
    while length >= 0x80 {
        encoded.push(length as u8 | 0x80);
        length >>= 7;
    }
    encoded.push(length as u8);
}

fn take_length(encoded: &mut &[u8]) -> Option<usize> {
    let last = encoded.iter().position(|byte| *byte < 0x80)?;
    let digits = encoded.split_off(..=last)?.iter().rev();
    Some(digits.fold(0, |length, byte| length << 7 | usize::from(byte & 0x7f)))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::client::{LeaseId, Row};

    fn change(key: &[u8], exists: bool) -> Change {
        let key = Bytes::copy_from_slice(key);
        let now = exists.then(|| Row {
            key: key.clone(),
            value: Bytes::new(),
            revision: 2,
            create_revision: 2,
            version: 1,
            lease: LeaseId::NONE,
        });
        Change { key, revision: 2, now, before: None, stamp: None }
    }

    #[test]
    fn the_keys_equal_a_set_across_merges() {
        let mut known = KnownKeys::default();
        let mut expected = BTreeSet::new();
        for number in 0..20_000_u64 {
            let bits = number.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32;
            let id = bits % 3000;
            let key = format!("{}{id}", "k".repeat(id as usize % 300)).into_bytes();
            let exists = bits >> 20 & 3 != 0;
            known = known.after(&change(&key, exists)).unwrap();
            if exists {
                expected.insert(key);
            } else {
                expected.remove(&key);
            }
        }
        assert!(known.packed.key_bytes > 0 && !known.changed.is_empty());

        let mut listed = PackedKeys::default();
        expected.iter().step_by(2).for_each(|key| listed.push(key));
        let missing = Vec::from_iter(expected.into_iter().skip(1).step_by(2));
        assert_eq!(known.missing_from(&listed), missing);
    }

    #[test]
    fn a_shared_prefix_is_stored_once() {
        let mut packed = PackedKeys::default();
        (0..10_000).for_each(|id| packed.push(format!("services/billing/hosts/{id:011}").as_ref()));
        assert!(packed.encoded.len() < packed.key_bytes / 8, "{}", packed.encoded.len());
    }

    #[test]
    fn too_many_keys_are_not_tracked() {
        let mut known = Some(KnownKeys::default());
        for first in 0..5 {
            let key = vec![first; BYTES_MAX / 4];
            known = known.expect("the limit is not exceeded yet").after(&change(&key, true));
        }
        assert!(known.is_none());
    }
}
