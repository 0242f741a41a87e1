//! The changes of a store in revision order, which is the order of the rows in etcd's database.

use std::io;

use crate::proto::command::Revision;
use crate::store::{Range, Reader, Versioned};

/// The readable revisions of a store at one moment.
///
/// The versions that were live at the oldest readable revision come first, each as the change that
/// wrote it, followed by all later changes.
pub(super) struct History {
    pub(super) reader: Reader,
    pub(super) oldest: Revision,
    pub(super) newest: Revision,
}

/// The revision that wrote a key's version, and the number of keys before it. The number sorts like
/// the key, but comparing it causes no cache miss.
type Position = (Revision, usize);

/// A version that was live at the oldest readable revision, and its key.
type BaseVersion<'s> = (Position, &'s [u8]);

impl History {
    /// The memory that [`History::each`] needs for a store with this many keys.
    pub(super) fn memory_bytes(keys: u64) -> usize {
        candidates_max(base_batch(keys)) * size_of::<BaseVersion<'_>>()
    }

    /// Calls `visit` with each change's revision, key and new value (`None` for a delete).
    pub(super) fn each<'s>(
        &'s self,
        mut visit: impl FnMut(Revision, &'s [u8], Option<Versioned<'s>>) -> io::Result<()>,
    ) -> io::Result<()> {
        let batch = base_batch(self.reader.scan(Range::ALL, self.oldest).count() as u64);
        let mut last = None;
        let mut has_more = self.oldest > Revision::default();
        while has_more {
            let next = self.base_versions(last, batch);
            for group in next.chunks(PREFETCH_KEYS) {
                self.reader.warm_up(group.iter().map(|&(_, key)| key));
                for &((revision, _), key) in group {
                    visit(revision, key, self.reader.get(key, self.oldest))?;
                }
            }
            last = next.last().map(|&(position, _)| position);
            has_more = next.len() == batch;
        }

        self.reader
            .changes_within(self.oldest..=self.newest)
            .try_for_each(|change| visit(change.revision(), change.key(), change.value()))
    }

    /// Whether a version that survives a compaction to `newest` would afterwards be exported with
    /// another sub-revision. The store does not keep the sub-revisions of compacted history.
    pub(super) fn is_renumbered_by_compaction(&self) -> bool {
        let mut is_renumbered = false;
        let mut previous = (Revision::default(), Vec::new(), false);
        let visited = self.each(|revision, key, _| {
            let survives = revision < self.newest
                && self.reader.row(key, self.newest).is_some_and(|row| row.revision == revision);
            let (at, previous_key, has_survived) = &previous;
            let is_in_order = *has_survived && previous_key[..] < *key;
            is_renumbered |= survives && *at == revision && !is_in_order;
            previous = (revision, key.to_vec(), survives);
            Ok(())
        });
        visited.is_ok() && is_renumbered
    }

    /// The next `max` live versions written before the oldest readable revision, in revision order
    /// after `last`. The store is ordered by key, so each call scans all keys.
    pub(super) fn base_versions(&self, last: Option<Position>, max: usize) -> Vec<BaseVersion<'_>> {
        let mut next = Vec::with_capacity(candidates_max(max));
        let mut end: Position = (self.oldest, 0);
        for (number, row) in self.reader.scan(Range::ALL, self.oldest).enumerate() {
            let position = (row.revision, number);
            if position < end && last.is_none_or(|last| position > last) {
                next.push((position, row.key));
            }
            if next.len() == candidates_max(max) {
                let (_, first_excluded, _) = next.select_nth_unstable_by_key(max, |it| it.0);
                end = first_excluded.0;
                next.truncate(max);
            }
        }
        next.sort_unstable_by_key(|it| it.0);
        next.truncate(max);
        next
    }
}

/// The number of key versions to sort per scan of a store with this many keys.
fn base_batch(keys: u64) -> usize {
    (keys as usize / 4 + 1).clamp(BASE_BATCH_MAX / 16, BASE_BATCH_MAX)
}

/// The number of versions at which a scan discards those that cannot be among the first `max`.
fn candidates_max(max: usize) -> usize {
    max + max / 4 + 1
}

/// The most key versions sorted per scan of the store. They take 40 MiB.
const BASE_BATCH_MAX: usize = 1 << 20;
const PREFETCH_KEYS: usize = 64;
