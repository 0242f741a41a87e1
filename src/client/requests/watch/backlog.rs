//! What a watch has received but not yet returned, and the revision that the caller has reached.

use std::collections::VecDeque;

use crate::client::data::rows::Change;
use crate::client::{Error, Revision};

/// The size above which a revision is returned in batches. Transactions are much smaller.
const REVISION_BYTES_MAX: usize = 64 << 20;

#[derive(Debug, Default)]
pub(super) struct Backlog {
    /// The first item is never [`Item::Complete`].
    items: VecDeque<Item>,
    revision: Revision,
    /// Whether a complete revision has been reached since this was last reset.
    pub(super) has_completed: bool,
}

#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "most items are changes")]
enum Item {
    Change(Change),
    /// A caller that has applied the preceding changes has the keys as of this revision.
    Complete(Revision),
    /// Changes before this revision were missed.
    Gap(Revision),
}

impl Backlog {
    /// The revision up to which all changes have been taken.
    pub(super) fn revision(&self) -> Revision {
        self.revision
    }

    pub(super) fn is_empty(&self) -> bool {
        self.items.is_empty()
    }

    pub(super) fn has_gap(&self) -> bool {
        self.items.iter().any(|item| matches!(item, Item::Gap(_)))
    }

    pub(super) fn push_change(&mut self, change: Change) {
        self.items.push_back(Item::Change(change));
    }

    /// Records that all changes up to `revision` have been pushed.
    pub(super) fn complete(&mut self, revision: Revision) {
        self.items.push_back(Item::Complete(revision));
        self.advance();
    }

    /// Records that changes were missed. The error precedes the changes of an incomplete revision,
    /// so that the caller does not take them for the whole revision.
    pub(super) fn push_gap(&mut self, oldest: Revision) {
        let last = self.items.iter().rposition(|item| !matches!(item, Item::Change(_)));
        self.items.insert(last.map_or(0, |last| last + 1), Item::Gap(oldest));
    }

    /// Takes the error for missed changes, if it is next.
    pub(super) fn take_gap(&mut self) -> Result<(), Error> {
        let Some(&Item::Gap(oldest)) = self.items.front() else { return Ok(()) };
        self.items.pop_front();
        self.advance();
        Err(Error::Compacted { oldest })
    }

    pub(super) fn take_change(&mut self) -> Option<Change> {
        let first = self.items.pop_front_if(|item| matches!(item, Item::Change(_)));
        let Some(Item::Change(change)) = first else { return None };
        self.advance();
        Some(change)
    }

    /// Takes the changes of the next revision, once it is complete or too large.
    pub(super) fn take_revision(&mut self) -> Option<Vec<Change>> {
        let Item::Change(first) = self.items.front()? else { return None };
        let changes = self.items.iter().map_while(|item| match item {
            Item::Change(change) if change.revision == first.revision => Some(change),
            _ => None,
        });
        let count = changes.clone().count();
        if count == self.items.len()
            && changes.map(change_bytes).sum::<usize>() < REVISION_BYTES_MAX
        {
            return None;
        }
        (0..count).map(|_| self.take_change()).collect()
    }

    fn advance(&mut self) {
        while let Some(&Item::Complete(revision)) = self.items.front() {
            self.revision = revision;
            self.has_completed = true;
            self.items.pop_front();
        }
    }
}

/// A lower estimate of the memory that a change uses.
pub(super) fn change_bytes(change: &Change) -> usize {
    let rows = [&change.now, &change.before].into_iter().flatten();
    size_of::<Change>() + change.key.len() + rows.map(|row| row.value.len()).sum::<usize>()
}
