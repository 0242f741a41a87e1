//! The registry of a node's watchers, which notifies them as the store's revision advances.
//!
//! A waiting watcher has missed no change up to the hub's current revision. The next change to its
//! keys notifies it and ends the wait.

use std::sync::Arc;

use super::bell::Bell;
use super::ranges::{Keys, Ranges};
use crate::lock::Mutex;
use crate::proto::client::ChangeKinds;
use crate::proto::command::Revision;
use crate::store::{Change, Reader};

/// The registry of all watchers on a node.
#[derive(Debug)]
pub struct Hub {
    /// A panic cannot leave this state inconsistent, except in the range tree, whose assertions
    /// would then fail again.
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    ranges: Ranges,
    /// The subscriptions, indexed by range ID.
    seats: Vec<Option<Seat>>,
    /// The latest store revision reported to the hub.
    known: Revision,
}

/// The hub's state for one watcher.
#[derive(Debug)]
pub(super) struct Seat {
    pub(super) kinds: ChangeKinds,
    /// Receives `number` when the watcher has changes to read.
    pub(super) bell: Arc<Bell>,
    pub(super) number: u64,
    /// The earliest revision that may have unread changes for the watcher.
    pub(super) next: Revision,
}

impl Hub {
    /// Creates an empty hub. `seed` must be secret, so that clients cannot choose ranges that
    /// unbalance the range tree.
    pub fn new(seed: u64) -> Hub {
        let state = State { ranges: Ranges::new(seed), seats: Vec::new(), known: Revision(0) };
        Hub { state: Mutex::new(state) }
    }

    /// Advances the hub to store revision `at`, and notifies each waiting watcher whose keys have
    /// changed since the last call.
    pub fn advance(&self, reader: &Reader, at: Revision) {
        let mut state = self.state.lock();
        let before = state.known;
        if at <= before {
            return;
        }
        state.known = at;
        if !state.ranges.any_waits() {
            return;
        }
        // After a snapshot install the changes may be compacted or too numerous to match. Wake all
        // watchers in that case, and let them read the store themselves.
        let Some(changes) = reader.changes_until(before.next(), at) else {
            return state.wake_all(before);
        };
        let (mut taken, mut left) = (Vec::new(), ADVANCE_CHANGES_MAX);
        for change in changes {
            if left == 0 {
                return state.wake_all(Revision(change.revision().0 - 1));
            }
            left -= 1;
            state.on_change(&change, &mut taken);
            if !state.ranges.any_waits() {
                return;
            }
        }
    }

    /// Notifies all waiting watchers, so that their frontends poll them.
    pub fn wake_all(&self) {
        let mut state = self.state.lock();
        let known = state.known;
        state.wake_all(known);
    }

    /// The number of revisions by which the slowest watcher lags.
    pub fn lag(&self) -> u64 {
        let state = self.state.lock();
        let after = state.known.next().0;
        let behind = (0..).zip(&state.seats).filter_map(|(id, seat)| {
            let next = seat.as_ref()?.next;
            // A waiting watcher is up to date, however old its last change is.
            (next.0 < after && !state.ranges.waits(id)).then(|| after - next.0)
        });
        behind.max().unwrap_or_default()
    }

    /// The number of watchers.
    pub fn watchers(&self) -> usize {
        self.state.lock().ranges.len()
    }

    pub(super) fn add(&self, keys: Keys, seat: Seat) -> u32 {
        let mut state = self.state.lock();
        let id = state.ranges.insert(keys);
        let place = id as usize;
        if place == state.seats.len() {
            state.seats.push(None);
        }
        state.seats[place] = Some(seat);
        id
    }

    pub(super) fn remove(&self, id: u32) {
        let mut state = self.state.lock();
        state.ranges.remove(id);
        state.seats[id as usize] = None;
    }

    /// Records that a watcher has read everything before `next`. Returns the revision to read next.
    pub(super) fn next(&self, id: u32, next: Revision) -> Revision {
        let mut state = self.state.lock();
        let seat = state.seat_mut(id);
        seat.next = seat.next.max(next);
        let next = seat.next;
        if state.ranges.waits(id) { next.max(state.known.next()) } else { next }
    }

    /// The hub's current revision, if the watcher is waiting and does not start in the future.
    pub(super) fn progress(&self, id: u32) -> Option<Revision> {
        let state = self.state.lock();
        let waits = state.ranges.waits(id) && state.seat(id).next <= state.known.next();
        waits.then_some(state.known)
    }

    /// Makes a watcher wait for changes at or after `next`. Returns false, without waiting, if such
    /// changes may already exist.
    pub(super) fn wait(&self, id: u32, next: Revision) -> bool {
        let mut state = self.state.lock();
        if next <= state.known {
            return false;
        }
        state.seat_mut(id).next = next;
        state.ranges.wait(id);
        true
    }
}

impl State {
    fn on_change(&mut self, change: &Change<'_>, taken: &mut Vec<u32>) {
        self.ranges.take(change.key(), taken);
        for (place, id) in taken.drain(..).enumerate() {
            let seat = self.seat_mut(id);
            let is_news = change.revision() >= seat.next && seat.kinds.has(change.now().is_some());
            if !is_news && place < AGAIN_MAX {
                self.ranges.wait(id);
            } else {
                seat.next = seat.next.max(change.revision());
                seat.bell.ring(seat.number);
            }
        }
    }

    /// Notifies all waiting watchers, which have missed no change up to revision `seen`.
    fn wake_all(&mut self, seen: Revision) {
        let mut taken = Vec::new();
        self.ranges.take_all(&mut taken);
        for id in taken {
            let seat = self.seat_mut(id);
            seat.next = seat.next.max(seen.next());
            seat.bell.ring(seat.number);
        }
    }

    fn seat(&self, id: u32) -> &Seat {
        self.seats[id as usize].as_ref().expect("a live watcher has a subscription")
    }

    fn seat_mut(&mut self, id: u32) -> &mut Seat {
        self.seats[id as usize].as_mut().expect("a live watcher has a subscription")
    }
}

/// The most changes that one `advance` matches against watchers. Beyond that all watchers are woken
/// to read for themselves, so a snapshot install or a large delete does not stall the node.
const ADVANCE_CHANGES_MAX: usize = 1 << 16;
/// The most watchers per change that are put straight back to waiting because they filter it out.
/// Any others are notified and read under the watch rate limit, so they do not slow down writes.
const AGAIN_MAX: usize = 8;
