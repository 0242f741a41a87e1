//! The ordered set of keys attached to a lease.
//!
//! Most leases have exactly one key, which is stored directly, so that 100,000 leases for locks and
//! service registrations use little memory. A larger set is divided into chunks, and is cloned in
//! constant time. While a checkpoint or a read holds a clone, a write copies the list of chunks and
//! one chunk instead of all keys.

use std::collections::VecDeque;
use std::sync::Arc;

use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_bytes::{ByteBuf, Bytes};

type Key = Box<[u8]>;

/// Adjacent keys in ascending order; never empty.
type Chunk = Arc<VecDeque<Key>>;

/// The keys of one lease.
#[derive(Clone, Debug, Default)]
pub struct Keys(Repr);

#[derive(Clone, Debug, Default)]
enum Repr {
    #[default]
    None,
    One(Key),
    /// Two or more keys.
    Many(Arc<Chunks>),
}

#[derive(Clone, Debug, Default)]
struct Chunks {
    all: VecDeque<Chunk>,
    keys: usize,
}

impl Keys {
    pub fn len(&self) -> usize {
        match &self.0 {
            Repr::None => 0,
            Repr::One(_) => 1,
            Repr::Many(chunks) => chunks.keys,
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

    /// The smallest key that is not less than `key`.
    pub fn seek(&self, key: &[u8]) -> Option<&[u8]> {
        match &self.0 {
            Repr::None => None,
            Repr::One(one) => (**one >= *key).then_some(one),
            Repr::Many(chunks) => {
                let mut rest = chunks.all.range(chunks.position(key)..);
                let found = rest.find_map(|it| it.get(it.partition_point(|it| **it < *key)));
                found.map(|it| &**it)
            }
        }
    }

    /// Iterates over the keys greater than `key`, in ascending order.
    pub fn after<'a>(&'a self, key: &'a [u8]) -> impl Iterator<Item = &'a [u8]> {
        let (one, many) = match &self.0 {
            Repr::None => (None, None),
            Repr::One(one) => (Some(one), None),
            Repr::Many(chunks) => (None, Some(chunks.all.range(chunks.position(key)..))),
        };
        let many = many.into_iter().flatten().flat_map(|chunk| chunk.iter());
        one.into_iter().chain(many).map(|it| &**it).skip_while(move |it| *it <= key)
    }

    /// Adds a key, unless it is in the set.
    pub(crate) fn insert(&mut self, key: &[u8]) {
        self.insert_owned(key.into());
    }

    fn insert_owned(&mut self, key: Key) {
        self.0 = match std::mem::take(&mut self.0) {
            Repr::None => Repr::One(key),
            Repr::One(one) if one == key => Repr::One(one),
            Repr::One(one) => {
                let pair = if one < key { [one, key] } else { [key, one] };
                Repr::Many(Arc::new(Chunks { all: [Arc::new(pair.into())].into(), keys: 2 }))
            }
            Repr::Many(mut chunks) => {
                Arc::make_mut(&mut chunks).insert(key);
                Repr::Many(chunks)
            }
        };
    }

    /// Removes a key and returns whether it was in the set.
    pub(crate) fn remove(&mut self, key: &[u8]) -> bool {
        let location = match &self.0 {
            Repr::None => None,
            Repr::One(one) => (**one == *key).then_some((0, 0)),
            Repr::Many(chunks) => {
                let position = chunks.position(key);
                search(&chunks.all[position], key).ok().map(|offset| (position, offset))
            }
        };
        location.and_then(|(position, offset)| self.remove_at(position, offset)).is_some()
    }

    /// Removes the smallest key and returns it.
    pub(crate) fn pop_first(&mut self) -> Option<Key> {
        self.remove_at(0, 0)
    }

    fn remove_at(&mut self, position: usize, offset: usize) -> Option<Key> {
        match std::mem::take(&mut self.0) {
            Repr::None => None,
            Repr::One(one) => Some(one),
            Repr::Many(mut shared) => {
                let chunks = Arc::make_mut(&mut shared);
                let key = chunks.remove(position, offset);
                let is_single = chunks.keys == 1;
                self.0 =
                    if is_single { Repr::One(chunks.remove(0, 0)) } else { Repr::Many(shared) };
                Some(key)
            }
        }
    }
}

impl Chunks {
    /// The position of the chunk to which `key` belongs.
    fn position(&self, key: &[u8]) -> usize {
        self.all.partition_point(|chunk| *chunk[0] <= *key).saturating_sub(1)
    }

    fn insert(&mut self, key: Key) {
        let position = self.position(&key);
        let Err(offset) = search(&self.all[position], &key) else { return };
        let chunk = Arc::make_mut(&mut self.all[position]);
        chunk.insert(offset, key);
        self.keys += 1;

        if chunk.len() == CHUNK_KEYS_MAX {
            let upper = chunk.split_off(CHUNK_KEYS_MAX / 2);
            chunk.shrink_to_fit();
            self.all.insert(position + 1, Arc::new(upper));
        }
    }

    fn remove(&mut self, position: usize, offset: usize) -> Key {
        let chunk = Arc::make_mut(&mut self.all[position]);
        let key = chunk.remove(offset).expect("the offset is inside the chunk");
        self.keys -= 1;

        // The lease table's size assumes that at least half of each chunk is in use.
        if chunk.is_empty() {
            self.all.remove(position);
        } else if chunk.len() < chunk.capacity() / 2 {
            chunk.shrink_to(chunk.len() * 3 / 2);
        }
        key
    }
}

fn search(chunk: &Chunk, key: &[u8]) -> Result<usize, usize> {
    chunk.binary_search_by(|it| (**it).cmp(key))
}

impl PartialEq for Keys {
    fn eq(&self, other: &Keys) -> bool {
        self.iter().eq(other.iter())
    }
}

impl Eq for Keys {}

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
        let mut keys = Keys::default();
        for key in Vec::<ByteBuf>::deserialize(from)? {
            keys.insert_owned(key.into_vec().into());
        }
        Ok(keys)
    }
}

