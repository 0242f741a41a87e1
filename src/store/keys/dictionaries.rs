//! The replicated zstd dictionaries, with which values are decompressed.
//!
//! # Invariants
//!
//! - A node compresses with a dictionary that it has applied, so the entry that adds a dictionary
//!   precedes every entry that uses it, whichever node is the leader.
//! - Since feature level 12, a write is applied only if it uses the newest dictionary. An older one
//!   therefore gains no values, and each node drops it on its own once no shard uses it.
//! - A dictionary is dropped from snapshots, in which it keeps its number but has no content. A
//!   table in memory only grows, so the readers of a replaced shard are unaffected.

use std::cell::RefCell;
use std::sync::{Arc, OnceLock};

use serde::{Deserialize, Serialize};
use serde_bytes::Bytes;
use zstd::zstd_safe::{DCtx, DDict};

use crate::proto;
use crate::proto::compression::{
    CompressedValue, Compression, DICTIONARIES_MAX, DICTIONARY_BYTES_MAX, PLAIN_BYTES_MAX,
};

/// A table of dictionaries that any thread can read while one thread adds to it.
#[derive(Clone, Default)]
pub struct Dictionaries {
    slots: [OnceLock<Arc<Dictionary>>; DICTIONARIES_MAX],
}

struct Dictionary {
    content: Box<[u8]>,
    /// Prepared on first use, because no value may need an old dictionary any longer.
    decoder: OnceLock<Option<DDict<'static>>>,
}

/// A set of dictionary numbers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DictionarySet(u32);

const _: () = assert!(DICTIONARIES_MAX <= u32::BITS as usize);

impl DictionarySet {
    pub(crate) const ALL: DictionarySet = DictionarySet(u32::MAX);

    pub fn contains(self, number: u8) -> bool {
        self.0 >> number & 1 == 1
    }

    /// Adds the dictionary of a value, if it has one.
    #[inline]
    pub(crate) fn record(&mut self, compression: Option<Compression>) {
        if let Some(Compression { dictionary, .. }) = compression {
            self.0 |= 1 << dictionary;
        }
    }

    pub(crate) fn remove(&mut self, number: u8) {
        self.0 &= !(1 << number);
    }

    pub(crate) fn union(self, other: DictionarySet) -> DictionarySet {
        DictionarySet(self.0 | other.0)
    }
}

impl Dictionaries {
    /// A copy in which only the `used` dictionaries and the newest one have content.
    pub(crate) fn without_unused(&self, used: DictionarySet) -> Dictionaries {
        self.replace_unused(used, |_| Box::default())
    }

    /// Like [`Dictionaries::without_unused`], but the content becomes zeros of the same length.
    pub(crate) fn with_unused_erased(&self, used: DictionarySet) -> Dictionaries {
        self.replace_unused(used, |len| vec![0; len].into())
    }

    fn replace_unused(&self, used: DictionarySet, new: fn(usize) -> Box<[u8]>) -> Dictionaries {
        let mut copy = self.clone();
        for (number, old) in (0..self.next_number().saturating_sub(1)).zip(self.contents()) {
            if !used.contains(number) {
                let unused = Dictionary { content: new(old.len()), decoder: OnceLock::new() };
                copy.slots[usize::from(number)] = Arc::new(unused).into();
            }
        }
        copy
    }

    /// Whether a newer dictionary has been added after this one.
    pub fn is_replaced(&self, number: u8) -> bool {
        self.get(number.saturating_add(1)).is_some()
    }

    /// The number that the next dictionary gets.
    pub fn next_number(&self) -> u8 {
        self.contents().count() as u8
    }

    /// The number and content of the newest dictionary.
    pub fn newest(&self) -> Option<(u8, &[u8])> {
        (0..).zip(self.contents()).last()
    }

    /// Adds a dictionary, unless `number` is not the next one or a limit is exceeded.
    pub fn add(&self, number: u8, content: &[u8]) -> bool {
        let new = || Arc::new(Dictionary { content: content.into(), decoder: OnceLock::new() });
        number == self.next_number()
            && content.len() <= DICTIONARY_BYTES_MAX
            && self.slots.get(usize::from(number)).is_some_and(|slot| slot.set(new()).is_ok())
    }

    /// Whether the value's dictionary exists, and its lengths are within the limits.
    pub(crate) fn accepts(&self, value: CompressedValue<'_>) -> bool {
        let plain_bytes = value.compression.plain_bytes as usize;
        self.get(value.compression.dictionary).is_some()
            && plain_bytes <= PLAIN_BYTES_MAX
            && (1..plain_bytes).contains(&value.frame.len())
    }

    /// The plain value; `None` unless the frame decompresses to exactly the recorded length. No
    /// more than that is allocated.
    pub fn decompress(&self, value: CompressedValue<'_>) -> Option<Vec<u8>> {
        thread_local!(static CONTEXT: RefCell<DCtx<'static>> = RefCell::default());
        let dictionary = self.get(value.compression.dictionary).filter(|_| self.accepts(value))?;
        let decoder = dictionary.decoder.get_or_init(|| DDict::try_create(&dictionary.content));
        let decoder = decoder.as_ref()?;
        let plain_bytes = value.compression.plain_bytes as usize;
        let mut plain = Vec::with_capacity(plain_bytes);
        let written = CONTEXT
            .with_borrow_mut(|it| it.decompress_using_ddict(&mut plain, value.frame, decoder));
        (written == Ok(plain_bytes)).then_some(plain)
    }

    /// Adds the dictionaries of `newer`, a later state of this table.
    pub(crate) fn update(&self, newer: &Dictionaries) {
        for (slot, dictionary) in self.slots.iter().zip(newer.iter()) {
            slot.get_or_init(|| Arc::clone(dictionary));
        }
    }

    /// An upper bound on the memory of the dictionaries and their decoders.
    pub(crate) fn bytes(&self) -> u64 {
        self.contents().map(|content| 2 * content.len() as u64 + DECODER_BYTES).sum()
    }

    /// Encodes the snapshot section; `None` if there is no dictionary.
    pub(crate) fn encode(&self) -> Option<Vec<u8>> {
        let contents: Vec<&Bytes> = self.contents().map(Bytes::new).collect();
        let mut section = Vec::new();
        proto::encode(&contents, &mut section);
        (!contents.is_empty()).then_some(section)
    }

    pub(crate) fn decode(section: &[u8]) -> Option<Dictionaries> {
        let contents: Vec<&Bytes> = proto::decode(section, "dictionaries").ok()?;
        let all = Dictionaries::default();
        (0..).zip(contents).all(|(number, content)| all.add(number, content)).then_some(all)
    }

    fn get(&self, number: u8) -> Option<&Arc<Dictionary>> {
        self.slots.get(usize::from(number))?.get()
    }

    fn iter(&self) -> impl Iterator<Item = &Arc<Dictionary>> {
        self.slots.iter().map_while(OnceLock::get)
    }

    fn contents(&self) -> impl Iterator<Item = &[u8]> {
        self.iter().map(|dictionary| &*dictionary.content)
    }
}

/// The size of a decoder's tables.
const DECODER_BYTES: u64 = 32 << 10;
