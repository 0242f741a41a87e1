//! A single watch: its key range, and its cursor in the store's change history.

use std::ops::RangeInclusive;
use std::sync::Arc;

use super::hub::{Hub, Notifier, Subscription};
use super::ranges::Keys;
use super::scans;
use crate::proto::client::ChangeKinds;
use crate::proto::command::Revision;
use crate::proto::limits::VALUE_BYTES_CEILING;
use crate::proto::range::KeyRange;
use crate::store::{Change, Changes, Reader};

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
    hub: Arc<Hub>,
    id: u32,
    keys: Keys,
    kinds: ChangeKinds,
    previous: bool,
    cursor: WatchCursor,
    /// Whether the last batch ended in the middle of a revision.
    is_mid_revision: bool,
    /// See [`Watcher::ignore_compactions_after`].
    oldest: Revision,
}

/// The position of a watch's next change: a revision, and how many of its changes were consumed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct WatchCursor {
    revision: Revision,
    consumed: usize,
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
        let cursor = WatchCursor { revision: from, consumed: 0 };
        let (hub, oldest) = (Arc::clone(hub), Revision(u64::MAX));
        Watcher { hub, id, keys, kinds, previous, cursor, is_mid_revision: false, oldest }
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
        self.hub.next(self.id, self.cursor.revision)
    }

    /// Whether the last batch was a fragment.
    pub fn is_mid_revision(&self) -> bool {
        self.is_mid_revision
    }

    /// The watched keys.
    pub fn keys(&self) -> KeyRange<'_> {
        self.keys.range()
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
            self.cursor = WatchCursor { revision: next, consumed: 0 };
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
            match self.revisions(reader, at) {
                Some((revisions, until)) => {
                    let revisions = revisions.into_iter();
                    self.gather(RevisionChanges { changes, revisions, at: None }, until)
                }
                None => self.gather(changes.after(self.cursor.consumed), at),
            }
        };
        if self.cursor.revision > at {
            batch.more = !self.hub.wait(self.id, self.cursor.revision);
        }
        Ok(batch)
    }

    /// Moves to the start of `revision`, to repeat the last batch or to skip the rest of its last
    /// revision. Only the first fragment of a revision can be repeated.
    pub fn seek(&mut self, revision: Revision) {
        self.cursor = WatchCursor { revision, consumed: 0 };
        self.is_mid_revision = false;
    }

    /// Makes the batch that was just read complete its revision, if the rest of that revision has
    /// no changes to report. The last fragment would otherwise be empty.
    pub fn maybe_end_fragments(&mut self, reader: &Reader, batch: &mut ChangeBatch<'_>) {
        if !batch.is_fragment || batch.changes.is_empty() {
            return;
        }
        let WatchCursor { revision, consumed } = self.cursor;
        let Some(changes) = reader.retained_changes(revision, revision, self.oldest) else {
            return;
        };
        if changes.after(consumed).find(self.filter()).is_none() {
            self.seek(revision.next());
            batch.is_fragment = false;
        }
    }

    /// The last revision up to `at` that can be read within this many bytes; `None` if the next
    /// revision with changes to report is larger.
    pub fn last_within(&self, reader: &Reader, at: Revision, bytes_max: usize) -> Option<Revision> {
        let (next, is_reported, mut bytes) = (self.next_revision(), self.filter(), 0);
        let changes = (next <= at).then(|| reader.retained_changes(next, at, self.oldest));
        for (step, change) in changes.flatten().into_iter().flatten().enumerate() {
            bytes += if is_reported(&change) { self.bytes(&change) } else { 0 };
            if bytes > bytes_max || step == STEPS_MAX {
                return (change.revision() > next).then(|| Revision(change.revision().0 - 1));
            }
        }
        Some(at)
    }

    /// The number and approximate encoded size of the changes to report for these revisions.
    pub fn measure(&self, reader: &Reader, revisions: RangeInclusive<Revision>) -> (usize, usize) {
        let changes = reader.retained_changes(*revisions.start(), *revisions.end(), self.oldest);
        let reported = changes.into_iter().flatten().filter(self.filter());
        reported.fold((0, 0), |(count, bytes), change| (count + 1, bytes + self.bytes(&change)))
    }

    /// Returns a function that decides whether this watch reports a change.
    pub fn filter(&self) -> impl Fn(&Change<'_>) -> bool + Send + Sync + use<> {
        let (keys, kinds) = (self.keys.clone(), self.kinds);
        move |change| keys.range().contains(change.key()) && kinds.has(change.value().is_some())
    }

    /// The start of the watched range.
    pub fn first_key(&self) -> &[u8] {
        self.keys.range().from
    }

    /// The revision up to which this watch has missed no change. `None` while it has changes to
    /// read, or if it starts in the future.
    pub fn progress(&self) -> Option<Revision> {
        self.hub.progress(self.id)
    }

    /// Collects changes up to the limits of one read, and advances the cursor.
    fn gather<'a>(
        &mut self,
        from: impl Iterator<Item = Change<'a>>,
        at: Revision,
    ) -> ChangeBatch<'a> {
        let mut changes = Vec::new();
        let mut bytes = 0;
        let mut steps = STEPS_MAX;
        let keys = self.keys.range();
        let before = self.cursor;
        let mut cursor = self.cursor;
        let mut hit_limit = false;
        for change in from {
            let revision = change.revision();
            let is_new = revision != cursor.revision;
            if is_new {
                cursor = WatchCursor { revision, consumed: 0 };
            }
            let is_reported =
                keys.contains(change.key()) && self.kinds.has(change.value().is_some());
            let more = if is_reported { self.bytes(&change) } else { 0 };
            // The batch must fit in one frame. `bytes` underestimates its size, so use half.
            let is_full = !changes.is_empty() && bytes + more > VALUE_BYTES_CEILING / 2;
            if steps == 0 || is_full || bytes >= FRAGMENT_BYTES || is_new && bytes >= BATCH_BYTES {
                hit_limit = true;
                break;
            }
            steps -= 1;
            cursor.consumed += 1;
            if is_reported {
                bytes += more;
                changes.push(change);
            }
        }
        if !hit_limit {
            cursor = WatchCursor { revision: at.next(), consumed: 0 };
        }
        let has_started = changes.last().is_some_and(|last| last.revision() == cursor.revision);
        let is_same = self.is_mid_revision && cursor.revision == before.revision;
        let is_fragment = cursor.consumed > 0 && (has_started || is_same);
        let ends_fragments = self.is_mid_revision && !is_fragment;
        (self.cursor, self.is_mid_revision) = (cursor, is_fragment);
        let until = if is_fragment { cursor.revision } else { Revision(cursor.revision.0 - 1) };
        ChangeBatch { changes, until, is_fragment, ends_fragments, more: true }
    }

    /// The next revisions that changed the watched keys, and the revision up to which that list is
    /// complete. This saves a watch on rarely changed keys from scanning a busy store's changes.
    fn revisions(&self, reader: &Reader, at: Revision) -> Option<(Vec<Revision>, Revision)> {
        let WatchCursor { revision, consumed } = self.cursor;
        let distance = at.0 - revision.0;
        if consumed > 0 {
            return self.can_skip_revision(reader).then(|| (Vec::new(), revision));
        }
        if distance < SEARCH_LAG_MIN {
            return None;
        }
        let steps = (distance / STEP_COST).min(SEARCH_STEPS_MAX) as usize;
        let scans = &self.hub.scans;
        if scans.find(&self.keys, revision).is_none()
            && let Some(found) = reader.revisions_of(&self.keys.range(), revision, at, steps)
        {
            return Some((found, at));
        }
        let (mut found, mut next, mut has_scanned) = (Vec::new(), revision, false);
        while next <= at && !has_scanned && found.len() < scans::REVISIONS_MAX {
            let scan = scans.find(&self.keys, next).unwrap_or_else(|| {
                has_scanned = true;
                scans.scan(reader, &self.keys, next, at, STEPS_MAX)
            });
            let Some(revisions) = &scan.revisions else { break };
            found.extend(revisions.iter().filter(|it| (next..=at).contains(it)));
            next = scan.span.end;
        }
        (next > revision).then(|| (found, Revision(next.0 - 1).min(at)))
    }

    /// Whether the first read of a large revision has found no change, and the rest has none.
    /// A range delete would otherwise make every watch visit all of the deleted keys.
    fn can_skip_revision(&self, reader: &Reader) -> bool {
        let WatchCursor { revision, consumed } = self.cursor;
        if self.is_mid_revision || consumed > STEPS_MAX {
            return false;
        }
        let found = reader.revisions_of(&self.keys(), revision, revision, STEPS_MAX);
        found.is_some_and(|revisions| revisions.is_empty())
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
        self.hub.remove(self.id);
    }
}

