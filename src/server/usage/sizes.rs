//! Adds up the sizes of keys by row, and keeps the largest rows.
//!
//! Keys arrive in order, and a row's name is a prefix of its keys, so a row is complete at the
//! first key that does not start with its name. The result is therefore exact, and needs memory
//! only for the rows that are kept.

use super::groups;
use crate::proto::usage::{Grouping, Ranking, Size};

pub(crate) struct SizeTable {
    grouping: Grouping,
    /// The previous key, as [`groups::rest`] returns it.
    previous: Vec<u8>,
    /// The incomplete rows. Their names are prefixes of `previous`.
    open: Vec<OpenRow>,
    complete: Ranking<Vec<u8>, Size>,
    /// A complete row must exceed this rank to be among the largest.
    threshold: u64,
}

struct OpenRow {
    name_bytes: usize,
    size: Size,
    /// Whether the previous key is the only key of this row.
    is_single: bool,
}

impl SizeTable {
    pub(crate) fn new(grouping: Grouping) -> SizeTable {
        let complete = Ranking::default();
        SizeTable { grouping, previous: Vec::new(), open: Vec::new(), complete, threshold: 0 }
    }

    /// Adds the size of a key, which must not sort before the previous one.
    pub(crate) fn add(&mut self, key: &[u8], size: Size) {
        let Some(rest) = groups::rest(&self.grouping, key) else { return };
        if rest != self.previous {
            self.close_rows(Some(rest));
            self.open.iter_mut().for_each(|row| row.is_single = false);
            self.previous.clear();
            self.previous.extend_from_slice(rest);
        }
        let name_bytes = groups::name(&self.grouping, rest).len();
        match self.open.iter_mut().find(|row| row.name_bytes == name_bytes) {
            Some(row) => row.size += size,
            None => self.open.push(OpenRow { name_bytes, size, is_single: true }),
        }
    }

    pub(crate) fn finish(mut self) -> Ranking<Vec<u8>, Size> {
        self.close_rows(None);
        self.complete.keep(self.grouping.limit.into(), Size::rank);
        self.complete
    }

    /// Completes the rows that cannot contain the `next` key or any later one.
    fn close_rows(&mut self, next: Option<&[u8]>) {
        let SizeTable { grouping, previous, open, complete, threshold } = self;
        open.retain(|row| {
            let name = &previous[..row.name_bytes];
            if next.is_some_and(|next| next.starts_with(name)) {
                return true;
            }
            if row.size.rank() > *threshold {
                // `app.yaml` is a better name than `app.` for a row that has no other key.
                let name =
                    if row.is_single && !name.ends_with(b"/") { &previous[..] } else { name };
                complete.rows.push(([&grouping.prefix[..], name].concat(), row.size));
            } else {
                complete.other += row.size;
            }
            false
        });
        let limit = usize::from(grouping.limit);
        if complete.rows.len() > 2 * limit {
            complete.keep(limit, Size::rank);
            *threshold = complete.rows.last().map_or(0, |(_, size)| size.rank());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn size(bytes: u64) -> Size {
        Size { keys: 1, bytes, counted_bytes: bytes, ..Size::default() }
    }

    fn rows(ranking: &Ranking<Vec<u8>, Size>) -> Vec<(&str, u64, u64)> {
        let rows = ranking.rows.iter();
        rows.map(|(name, size)| (str::from_utf8(name).unwrap(), size.keys, size.bytes)).collect()
    }

    #[test]
    fn rows_whose_keys_are_not_adjacent_are_complete() {
        let mut table = SizeTable::new(Grouping { prefix: "p/".into(), depth: 0, limit: 10 });
        let keys = ["", "ab/x", "ab1", "ab1/x", "ab1/y", "ab2", "app.yaml", "z/only"];
        for (bytes, key) in (1..).zip(keys) {
            table.add(format!("p/{key}").as_bytes(), size(bytes));
        }
        let expected = [
            ("p/ab", 2, 9),
            ("p/ab1/", 2, 9),
            ("p/z/", 1, 8),
            ("p/app.yaml", 1, 7),
            ("p/ab/", 1, 2),
            ("p/", 1, 1),
        ];
        assert_eq!(rows(&table.finish()), expected);
    }

    #[test]
    fn the_largest_of_many_rows_are_kept_in_bounded_memory() {
        let mut table = SizeTable::new(Grouping { prefix: Vec::new(), depth: 0, limit: 2 });
        for number in 0..10_000 {
            let bytes = if number == 3 { 1 << 20 } else { number + 1 };
            table.add(format!("{number:05}/key").as_bytes(), size(bytes));
            assert!(table.complete.rows.len() <= 4 && table.open.len() == 1);
        }
        let ranking = table.finish();
        assert_eq!(rows(&ranking), [("00003/", 1, 1 << 20), ("09999/", 1, 10_000)]);
        assert_eq!((ranking.other.keys, ranking.total().keys), (9998, 10_000));
    }
}
