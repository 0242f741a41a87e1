//! The on-disk format of WAL records, which follow the header of a segment.
//!
//! A record starts at a multiple of 64 bytes, with a 64-byte little-endian header:
//!
//! | offset | size | meaning |
//! |---|---|---|
//! | 0 | 2 | magic `0x5143` |
//! | 2 | 1 | kind of record |
//! | 3 | 1 | flags: for an entry its kind, else 0 |
//! | 4 | 4 | length of the body |
//! | 8 | 8 | ordinal: the previous record's plus one, continuing across segments |
//! | 16 | 8 | durable: the highest ordinal known to be synced when this record was encoded |
//! | 24 | 8 | index |
//! | 32 | 8 | term |
//! | 40 | 4 | `body_crc` of the previous record |
//! | 44 | 4 | `body_crc`: over the body as stored on disk, padding included |
//! | 48 | 4 | `head_crc`: over all other 60 bytes of this header |
//! | 52 | 12 | zero |
//!
//! The body follows, zero-padded to a multiple of 64 bytes. It is XORed with 64 non-zero bytes
//! derived from the segment's salt, so an all-zero value never looks like an unwritten sector. Both
//! CRCs are seeded with the salt and the file offset, so bytes from another segment or offset never
//! pass as valid.
//!
//! | kind | name | index | term | body |
//! |---|---|---|---|---|
//! | 1 | Entry | its index | its term | the command or membership |
//! | 2 | Hard | commit index | current term | u64: voted for, 0 for none |
//! | 3 | Truncate | first dropped index | term of the preceding entry | - |
//! | 4 | SnapMark | last index covered by a durable snapshot | its term | - |
//! | 5 | Reset | the log restarts after this index | its term | - |
//! | 6 | Position | the last entry before this segment | its term | - |

use crate::raft::{HardState, Index, NodeId, Term};

/// The alignment of WAL records, and the length of a record header and of the XOR mask for bodies.
pub(super) const BLOCK_BYTES: usize = 64;
/// The unit that the device writes atomically.
pub(super) const SECTOR_BYTES: usize = 512;

const MAGIC: u16 = 0x5143;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(super) enum Kind {
    Entry = 1,
    Hard = 2,
    Truncate = 3,
    SnapMark = 4,
    Reset = 5,
    Position = 6,
}

impl Kind {
    fn from_u8(kind: u8) -> Option<Kind> {
        use Kind::*;
        [Entry, Hard, Truncate, SnapMark, Reset, Position]
            .into_iter()
            .find(|known| *known as u8 == kind)
    }
}

/// A WAL record's header, without its own checksum, which is computed when it is encoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct RecordHeader {
    pub(super) kind: Kind,
    pub(super) flags: u8,
    pub(super) body_bytes: u32,
    pub(super) ordinal: u64,
    pub(super) durable: u64,
    pub(super) index: Index,
    pub(super) term: Term,
    pub(super) prev_crc: u32,
    pub(super) body_crc: u32,
}

impl RecordHeader {
    /// The size of the record on disk, including header and padding.
    pub(super) fn record_bytes(&self) -> usize {
        record_bytes(self.body_bytes as usize)
    }
}

/// The on-disk size of a record whose body is `body_bytes` long.
pub(super) fn record_bytes(body_bytes: usize) -> usize {
    BLOCK_BYTES + body_bytes.next_multiple_of(BLOCK_BYTES)
}

/// Encodes and validates the records of one segment.
#[derive(Clone, Debug)]
pub(super) struct Codec {
    salt: u64,
    pad: [u8; BLOCK_BYTES],
}

impl Codec {
    pub(super) fn new(salt: u64) -> Codec {
        let mut pad = [0; BLOCK_BYTES];
        for (i, chunk) in pad.as_chunks_mut().0.iter_mut().enumerate() {
            *chunk = mix(salt ^ (i as u64 + 1)).to_le_bytes();
        }
        pad.iter_mut().for_each(|byte| *byte = (*byte).max(1));
        Codec { salt, pad }
    }

    /// Encodes a record for file offset `offset`, appends it to `out`, and returns its `body_crc`.
    /// The body length and checksums in `head` are computed here.
    pub(super) fn encode(
        &self,
        out: &mut Vec<u8>,
        offset: u64,
        mut head: RecordHeader,
        body: &[u8],
    ) -> u32 {
        assert!(offset.is_multiple_of(BLOCK_BYTES as u64), "unaligned record offset {offset}");
        let start = out.len();
        out.reserve(record_bytes(body.len()));
        out.extend_from_slice(&[0; BLOCK_BYTES]);
        out.extend_from_slice(body);
        out.resize(start + record_bytes(body.len()), 0);
        let (header, masked) = out[start..].split_at_mut(BLOCK_BYTES);
        self.mask(masked);
        head.body_bytes = body.len() as u32;
        head.body_crc = crc(self.seed(offset + BLOCK_BYTES as u64), &[masked]);
        header[0..2].copy_from_slice(&MAGIC.to_le_bytes());
        header[2] = head.kind as u8;
        header[3] = head.flags;
        header[4..8].copy_from_slice(&head.body_bytes.to_le_bytes());
        header[8..16].copy_from_slice(&head.ordinal.to_le_bytes());
        header[16..24].copy_from_slice(&head.durable.to_le_bytes());
        header[24..32].copy_from_slice(&head.index.0.to_le_bytes());
        header[32..40].copy_from_slice(&head.term.0.to_le_bytes());
        header[40..44].copy_from_slice(&head.prev_crc.to_le_bytes());
        header[44..48].copy_from_slice(&head.body_crc.to_le_bytes());
        let head_crc = crc(self.seed(offset), &[&header[..48], &header[52..]]);
        header[48..52].copy_from_slice(&head_crc.to_le_bytes());
        head.body_crc
    }