/// An iterator over the changes of selected revisions.
struct RevisionChanges<'a> {
    changes: Changes<'a>,
    revisions: std::vec::IntoIter<Revision>,
    at: Option<Revision>,
}

impl<'a> Iterator for RevisionChanges<'a> {
    type Item = Change<'a>;

    fn next(&mut self) -> Option<Change<'a>> {
        loop {
            if let Some(change) = self.at.and_then(|at| self.changes.next_of(at)) {
                return Some(change);
            }
            let revision = self.revisions.next()?;
            self.changes.skip_to(revision);
            self.at = Some(revision);
        }
    }
}

/// Once a batch of watch events reaches this size, it ends at the next revision boundary.
const BATCH_BYTES: usize = 64 << 10;
/// The size at which a batch of watch events ends even in the middle of a revision.
const FRAGMENT_BYTES: usize = 1 << 20;
/// The most changes that one read examines, which takes less than a millisecond.
const STEPS_MAX: usize = 8192;
/// The lag, in revisions, from which a watch looks up its keys instead of scanning all changes.
const SEARCH_LAG_MIN: u64 = 256;
/// The cost of visiting one key version, measured in sequentially scanned changes.
const STEP_COST: u64 = 8;
/// The most keys and versions that a lagging watch visits to find the revisions of its keys.
const SEARCH_STEPS_MAX: u64 = 4096;
/// The estimated encoding overhead of a change: its revisions and lengths.
const CHANGE_OVERHEAD_BYTES: usize = 32;
