//! Lists the retained changes of a key range page by page, newest revision first.
//!
//! The change log can only be read forward, so [`HistoryCursor`] searches it in windows of
//! revisions. The work for one page is bounded, and a page may be empty although more follow.

use super::changes::Change;
use super::reader::Reader;
use crate::batch_size::{
    CHANGE_STEPS, HISTORY_PAGE_BYTES, HISTORY_PAGE_CHANGES, HISTORY_PAGE_REVISIONS,
    HISTORY_SEARCH_STEPS,
};
use crate::proto::command::Revision;
use crate::proto::range::KeyRange;

/// The position of a listing. It holds no reader, and stays valid across compactions.
#[derive(Clone, Copy, Debug)]
pub struct HistoryCursor {
    /// The newest revision that has not been listed completely.
    revision: u64,
    /// The number of that revision's changes, to any key, that have been examined.
    consumed: usize,
}

impl HistoryCursor {
    /// Starts a listing at `newest`, which must not be a future revision of any later reader.
    pub fn new(newest: Revision) -> HistoryCursor {
        HistoryCursor { revision: newest.0, consumed: 0 }
    }

    /// The newest revision that has not been listed completely.
    pub fn revision(&self) -> Revision {
        Revision(self.revision)
    }

    /// Whether no retained revision is left.
    pub fn is_finished(&self, reader: &Reader) -> bool {
        self.revision < reader.oldest().0
    }

    /// Returns at most `limit` further changes. Those of one revision are in the order of applying.
    pub fn page<'r>(
        &mut self,
        reader: &'r Reader,
        keys: &KeyRange<'_>,
        limit: u64,
    ) -> Vec<Change<'r>> {
        let limit = limit.min(HISTORY_PAGE_CHANGES.get() as u64) as usize;
        let (bytes_max, steps_max) = (HISTORY_PAGE_BYTES.get(), CHANGE_STEPS.get());
        let mut page = Vec::new();
        let mut bytes = 0;
        let mut steps = 0;

        let oldest = reader.oldest().0;
        if self.revision < oldest {
            return page;
        }

        let (first, revisions) = self.search(reader, keys, oldest);
        for (count, revision) in revisions.into_iter().rev().enumerate() {
            self.revision = revision.0;
            if count == HISTORY_PAGE_REVISIONS.get() {
                return page;
            }

            for change in reader.changes_within(revision..=revision).after(self.consumed) {
                if page.len() == limit || bytes >= bytes_max || steps == steps_max {
                    return page;
                }

                if keys.contains(change.key()) {
                    let own = change.key().len() + change.value().map_or(0, |it| it.value.len());
                    // A large value is alone in its page, so that the page fits into a frame.
                    if own > bytes_max && !page.is_empty() {
                        return page;
                    }
                    bytes += own;
                    page.push(change);
                }

                steps += 1;
                self.consumed += 1;
            }
            self.consumed = 0;
        }

        self.revision = first - 1;
        page
    }

    /// Searches a window of revisions that ends at the cursor. Returns its first revision, and
    /// those that may have changed the keys, ascending.
    fn search(&self, reader: &Reader, keys: &KeyRange<'_>, oldest: u64) -> (u64, Vec<Revision>) {
        let last = Revision(self.revision);
        if self.consumed > 0 {
            return (last.0, vec![last]);
        }
        let steps = HISTORY_SEARCH_STEPS.get();
        if let Some(all) = reader.revisions_of(keys, Revision(oldest), last, steps) {
            return (oldest, all);
        }
        for width in WINDOW_WIDTHS {
            let first = last.0.saturating_sub(width - 1).max(oldest);
            let mut changes = reader.changes_within(Revision(first)..=last);
            let found =
                changes.by_ref().take(CHANGE_STEPS.get()).filter(|it| keys.contains(it.key()));
            let mut found: Vec<Revision> = found.map(|change| change.revision()).collect();
            if changes.next().is_none() {
                found.dedup();
                return (first, found);
            }
        }
        (last.0, vec![last])
    }
}

/// The numbers of revisions to search at once. The first that has few enough changes is used.
const WINDOW_WIDTHS: [u64; 3] = [4096, 256, 16];
