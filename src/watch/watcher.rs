//! A single watch: its key range, and its cursor in the store's change history.

use std::sync::Arc;

use super::filter::{Candidate, Candidates, ChangeFilter};
use super::hub::{Hub, Notifier, Subscription};
use super::position::ChangePosition;
use super::ranges::Keys;
use crate::batch_size::{
    CHANGE_STEPS, WATCH_BATCH_BYTES, WATCH_FRAGMENT_BYTES, WATCH_SCAN_REVISIONS, WATCH_SEARCH_LAG,
    WATCH_SEARCH_STEPS,
};
use crate::proto::client::ChangeKinds;
use crate::proto::command::Revision;
use crate::proto::limits::VALUE_BYTES_CEILING;
use crate::proto::range::KeyRange;
use crate::store::{Change, Reader};

#[derive(Clone, Copy, Debug)]
pub struct WatchSpec<'a> {
    /// The watched keys, which must respect the key size limit. An empty range has no changes.
    pub keys: KeyRange<'a>,
    /// The first revision to report. It may be in the future.
    pub from: Revision,
    pub kinds: ChangeKinds,
    /// Whether previous values are reported too. They count toward the size limit of a read.
    pub previous: bool,
}

/// An active watch. Dropping it cancels the watch.
#[derive(Debug)]
pub struct Watcher {
    id: u32,
    filter: ChangeFilter,
    previous: bool,
    /// The position of the next change to read.
    cursor: ChangePosition,
    /// Whether the last batch ended in the middle of a revision.
    is_mid_revision: bool,
    /// See [`Watcher::ignore_compactions_after`].
    oldest: Revision,
}

/// The batch of changes returned by one read of a watch.
pub struct ChangeBatch<'a> {
    /// The changes, in the order in which they were applied.
    pub changes: Vec<Change<'a>>,
    /// The last revision that this batch covers, only partially if `is_fragment` is set.
    pub until: Revision,
    /// Whether the next batch continues the revision of this batch's last change, possibly with no
    /// further changes. Only large revisions are fragmented.
    pub is_fragment: bool,
    /// Whether this batch completes a fragmented revision. If so, it must be sent even if empty.
    pub ends_fragments: bool,
    /// Whether more changes may be ready. If not, the watcher is notified of the next change.
    pub more: bool,
}

/// The error for a watch whose next revision has been compacted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Compacted {
    /// The oldest revision at which a new watch can start.
    pub oldest: Revision,
}

impl Watcher {
    /// Registers a watch. After its first read, changes are signaled to `notifier` as ID `number`.
    pub fn new(
        hub: &Arc<Hub>,
        spec: &WatchSpec<'_>,
        notifier: Arc<Notifier>,
        number: u64,
    ) -> Watcher {
        let WatchSpec { ref keys, from, kinds, previous } = *spec;
        let keys = Keys::new(keys);
        let id = hub.add(keys.clone(), Subscription { kinds, notifier, number, next: from });
        Watcher {
            id,
            filter: ChangeFilter { hub: Arc::clone(hub), keys, kinds },
            previous,
            cursor: ChangePosition::start_of(from),
            is_mid_revision: false,
            oldest: Revision(u64::MAX),
        }
    }

    /// Lets the watch read compacted revisions from `oldest` on, while they are still in memory. A
    /// node that catches up applies a write and its compaction before any watch can read the write.
    pub fn ignore_compactions_after(&mut self, oldest: Revision) {
        self.oldest = oldest;
    }

    /// The revision to pass to [`Reader::retained_changes`].
    pub fn oldest(&self) -> Revision {
        self.oldest
    }

    /// The first revision that may have unread changes.
    pub fn next_revision(&self) -> Revision {
        self.filter.hub.next(self.id, self.cursor.revision)
    }

    #[cfg(test)]
    pub(super) fn position(&self) -> ChangePosition {
        self.cursor.max(ChangePosition::start_of(self.next_revision()))
    }

