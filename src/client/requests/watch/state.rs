//! The decisions of a watch, without any I/O: what to request next, and what to report.
//!
//! The driver performs [`WatchState::action`], and passes the result to [`WatchState::step`]. If it
//! fails in any other way, the state is unchanged and the action can be repeated.
//!
//! # Invariants
//!
//! - A copy built from the changes equals the watched keys at [`Backlog::revision`], unless the
//!   watch has returned an error. A watch that fills gaps restores this after `Compacted`, or
//!   fails.
//! - The position belongs to one timeline. It is never used to resume in another.
//! - The watch subscribes before it reads its keys, and skips the changes that the read includes.
//!   The history may be compacted during the read, so a later subscription could fail every time.
//! - Every node sends the changes of a revision in the same order, so a watch that resumes inside a
//!   revision skips the duplicates by count.

use super::Settings;
use super::backlog::Backlog;
use super::known_keys::{KnownKeys, PackedKeys};
use super::listing::{Contents, Listing};
use crate::client::data::rows::Change;
use crate::client::{ChangeKinds, Error, Revision};
use crate::proto::range::End;

/// The request that a watch needs next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Action {
    /// Read the watched keys at this revision, or else at the current one.
    Read { at: Option<Revision>, contents: Contents },
    /// Find out whether the cluster was restored between these revisions.
    FindRestore { from: Revision, to: Revision },
    /// Request the changes from this revision, or else from the next one.
    Subscribe { from: Option<Revision>, kinds: ChangeKinds },
    /// Wait for the next message of the subscription.
    Receive,
}

/// The result of an [`Action`].
#[derive(Debug)]
pub(super) enum Event {
    /// The watched keys at a revision.
    Read {
        at: Revision,
        listing: Listing,
    },
    /// The node has not reached the revision to read.
    NodeBehind,
    RestoreFound(bool),
    Subscribed {
        from: Revision,
    },
    /// Changes up to `until`, of which more follow if `is_fragment` is set.
    Changes {
        until: Revision,
        is_fragment: bool,
        changes: Vec<Change>,
    },
    /// The subscription has ended.
    Disconnected,
    Compacted {
        oldest: Revision,
    },
    /// The nodes have another timeline now. The driver sends later requests to that timeline.
    Replaced {
        was_restored: bool,
    },
}

#[derive(Debug)]
pub(super) struct WatchState {
    pub(super) backlog: Backlog,
    phase: Phase,
    kinds: ChangeKinds,
    fills_gaps: bool,
    /// The first revision whose changes have not all been received; `None` until it is known.
    next: Option<Revision>,
    /// The first revision of the subscription, if there is one.
    subscribed_from: Option<Revision>,
    /// The number of changes of revision `next` that have been received.
    received: usize,
    /// The number of those changes that the current subscription has yet to repeat.
    to_skip: usize,
    /// `None` if the watch does not need them, or has not been able to keep track of them.
    known_keys: Option<KnownKeys>,
}

#[derive(Debug)]
enum Phase {
    /// Reading which keys exist at the start, in order to report their deletion after a gap.
    Listing,
    /// Reading the values that replace missed changes.
    Filling(Gap),
    /// Finding out whether the keys with older values must be reported too.
    FindingRestore {
        at: Revision,
        listing: Listing,
    },
    /// Checking that a restored cluster has compacted the position, and so has not reused it.
    CheckingPosition,
    Subscribing,
    Receiving,
    /// The watch cannot continue, for this reason.
    Broken(&'static str),
}

/// The changes that a watch has missed.
#[derive(Clone, Copy, Debug)]
struct Gap {
    cause: Cause,
    /// The revision to read; `None` for the current revision.
    at: Option<Revision>,
    /// The lowest revision that ends the gap. A lagging node may be below it.
    at_least: Revision,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Cause {
    /// The watch has reported nothing yet.
    Start,
    Compaction,
    /// A restore, which may have returned keys to values from before the gap.
    Restore,
    /// Another timeline, whose revisions are unrelated to the position.
    Replacement,
}

impl WatchState {
    pub(super) fn new(settings: &Settings) -> WatchState {
        let mut state = WatchState {
            backlog: Backlog::default(),
            phase: Phase::Subscribing,
            kinds: settings.kinds,
            fills_gaps: settings.fills_gaps,
            next: settings.since,
            subscribed_from: None,
            received: 0,
            to_skip: 0,
            known_keys: None,
        };

        let keys = settings.keys.wire();
        if state.needs_keys() {
            if keys.to == End::One {
                // The key may exist. Reporting a needless delete does not make a copy wrong.
                let mut only = PackedKeys::default();
                only.push(keys.from);
                state.known_keys = Some(only.into());
            } else if settings.sends_initial || matches!(settings.since, Some(..=2)) {
                // No cluster has keys at revision 1.
                state.known_keys = Some(KnownKeys::default());
            } else {
                state.phase = Phase::Listing;
            }
        }

        if settings.sends_initial {
            state.next = None;
            state.phase = Phase::Filling(Gap { cause: Cause::Start, at: None, at_least: 0 });
        } else if let Some(since) = settings.since {
            state.backlog.complete(since - 1);
        }
        state
    }

