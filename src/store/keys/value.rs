//! The handle through which readers access a value, wherever it is stored, and whether or not it is
//! compressed.

use std::fmt;
use std::ops::Range;
use std::sync::Arc;

use super::dictionaries::Dictionaries;
use super::extents::{Extent, ValueBytes};
use crate::proto::compression::{CompressedValue, Compression};
use crate::store::Unreadable;

/// A value in the store. Its length is known without reading it.
#[derive(Clone, Copy)]
pub struct Value<'a> {
    pub(super) stored: Stored<'a>,
    pub(super) compressed: Option<(Compression, &'a Dictionaries)>,
}

#[derive(Clone, Copy)]
pub(super) enum Stored<'a> {
    Bytes(&'a [u8]),
    InExtent { extent: &'a Arc<Extent>, offset: u32, len: u32 },
}

/// Whether a series of reads may be slow.
#[derive(Clone, Copy)]
pub(crate) enum ReadMode {
    Blocking,
    /// A read fails if it would wait for the disk, or exceed the budget for [`Value::read_bytes`].
    NonBlocking {
        budget_bytes: usize,
    },
}

impl ReadMode {
    /// The most that one request may copy from files or decompress on the event loop's thread.
    pub(crate) const INLINE_BYTES: usize = 256 << 10;
    pub(crate) const INLINE: ReadMode = ReadMode::NonBlocking { budget_bytes: Self::INLINE_BYTES };

    pub(crate) fn read<'a>(&mut self, value: Value<'a>) -> Result<ValueBytes<'a>, Unreadable> {
        let ReadMode::NonBlocking { budget_bytes } = self else { return value.read() };
        *budget_bytes = budget_bytes.checked_sub(value.read_bytes()).ok_or(Unreadable)?;
        value.read_cached().ok_or(Unreadable)
    }
}

impl Default for Value<'_> {
    fn default() -> Self {
        Value::plain(&[])
    }
}

impl<'a> Value<'a> {
    #[inline]
    pub const fn plain(bytes: &'a [u8]) -> Value<'a> {
        Value { stored: Stored::Bytes(bytes), compressed: None }
    }

    /// The length of the plain value.
    #[inline]
    pub fn len(&self) -> usize {
        self.compression().map_or(self.stored_len(), |it| it.plain_bytes as usize)
    }

    #[inline]
    pub fn is_empty(&self) -> bool {
        self.stored_len() == 0
    }

    pub fn is_compressed(&self) -> bool {
        self.compressed.is_some()
    }

    pub fn is_in_file(&self) -> bool {
        self.file_range().is_some()
    }

    /// The memory that [`Value::read`] allocates.
    pub fn read_bytes(&self) -> usize {
        if self.compressed.is_some() || self.is_in_file() { self.len() } else { 0 }
    }

    /// The plain value. This may wait for the disk; see [`ReadAhead`](crate::store::ReadAhead).
    ///
    /// # Errors
    /// If the value's file is corrupt or cannot be read.
    ///
    /// # Panics
    /// If the value cannot be decompressed. Only nodes compress, and every file and connection has
    /// checksums, so that indicates a bug or faulty memory.
    #[inline]
    pub fn read(&self) -> Result<ValueBytes<'a>, Unreadable> {
        let stored = match self.stored {
            Stored::Bytes(bytes) => ValueBytes::of(bytes),
            Stored::InExtent { extent, offset, len } => extent.read_values(range(offset, len))?,
        };
        Ok(self.decompress(stored))
    }

    /// The plain value, unless reading it would wait for the disk or fail.
    #[inline]
    pub fn read_cached(&self) -> Option<ValueBytes<'a>> {
        let Stored::InExtent { extent, offset, len } = self.stored else { return self.read().ok() };
        extent.try_read_values(range(offset, len)).map(|stored| self.decompress(stored))
    }

    /// The value's bytes in this range.
    ///
    /// # Panics
    /// If the value is compressed, or the range exceeds it.
    pub fn slice(&self, range: Range<usize>) -> Value<'a> {
        assert!(!self.is_compressed() && range.end <= self.len(), "no slice at {range:?}");
        let stored = match self.stored {
            Stored::Bytes(bytes) => Stored::Bytes(&bytes[range]),
            Stored::InExtent { extent, offset, .. } => {
                let offset = offset + range.start as u32;
                Stored::InExtent { extent, offset, len: range.len() as u32 }
            }
        };
        Value { stored, compressed: None }
    }

    /// A copy of the plain value, for tests and benchmarks.
    ///
    /// # Panics
    /// If [`Value::read`] fails.
    pub fn to_vec(self) -> Vec<u8> {
        self.read().expect("the value is readable").into_cow().into_owned()
    }

    #[inline]
    pub(super) fn decompress(&self, stored: ValueBytes<'a>) -> ValueBytes<'a> {
        let Some((compression, dictionaries)) = self.compressed else { return stored };
        let plain = dictionaries.decompress(CompressedValue { compression, frame: &stored });
        ValueBytes::of(plain.expect("a stored value can be decompressed"))
    }

    /// A handle that reads the stored bytes, without decompressing them.
    pub(in crate::store) fn as_stored(&self) -> Value<'a> {
        Value { compressed: None, ..*self }
    }

    /// The value as it is stored, which may be compressed. This bypasses the read cache.
    #[inline]
    pub(in crate::store) fn stored(&self) -> Result<ValueBytes<'a>, Unreadable> {
        match self.stored {
            Stored::Bytes(bytes) => Ok(ValueBytes::of(bytes)),
            Stored::InExtent { extent, offset, len } => extent.read(range(offset, len)),
        }
    }

    #[inline]
    pub(in crate::store) fn stored_len(&self) -> usize {
        match self.stored {
            Stored::Bytes(bytes) => bytes.len(),
            Stored::InExtent { len, .. } => len as usize,
        }
    }

    /// Whether the value is unreadable in an extent that is known to be corrupt.
    pub(in crate::store) fn is_lost(&self) -> bool {
        matches!(self.stored, Stored::InExtent { extent, .. } if extent.is_corrupt())
            && self.stored().is_err()
    }

    /// The value's extent and its range there, if the extent has been evicted.
    pub(in crate::store) fn file_range(&self) -> Option<(&'a Arc<Extent>, Range<usize>)> {
        self.extent_range().filter(|(extent, _)| extent.is_evicted())
    }

    #[inline]
    pub(super) fn extent_range(&self) -> Option<(&'a Arc<Extent>, Range<usize>)> {
        let Stored::InExtent { extent, offset, len } = self.stored else { return None };
        Some((extent, range(offset, len)))
    }

    #[inline]
    pub(in crate::store) fn compression(&self) -> Option<Compression> {
        self.compressed.map(|(compression, _)| compression)
    }
}

#[inline]
fn range(offset: u32, len: u32) -> Range<usize> {
    offset as usize..offset as usize + len as usize
}

/// An unreadable value equals nothing.
impl<T: AsRef<[u8]>> PartialEq<T> for Value<'_> {
    fn eq(&self, plain: &T) -> bool {
        self.len() == plain.as_ref().len() && self.read().is_ok_and(|own| *own == *plain.as_ref())
    }
}

impl PartialEq for Value<'_> {
    fn eq(&self, other: &Value<'_>) -> bool {
        other.read().is_ok_and(|other| self.eq(&&*other))
    }
}

impl Eq for Value<'_> {}

impl fmt::Debug for Value<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.read().as_deref().fmt(f)
    }
}
