//! File names and headers of WAL segments.
//!
//! `{seq:016x}.wal` starts with a 4 KiB block that holds two copies of the header, at offsets 0 and
//! 2048:
//!
//! | offset | size | meaning |
//! |---|---|---|
//! | 0 | 8 | magic `QCWALSEG` |
//! | 8 | 2 | version, 2 |
//! | 10 | 2 | zero |
//! | 12 | 4 | `body_crc` of the record before this segment, 0 for the first |
//! | 16 | 16 | cluster |
//! | 32 | 8 | node |
//! | 40 | 8 | incarnation: number of times the WAL was opened |
//! | 48 | 8 | seq, as in the name |
//! | 56 | 8 | ordinal of the first record |
//! | 64 | 8 | salt, random |
//! | 72 | 8 | length of the file |
//! | 80 | 8 | ordinal of its last record when it was given its final name |
//! | 88 | 8 | data directory ID |
//! | 96 | 1948 | zero |
//! | 2044 | 4 | CRC-32 of the preceding 2044 bytes |

use std::path::{Path, PathBuf};

use super::Identity;
use super::format::{BLOCK_BYTES, crc, u32_at, u64_at};
use crate::raft::{DataId, Index, NodeId};

/// The size of a segment's header block, and so the offset of its first record.
pub(super) const SEGMENT_HEADER_BYTES: usize = 4096;
/// The maximum size of a segment's preamble: its `Hard`, `SnapMark` and `Position` records.
pub(super) const PREAMBLE_BYTES: usize = 4 * BLOCK_BYTES;

const MAGIC: &[u8; 8] = b"QCWALSEG";
const VERSION: u16 = 2;
/// The previous format version, which lacks each entry's client principal and the directory ID.
pub(super) const OLDER_VERSION: u16 = 1;
const COPY_BYTES: usize = 2048;
const CRC_OFFSET: usize = COPY_BYTES - 4;

/// A segment's sequence number and the highest entry index it contains.
#[derive(Clone, Copy, Debug)]
pub(super) struct SegmentInfo {
    pub(super) seq: u32,
    pub(super) index_max: Index,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct SegmentHeader {
    pub(super) prev_crc: u32,
    pub(super) identity: Identity,
    pub(super) incarnation: u64,
    pub(super) seq: u32,
    pub(super) first_ordinal: u64,
    pub(super) salt: u64,
    pub(super) bytes: u64,
    /// The number of the last durable WAL record when the segment file was given its final name.
    pub(super) initial_ordinal: u64,
}

/// The result of decoding the first 4 KiB of a segment file.
pub(super) enum DecodedHeader {
    Good(SegmentHeader),
    /// The header is missing, or both copies are corrupt.
    Bad,
    /// A header in the previous format version, which can be read but not appended to.
    Older(SegmentHeader),
    /// A valid header of an unknown version.
    Version(u16),
}

impl SegmentHeader {
    /// Encodes the header block, which contains both copies.
    pub(super) fn encode(&self) -> Vec<u8> {
        let mut copy = vec![0; COPY_BYTES];
        copy[0..8].copy_from_slice(MAGIC);
        copy[8..10].copy_from_slice(&VERSION.to_le_bytes());
        copy[12..16].copy_from_slice(&self.prev_crc.to_le_bytes());
        copy[16..32].copy_from_slice(&self.identity.cluster);
        copy[32..40].copy_from_slice(&self.identity.node.0.to_le_bytes());
        copy[40..48].copy_from_slice(&self.incarnation.to_le_bytes());
        copy[48..56].copy_from_slice(&u64::from(self.seq).to_le_bytes());
        copy[56..64].copy_from_slice(&self.first_ordinal.to_le_bytes());
        copy[64..72].copy_from_slice(&self.salt.to_le_bytes());
        copy[72..80].copy_from_slice(&self.bytes.to_le_bytes());
        copy[80..88].copy_from_slice(&self.initial_ordinal.to_le_bytes());
        copy[88..96].copy_from_slice(&self.identity.data.0.to_le_bytes());
        let sum = crc(0, &[&copy[..CRC_OFFSET]]);
        copy[CRC_OFFSET..].copy_from_slice(&sum.to_le_bytes());
        copy.repeat(SEGMENT_HEADER_BYTES / COPY_BYTES)
    }

    /// Decodes the first 4 KiB of a file. One valid copy is enough.
    pub(super) fn decode(block: &[u8]) -> DecodedHeader {
        let is_valid = |copy: &&[u8; COPY_BYTES]| {
            copy[0..8] == *MAGIC && crc(0, &[&copy[..CRC_OFFSET]]) == u32_at(*copy, CRC_OFFSET)
        };
        let Some(copy) = block.as_chunks().0.iter().find(is_valid) else {
            return DecodedHeader::Bad;
        };
        let version = u16::from_le_bytes([copy[8], copy[9]]);
        if version != VERSION && version != OLDER_VERSION {
            return DecodedHeader::Version(version);
        }
        let mut cluster = [0; 16];
        cluster.copy_from_slice(&copy[16..32]);
        let Ok(seq) = u32::try_from(u64_at(copy, 48)) else { return DecodedHeader::Bad };
        let header = SegmentHeader {
            prev_crc: u32_at(copy, 12),
            identity: Identity {
                cluster,
                node: NodeId(u64_at(copy, 32)),
                data: DataId(u64_at(copy, 88)),
            },
            incarnation: u64_at(copy, 40),
            seq,
            first_ordinal: u64_at(copy, 56),
            salt: u64_at(copy, 64),
            bytes: u64_at(copy, 72),
            initial_ordinal: u64_at(copy, 80),
        };
        let is_possible = header.bytes > SEGMENT_HEADER_BYTES as u64 && header.first_ordinal > 0;
        match is_possible {
            true if version == OLDER_VERSION => DecodedHeader::Older(header),
            true => DecodedHeader::Good(header),
            false => DecodedHeader::Bad,
        }
    }
}

/// File suffix of a segment.
pub(super) const SEGMENT: &str = ".wal";
/// File suffix of a segment that is being preallocated.
pub(super) const TEMPORARY: &str = ".tmp";
/// File suffix of a repaired segment before the switch to the repaired WAL.
pub(super) const REPAIR_SUFFIX: &str = ".mend";
/// File suffix of a file that was named like a segment but does not belong to this WAL.
pub(super) const STRAY: &str = ".stray";
/// File suffix of a corrupt segment that is kept for inspection.
pub(super) const CORRUPT_SUFFIX: &str = ".damaged";
/// File suffix of the saved copy of a segment's torn tail.
pub(super) const TORN: &str = ".torn";

pub(super) fn segment_path(dir: &Path, seq: u32) -> PathBuf {
    path(dir, seq, SEGMENT)
}

/// The path of the file with this sequence number and suffix.
pub(super) fn path(dir: &Path, seq: u32, suffix: &str) -> PathBuf {
    dir.join(format!("{seq:016x}{suffix}"))
}

/// Whether a file is named like a segment. An interrupted repair may have left only repaired ones.
pub(crate) fn is_segment(name: &str) -> bool {
    [SEGMENT, REPAIR_SUFFIX].iter().any(|suffix| name.ends_with(suffix))
}

/// Parses the sequence number from a segment's file name.
pub(super) fn parse_name(name: &str) -> Option<u32> {
    parse(name, SEGMENT)
}

/// Parses the sequence number from a file name with this suffix.
pub(super) fn parse(name: &str, suffix: &str) -> Option<u32> {
    let digits = name.strip_suffix(suffix).filter(|digits| digits.len() == 16)?;
    u32::from_str_radix(digits, 16).ok()
}
