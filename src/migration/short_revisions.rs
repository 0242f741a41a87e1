//! Maps the long revisions of a state (see [`revision_clock`]) to short ones.

use crate::proto::command::Revision;
use crate::proto::revision_clock::{self, is_long};
use crate::store::{Range, Reader};

/// A mapping that preserves the order of revisions, on which locks and elections depend. The
/// default changes no revision.
#[derive(Default)]
pub(super) struct ShortRevisions {
    /// The long revisions in ascending order. They are numbered consecutively from `first`.
    long: Vec<Revision>,
    first: Revision,
}

impl ShortRevisions {
    /// The mapping for revision `at`, and for the revisions of the keys that exist at `at`.
    pub(super) fn of(reader: &Reader, at: Revision) -> ShortRevisions {
        let of_keys = reader.scan(Range::ALL, at).flat_map(|it| [it.create_revision, it.revision]);
        let mut short: Vec<Revision> = of_keys.chain([at]).collect();
        short.sort_unstable();
        short.dedup();
        let long = short.split_off(short.partition_point(|it| !is_long(*it)));
        // A long revision is a time, at which the clock was above all earlier revisions.
        let by_clock = long.first().map(|lowest| revision_clock::short_revision(lowest.0));
        let first = by_clock.max(short.last().copied()).unwrap_or_default().next();
        ShortRevisions { long, first }
    }

    pub(super) fn get(&self, revision: Revision) -> Revision {
        self.long.binary_search(&revision).map_or(revision, |rank| self.first.plus(rank as u64))
    }
}