    /// Whether the last batch was a fragment.
    pub fn is_mid_revision(&self) -> bool {
        self.is_mid_revision
    }

    /// The watched keys.
    pub fn keys(&self) -> KeyRange<'_> {
        self.filter.keys.range()
    }

    /// Reads the next batch of changes, up to revision `at`.
    ///
    /// # Errors
    /// [`Compacted`] if the next revision to report is no longer in the history.
    pub fn read<'a>(
        &mut self,
        reader: &'a Reader,
        at: Revision,
    ) -> Result<ChangeBatch<'a>, Compacted> {
        let next = self.next_revision();
        if next > self.cursor.revision {
            self.cursor = ChangePosition::start_of(next);
        }
        let mut batch = if next > at {
            let until = at;
            ChangeBatch {
                changes: Vec::new(),
                until,
                is_fragment: false,
                ends_fragments: false,
                more: true,
            }
        } else {
            let Some(changes) = reader.retained_changes(next, at, self.oldest) else {
                return Err(Compacted { oldest: reader.oldest() });
            };
            let candidates = self.filter.candidates(changes, self.cursor);
            let (batch, cursor) = match self.revisions(reader, at) {
                Some((revisions, until)) => self.gather(candidates.only_in(revisions), until),
                None => self.gather(candidates, at),
            };
            self.cursor = cursor;
            self.is_mid_revision = batch.is_fragment;
            batch
        };
        if self.cursor.revision > at {
            batch.more = !self.filter.hub.wait(self.id, self.cursor.revision);
        }
        Ok(batch)
    }

    /// Skips the rest of the revision in which the last batch has ended.
    pub fn skip_fragments(&mut self) {
        assert!(self.is_mid_revision, "the last batch must be a fragment");
        self.cursor = ChangePosition::start_of(self.cursor.revision.next());
        self.is_mid_revision = false;
    }

    /// Makes the batch that was just read complete its revision, if the rest of that revision has
    /// no changes to report. The last fragment would otherwise be empty.
    pub fn maybe_end_fragments(&mut self, reader: &Reader, batch: &mut ChangeBatch<'_>) {
        if !batch.is_fragment || batch.changes.is_empty() {
            return;
        }
        let revision = self.cursor.revision;
        let Some(changes) = reader.retained_changes(revision, revision, self.oldest) else {
            return;
        };
        if self.filter.candidates(changes, self.cursor).matches().next().is_none() {
            self.skip_fragments();
            batch.is_fragment = false;
        }
    }

    /// The last revision up to `at` that can be read within this many bytes; `None` if the next
    /// revision with changes to report is larger.
    pub fn last_within(&self, reader: &Reader, at: Revision, bytes_max: usize) -> Option<Revision> {
        let next = self.next_revision();
        let changes = (next <= at).then(|| reader.retained_changes(next, at, self.oldest));
        let Some(changes) = changes.flatten() else { return Some(at) };

        let mut candidates = self.filter.candidates(changes, ChangePosition::start_of(next));
        let steps_max = CHANGE_STEPS.get();
        let mut bytes = 0;
        while let Some(Candidate { change, is_match, .. }) = candidates.next() {
            bytes += if is_match { self.bytes(&change) } else { 0 };
            let is_later = change.revision() > next;
            if bytes > bytes_max || (is_later && candidates.steps > steps_max) {
                return is_later.then(|| Revision(change.revision().0 - 1));
            }
        }
        Some(at)
    }

    /// Selects the changes that this watch reports.
    pub fn filter(&self) -> &ChangeFilter {
        &self.filter
    }

    /// The start of the watched range.
    pub fn first_key(&self) -> &[u8] {
        self.filter.keys.range().from
    }

    /// The revision up to which this watch has missed no change. `None` while it has changes to
    /// read, or if it starts in the future.
    pub fn progress(&self) -> Option<Revision> {
        self.filter.hub.progress(self.id)
    }

    /// Collects changes up to the limits of one read, and returns the position after them.
    /// `candidates` covers the revisions up to `at`.
    fn gather<'a>(
        &self,
        mut candidates: Candidates<'a, '_>,
        at: Revision,
    ) -> (ChangeBatch<'a>, ChangePosition) {
        let steps_max = CHANGE_STEPS.get();
        let (batch_bytes, fragment_bytes) = (WATCH_BATCH_BYTES.get(), WATCH_FRAGMENT_BYTES.get());
        let mut changes = Vec::new();
        let mut bytes = 0;
        let mut cursor = ChangePosition::start_of(at.next());
        while let Some(Candidate { change, position, is_match }) = candidates.next() {
            let more = if is_match { self.bytes(&change) } else { 0 };
            let bytes_max = if position.index == 0 { batch_bytes } else { fragment_bytes };
            // The batch must fit in one frame. `bytes` underestimates its size, so use half.
            let exceeds_frame = !changes.is_empty() && bytes + more > VALUE_BYTES_CEILING / 2;
            if candidates.steps > steps_max || bytes >= bytes_max || exceeds_frame {
                cursor = position;
                break;
            }
            if is_match {
                bytes += more;
                changes.push(change);
            }
        }

        let has_started = changes.last().is_some_and(|last| last.revision() == cursor.revision);
        let is_same = self.is_mid_revision && cursor.revision == self.cursor.revision;
        let is_fragment = has_started || is_same;
        let ends_fragments = self.is_mid_revision && !is_fragment;
        let until = if is_fragment { cursor.revision } else { Revision(cursor.revision.0 - 1) };
        (ChangeBatch { changes, until, is_fragment, ends_fragments, more: true }, cursor)
    }

    /// The next revisions that changed the watched keys, and the revision up to which that list is
    /// complete. This saves a watch on rarely changed keys from scanning a busy store's changes.
    fn revisions(&self, reader: &Reader, at: Revision) -> Option<(Vec<Revision>, Revision)> {
        let ChangePosition { revision, index } = self.cursor;
        let distance = usize::try_from(at.0 - revision.0).unwrap_or(usize::MAX);
        if index > 0 || distance < WATCH_SEARCH_LAG.get() {
            return None;
        }
        let steps = (distance / STEP_COST).min(WATCH_SEARCH_STEPS.get());
        let (scans, keys) = (&self.filter.hub.scans, &self.filter.keys);
        if scans.find(keys, revision).is_none()
            && let Some(found) = reader.revisions_of(&keys.range(), revision, at, steps)
        {
            return Some((found, at));
        }
        let (mut found, mut next, mut has_scanned) = (Vec::new(), revision, false);
        while next <= at && !has_scanned && found.len() < WATCH_SCAN_REVISIONS.get() {
            let scan = scans.find(keys, next).unwrap_or_else(|| {
                has_scanned = true;
                scans.scan(reader, keys, next, at)
            });
            let Some(revisions) = &scan.revisions else { break };
            found.extend(revisions.iter().filter(|it| (next..=at).contains(it)));
            next = scan.span.end;
        }
        (next > revision).then(|| (found, Revision(next.0 - 1).min(at)))
    }

    fn bytes(&self, change: &Change<'_>) -> usize {
        let before = if self.previous { change.prev_value() } else { None };
        let values = [change.value(), before].into_iter().flatten();
        let values: usize = values.map(|found| found.value.len()).sum();
        change.key().len() + values + CHANGE_OVERHEAD_BYTES
    }
}

impl Drop for Watcher {
    fn drop(&mut self) {
        self.filter.hub.remove(self.id);
    }
}

/// The cost of visiting one key version, measured in sequentially scanned changes.
const STEP_COST: usize = 8;
/// The estimated encoding overhead of a change: its revisions and lengths.
const CHANGE_OVERHEAD_BYTES: usize = 32;
