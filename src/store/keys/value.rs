//! The handle through which readers access a value, whether or not it is compressed.

use std::borrow::Cow;
use std::fmt;

use super::dictionaries::Dictionaries;
use crate::proto::compression::{CompressedValue, Compression};

/// A value in the store. Only [`Value::read`] decompresses it.
#[derive(Clone, Copy, Default)]
pub struct Value<'a> {
    pub(super) stored: &'a [u8],
    pub(super) compressed: Option<(Compression, &'a Dictionaries)>,
}

impl<'a> Value<'a> {
    #[inline]
    pub const fn plain(bytes: &'a [u8]) -> Value<'a> {
        Value { stored: bytes, compressed: None }
    }

    /// The length of the plain value.
    #[inline]
    pub fn len(&self) -> usize {
        self.compression().map_or(self.stored.len(), |it| it.plain_bytes as usize)
    }

    #[inline]
    pub fn is_empty(&self) -> bool {
        self.stored.is_empty()
    }

    /// The memory that [`Value::read`] allocates.
    pub fn read_bytes(&self) -> usize {
        self.compression().map_or(0, |it| it.plain_bytes as usize)
    }

    /// The plain value.
    ///
    /// # Panics
    /// If the value cannot be decompressed. Only nodes compress, and every file and connection has
    /// checksums, so that indicates a bug or faulty memory.
    #[inline]
    pub fn read(&self) -> Cow<'a, [u8]> {
        let Some((compression, dictionaries)) = self.compressed else { return self.stored.into() };
        let plain = dictionaries.decompress(CompressedValue { compression, frame: self.stored });
        plain.expect("a stored value can be decompressed").into()
    }

    /// A copy of the plain value.
    pub fn to_vec(self) -> Vec<u8> {
        self.read().into_owned()
    }

    pub(in crate::store) fn stored(&self) -> &'a [u8] {
        self.stored
    }

    #[inline]
    pub(in crate::store) fn compression(&self) -> Option<Compression> {
        self.compressed.map(|(compression, _)| compression)
    }
}

impl<T: AsRef<[u8]>> PartialEq<T> for Value<'_> {
    fn eq(&self, plain: &T) -> bool {
        self.len() == plain.as_ref().len() && *self.read() == *plain.as_ref()
    }
}

impl PartialEq for Value<'_> {
    fn eq(&self, other: &Value<'_>) -> bool {
        *self == other.read()
    }
}

impl Eq for Value<'_> {}

impl fmt::Debug for Value<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.read().fmt(f)
    }
}
