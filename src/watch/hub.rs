//! The registry of a node's watchers, which notifies them as the store's revision advances.
//!
//! A waiting watcher has missed no change before the hub's position. The next change to its keys
//! notifies it and ends the wait. The hub matches a bounded number of changes at a time, so its
//! position may lag behind the store, and may be inside a revision.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use super::position::ChangePosition;
use super::ranges::{Keys, Ranges};
use super::runs::Runs;
use super::scans::Scans;
use crate::batch_size::{WATCH_MATCH_CHANGES, WATCH_SEARCH_CHANGES};
use crate::lock::Mutex;
use crate::proto::client::ChangeKinds;
use crate::proto::command::Revision;
use crate::proto::range::KeyRange;
use crate::store::{Change, Changes, Reader};

/// The registry of all watchers on a node.
#[derive(Debug)]
pub struct Hub {
    /// The mutex ignores poisoning: a panic can leave only the range tree inconsistent, and the
    /// tree's assertions detect that.
    state: Mutex<State>,
    pub(super) scans: Scans,
    pub(super) runs: Runs,
}

#[derive(Debug)]
struct State {
    ranges: Ranges,
    /// The state of each watcher, indexed by the ID of its key range in `ranges`.
    subscriptions: Vec<Option<Subscription>>,
    /// The position of the next change to match.
    next: ChangePosition,
}

/// The keys from `from` up to the start of `end`, which no waiting watcher covers.
struct Gap<'a> {
    from: &'a [u8],
    end: Option<Keys>,
}

/// The hub's state for one watcher.
#[derive(Debug)]
pub(super) struct Subscription {
    pub(super) kinds: ChangeKinds,
    /// Notified with the watcher's ID, `number`, when the watcher has changes to read.
    pub(super) notifier: Arc<Notifier>,
    pub(super) number: u64,
    /// The earliest revision that may have unread changes for the watcher.
    pub(super) next: Revision,
}

impl Hub {
    /// Creates an empty hub. `seed` must be secret, so that clients cannot choose ranges that
    /// unbalance the range tree.
    pub fn new(seed: u64) -> Hub {
        let next = ChangePosition::start_of(Revision(1));
        let state = State { ranges: Ranges::new(seed), subscriptions: Vec::new(), next };
        Hub { state: Mutex::new(state), scans: Scans::default(), runs: Runs::default() }
    }

    /// Advances the hub toward store revision `at`, and notifies each waiting watcher whose keys
    /// have changed. Returns the revision that it has reached. If that is below `at`, the caller
    /// must call it again soon.
    #[must_use]
    pub fn advance(&self, reader: &Reader, at: Revision) -> Revision {
        let mut state = self.state.lock();
        let ChangePosition { revision, index } = state.next;
        if at < revision {
            return state.revision();
        }

        let mut unmatched = None;
        if state.ranges.any_waiting() {
            match reader.retained_changes(revision, at, revision) {
                Some(changes) => unmatched = state.match_slice(changes.after(index)),
                // A snapshot has replaced the changes. Each watcher finds that they are compacted.
                None => state.wake_all(),
            }
        }
        state.next = unmatched.unwrap_or(ChangePosition::start_of(at.next()));
        state.revision()
    }

    /// Notifies all waiting watchers, so that the API servers that own them poll them.
    pub fn wake_all(&self) {
        self.state.lock().wake_all();
    }

    /// The number of revisions by which the slowest watcher lags.
    pub fn lag(&self) -> u64 {
        let state = self.state.lock();
        let after = state.next.revision.0;
        let behind = (0..).zip(&state.subscriptions).filter_map(|(id, subscription)| {
            let next = subscription.as_ref()?.next;
            // A watcher that is waiting for changes has no lag, however old its `next` is.
            (next.0 < after && !state.ranges.is_waiting(id)).then(|| after - next.0)
        });
        behind.max().unwrap_or_default()
    }

    /// Calls `visit` with the key range of each watcher, without holding the hub's lock for long.
    pub fn for_each_range(&self, mut visit: impl FnMut(KeyRange<'_>)) {
        const STEP: usize = 1024;
        for first in (0..).step_by(STEP) {
            let Some(ranges) = self.state.lock().ranges.with_ids(first, STEP) else { return };
            ranges.iter().for_each(|keys| visit(keys.range()));
        }
    }

    pub fn watchers(&self) -> usize {
        self.state.lock().ranges.len()
    }

    pub(super) fn add(&self, keys: Keys, subscription: Subscription) -> u32 {
        let mut state = self.state.lock();
        let id = state.ranges.insert(keys);
        let index = id as usize;
        if index == state.subscriptions.len() {
            state.subscriptions.push(None);
        }
        state.subscriptions[index] = Some(subscription);
        id
    }

    pub(super) fn remove(&self, id: u32) {
        let mut state = self.state.lock();
        state.ranges.remove(id);
        state.subscriptions[id as usize] = None;
    }

    /// Records that a watcher has read everything before `next`. Returns the revision to read next.
    pub(super) fn next(&self, id: u32, next: Revision) -> Revision {
        let mut state = self.state.lock();
        let subscription = state.subscription_mut(id);
        subscription.next = subscription.next.max(next);
        let next = subscription.next;
        if state.ranges.is_waiting(id) { next.max(state.next.revision) } else { next }
    }

    /// The revision for a progress notification. `None` unless the watcher is caught up to it.
    pub(super) fn progress(&self, id: u32) -> Option<Revision> {
        let state = self.state.lock();
        let is_waiting =
            state.ranges.is_waiting(id) && state.subscription(id).next <= state.next.revision;
        is_waiting.then_some(state.revision())
    }

    /// Makes a watcher wait for changes at or after `next`. Returns false, without waiting, if such
    /// changes may already exist.
    pub(super) fn wait(&self, id: u32, next: Revision) -> bool {
        let mut state = self.state.lock();
        if ChangePosition::start_of(next) < state.next {
            return false;
        }
        state.subscription_mut(id).next = next;
        state.ranges.wait(id);
        true
    }
}

impl State {
    /// The last revision that has been matched completely.
    fn revision(&self) -> Revision {
        Revision(self.next.revision.0 - 1)
    }

