//! The header of a snapshot file and the digest at its end. `format` documents their layout.

use super::sections::{BLOCK_BYTES, SECTION_BYTES, Section, Tag};
use crate::proto::command::Revision;
use crate::raft::{Index, Term};
use crate::store::keys::count::SizeCounts;
use crate::store::keys::hash::{hash64, mix};
use crate::store::meta::{FILES_VERSION, FORMAT_VERSION, MEMBERSHIP_BYTES_MAX, SnapshotMeta};

#[derive(Clone, Debug)]
pub(crate) struct Header {
    pub(crate) meta: SnapshotMeta,
    pub(crate) state_hash: u64,
    pub(crate) counts: SizeCounts,
    pub(crate) revision: Revision,
    /// The oldest revision that has not been compacted.
    pub(crate) oldest: Revision,
    pub(crate) sections: Vec<Section>,
    /// Whether the snapshot has shared files, embedded in it or stored next to it.
    pub(crate) has_shared_files: bool,
}

impl Header {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let meta = &self.meta;
        assert!(
            meta.membership.len() <= MEMBERSHIP_BYTES_MAX,
            "membership of {} bytes",
            meta.membership.len()
        );
        let mut bytes = MAGIC.to_vec();
        let version = if self.has_shared_files { FILES_VERSION } else { FORMAT_VERSION };
        bytes.extend(version.to_le_bytes());
        bytes.extend((meta.membership.len() as u32).to_le_bytes());
        bytes.extend(meta.cluster);
        for number in [
            meta.index.0,
            meta.term.0,
            self.revision.0,
            self.oldest.0,
            self.state_hash,
            self.counts.keys,
            self.counts.nodes,
            self.counts.live_bytes,
            self.sections.len() as u64,
        ] {
            bytes.extend(number.to_le_bytes());
        }
        bytes.extend(&meta.membership);
        self.sections.iter().for_each(|section| bytes.extend(section.encode()));
        bytes.extend(crc32fast::hash(&bytes).to_le_bytes());
        bytes
    }

    /// The header's length, including its crc, as far as it can be determined from `prefix`.
    pub(crate) fn bytes_of(prefix: &[u8]) -> usize {
        if prefix.len() < PREFIX_BYTES {
            return PREFIX_BYTES;
        }
        let membership = number(prefix, 12, 4).min(MEMBERSHIP_BYTES_MAX as u64);
        let table = number(prefix, SECTIONS_AT, 8).min(SECTIONS_MAX) * SECTION_BYTES as u64;
        PREFIX_BYTES + (membership + table) as usize + 4
    }

    /// Verifies and decodes a complete header. Returns `None` if it is corrupt.
    pub(crate) fn of(bytes: &[u8]) -> Option<Header> {
        let (content, crc) = bytes.split_last_chunk()?;
        let table_at = PREFIX_BYTES + number(content.get(..PREFIX_BYTES)?, 12, 4) as usize;
        let is_intact = crc32fast::hash(content).to_le_bytes() == *crc && table_at <= content.len();
        is_intact.then(|| Header::decode(content, table_at))
    }

    /// Decodes a header whose crc has been verified. The section table starts at `table_at`.
    pub(crate) fn decode(content: &[u8], table_at: usize) -> Header {
        let mut cluster = [0; 16];
        cluster.copy_from_slice(&content[16..32]);
        Header {
            meta: SnapshotMeta {
                cluster,
                index: Index(number(content, 32, 8)),
                term: Term(number(content, 40, 8)),
                membership: content[PREFIX_BYTES..table_at].to_vec(),
            },
            revision: Revision(number(content, 48, 8)),
            oldest: Revision(number(content, 56, 8)),
            state_hash: number(content, 64, 8),
            counts: SizeCounts {
                keys: number(content, 72, 8),
                nodes: number(content, 80, 8),
                live_bytes: number(content, 88, 8),
            },
            sections: content[table_at..]
                .as_chunks::<SECTION_BYTES>()
                .0
                .iter()
                .map(|it| Section::decode(it))
                .collect(),
            has_shared_files: number(content, 8, 4) == u64::from(FILES_VERSION),
        }
    }

    pub(crate) fn has(&self, tag: Tag) -> bool {
        self.sections.iter().any(|section| section.tag == tag)
    }

    /// The table entries of the replicated state, and the entries of the keys and values.
    pub(crate) fn split_sections(&self) -> (&[Section], &[Section]) {
        self.sections.split_at(self.sections.iter().take_while(|it| !it.tag.is_for_keys()).count())
    }

    /// The total size of the snapshot's shared files.
    pub(crate) fn shared_bytes(&self) -> u64 {
        let values = self.sections.iter().find(|section| section.tag == Tag::VALUES);
        values.filter(|_| self.has_shared_files).map_or(0, |values| values.bytes)
    }

    /// The snapshot's length with all shared files inlined; `None` if the section lengths overflow.
    pub(crate) fn file_bytes(&self) -> Option<u64> {
        let table = self.sections.len() * SECTION_BYTES;
        let mut sum = (PREFIX_BYTES + self.meta.membership.len() + table + 4) as u64;
        for section in &self.sections {
            let has_blocks = !self.has_shared_files || section.tag != Tag::VALUES;
            let blocks = if has_blocks { section.bytes.div_ceil(BLOCK_BYTES as u64) } else { 0 };
            sum = sum.checked_add(section.bytes)?.checked_add(blocks * 4)?;
        }
        sum.checked_add(FOOTER_BYTES)
    }
}

/// Reads a little-endian integer of `len` bytes, at most 8, at offset `at`.
pub(crate) fn number(bytes: &[u8], at: usize, len: usize) -> u64 {
    bytes[at..at + len].iter().rev().fold(0, |sum, &byte| sum << 8 | u64::from(byte))
}

/// A running digest made of two independently seeded 64-bit hashes.
///
/// It is not cryptographic and does not resist deliberate collisions.
#[derive(Clone, Default)]
pub(crate) struct Digest([u64; 2]);

impl Digest {
    pub(crate) fn hash(bytes: &[u8]) -> [u64; 2] {
        DIGEST_SEEDS.map(|seed| hash64(seed, bytes))
    }

    pub(crate) fn add_hash(&mut self, hash: [u64; 2]) {
        for (state, hash) in self.0.iter_mut().zip(hash) {
            *state = mix(*state, hash);
        }
    }

    pub(crate) fn add(&mut self, bytes: &[u8]) {
        self.add_hash(Digest::hash(bytes));
    }

    pub(crate) fn bytes(&self) -> [u8; DIGEST_BYTES] {
        let [a, b] = self.0.map(u128::from);
        (a | b << 64).to_le_bytes()
    }
}

pub(crate) const MAGIC: &[u8; 8] = b"QUICSNAP";
pub(crate) const END_MAGIC: &[u8; 8] = b"QUICSEND";
/// The length of the header's fixed-size prefix, which precedes the membership.
pub(crate) const PREFIX_BYTES: usize = 104;
/// The offset of the section count in the header.
pub(crate) const SECTIONS_AT: usize = 96;
/// Enough for a section of each type, and one for each shard.
pub(crate) const SECTIONS_MAX: u64 = 128;
/// The length of the footer, which starts with the digest.
pub(crate) const FOOTER_BYTES: u64 = (DIGEST_BYTES + END_MAGIC.len()) as u64;
pub(crate) const DIGEST_BYTES: usize = 16;
const DIGEST_SEEDS: [u64; 2] = [0x5155_4943_534e_4150, 0xc2b2_ae3d_27d4_eb4f];