    /// Whether a node has accepted the watch, or it has missed changes before that.
    pub(super) fn has_started(&self) -> bool {
        match self.phase {
            Phase::Listing | Phase::Subscribing => self.backlog.has_gap(),
            Phase::Filling(gap) => gap.cause != Cause::Start,
            _ => true,
        }
    }

    /// # Errors
    /// [`Error::WatchBroken`] if the watch cannot continue.
    pub(super) fn action(&self) -> Result<Action, Error> {
        Ok(match self.phase {
            Phase::Subscribing => self.subscribe(self.next),
            Phase::Listing if self.subscribed_from.is_none() => self.subscribe(self.next),
            Phase::Listing => {
                Action::Read { at: self.next.map(|next| next - 1), contents: Contents::Keys }
            }
            Phase::Filling(gap) if self.subscribed_from.is_none() => {
                self.subscribe(gap.at.map(|at| at.saturating_add(1)))
            }
            Phase::Filling(gap) => {
                let since = if gap.cause == Cause::Compaction { self.next() } else { 0 };
                Action::Read { at: gap.at, contents: Contents::Values { since } }
            }
            Phase::FindingRestore { at, .. } => Action::FindRestore { from: self.next(), to: at },
            Phase::CheckingPosition => Action::Read { at: self.next, contents: Contents::Nothing },
            Phase::Receiving => Action::Receive,
            Phase::Broken(reason) => return Err(Error::WatchBroken { reason: reason.to_owned() }),
        })
    }

    /// # Panics
    /// If `event` cannot be the result of the current action.
    pub(super) fn step(&mut self, event: Event) {
        match event {
            Event::Subscribed { from } => self.subscribed_from = Some(from),
            Event::Disconnected | Event::Compacted { .. } | Event::Replaced { .. } => {
                self.subscribed_from = None;
            }
            _ => {}
        }

        let phase = std::mem::replace(&mut self.phase, Phase::Subscribing);
        self.phase = match (phase, event) {
            (phase, Event::Replaced { was_restored }) => self.on_replaced(phase, was_restored),
            (phase @ (Phase::Listing | Phase::Filling(_)), Event::Subscribed { .. }) => phase,

            (Phase::Listing, Event::Read { at, .. }) if self.precedes_subscription(at) => {
                Phase::Listing
            }
            (Phase::Listing, Event::Read { at, listing }) => {
                self.known_keys = KnownKeys::within_limit(listing.keys);
                self.complete(at);
                Phase::Receiving
            }
            (Phase::Listing, Event::Compacted { .. }) if self.next.is_none() => Phase::Listing,
            (Phase::Listing, Event::Compacted { .. }) => Phase::Subscribing,
            (Phase::Listing, Event::NodeBehind) => Phase::Receiving,

            (Phase::Filling(gap), Event::Read { at, listing }) => self.on_values(gap, at, listing),
            (Phase::Filling(gap), Event::NodeBehind) => Phase::Filling(gap),
            // The current revision cannot be compacted before the read has started.
            (Phase::Filling(gap), Event::Compacted { .. }) => {
                Phase::Filling(Gap { at: None, ..gap })
            }
            (Phase::FindingRestore { at, listing }, Event::RestoreFound(false)) => {
                self.fill(Cause::Compaction, at, listing)
            }
            (Phase::FindingRestore { at, .. }, Event::RestoreFound(true)) => {
                Phase::Filling(Gap { cause: Cause::Restore, at: Some(at), at_least: at })
            }

            (Phase::CheckingPosition, Event::Compacted { oldest }) => {
                self.on_compacted(oldest, Cause::Restore)
            }
            (Phase::CheckingPosition, Event::Read { .. } | Event::NodeBehind) => {
                self.start_over(RESTORED)
            }

            (Phase::Subscribing, Event::Subscribed { from }) => {
                if self.next.is_none() {
                    self.complete(from - 1);
                }
                self.to_skip = self.received;
                Phase::Receiving
            }
            (Phase::Receiving, Event::Changes { until, is_fragment, changes }) => {
                self.on_changes(changes);
                // A lagging node reports progress below the position, which completes nothing.
                if !is_fragment && until >= self.next() {
                    self.complete(until);
                }
                Phase::Receiving
            }
            (Phase::Receiving, Event::Disconnected) => Phase::Subscribing,
            (Phase::Subscribing | Phase::Receiving, Event::Compacted { oldest }) => {
                self.on_compacted(oldest, Cause::Compaction)
            }

            (phase, event) => panic!("a watch in {phase:?} cannot get {event:?}"),
        };
    }