    /// Matches a slice of the changes from the hub's position on. Returns the position of the first
    /// change that is left.
    fn match_slice(&mut self, changes: Changes<'_>) -> Option<ChangePosition> {
        let (steps_max, large_from) = (WATCH_MATCH_CHANGES.get(), WATCH_SEARCH_CHANGES.get());
        let mut next = self.next;
        let mut taken = Vec::new();
        let mut gap = None;
        for (step, change) in changes.enumerate() {
            let position = next.pass(change.revision());
            if step == steps_max {
                return Some(position);
            }

            if position.index < large_from {
                self.on_change(&change, REWAIT_MAX, &mut taken);
                gap = None;
            } else if !gap.as_ref().is_some_and(|gap: &Gap<'_>| gap.contains(change.key())) {
                // The keys of a large revision mostly ascend, so one search covers many of them.
                self.on_change(&change, 0, &mut taken);
                gap = Some(Gap { from: change.key(), end: self.ranges.first_after(change.key()) });
            }
            if !self.ranges.any_waiting() {
                break;
            }
        }
        None
    }

    /// Notifies the watchers of a change's key. Up to `rewait_max` of them continue to wait if they
    /// do not report the change.
    fn on_change(&mut self, change: &Change<'_>, rewait_max: usize, taken: &mut Vec<u32>) {
        self.ranges.take(change.key(), taken);
        for (index, id) in taken.drain(..).enumerate() {
            let subscription = self.subscription_mut(id);
            let is_match = change.revision() >= subscription.next
                && subscription.kinds.has(change.value().is_some());
            if !is_match && index < rewait_max {
                self.ranges.wait(id);
            } else {
                subscription.notify(change.revision());
            }
        }
    }

    fn wake_all(&mut self) {
        let next = self.next.revision;
        let mut taken = Vec::new();
        self.ranges.take_all(&mut taken);
        for id in taken {
            self.subscription_mut(id).notify(next);
        }
    }

    fn subscription(&self, id: u32) -> &Subscription {
        self.subscriptions[id as usize].as_ref().expect("a watcher is registered until dropped")
    }

    fn subscription_mut(&mut self, id: u32) -> &mut Subscription {
        self.subscriptions[id as usize].as_mut().expect("a watcher is registered until dropped")
    }
}

impl Subscription {
    /// Notifies the watcher, which has missed no change before revision `next`.
    fn notify(&mut self, next: Revision) {
        self.next = self.next.max(next);
        self.notifier.notify(self.number);
    }
}

impl Gap<'_> {
    fn contains(&self, key: &[u8]) -> bool {
        self.from <= key && self.end.as_ref().is_none_or(|end| key < end.range().from)
    }
}

/// Notifies a frontend that some of its watchers have changes to read.
///
/// The hub calls `notify` with a watcher's ID. Async code awaits [`Notifier::notified`], and
/// synchronous code polls [`Notifier::take`].
///
/// No notification is lost. One notifier serves a single waiting task and any number of watchers,
/// such as a connection's watchers. A watcher is notified at most once between two reads.
#[derive(Debug, Default)]
pub struct Notifier {
    state: Mutex<NotifierState>,
}

#[derive(Debug, Default)]
struct NotifierState {
    /// The caller-assigned IDs of the watchers that have been notified.
    notified: Vec<u64>,
    waker: Option<Waker>,
}

impl Notifier {
    /// Waits for a notification and returns the IDs of the notified watchers. Cancel safe.
    pub async fn notified(&self) -> Vec<u64> {
        poll_fn(|context| self.poll_notified(context)).await
    }

    /// Takes the IDs of the watchers notified since the last call, without waiting. They may
    /// include watchers that have since been dropped.
    pub fn take(&self) -> Vec<u64> {
        std::mem::take(&mut self.state.lock().notified)
    }

    fn poll_notified(&self, context: &mut Context<'_>) -> Poll<Vec<u64>> {
        let mut state = self.state.lock();
        if state.notified.is_empty() {
            match &mut state.waker {
                Some(waker) => waker.clone_from(context.waker()),
                none => *none = Some(context.waker().clone()),
            }
            return Poll::Pending;
        }
        Poll::Ready(std::mem::take(&mut state.notified))
    }

    fn notify(&self, number: u64) {
        let mut state = self.state.lock();
        state.notified.push(number);
        let waker = state.waker.take();
        drop(state);
        if let Some(waker) = waker {
            waker.wake();
        }
    }
}

/// Per change, the most watchers left asleep because their filter or start revision excludes it.
/// Any others are woken and read under the watch rate limit, so they do not slow down writes.
const REWAIT_MAX: usize = 8;
