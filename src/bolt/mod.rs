//! A reader and a streaming writer for the database files of bbolt, etcd's storage engine.
//!
//! A [`Writer`] takes buckets and their rows in key order and writes each page once, buffering only
//! one page per tree level. A [`Database`] reads the rows of a bucket in key order, buffering only
//! the path to the current row. For malformed input it returns an error with the file offset.
//!
//! Modifying a file, nested buckets and files from big-endian machines are not supported.
//!
//! A file is a sequence of pages, 4096 bytes each unless the meta page specifies another size. A
//! page with a large row extends over several consecutive pages. Integers are little-endian:
//!
//! | offset | size | meaning |
//! |---|---|---|
//! | 0 | 8 | page ID, which is the page's index in the file |
//! | 8 | 2 | kind: 1 branch, 2 leaf, 4 meta, 16 free list |
//! | 10 | 2 | number of entries |
//! | 12 | 4 | number of overflow pages |
//! | 16 | | entries |
//!
//! Pages 0 and 1 are meta pages. The one with the higher transaction ID is current:
//!
//! | offset | size | meaning |
//! |---|---|---|
//! | 16 | 4 | magic, `0xed0cdaed` |
//! | 20 | 4 | format version, 2 |
//! | 24 | 4 | page size |
//! | 28 | 4 | flags, 0 |
//! | 32 | 8 | root page of the root bucket |
//! | 40 | 8 | its sequence number, 0 |
//! | 48 | 8 | page of the free list, or all ones for none |
//! | 56 | 8 | number of pages |
//! | 64 | 8 | transaction ID |
//! | 72 | 8 | 64-bit FNV-1a of the preceding 56 bytes |
//!
//! A branch entry holds a child page and the first key in that child. The keys follow the last
//! entry:
//!
//! | offset | size | meaning |
//! |---|---|---|
//! | 0 | 4 | distance from this entry to its key |
//! | 4 | 4 | key length |
//! | 8 | 8 | page |
//!
//! A leaf entry describes a row. The keys and values follow the last entry, each value right after
//! its key:
//!
//! | offset | size | meaning |
//! |---|---|---|
//! | 0 | 4 | 1 for a bucket, 0 for a plain value |
//! | 4 | 4 | distance from this entry to its key |
//! | 8 | 4 | key length |
//! | 12 | 4 | value length |
//!
//! A bucket's value holds its root page (8 bytes) and its sequence number (8 bytes). If the root
//! page is 0, the bucket is inline: its only page follows in the value.
//!
//! The free list holds the IDs of unused pages, 8 bytes each.

mod database;
mod format;
#[cfg(test)]
mod tests;
mod tree;
mod writer;

pub use database::{Database, Row};
pub use format::is_database;
pub use writer::{Layout, Writer};

use std::io;

/// Why a bbolt file cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The file is corrupt or not a bbolt database.
    #[error("corrupt at offset {offset}: {reason}")]
    Corrupt { offset: u64, reason: &'static str },
    #[error(transparent)]
    Io(#[from] io::Error),
}

impl Error {
    /// A corruption error at file offset `offset`.
    fn at(offset: u64, reason: &'static str) -> Error {
        Error::Corrupt { offset, reason }
    }
}
