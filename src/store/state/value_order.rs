//! Sorts rows by value, with few reads and at most two values in memory.
//!
//! Reading a value may decompress it or access a file. Each value is therefore compared with one
//! pivot, and summarized by where it first differs from the pivot and by the bytes at that offset.
//! The summaries sort like the values. Only values with equal summaries are read again.

use std::cmp::{Ordering, Reverse};

use crate::store::Unreadable;
use crate::store::keys::reader::Row;

/// A value relative to the pivot, with the length of their common prefix.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Summary {
    Less(u32, Excerpt),
    Equal,
    Greater(Reverse<u32>, Excerpt),
}

/// The bytes after the common prefix, padded with zeros.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Excerpt {
    bytes: [u8; EXCERPT_BYTES],
    len: u8,
}

struct Entry {
    summary: Summary,
    index: usize,
}

impl Summary {
    fn of(value: &[u8], pivot: &[u8]) -> Summary {
        let blocks = value.as_chunks::<64>().0.iter().zip(pivot.as_chunks::<64>().0);
        let mut common = 64 * blocks.take_while(|(a, b)| a == b).count();
        common += value[common..].iter().zip(&pivot[common..]).take_while(|(a, b)| a == b).count();
        let len = EXCERPT_BYTES.min(value.len() - common);
        let mut excerpt = Excerpt { bytes: [0; _], len: len as u8 };
        excerpt.bytes[..len].copy_from_slice(&value[common..][..len]);
        match value.get(common).cmp(&pivot.get(common)) {
            Ordering::Less => Summary::Less(common as u32, excerpt),
            Ordering::Equal => Summary::Equal,
            Ordering::Greater => Summary::Greater(Reverse(common as u32), excerpt),
        }
    }
}

/// Sorts as [`Row::sort`] does, and returns the number of values that were read.
pub(super) fn sort(rows: &mut [Row<'_>], reverse: bool) -> Result<usize, Unreadable> {
    let entries = (0..rows.len()).map(|index| Entry { summary: Summary::Equal, index });
    let mut entries: Vec<_> = entries.collect();
    let mut unsorted = Vec::from_iter((rows.len() > 1).then_some(&mut entries[..]));
    let mut reads = 0;
    while let Some(group) = unsorted.pop() {
        reads += group.len() + 1;
        let pivot = rows[group[pivot_position(group, rows)].index].value.read()?;
        for entry in &mut *group {
            entry.summary = Summary::of(&rows[entry.index].value.read()?, &pivot);
        }
        group.sort_unstable_by(|a, b| {
            let order = if reverse { b.summary.cmp(&a.summary) } else { a.summary.cmp(&b.summary) };
            order.then_with(|| rows[a.index].key.cmp(rows[b.index].key))
        });
        let ties = group.chunk_by_mut(|a, b| a.summary == b.summary);
        unsorted.extend(ties.filter(|tie| tie.len() > 1 && tie[0].summary != Summary::Equal));
    }
    // Move the rows along the cycles of the permutation.
    for start in 0..rows.len() {
        let mut to = start;
        while entries[to].index != start {
            let from = std::mem::replace(&mut entries[to].index, to);
            rows.swap(to, from);
            to = from;
        }
        entries[to].index = to;
    }
    Ok(reads)
}

/// Chooses a pivot by a hash of all keys, so that it is independent of the order of the values.
fn pivot_position(group: &[Entry], rows: &[Row<'_>]) -> usize {
    let mut hasher = crc32fast::Hasher::new();
    group.iter().for_each(|entry| hasher.update(rows[entry.index].key));
    hasher.finalize() as usize % group.len()
}

/// The memory that sorting needs per row. At most every second row starts an unsorted group.
pub(super) const BYTES_PER_ROW: usize = size_of::<Entry>() + size_of::<&[Entry]>() / 2;
const EXCERPT_BYTES: usize = 42;

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;
    use crate::proto::command::Revision;
    use crate::store::Value;

    /// Checks the order, and returns the number of reads.
    fn check(values: Vec<Vec<u8>>, reverse: bool) -> usize {
        let mut pairs: Vec<_> = (0..).map(u16::to_be_bytes).zip(&values).collect();
        let (revision, input) = (Revision(2), pairs.clone());
        let rows = input.iter().rev().map(|(key, value)| {
            let value = Value::plain(value);
            Row { key, value, revision, create_revision: revision, version: 1, lease: 0 }
        });
        let mut rows: Vec<_> = rows.collect();
        let reads = sort(&mut rows, reverse).unwrap();
        pairs.sort_by(|a, b| if reverse { b.1.cmp(a.1) } else { a.1.cmp(b.1) });
        assert!(rows.iter().map(|row| row.key).eq(pairs.iter().map(|(key, _)| key)));
        reads
    }

    proptest! {
        #[test]
        fn rows_are_ordered_by_value_and_then_by_key(
            values in vec(vec((0..2u8, 0..3usize), 0..5), 0..20),
            reverse: bool,
        ) {
            let run = |&(byte, kind): &(u8, usize)| vec![byte; [1, EXCERPT_BYTES, 64][kind]];
            check(values.iter().map(|runs| runs.iter().flat_map(run).collect()).collect(), reverse);
        }
    }

    #[test]
    fn values_with_a_long_common_prefix_are_read_once() {
        let values = (0..500).map(|i| format!("{:>1000}", i * 37 % 500).into_bytes());
        assert_eq!(check(values.collect(), false), 501);
        assert_eq!(check(vec![vec![7; 1000]; 500], true), 501);
    }
}
