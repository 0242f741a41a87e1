//! What snapshots have saved of an arena, and which of its lines have changed since.
//!
//! So a snapshot writes what has changed, and does not read the rest.
//!
//! **In and out:** the arena's writer marks each store in its [`Lines`], and hands them over when
//! the arena is frozen. The checkpoint's thread adds them to [`Saved`], and keeps that up to date.
//!
//! **Always:** a line of the frozen arena equals that in its piece's base, unless it is among the
//! changed ones or lies behind the base's end.
//!
//! **Left out:** the files (`image::shared::pieces`).

use std::ops::Range;

/// The saved state of an arena, which is cut into pieces of equal length.
#[derive(Default)]
pub(crate) struct Saved {
    /// For each piece the length and the hash of its base: all of it, at some earlier time.
    pub(crate) bases: Vec<(u32, [u8; 32])>,
    /// The lines that were stored to since then.
    pub(crate) changed: Lines,
}

/// A set of an arena's lines. It takes memory only where there are some: a bit for each line.
#[derive(Default)]
pub(crate) struct Lines {
    chunks: Vec<Option<Box<[u64; CHUNK_WORDS]>>>,
}

impl Lines {
    #[inline]
    pub(crate) fn insert(&mut self, line: u32) {
        let word = line as usize / 64;
        self.chunk(word / CHUNK_WORDS)[word % CHUNK_WORDS] |= 1 << (line % 64);
    }

    /// Inserts all of `other`.
    pub(crate) fn add(&mut self, other: &Lines) {
        for (number, from) in other.chunks.iter().enumerate() {
            let Some(from) = from else { continue };
            self.chunk(number).iter_mut().zip(&**from).for_each(|(to, from)| *to |= from);
        }
    }

    /// Those among these lines, ascending.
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

    /// Removes these lines.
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

/// The length of a line. A put changes one, and a new key about four.
pub(crate) const LINE_BYTES: usize = 64;
pub(crate) const LINE_UNITS: u32 = (LINE_BYTES / super::offset::UNIT_BYTES) as u32;
/// The bits for 2 MiB of an arena.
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
            let (mut lines, mut more) = (Lines::default(), Lines::default());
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
