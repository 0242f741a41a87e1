//! The sorted runs of large revisions, which let a watch skip the changes to other keys.
//!
//! A range delete and the revocation of a lease change their keys in ascending order, so a large
//! revision consists of few *runs*: consecutive changes of one kind, with ascending keys. The first
//! watch that reads a run records its extent, and the other watches search it. A record stays
//! valid, because a revision never changes.

use std::collections::BTreeMap;

use crate::batch_size::{CHANGE_STEPS, WATCH_SEARCH_CHANGES};
use crate::lock::Mutex;
use crate::proto::command::Revision;
use crate::store::{Change, Changes};

/// Maps the revision and the index of a run's first change to the index of its last known change.
#[derive(Debug, Default)]
pub(super) struct Runs(Mutex<BTreeMap<(Revision, usize), usize>>);

/// The changes that continue a run.
pub(super) struct Continuation {
    pub(super) changes: usize,
    /// How many of them had to be visited, because the run was not known.
    pub(super) visited: usize,
}

impl Runs {
    /// Counts the changes in `rest` that continue the run of `change`, which has this index in its
    /// revision. The count may end before the run does.
    pub(super) fn continuation(
        &self,
        change: &Change<'_>,
        index: usize,
        rest: &Changes<'_>,
    ) -> Continuation {
        let revision = change.revision();
        let (first, last) = self.find(revision, index).unwrap_or((index, index));
        if last > index {
            return Continuation { changes: last - index, visited: 0 };
        }

        let changes = count_ascending(change, rest.clone());
        if index + changes - first >= WATCH_SEARCH_CHANGES.get() {
            self.record(revision, first, index + changes);
        }
        Continuation { changes, visited: changes }
    }

    /// The indexes of the first and the last change of a known run that contains `index`.
    fn find(&self, revision: Revision, index: usize) -> Option<(usize, usize)> {
        let runs = self.0.lock();
        let (&(_, first), &last) = runs.range((revision, 0)..=(revision, index)).next_back()?;
        (index <= last).then_some((first, last))
    }

    fn record(&self, revision: Revision, first: usize, last: usize) {
        let mut runs = self.0.lock();
        if runs.len() >= RUNS_MAX {
            runs.clear();
        }
        let known = runs.entry((revision, first)).or_default();
        *known = last.max(*known);
    }
}

/// Visits the changes that continue the run of `first`, up to the limit of one read.
fn count_ascending(first: &Change<'_>, mut rest: Changes<'_>) -> usize {
    let (revision, is_put) = (first.revision(), first.value().is_some());
    let steps_max = CHANGE_STEPS.get();
    let mut key = first.key();
    let mut count = 0;
    while count < steps_max
        && let Some(next) = rest.next_of(revision)
        && next.key() > key
        && next.value().is_some() == is_put
    {
        key = next.key();
        count += 1;
    }
    count
}

const RUNS_MAX: usize = 4096;
