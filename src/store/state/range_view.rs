//! A key range as a read or a transaction step sees it, whose rows are read on demand.
//!
//! In the middle of a transaction, the keys that earlier steps wrote are read at the transaction's
//! revision, and all other keys at the revision before it.

use std::sync::Arc;

use crate::proto::command::Revision;
use crate::proto::range::{End, KeyRange};
use crate::store::keys::reader::{Range, Reader, Row, Scan};

/// The rows of a key range. They borrow from the reader (`'a`), not from the request (`'k`).
#[derive(Clone)]
pub struct RangeView<'a, 'k> {
    reader: &'a Reader,
    keys: KeyRange<'k>,
    at: Revision,
    earlier: Option<EarlierWrites<'k>>,
}

/// The key ranges that the earlier steps of a transaction wrote.
#[derive(Clone)]
pub(super) struct EarlierWrites<'k> {
    /// The writes of all steps, of which the first `count` are earlier.
    pub(super) all: Arc<[KeyRange<'k>]>,
    pub(super) count: usize,
    /// The revision at which the written keys are read; `None` to omit them.
    pub(super) at: Option<Revision>,
}

/// An iterator over the rows of a [`RangeView`].
enum ViewRows<'a, 'k> {
    One(Option<Row<'a>>),
    Plain(Scan<'a, 'k>),
    Merged(Box<Merge<'a, 'k>>),
}

/// Merges the rows from before a transaction with those that it has written.
struct Merge<'a, 'k> {
    old: Scan<'a, 'k>,
    new: Option<Scan<'a, 'k>>,
    next_old: Option<Row<'a>>,
    next_new: Option<Row<'a>>,
    earlier: EarlierWrites<'k>,
    reverse: bool,
}

impl Reader {
    /// The rows of a key range at revision `at`.
    pub fn range<'k>(&self, keys: KeyRange<'k>, at: Revision) -> RangeView<'_, 'k> {
        RangeView { reader: self, keys, at, earlier: None }
    }
}

impl<'a, 'k> RangeView<'a, 'k> {
    pub(super) fn after(self, earlier: EarlierWrites<'k>) -> RangeView<'a, 'k> {
        RangeView { earlier: (earlier.count > 0).then_some(earlier), ..self }
    }

    /// Iterates over the rows in ascending key order, or in descending order if `reverse`.
    pub fn rows(&self, reverse: bool) -> impl Iterator<Item = Row<'a>> + Send + use<'a, 'k> {
        let RangeView { reader, keys, at, .. } = *self;
        if keys.to == End::One {
            let earlier = self.earlier.as_ref().filter(|it| it.contains(keys.from));
            let at = earlier.map_or(Some(at), |earlier| earlier.at);
            return ViewRows::One(at.and_then(|at| reader.row(keys.from, at)));
        }
        let scan = |at| reader.scan(Range { reverse, ..Range::of(&keys) }, at);
        let Some(earlier) = self.earlier.clone() else { return ViewRows::Plain(scan(at)) };
        let new = earlier.at.map(scan);
        let merge = Merge { old: scan(at), new, next_old: None, next_new: None, earlier, reverse };
        ViewRows::Merged(Box::new(merge))
    }

    /// The number of rows, which is much faster to compute than to iterate over them.
    pub fn count(&self) -> u64 {
        self.rows(false).count() as u64
    }
}

impl EarlierWrites<'_> {
    fn contains(&self, key: &[u8]) -> bool {
        self.all[..self.count].iter().any(|range| range.contains(key))
    }
}

impl<'a> Iterator for ViewRows<'a, '_> {
    type Item = Row<'a>;

    #[inline]
    fn next(&mut self) -> Option<Row<'a>> {
        match self {
            ViewRows::One(row) => row.take(),
            ViewRows::Plain(scan) => scan.next(),
            ViewRows::Merged(merge) => merge.next(),
        }
    }

    fn count(self) -> usize {
        match self {
            ViewRows::One(row) => usize::from(row.is_some()),
            ViewRows::Plain(scan) => scan.count(),
            ViewRows::Merged(merge) => merge.count(),
        }
    }
}

impl<'a> Iterator for Merge<'a, '_> {
    type Item = Row<'a>;

    fn next(&mut self) -> Option<Row<'a>> {
        let Merge { old, new, next_old, next_new, earlier, reverse } = self;
        *next_old = next_old.or_else(|| old.find(|row| !earlier.contains(row.key)));
        *next_new = next_new.or_else(|| new.as_mut()?.find(|row| earlier.contains(row.key)));
        match (&next_old, &next_new) {
            (Some(old), Some(new)) if (new.key < old.key) != *reverse => next_new.take(),
            (Some(_), _) => next_old.take(),
            (None, _) => next_new.take(),
        }
    }
}
