//! Bulk-loads the B+tree of one bucket, from the leaves up.
//!
//! Each level keeps its last page open. A page is written when the next row does not fit, and its
//! parent gets an entry for it. Every branch has at least two children, which bbolt relies on when
//! it deletes rows.

use std::io::{self, Write};

use super::format::{BRANCH, ENTRY_BYTES, HEADER_BYTES, Header, LEAF, PAGE_BYTES};

/// A sequential writer of pages, which assigns their IDs.
pub(super) struct Pages<W> {
    out: W,
    /// The ID of the next page.
    pub(super) next: u64,
}

/// A bucket's B+tree under construction: the open page of each level, leaf first.
pub(super) struct Tree {
    levels: Vec<OpenPage>,
}

/// A page that is still being filled.
#[derive(Default)]
struct OpenPage {
    entries: Vec<Entry>,
    /// Keys and values, each value after its key.
    rows: Vec<u8>,
}

/// A page entry whose key offset is not known yet.
#[derive(Clone, Copy)]
struct Entry {
    /// For a branch, the child page ID. For a leaf, the flag that marks the value as a bucket.
    link: u64,
    key_bytes: u32,
    value_bytes: u32,
}

impl<W: Write> Pages<W> {
    /// Creates a page writer. `out` must be positioned at the start of the file.
    pub(super) fn new(out: W) -> Pages<W> {
        Pages { out, next: 0 }
    }

    /// Writes the concatenation of `parts` as a zero-padded page, and returns its ID.
    pub(super) fn add(&mut self, parts: [&[u8]; 2]) -> io::Result<u64> {
        let bytes = parts[0].len() + parts[1].len();
        let count = bytes.div_ceil(PAGE_BYTES);
        parts.into_iter().try_for_each(|part| self.out.write_all(part))?;
        self.out.write_all(&[0; PAGE_BYTES][..count * PAGE_BYTES - bytes])?;
        self.next += count as u64;
        Ok(self.next - count as u64)
    }

    pub(super) fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }
}

impl Tree {
    /// The tree of an empty bucket.
    pub(super) fn new() -> Tree {
        Tree { levels: vec![OpenPage::default()] }
    }

    /// Appends a row. `flags` says whether its value is a bucket.
    ///
    /// # Panics
    /// If the key is not after the last one, or longer than bbolt allows.
    pub(super) fn put<W: Write>(
        &mut self,
        flags: u32,
        key: &[u8],
        value: &[u8],
        pages: &mut Pages<W>,
    ) -> io::Result<()> {
        assert!((1..=KEY_BYTES_MAX).contains(&key.len()), "invalid bbolt key length {}", key.len());
        let last = self.levels[0].last_key();
        assert!(last.is_none_or(|last| last < key), "bbolt key {key:?} must sort after {last:?}");
        self.add(0, u64::from(flags), key, value, pages)
    }

    fn add<W: Write>(
        &mut self,
        level: usize,
        link: u64,
        key: &[u8],
        value: &[u8],
        pages: &mut Pages<W>,
    ) -> io::Result<()> {
        if level == self.levels.len() {
            self.levels.push(OpenPage::default());
        }
        let open = &mut self.levels[level];
        let bytes = |part: &[u8]| u32::try_from(part.len()).expect("rows are shorter than 4 GiB");
        open.entries.push(Entry { link, key_bytes: bytes(key), value_bytes: bytes(value) });
        open.rows.extend_from_slice(key);
        open.rows.extend_from_slice(value);
        let count = open.entries.len();
        let retained = if level == 0 { 1 } else { CHILDREN_MIN };
        if open.bytes() > PAGE_BYTES && count >= 2 * retained {
            self.write(level, count - retained, pages)?;
        }
        Ok(())
    }

    /// Writes the first `count` entries of a level as a page.
    fn write<W: Write>(
        &mut self,
        level: usize,
        count: usize,
        pages: &mut Pages<W>,
    ) -> io::Result<()> {
        let open = &mut self.levels[level];
        let rest = OpenPage {
            entries: open.entries.split_off(count),
            rows: open.rows.split_off(open.entries.iter().map(Entry::row_bytes).sum()),
        };
        let full = std::mem::replace(open, rest);
        let page = pages.add([&full.encode_entries(level, pages.next), &full.rows])?;
        let first = full.entries.first().map_or(0, |entry| entry.key_bytes as usize);
        self.add(level + 1, page, &full.rows[..first], &[], pages)
    }

    /// Writes the remaining open pages, and returns the ID of the root page.
    pub(super) fn finish<W: Write>(mut self, pages: &mut Pages<W>) -> io::Result<u64> {
        for level in 0.. {
            if let [root] = self.levels[level].entries[..]
                && level > 0
                && level + 1 == self.levels.len()
            {
                return Ok(root.link);
            }
            self.write(level, self.levels[level].entries.len(), pages)?;
        }
        unreachable!("the top level of the B+tree always ends up with a single entry, the root")
    }
}

impl OpenPage {
    /// The encoded size of the page, without padding.
    fn bytes(&self) -> usize {
        HEADER_BYTES + ENTRY_BYTES * self.entries.len() + self.rows.len()
    }

    fn last_key(&self) -> Option<&[u8]> {
        let last = self.entries.last()?;
        let start = self.rows.len() - last.row_bytes();
        Some(&self.rows[start..start + last.key_bytes as usize])
    }

    /// Encodes the page's header and entries, with page ID `id`.
    fn encode_entries(&self, level: usize, id: u64) -> Vec<u8> {
        let kind = if level == 0 { LEAF } else { BRANCH };
        let count = u16::try_from(self.entries.len()).expect("a page has fewer than 2^16 entries");
        let overflow = u32::try_from(self.bytes().div_ceil(PAGE_BYTES) - 1);
        let overflow = overflow.expect("rows are shorter than 4 GiB");
        let mut head = Header { id, kind, count, overflow }.encode().to_vec();
        let mut distance = ENTRY_BYTES * self.entries.len();
        for entry in &self.entries {
            let to_key = u32::try_from(distance).expect("rows are shorter than 4 GiB");
            if level == 0 {
                let flags = entry.link as u32;
                for half in [flags, to_key, entry.key_bytes, entry.value_bytes] {
                    head.extend(half.to_le_bytes());
                }
            } else {
                head.extend(to_key.to_le_bytes());
                head.extend(entry.key_bytes.to_le_bytes());
                head.extend(entry.link.to_le_bytes());
            }
            distance = distance - ENTRY_BYTES + entry.row_bytes();
        }
        head
    }
}

impl Entry {
    fn row_bytes(&self) -> usize {
        self.key_bytes as usize + self.value_bytes as usize
    }
}

/// The maximum length of a bbolt key.
const KEY_BYTES_MAX: usize = 32_768;
const CHILDREN_MIN: usize = 2;
