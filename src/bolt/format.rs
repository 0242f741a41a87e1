//! Encoding of bbolt page headers and meta pages. The byte tables are in [`super`].

use super::Error;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Header {
    pub(super) id: u64,
    pub(super) kind: u16,
    pub(super) count: u16,
    /// The number of overflow pages that follow this page.
    pub(super) overflow: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Meta {
    pub(super) page_bytes: u32,
    /// The root page of the root bucket.
    pub(super) root: u64,
    pub(super) free_list: u64,
    /// The number of pages in the file.
    pub(super) pages: u64,
    pub(super) transaction: u64,
}

impl Header {
    pub(super) fn encode(self) -> [u8; HEADER_BYTES] {
        let mut bytes = [0; HEADER_BYTES];
        bytes[..8].copy_from_slice(&self.id.to_le_bytes());
        bytes[8..10].copy_from_slice(&self.kind.to_le_bytes());
        bytes[10..12].copy_from_slice(&self.count.to_le_bytes());
        bytes[12..].copy_from_slice(&self.overflow.to_le_bytes());
        bytes
    }

    pub(super) fn decode(page: &[u8]) -> Header {
        let [kind, count] = [8, 10].map(|at| number(page, at, 2) as u16);
        Header { id: number(page, 0, 8), kind, count, overflow: number(page, 12, 4) as u32 }
    }
}

impl Meta {
    /// Encodes the meta page with page ID `id`, without the trailing padding.
    pub(super) fn encode(&self, id: u64) -> Vec<u8> {
        let header = Header { id, kind: META, count: 0, overflow: 0 };
        let mut page = header.encode().to_vec();
        for half in [MAGIC, VERSION, self.page_bytes, 0] {
            page.extend(half.to_le_bytes());
        }
        for word in [self.root, 0, self.free_list, self.pages, self.transaction] {
            page.extend(word.to_le_bytes());
        }
        page.extend(checksum(&page[HEADER_BYTES..]).to_le_bytes());
        page
    }

    /// Decodes the first [`META_BYTES`] of the page at `offset`.
    pub(super) fn decode(page: &[u8; META_BYTES], offset: u64) -> Result<Meta, Error> {
        if number(page, 16, 4) as u32 != MAGIC || Header::decode(page).kind != META {
            return Err(Error::at(offset, "not a bbolt database"));
        }
        if checksum(&page[HEADER_BYTES..CHECKSUM_AT]) != number(page, CHECKSUM_AT, 8) {
            return Err(Error::at(offset, "the checksum of the meta page is wrong"));
        }
        if number(page, 20, 4) as u32 != VERSION {
            return Err(Error::at(offset, "the format version is unknown"));
        }
        let page_bytes = number(page, 24, 4) as u32;
        if !page_bytes.is_power_of_two() || !(PAGE_BYTES_MIN..=PAGE_BYTES_MAX).contains(&page_bytes)
        {
            return Err(Error::at(offset, "invalid page size"));
        }
        let [root, free_list, pages, transaction] = [32, 48, 56, 64].map(|at| number(page, at, 8));
        Ok(Meta { page_bytes, root, free_list, pages, transaction })
    }
}

/// Whether a file that starts with `prefix` has the bbolt magic number. Needs the first 20 bytes.
pub fn is_database(prefix: &[u8]) -> bool {
    prefix.get(HEADER_BYTES..HEADER_BYTES + 4) == Some(&MAGIC.to_le_bytes()[..])
}

/// 64-bit FNV-1a.
fn checksum(bytes: &[u8]) -> u64 {
    let add = |sum: u64, &byte: &u8| (sum ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3);
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, add)
}

/// Reads a little-endian integer of `len` bytes (at most 8) at offset `at`.
pub(super) fn number(bytes: &[u8], at: usize, len: usize) -> u64 {
    bytes[at..at + len].iter().rev().fold(0, |sum, &byte| sum << 8 | u64::from(byte))
}

const MAGIC: u32 = 0xed0c_daed;
const VERSION: u32 = 2;
const CHECKSUM_AT: usize = 72;
/// The length of a meta page without its trailing padding.
pub(super) const META_BYTES: usize = 80;
pub(super) const HEADER_BYTES: usize = 16;
/// The length of an entry of a branch or a leaf.
pub(super) const ENTRY_BYTES: usize = 16;
pub(super) const BRANCH: u16 = 1;
pub(super) const LEAF: u16 = 2;
const META: u16 = 4;
pub(super) const FREE_LIST: u16 = 16;
/// The flag of a leaf entry whose value is a bucket.
pub(super) const BUCKET: u32 = 1;
/// The page size used for writing, which is bbolt's default on most machines.
pub(super) const PAGE_BYTES: usize = 4096;
const PAGE_BYTES_MIN: u32 = 1024;
const PAGE_BYTES_MAX: u32 = 1 << 20;
