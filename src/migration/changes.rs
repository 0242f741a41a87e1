//! Presents the readable history of a store as one sequence of changes, in revision order.
//!
//! The versions that were live at the oldest readable revision come first, each as the change that
//! wrote it, followed by all later changes. Memory use does not grow with the number of keys.

use std::collections::BinaryHeap;
use std::io;

use crate::proto::command::Revision;
use crate::store::{Range, Reader, Versioned};

/// The readable revisions of a store at one moment.
pub(super) struct History {
    pub(super) reader: Reader,
    pub(super) oldest: Revision,
    pub(super) newest: Revision,
}

impl History {
    /// Calls `visit` with each change's revision, key and new value (`None` for a delete).
    pub(super) fn each(
        &self,
        mut visit: impl FnMut(Revision, &[u8], Option<Versioned<'_>>) -> io::Result<()>,
    ) -> io::Result<()> {
        let mut last = None;
        loop {
            let next = self.earlier(last, EARLIER_MAX);
            for &(revision, key) in &next {
                visit(revision, key, self.reader.get(key, self.oldest))?;
            }
            match next.last() {
                Some(&position) => last = Some(position),
                None => break,
            }
        }
        self.reader
            .changes_within(self.oldest..=self.newest)
            .try_for_each(|change| visit(change.revision(), change.key(), change.now()))
    }

    /// The next `max` live versions written before the oldest readable revision, in revision order
    /// after `last`. The store is ordered by key, so each call scans all keys.
    pub(super) fn earlier<'s>(
        &'s self,
        last: Option<(Revision, &[u8])>,
        max: usize,
    ) -> Vec<(Revision, &'s [u8])> {
        let mut next = BinaryHeap::new();
        for row in self.reader.scan(Range::ALL, self.oldest) {
            let position = (row.revision, row.key);
            if row.revision < self.oldest && last.is_none_or(|last| position > last) {
                next.push(position);
                if next.len() > max {
                    next.pop();
                }
            }
        }
        next.into_sorted_vec()
    }
}

/// The number of versions sorted per scan of the store. They take 24 MiB.
const EARLIER_MAX: usize = 1 << 20;