    /// Decodes the record header read from file offset `offset`. `None` if it is invalid.
    pub(super) fn decode_header(
        &self,
        offset: u64,
        header: &[u8; BLOCK_BYTES],
    ) -> Option<RecordHeader> {
        if header[0..2] != MAGIC.to_le_bytes() {
            return None;
        }
        if crc(self.seed(offset), &[&header[..48], &header[52..]]) != u32_at(header, 48) {
            return None;
        }
        Some(RecordHeader {
            kind: Kind::from_u8(header[2])?,
            flags: header[3],
            body_bytes: u32_at(header, 4),
            ordinal: u64_at(header, 8),
            durable: u64_at(header, 16),
            index: Index(u64_at(header, 24)),
            term: Term(u64_at(header, 32)),
            prev_crc: u32_at(header, 40),
            body_crc: u32_at(header, 44),
        })
    }

    /// Whether the body of the record at `offset`, as stored on disk, has the checksum in `head`.
    pub(super) fn body_is_valid(&self, offset: u64, head: &RecordHeader, masked: &[u8]) -> bool {
        crc(self.seed(offset + BLOCK_BYTES as u64), &[masked]) == head.body_crc
    }

    /// XORs a record body with the segment's 64-byte mask. Applying it twice restores the body.
    pub(super) fn mask(&self, body: &mut [u8]) {
        let (blocks, rest) = body.as_chunks_mut::<BLOCK_BYTES>();
        for block in blocks {
            // An iterator is several times slower in the unoptimized builds that tests run.
            let mut index = 0;
            while index < BLOCK_BYTES {
                block[index] ^= self.pad[index];
                index += 1;
            }
        }
        rest.iter_mut().zip(&self.pad).for_each(|(byte, pad)| *byte ^= pad);
    }

    /// Returns the first `bytes` bytes of an on-disk record body, with the XOR mask removed.
    pub(super) fn unmask(&self, masked: &[u8], bytes: usize) -> Vec<u8> {
        let mut body = masked[..bytes].to_vec();
        self.mask(&mut body);
        body
    }

    fn seed(&self, offset: u64) -> u32 {
        mix(self.salt ^ mix(offset)) as u32
    }
}

/// The body length of a WAL record that stores the Raft hard state.
pub(super) const HARD_BYTES: usize = 8;

/// Encodes the vote as the body of a hard state record: the node ID, or 0 for no vote.
pub(super) fn encode_vote(hard: HardState) -> [u8; HARD_BYTES] {
    hard.voted_for.map_or(0, |node| node.0).to_le_bytes()
}

/// Decodes a `Hard` record. `None` if its body has the wrong length.
pub(super) fn decode_hard(head: &RecordHeader, body: &[u8]) -> Option<HardState> {
    let vote = u64::from_le_bytes(body.try_into().ok()?);
    let voted_for = (vote != 0).then_some(NodeId(vote));
    Some(HardState { term: head.term, voted_for, commit_index: head.index })
}

/// The seeded CRC-32 of the concatenation of `parts`.
pub(super) fn crc(seed: u32, parts: &[&[u8]]) -> u32 {
    let mut hasher = crc32fast::Hasher::new_with_initial(seed);
    parts.iter().for_each(|part| hasher.update(part));
    hasher.finalize()
}

/// Reads a little-endian `u32`. Callers pass constant offsets into fixed-size blocks.
pub(super) fn u32_at(bytes: &[u8], offset: usize) -> u32 {
    u32::from_le_bytes(bytes[offset..offset + 4].try_into().expect("the slice is 4 bytes long"))
}

/// Reads a little-endian `u64`. Callers pass constant offsets into fixed-size blocks.
pub(super) fn u64_at(bytes: &[u8], offset: usize) -> u64 {
    u64::from_le_bytes(bytes[offset..offset + 8].try_into().expect("the slice is 8 bytes long"))
}

/// The finaliser of SplitMix64: spreads every input bit over the output.
pub(super) fn mix(value: u64) -> u64 {
    let value = value.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let value = (value ^ (value >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let value = (value ^ (value >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    value ^ (value >> 31)
}
