//! The ordered set of keys attached to a lease.
//!
//! Most leases have exactly one key, which is stored without a tree, so that 100,000 leases for
//! locks and service registrations use little memory.

use std::collections::BTreeSet;
use std::ops::Bound::{Excluded, Unbounded};

use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_bytes::{ByteBuf, Bytes};

type Key = Box<[u8]>;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Keys(Repr);

#[derive(Clone, Debug, Default, PartialEq, Eq)]
enum Repr {
    #[default]
    None,
    One(Key),
    /// Two or more keys.
    Many(BTreeSet<Key>),
}

impl Keys {
    pub fn len(&self) -> usize {
        match &self.0 {
            Repr::None => 0,
            Repr::One(_) => 1,
            Repr::Many(keys) => keys.len(),
        }
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Iterates over the keys in ascending order.
    pub fn iter(&self) -> impl Iterator<Item = &[u8]> {
        // Keys are never empty, so all of them sort after the empty string.
        self.after(&[])
    }

    /// Iterates over the keys greater than `key`, in ascending order.
    pub fn after<'a>(&'a self, key: &'a [u8]) -> impl Iterator<Item = &'a [u8]> {
        let (one, many) = match &self.0 {
            Repr::None => (None, None),
            Repr::One(one) => (Some(one).filter(|one| one[..] > *key), None),
            Repr::Many(keys) => (None, Some(keys.range::<[u8], _>((Excluded(key), Unbounded)))),
        };
        one.into_iter().chain(many.into_iter().flatten()).map(|key| &**key)
    }

    /// Adds a key, which must not be in the set yet.
    pub(crate) fn insert(&mut self, key: &[u8]) {
        self.0 = match std::mem::take(&mut self.0) {
            Repr::None => Repr::One(key.into()),
            Repr::One(one) => Repr::Many(BTreeSet::from([one, key.into()])),
            Repr::Many(mut keys) => {
                keys.insert(key.into());
                Repr::Many(keys)
            }
        };
    }

    /// Removes a key and returns whether it was in the set.
    pub(crate) fn remove(&mut self, key: &[u8]) -> bool {
        match &mut self.0 {
            Repr::One(one) if **one == *key => self.0 = Repr::None,
            Repr::None | Repr::One(_) => return false,
            Repr::Many(keys) => {
                let was_there = keys.remove(key);
                if keys.len() == 1 {
                    self.0 = keys.pop_first().map_or(Repr::None, Repr::One);
                }
                return was_there;
            }
        }
        true
    }
}

/// Serializes the keys as byte strings, because postcard would otherwise encode them byte by byte.
impl Serialize for Keys {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        let mut all = Vec::with_capacity(self.len());
        all.extend(self.iter().map(Bytes::new));
        all.serialize(to)
    }
}

impl<'de> Deserialize<'de> for Keys {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Keys, D::Error> {
        let keys = Vec::<ByteBuf>::deserialize(from)?.into_iter();
        let mut keys: BTreeSet<Key> = keys.map(|key| key.into_vec().into_boxed_slice()).collect();
        Ok(Keys(match keys.len() {
            0 | 1 => keys.pop_first().map_or(Repr::None, Repr::One),
            _ => Repr::Many(keys),
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_sets_stay_ordered_and_survive_serialization() {
        let mut keys = Keys::default();
        for (count, key) in ["c", "a", "b"].into_iter().enumerate() {
            assert_eq!(keys.len(), count);
            keys.insert(key.as_bytes());
            let bytes = postcard::to_allocvec(&keys).unwrap();
            assert_eq!(postcard::from_bytes::<Keys>(&bytes).unwrap(), keys);
        }
        assert!(keys.iter().eq([b"a", b"b", b"c"]) && keys.after(b"a").eq([b"b", b"c"]));
        assert!(!keys.remove(b"d") && keys.remove(b"a") && keys.remove(b"c"));
        assert!(keys.iter().eq([b"b"]) && keys.after(b"b").next().is_none());
        assert_eq!(keys, {
            let mut one = Keys::default();
            one.insert(b"b");
            one
        });
        assert!(!keys.remove(b"a") && keys.remove(b"b") && keys.is_empty());
    }
}
