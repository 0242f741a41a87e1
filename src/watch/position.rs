//! The position of a change in the history, at which a watcher or the hub continues.

use crate::proto::command::Revision;

/// A change's revision, and the number of earlier changes in that revision.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ChangePosition {
    pub(super) revision: Revision,
    pub(super) index: usize,
}

impl ChangePosition {
    pub(super) fn start_of(revision: Revision) -> ChangePosition {
        ChangePosition { revision, index: 0 }
    }

    /// Returns the position of the next change, which has this revision, and moves past it.
    pub(super) fn pass(&mut self, revision: Revision) -> ChangePosition {
        if revision != self.revision {
            *self = ChangePosition::start_of(revision);
        }
        let passed = *self;
        self.index += 1;
        passed
    }
}
