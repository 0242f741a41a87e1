//! State shared by all watches on a node: the latest revision, pacing, and leader contact.
//!
//! A node that has had no leader for too long, or has stopped applying writes, reports an outage,
//! on which each frontend acts as its clients expect. [`crate::watch`] reads a watch's events.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use tokio::sync::watch;

use super::caller::Caller;
use crate::auth::{Access, Verb};
use crate::node::ReadView;
use crate::proto::client::Refusal;
use crate::proto::command::Revision;
use crate::quic::MeterGuard;
use crate::server::limits::pace::Pacer;
use crate::server::usage::clients::OpenWatch;
use crate::watch::{Hub, Watcher};

pub(crate) struct Watches {
    pub(crate) hub: Arc<Hub>,
    pub(crate) pacer: Pacer,
    leader_contact: watch::Sender<LeaderContact>,
    /// The revision at which the node has stopped applying writes, or [`NOT_STALLED`].
    stalled_at: AtomicU64,
    /// Whether the node lacks the disk space or the memory for further writes.
    is_full: AtomicBool,
}

/// Whether a node can reach a leader that has a quorum.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum LeaderContact {
    Present,
    /// It has not heard from one for an election timeout, and an election may be in progress.
    Interrupted,
    /// It has had no leader for too long.
    Lost,
}

/// Why a node receives no changes for its watches.
#[derive(Clone, Copy)]
pub(crate) enum WatchOutage {
    NoLeader,
    /// Other members apply writes that this node does not.
    Stalled,
    /// The node is stalled until it is given more disk space or memory.
    Full,
}

const NOT_STALLED: u64 = u64::MAX;

/// An active watch, which holds part of its client's watch quota.
pub struct ActiveWatch {
    /// Reads the watch's events.
    pub watcher: Watcher,
    /// The first revision that the watch reports.
    pub from: Revision,
    pub(super) _permit: MeterGuard,
    pub(super) _counted: OpenWatch,
}

impl ActiveWatch {
    /// Checks that the caller may still read the watched keys. This precedes every read.
    ///
    /// # Errors
    /// As [`Caller::authorize_at`].
    pub fn authorize(&self, caller: &Caller, view: &ReadView) -> Result<(), Refusal> {
        let accesses = [Access::range(Verb::Read, self.watcher.keys())];
        caller.authorize_at(view, &accesses)?;
        // A frontend replaces its caller when the permissions of the etcd user change.
        if caller.user().is_some() { caller.authorize(&accesses) } else { Ok(()) }
    }
}

impl Watches {
    /// Creates the state shared by all watches. `seed` is passed to [`Hub::new`].
    pub(crate) fn new(seed: u64) -> Watches {
        let hub = Arc::new(Hub::new(seed));
        Watches {
            hub,
            pacer: Pacer::new(),
            leader_contact: watch::Sender::new(LeaderContact::Present),
            stalled_at: AtomicU64::new(NOT_STALLED),
            is_full: AtomicBool::new(false),
        }
    }

    pub(crate) fn leader_contact(&self) -> watch::Receiver<LeaderContact> {
        self.leader_contact.subscribe()
    }

    /// Sets the node's contact with a leader, and wakes all watches when it is lost.
    pub(crate) fn set_leader_contact(&self, contact: LeaderContact) {
        let replace = |current: &mut _| std::mem::replace(current, contact) != contact;
        let has_changed = self.leader_contact.send_if_modified(replace);
        if has_changed && contact == LeaderContact::Lost {
            self.hub.wake_all();
        }
    }

    /// Sets the revision at which the node has stopped applying writes, and wakes all watches.
    pub(crate) fn set_stalled_at(&self, revision: Option<Revision>, is_full: bool) {
        self.is_full.store(is_full, Ordering::Relaxed);
        self.stalled_at.store(revision.map_or(NOT_STALLED, |it| it.0), Ordering::Relaxed);
        if revision.is_some() {
            self.hub.wake_all();
        }
    }

    /// Why watches cannot expect the changes after the store's latest revision.
    pub(crate) fn outage(&self, latest: impl FnOnce() -> Revision) -> Option<WatchOutage> {
        let stalled_at = self.stalled_at.load(Ordering::Relaxed);
        let is_stalled = stalled_at != NOT_STALLED && stalled_at == latest().0;
        if is_stalled && self.is_full.load(Ordering::Relaxed) {
            Some(WatchOutage::Full)
        } else if *self.leader_contact.borrow() == LeaderContact::Lost {
            Some(WatchOutage::NoLeader)
        } else {
            is_stalled.then_some(WatchOutage::Stalled)
        }
    }
}
