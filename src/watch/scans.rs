//! Recent scans of the change log, which lagging watches on the same keys share.
//!
//! After a restart, many clients resume the same range. If it has too many keys to search their
//! versions, only the first watch visits the changes to other keys. A result stays valid, because
//! a revision never changes.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;

use super::ranges::Keys;
use crate::batch_size::{CHANGE_STEPS, WATCH_SCAN_REVISIONS};
use crate::lock::Mutex;
use crate::proto::command::Revision;
use crate::store::Reader;

/// The latest [`SCANS_MAX`] results, newest first.
#[derive(Debug, Default)]
pub(super) struct Scans(Mutex<VecDeque<Arc<Scan>>>);

#[derive(Debug)]
pub(super) struct Scan {
    keys: Keys,
    pub(super) span: Range<Revision>,
    /// The revisions in `span` that changed the keys; `None` if too many to be worth listing.
    pub(super) revisions: Option<Vec<Revision>>,
}

impl Scans {
    /// An earlier scan for these keys that covers `revision`.
    pub(super) fn find(&self, keys: &Keys, revision: Revision) -> Option<Arc<Scan>> {
        let covers =
            |it: &&Arc<Scan>| it.span.contains(&revision) && it.keys.range() == keys.range();
        self.0.lock().iter().find(covers).cloned()
    }

    /// Scans the readable revisions from `first` to `last`, or as many as one read may visit.
    pub(super) fn scan(
        &self,
        reader: &Reader,
        keys: &Keys,
        first: Revision,
        last: Revision,
    ) -> Arc<Scan> {
        let (steps_max, revisions_max) = (CHANGE_STEPS.get(), WATCH_SCAN_REVISIONS.get());
        let (range, mut end, mut found) = (keys.range(), last.next(), Vec::new());
        for (step, change) in reader.changes_within(first..=last).enumerate() {
            if step == steps_max || found.len() == revisions_max {
                end = change.revision();
                break;
            }
            if range.contains(change.key()) && found.last() != Some(&change.revision()) {
                found.push(change.revision());
            }
        }
        let is_sparse = found.len() < revisions_max;
        found.retain(|revision| *revision < end);
        let revisions = is_sparse.then_some(found);
        let scan = Arc::new(Scan { keys: keys.clone(), span: first..end, revisions });
        if (first < end && end <= last) || end.0 - first.0 >= SPAN_MIN {
            let mut all = self.0.lock();
            all.truncate(SCANS_MAX - 1);
            all.push_front(Arc::clone(&scan));
        }
        scan
    }
}

const SCANS_MAX: usize = 128;
/// A scan of fewer revisions at the end of the log is cheap to repeat, and displaces no other.
const SPAN_MIN: u64 = 256;