    fn subscribe(&self, from: Option<Revision>) -> Action {
        // Puts show which keys exist, even if the caller wants only deletes.
        let kinds = if self.needs_keys() { ChangeKinds::All } else { self.kinds };
        Action::Subscribe { from, kinds }
    }

    /// Whether changes are missing between a read and the subscription, because a node lags.
    fn precedes_subscription(&self, read_at: Revision) -> bool {
        self.subscribed_from.is_some_and(|from| read_at < from - 1)
    }

    /// Whether the watch must report the deletes in a gap.
    fn needs_keys(&self) -> bool {
        self.fills_gaps && self.kinds.has(false)
    }

    fn next(&self) -> Revision {
        self.next.unwrap_or_default()
    }

    /// Records that all changes up to `revision` have been received.
    fn complete(&mut self, revision: Revision) {
        self.next = Some(revision.saturating_add(1));
        self.received = 0;
        self.to_skip = 0;
        self.backlog.complete(revision);
    }

    fn report(&mut self, change: Change) {
        if self.kinds.has(change.now.is_some()) {
            self.backlog.push_change(change);
        }
    }

    fn on_changes(&mut self, changes: Vec<Change>) {
        for change in changes {
            if change.revision > self.next() {
                self.complete(change.revision - 1);
            }
            if change.revision < self.next() {
                continue;
            }
            if self.to_skip > 0 {
                self.to_skip -= 1;
                continue;
            }

            self.received += 1;
            self.known_keys = self.known_keys.take().and_then(|known| known.after(&change));
            self.report(change);
        }
    }

    fn on_compacted(&mut self, oldest: Revision, cause: Cause) -> Phase {
        if self.needs_keys() && self.known_keys.is_none() {
            return Phase::Broken(DELETES_UNKNOWN);
        }

        let oldest = oldest.max(self.next()).max(1);
        self.backlog.push_gap(oldest);
        if self.fills_gaps {
            return Phase::Filling(Gap { cause, at: Some(oldest), at_least: oldest });
        }
        self.complete(oldest - 1);
        Phase::Subscribing
    }

    fn on_replaced(&mut self, phase: Phase, was_restored: bool) -> Phase {
        if self.next.is_none() {
            // There is no position yet.
            phase
        } else if was_restored {
            Phase::CheckingPosition
        } else {
            self.start_over(REPLACED)
        }
    }

    /// Gives up the position, and reads all values if that makes the caller's copy right.
    fn start_over(&self, reason: &'static str) -> Phase {
        if !self.fills_gaps || self.needs_keys() && self.known_keys.is_none() {
            return Phase::Broken(reason);
        }
        Phase::Filling(Gap { cause: Cause::Replacement, at: None, at_least: 0 })
    }

    fn on_values(&mut self, gap: Gap, at: Revision, listing: Listing) -> Phase {
        if at < gap.at_least || self.precedes_subscription(at) {
            return Phase::Filling(gap);
        }
        // A salvage and a restore that precedes the watch do not show as another timeline.
        if listing.has_older_values {
            return Phase::FindingRestore { at, listing };
        }
        self.fill(gap.cause, at, listing)
    }

    /// Reports the net effect of a gap, given the listing at its last revision.
    fn fill(&mut self, cause: Cause, at: Revision, listing: Listing) -> Phase {
        if cause == Cause::Replacement {
            self.backlog.push_gap(at);
        }

        let Listing { keys, rows, .. } = listing;
        let before = self.known_keys.take();
        let deleted = before.map(|before| before.missing_from(&keys)).unwrap_or_default();
        if self.needs_keys() {
            self.known_keys = KnownKeys::within_limit(keys);
        }

        let mut changes = Vec::new();
        for row in rows {
            let may_be_reverted = cause == Cause::Restore && row.revision < self.next();
            let revision = if may_be_reverted { at } else { row.revision };
            let key = row.key.clone();
            changes.push(Change { key, revision, now: Some(row), before: None, stamp: None });
        }
        changes.sort_by_key(|change| change.revision);
        for key in deleted {
            changes.push(Change { key, revision: at, now: None, before: None, stamp: None });
        }

        for change in changes {
            self.report(change);
        }
        self.complete(at);
        Phase::Receiving
    }
}

const DELETES_UNKNOWN: &str =
    "it has missed compacted revisions, and cannot determine which keys they deleted";
const RESTORED: &str = "the cluster was restored, and uses the watch's revisions again";
const REPLACED: &str = "the cluster was replaced by another one";