/// The size at which a chunk is split.
const CHUNK_KEYS_MAX: usize = if cfg!(test) { 4 } else { 256 };

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_write_to_a_clone_copies_one_chunk() {
        let mut keys = Keys::default();
        (0..100_u8).for_each(|number| keys.insert(&[number]));
        let clone = keys.clone();
        assert!(keys.remove(&[50]));

        let (Repr::Many(chunks), Repr::Many(_)) = (&keys.0, &clone.0) else { panic!("one key") };
        assert_eq!(chunks.all.iter().filter(|chunk| Arc::strong_count(chunk) == 1).count(), 1);
        assert_eq!((keys.len(), clone.iter().count()), (99, 100));
    }

    proptest! {
        #[test]
        fn the_keys_behave_as_an_ordered_set(
            steps in prop::collection::vec((0..5, 0..40_u8), 0..200),
        ) {
            let mut keys = Keys::default();
            let mut model = BTreeSet::<Key>::new();
            for (action, number) in steps {
                let key = &[number][..];
                match action {
                    0 => prop_assert_eq!(keys.pop_first(), model.pop_first()),
                    1 => prop_assert_eq!(keys.remove(key), model.remove(key)),
                    _ => {
                        keys.insert(key);
                        model.insert(key.into());
                    }
                }
                let all = || model.iter().map(|it| &**it);
                prop_assert_eq!(keys.len(), model.len());
                prop_assert_eq!(keys.seek(key), all().find(|it| *it >= key));
                prop_assert!(keys.after(key).eq(all().filter(|it| *it > key)));
            }

            let encoded = postcard::to_vec(&keys).unwrap();
            let list: Vec<_> = model.iter().map(|key| Bytes::new(key)).collect();
            prop_assert_eq!(&encoded, &postcard::to_vec(&list).unwrap());
            prop_assert_eq!(postcard::from_bytes::<Keys>(&encoded).unwrap(), keys);
        }
    }
}
