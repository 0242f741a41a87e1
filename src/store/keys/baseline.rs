//! Tracks which 64-byte lines of an arena have changed since they were last written to a snapshot,
//! so that the next snapshot reads and writes only those lines.
//!
//! The arena's writer records each write in a [`LineBitmap`] and hands it over when the arena
//! is frozen. The checkpoint thread merges it into the [`Baseline`]. The files themselves are
//! written by `image::shared::chunks`.
//!
//! Each line of the frozen arena equals the same line in its chunk's base file, unless it is marked
//! as changed or is past the end of the base.

use std::ops::Range;

/// The snapshot files that hold each chunk of an arena, and the changes since they were written.
#[derive(Default)]
pub(crate) struct Baseline {
    /// The length and hash of each chunk's base file, a full copy of the chunk at an earlier time.
    pub(crate) bases: Vec<(u32, [u8; 32])>,
    /// The 64-byte lines of the arena modified since their chunk was last written in full.
    pub(crate) changed: LineBitmap,
}

/// A sparse bitmap over the 64-byte lines of an arena.
#[derive(Default)]
pub(crate) struct LineBitmap {
    chunks: Vec<Option<Box<[u64; CHUNK_WORDS]>>>,
}

impl LineBitmap {
    #[inline]
    pub(crate) fn insert(&mut self, line: u32) {
        let word = line as usize / 64;
        self.chunk(word / CHUNK_WORDS)[word % CHUNK_WORDS] |= 1 << (line % 64);
    }

    /// Adds all lines of `other` to the set.
    pub(crate) fn add(&mut self, other: &LineBitmap) {
        for (number, from) in other.chunks.iter().enumerate() {
            let Some(from) = from else { continue };
            self.chunk(number).iter_mut().zip(&**from).for_each(|(to, from)| *to |= from);
        }
    }

    /// The members of the set within the given range, ascending.
    pub(crate) fn within(&self, lines: Range<u32>) -> Vec<u32> {
        let mut found = Vec::new();
        for word in lines.start as usize / 64..(lines.end as usize).div_ceil(64) {
            let chunk = self.chunks.get(word / CHUNK_WORDS).and_then(Option::as_ref);
            let mut bits = chunk.map_or(0, |chunk| chunk[word % CHUNK_WORDS]);
            while bits != 0 {
                found.push(word as u32 * 64 + bits.trailing_zeros());
                bits &= bits - 1;
            }
        }
        found.retain(|line| lines.contains(line));
        found
    }

    /// Removes the given range of lines from the set.
    pub(crate) fn remove(&mut self, lines: Range<u32>) {
        for line in self.within(lines) {
            let word = line as usize / 64;
            self.chunk(word / CHUNK_WORDS)[word % CHUNK_WORDS] &= !(1 << (line % 64));
        }
    }

    #[inline]
    fn chunk(&mut self, number: usize) -> &mut [u64; CHUNK_WORDS] {
        if number >= self.chunks.len() {
            self.chunks.resize(number + 1, None);
        }
        self.chunks[number].get_or_insert_with(|| Box::new([0; CHUNK_WORDS]))
    }
}

/// The granularity of change tracking. Updating a key dirties one such line, adding a key about 4.
pub(crate) const LINE_BYTES: usize = 64;
pub(crate) const LINE_UNITS: u32 = (LINE_BYTES / super::offset::UNIT_BYTES) as u32;
/// The size in words of one bitmap allocation, which covers 2 MiB of the arena.
const CHUNK_WORDS: usize = 512;

#[cfg(all(test, not(model_check)))]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn lines_are_a_set(
            some in prop::collection::vec(0..100_000_u32, 0..300),
            others in prop::collection::vec(0..200_u32, 0..300),
            (from, len) in (0..300_u32, 0..70_000_u32),
        ) {
            let mut lines = LineBitmap::default();
            let mut more = LineBitmap::default();
            some.iter().for_each(|&line| more.insert(line));
            others.iter().for_each(|&line| lines.insert(line));
            lines.add(&more);
            let mut model: BTreeSet<u32> = some.into_iter().chain(others).collect();
            let range = from..from + len;
            prop_assert!(lines.within(range.clone()).iter().eq(model.range(range.clone())));
            lines.remove(range.clone());
            model.retain(|line| !range.contains(line));
            prop_assert!(lines.within(0..200_000).iter().eq(&model));
        }
    }
}
