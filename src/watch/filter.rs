//! Finds the changes that a watch reports, without visiting all changes of a large revision.

use std::sync::Arc;
use std::vec;

use super::hub::Hub;
use super::position::ChangePosition;
use super::ranges::Keys;
use crate::batch_size::WATCH_SEARCH_CHANGES;
use crate::proto::client::ChangeKinds;
use crate::proto::command::Revision;
use crate::store::{Change, Changes};

/// The keys and the kinds of changes that a watch reports.
#[derive(Clone, Debug)]
pub struct ChangeFilter {
    pub(super) hub: Arc<Hub>,
    pub(super) keys: Keys,
    pub(super) kinds: ChangeKinds,
}

/// Iterates over all changes that match a filter, and over some that do not, so that the caller can
/// stop after a bounded amount of work.
pub(super) struct Candidates<'a, 'f> {
    filter: &'f ChangeFilter,
    changes: Changes<'a>,
    /// The only further revisions that can have a match, if they are known.
    revisions: Option<vec::IntoIter<Revision>>,
    /// The position after the last candidate.
    next: ChangePosition,
    /// The last candidate, if the changes that follow it are to be searched.
    miss: Option<Change<'a>>,
    /// The index in the current revision from which a candidate that does not match is a `miss`.
    search_from: usize,
    search_interval: usize,
    /// The number of changes that have been visited.
    pub(super) steps: usize,
}

pub(super) struct Candidate<'a> {
    pub(super) change: Change<'a>,
    pub(super) position: ChangePosition,
    pub(super) is_match: bool,
}

impl ChangeFilter {
    /// The changes that match. `changes` must be at the start of a revision.
    pub fn matches<'a>(&self, changes: Changes<'a>) -> impl Iterator<Item = Change<'a>> {
        self.candidates(changes, ChangePosition::start_of(Revision(0))).matches()
    }

    /// The candidates from `position` on. `changes` must be at the start of that revision.
    pub(super) fn candidates<'a>(
        &self,
        changes: Changes<'a>,
        position: ChangePosition,
    ) -> Candidates<'a, '_> {
        let search_interval = WATCH_SEARCH_CHANGES.get();
        Candidates {
            filter: self,
            changes: changes.after(position.index),
            revisions: None,
            next: position,
            miss: None,
            search_from: search_interval,
            search_interval,
            steps: 0,
        }
    }

    fn has_kind_of(&self, change: &Change<'_>) -> bool {
        self.kinds.has(change.value().is_some())
    }
}

impl<'a> Candidates<'a, '_> {
    /// Omits all revisions except these, which must be ascending.
    pub(super) fn only_in(self, revisions: Vec<Revision>) -> Self {
        let next = ChangePosition::start_of(Revision(0));
        Candidates { revisions: Some(revisions.into_iter()), next, ..self }
    }

    pub(super) fn matches(self) -> impl Iterator<Item = Change<'a>> {
        self.filter(|candidate| candidate.is_match).map(|candidate| candidate.change)
    }

    fn next_change(&mut self) -> Option<Change<'a>> {
        let Some(revisions) = &mut self.revisions else { return self.changes.next() };
        let mut revision = self.next.revision;
        loop {
            if let Some(change) = self.changes.next_of(revision) {
                return Some(change);
            }
            revision = revisions.next()?;
            self.changes.skip_to(revision);
        }
    }

    /// Skips the changes in the run of the last candidate, `miss`, that cannot match either. The
    /// last known change of a run is never skipped, so that the search can continue from there.
    fn skip_misses(&mut self, miss: &Change<'a>) {
        let run = self.filter.hub.runs.continuation(miss, self.next.index - 1, &self.changes);
        self.steps += run.visited;
        let Some(skippable) = run.changes.checked_sub(1) else {
            // The keys may be in any order here, and visiting them is then faster.
            self.search_from = self.next.index + self.search_interval;
            return;
        };

        let first_key = self.filter.keys.range().from;
        if self.filter.has_kind_of(miss) && miss.key() < first_key {
            self.skip_keys_below(first_key, skippable);
        } else {
            self.changes = self.changes.clone().after(skippable);
            self.next.index += skippable;
        }
    }

    /// Skips the keys below `key` by a binary search of the next `count` changes, which ascend.
    fn skip_keys_below(&mut self, key: &[u8], mut count: usize) {
        while count > 0 {
            let half = count / 2;
            let mut rest = self.changes.clone().after(half);
            let middle = rest.next().expect("a run contains only existing changes");
            if middle.key() < key {
                self.changes = rest;
                self.next.index += half + 1;
                count -= half + 1;
            } else {
                count = half;
            }
        }
    }
}

impl<'a> Iterator for Candidates<'a, '_> {
    type Item = Candidate<'a>;

    #[inline]
    fn next(&mut self) -> Option<Candidate<'a>> {
        if let Some(miss) = self.miss.take() {
            self.skip_misses(&miss);
        }

        let change = self.next_change()?;
        let position = self.next.pass(change.revision());
        self.steps += 1;

        let filter = self.filter;
        let is_match = filter.keys.range().contains(change.key()) && filter.has_kind_of(&change);
        if position.index == 0 {
            self.search_from = self.search_interval;
        } else if !is_match && position.index >= self.search_from {
            self.miss = Some(change);
        }
        Some(Candidate { change, position, is_match })
    }
}
