//! The registry of a node's watchers, which notifies them as the store's revision advances.
//!
//! A waiting watcher has missed no change up to the hub's current revision. The next change to its
//! keys notifies it and ends the wait.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use super::ranges::{Keys, Ranges};
use super::scans::Scans;
use crate::lock::Mutex;
use crate::proto::client::ChangeKinds;
use crate::proto::command::Revision;
use crate::proto::range::KeyRange;
use crate::store::{Change, Reader};

/// The registry of all watchers on a node.
#[derive(Debug)]
pub struct Hub {
    /// The mutex ignores poisoning: a panic can leave only the range tree inconsistent, and the
    /// tree's assertions detect that.
    state: Mutex<State>,
    pub(super) scans: Scans,
}

#[derive(Debug)]
struct State {
    ranges: Ranges,
    /// The state of each watcher, indexed by the ID of its key range in `ranges`.
    subscriptions: Vec<Option<Subscription>>,
    /// The latest store revision reported to the hub.
    revision: Revision,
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
        let state =
            State { ranges: Ranges::new(seed), subscriptions: Vec::new(), revision: Revision(0) };
        Hub { state: Mutex::new(state), scans: Scans::default() }
    }

    /// Advances the hub to store revision `at`, and notifies each waiting watcher whose keys have
    /// changed since the last call.
    pub fn advance(&self, reader: &Reader, at: Revision) {
        let mut state = self.state.lock();
        let before = state.revision;
        if at <= before {
            return;
        }
        state.revision = at;
        if !state.ranges.any_waiting() {
            return;
        }
        // After a snapshot install the changes may be compacted or too numerous to match. Wake all
        // watchers in that case, and let them read the store themselves.
        let Some(changes) = reader.retained_changes(before.next(), at, before) else {
            return state.wake_all(before);
        };
        let mut taken = Vec::new();
        let mut left = ADVANCE_CHANGES_MAX;
        for change in changes {
            if left == 0 {
                return state.wake_all(Revision(change.revision().0 - 1));
            }
            left -= 1;
            state.on_change(&change, &mut taken);
            if !state.ranges.any_waiting() {
                return;
            }
        }
    }

    /// Notifies all waiting watchers, so that the API servers that own them poll them.
    pub fn wake_all(&self) {
        let mut state = self.state.lock();
        let known = state.revision;
        state.wake_all(known);
    }

    /// The number of revisions by which the slowest watcher lags.
    pub fn lag(&self) -> u64 {
        let state = self.state.lock();
        let after = state.revision.next().0;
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
        if state.ranges.is_waiting(id) { next.max(state.revision.next()) } else { next }
    }

    /// The revision for a progress notification. `None` unless the watcher is caught up to it.
    pub(super) fn progress(&self, id: u32) -> Option<Revision> {
        let state = self.state.lock();
        let is_waiting =
            state.ranges.is_waiting(id) && state.subscription(id).next <= state.revision.next();
        is_waiting.then_some(state.revision)
    }

    /// Makes a watcher wait for changes at or after `next`. Returns false, without waiting, if such
    /// changes may already exist.
    pub(super) fn wait(&self, id: u32, next: Revision) -> bool {
        let mut state = self.state.lock();
        if next <= state.revision {
            return false;
        }
        state.subscription_mut(id).next = next;
        state.ranges.wait(id);
        true
    }
}

impl State {
    fn on_change(&mut self, change: &Change<'_>, taken: &mut Vec<u32>) {
        self.ranges.take(change.key(), taken);
        for (index, id) in taken.drain(..).enumerate() {
            let subscription = self.subscription_mut(id);
            let is_match = change.revision() >= subscription.next
                && subscription.kinds.has(change.value().is_some());
            if !is_match && index < REWAIT_MAX {
                self.ranges.wait(id);
            } else {
                subscription.next = subscription.next.max(change.revision());
                subscription.notifier.notify(subscription.number);
            }
        }
    }

    /// Notifies all waiting watchers, which have missed no change up to revision `seen`.
    fn wake_all(&mut self, seen: Revision) {
        let mut taken = Vec::new();
        self.ranges.take_all(&mut taken);
        for id in taken {
            let subscription = self.subscription_mut(id);
            subscription.next = subscription.next.max(seen.next());
            subscription.notifier.notify(subscription.number);
        }
    }

    fn subscription(&self, id: u32) -> &Subscription {
        self.subscriptions[id as usize].as_ref().expect("a watcher is registered until dropped")
    }

    fn subscription_mut(&mut self, id: u32) -> &mut Subscription {
        self.subscriptions[id as usize].as_mut().expect("a watcher is registered until dropped")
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

/// The most changes that one `advance` matches against watchers. Beyond that all watchers are woken
/// to read for themselves, so a snapshot install or a large delete does not stall the node.
const ADVANCE_CHANGES_MAX: usize = 1 << 16;
/// Per change, the most watchers left asleep because their filter or start revision excludes it.
/// Any others are woken and read under the watch rate limit, so they do not slow down writes.
const REWAIT_MAX: usize = 8;
