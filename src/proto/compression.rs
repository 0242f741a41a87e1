//! Compressed values. Only nodes create and read them: clients always see plain bytes.

use serde::{Deserialize, Serialize};

/// A value as one zstd frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CompressedValue<'a> {
    /// How to decompress the frame.
    pub compression: Compression,
    /// The frame, which is shorter than the plain value.
    #[serde(borrow, with = "serde_bytes")]
    pub frame: &'a [u8],
}

/// What is needed to decompress a value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Compression {
    /// The number of a replicated dictionary, from 0.
    pub dictionary: u8,
    /// The length of the plain value.
    pub plain_bytes: u32,
}

/// The longest value that is compressed. It bounds the time and memory of one decompression.
pub const PLAIN_BYTES_MAX: usize = 2 << 20;
/// The size limit of a dictionary.
pub const DICTIONARY_BYTES_MAX: usize = 112 << 10;
/// The most dictionaries that a cluster can have.
pub const DICTIONARIES_MAX: usize = 32;
