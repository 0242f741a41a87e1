//! A model of a cluster, as a watch sees it through its driver.

use std::collections::BTreeMap;

use super::super::listing::{Contents, Listing};
use super::super::state::{Action, Event};
use crate::client::connections::timeline::{Binding, Timeline};
use crate::client::data::rows::{Change, Row};
use crate::client::{ChangeKinds, Error, Keys, LeaseId, Revision, prefix};

/// The revision and the value of each key. No two puts have the same value.
pub(super) type State = BTreeMap<&'static str, (Revision, u64)>;
/// A revision, a key, and its new value.
pub(super) type Write = (Revision, &'static str, Option<u64>);

/// The keys that are written. All but the last are in the watched range.
pub(super) const KEYS: [&str; 5] = ["a", "b", "c", "d", "x"];
/// The most changes in a message, which is less than in most revisions.
const MESSAGE_CHANGES: usize = 2;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fault {
    Disconnect,
    /// The watch moves to a node that lags for a while.
    LaggingNode,
    /// Keys are written and the history is compacted, during an outage.
    Compaction,
    /// Like `Compaction`, and a read that is in progress cannot resume.
    CompactionDuringRead,
    /// The last writes are lost, and the revisions are skipped and compacted.
    Restore,
    /// The last writes are lost, and their revisions are used again.
    RestoreWithoutSkip,
    /// Like `Restore`, but the node keeps its identity.
    Salvage,
    /// A new cluster with fewer revisions, or with more.
    Rebuild {
        writes: u64,
    },
}

/// The store of one timeline. It remembers compacted writes, so that results can be checked.
#[derive(Clone, Debug)]
pub(super) struct Store {
    pub(super) writes: Vec<Write>,
    pub(super) revision: Revision,
    oldest: Revision,
    last_restore: Option<Revision>,
}

impl Store {
    fn new() -> Store {
        Store { writes: Vec::new(), revision: 1, oldest: 1, last_restore: None }
    }

    pub(super) fn state(&self, keys: &Keys, at: Revision) -> State {
        let mut state = State::new();
        for &(revision, key, value) in self.changes(keys, ChangeKinds::All, 0, at) {
            match value {
                Some(value) => state.insert(key, (revision, value)),
                None => state.remove(key),
            };
        }
        state
    }

    pub(super) fn changes(
        &self,
        keys: &Keys,
        kinds: ChangeKinds,
        first: Revision,
        last: Revision,
    ) -> impl Iterator<Item = &Write> {
        self.writes.iter().filter(move |(revision, key, value)| {
            (first..=last).contains(revision)
                && keys.wire().contains(key.as_bytes())
                && kinds.has(value.is_some())
        })
    }
}

pub(super) struct Cluster {
    pub(super) store: Store,
    keys: Keys,
    timeline: Timeline,
    binding: Binding,
    /// The number of writes to all timelines, which determines the next one.
    writes: u64,
    /// The revision of the watch's node if it lags, and the number of requests for which it does.
    lag: Option<(Revision, u32)>,
    interrupts_read: bool,
    /// Whether keys are written and the history is compacted while a read is in progress.
    pub(super) has_slow_reads: bool,
    subscription: Option<Subscription>,
}

struct Subscription {
    kinds: ChangeKinds,
    /// The revision to send next, and the number of its changes that have been sent.
    next: Revision,
    sent: usize,
    /// The oldest revision when the node accepted it. A node sends later changes as they happen,
    /// so only a fault lets a compaction overtake them.
    oldest: Revision,
}

impl Cluster {
    /// A cluster with a few revisions. `seed` varies its writes.
    pub(super) fn new(keys: Keys, seed: u64) -> Cluster {
        let mut cluster = Cluster {
            store: Store::new(),
            keys,
            timeline: Timeline::default(),
            binding: Binding::default(),
            writes: seed,
            lag: None,
            interrupts_read: false,
            has_slow_reads: false,
            subscription: None,
        };
        cluster.write(6);
        cluster
    }

    /// Binds the watch to the current timeline, as a caller does that has read from it.
    pub(super) fn bind(&self) {
        self.binding.bind(self.timeline);
    }

    /// Creates revisions that each put or delete one to four keys.
    pub(super) fn write(&mut self, revisions: u64) {
        for _ in 0..revisions {
            let before = self.store.state(&prefix(""), self.store.revision);
            self.store.revision += 1;
            self.writes += 1;
            let bits = self.writes.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 40;
            for number in 0..=bits % 4 {
                let key = KEYS[((bits >> 2) + number) as usize % KEYS.len()];
                let is_delete = before.contains_key(key) && bits >> (8 + number) & 1 == 1;
                let value = (!is_delete).then_some(self.writes);
                self.store.writes.push((self.store.revision, key, value));
            }
        }
    }

    pub(super) fn inject(&mut self, fault: Fault) {
        self.subscription = None;
        self.lag = None;
        match fault {
            Fault::Disconnect => {}
            Fault::LaggingNode => self.lag = Some((self.store.revision.saturating_sub(4), 4)),
            Fault::Compaction | Fault::CompactionDuringRead => {
                self.write(3);
                self.store.oldest = self.store.revision - 1;
                self.interrupts_read = fault == Fault::CompactionDuringRead;
            }
            Fault::Restore | Fault::Salvage => {
                let skipped = self.store.revision + 3;
                self.lose_writes();
                self.store.revision = skipped;
                self.store.oldest = skipped;
                self.store.last_restore = Some(skipped);
                self.write(1);
            }
            Fault::RestoreWithoutSkip => {
                self.lose_writes();
                self.store.last_restore = Some(self.store.revision);
                self.write(4);
            }
            Fault::Rebuild { writes } => {
                self.store = Store::new();
                self.write(writes);
            }
        }

        match fault {
            Fault::Restore | Fault::RestoreWithoutSkip => self.timeline = self.timeline.next(true),
            Fault::Rebuild { .. } => self.timeline = self.timeline.next(false),
            _ => {}
        }
    }

    fn lose_writes(&mut self) {
        let store = &mut self.store;
        store.revision = store.revision.saturating_sub(3).max(1);
        store.oldest = store.oldest.min(store.revision);
        store.writes.retain(|&(revision, ..)| revision <= store.revision);
    }

    /// Responds to an action, as the driver would.
    pub(super) fn perform(&mut self, action: Action) -> Event {
        let node = self.lag.map_or(self.store.revision, |(revision, _)| revision.max(1));
        self.lag = self.lag.and_then(|(revision, left)| Some((revision, left.checked_sub(1)?)));
        if action == Action::Receive {
            return self.send_changes(node);
        }

        if let Err(Error::ClusterReplaced { was_restored }) = self.binding.admits(self.timeline) {
            self.binding = Binding::default();
            return Event::Replaced { was_restored };
        }
        self.bind();

        match action {
            Action::Read { at, contents } => self.read(at, contents, node),
            Action::FindRestore { from, .. } => {
                Event::RestoreFound(self.store.last_restore.is_some_and(|restore| restore >= from))
            }
            Action::Subscribe { from, kinds } => {
                let from = from.unwrap_or(self.store.revision + 1);
                let oldest = self.store.oldest;
                self.subscription = Some(Subscription { kinds, next: from, sent: 0, oldest });
                Event::Subscribed { from }
            }
            Action::Receive => unreachable!("handled above"),
        }
    }

    fn read(&mut self, at: Option<Revision>, contents: Contents, node: Revision) -> Event {
        // A node starts with the state from which its timeline was restored.
        let node = node.max(self.store.last_restore.unwrap_or(1));
        let oldest = self.store.oldest.min(node);
        let at = at.unwrap_or(node);
        if at > node {
            return Event::NodeBehind;
        }
        let is_interrupted = std::mem::take(&mut self.interrupts_read);
        if at < oldest || is_interrupted && contents != Contents::Nothing {
            return Event::Compacted { oldest };
        }

        let mut listing = Listing::default();
        if contents == Contents::Nothing {
            return Event::Read { at, listing };
        }
        for (key, (revision, value)) in self.store.state(&self.keys, at) {
            listing.push(row(key, revision, value), contents);
        }
        if self.has_slow_reads {
            self.write(3);
            self.store.oldest = self.store.revision - 1;
        }
        Event::Read { at, listing }
    }

    fn send_changes(&mut self, node: Revision) -> Event {
        let node = node.max(self.store.last_restore.unwrap_or(1));
        let Some(Subscription { kinds, next, sent, oldest }) = self.subscription.take() else {
            return Event::Disconnected;
        };
        if next < oldest.min(node) {
            return Event::Compacted { oldest: self.store.oldest.min(node) };
        }

        let mut unsent = self.store.changes(&self.keys, kinds, next, node).skip(sent);
        let message: Vec<&Write> = unsent.by_ref().take(MESSAGE_CHANGES).collect();
        let following = unsent.next().map(|&(revision, ..)| revision);
        let is_fragment = following.is_some() && following == message.last().map(|write| write.0);
        let until = following.map_or(node, |following| following - u64::from(!is_fragment));

        self.subscription = Some(if is_fragment {
            let earlier = if until == next { sent } else { 0 };
            let sent = earlier + message.iter().filter(|write| write.0 == until).count();
            Subscription { kinds, next: until, sent, oldest }
        } else {
            Subscription { kinds, next: next.max(until + 1), sent: 0, oldest }
        });
        Event::Changes { until, is_fragment, changes: message.into_iter().map(change).collect() }
    }
}

fn row(key: &'static str, revision: Revision, value: u64) -> Row {
    let value = value.to_string().into();
    Row { key: key.into(), value, revision, create_revision: 1, version: 1, lease: LeaseId::NONE }
}

fn change(&(revision, key, value): &Write) -> Change {
    let now = value.map(|value| row(key, revision, value));
    Change { key: key.into(), revision, now, before: None, stamp: None }
}
