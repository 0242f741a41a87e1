//! State shared by all watches on a node: the latest revision, pacing, and leader contact.
//!
//! A node that has had no leader for too long, or has stopped applying writes, cancels its watches,
//! so that clients resume them on another node. [`crate::watch`] reads the events of a watch.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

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
    /// Whether the node has had no leader for too long.
    is_leaderless: AtomicBool,
    /// The revision at which the node has stopped applying writes, or [`NOT_STALLED`].
    stalled_at: AtomicU64,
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
    /// As [`Caller::authorize`].
    pub fn authorize(&self, caller: &Caller, view: &ReadView) -> Result<(), Refusal> {
        caller.authorize_at(view, &[Access::range(Verb::Read, self.watcher.keys())])
    }
}

impl Watches {
    /// Creates the state shared by all watches. `seed` is passed to [`Hub::new`].
    pub(crate) fn new(seed: u64) -> Watches {
        let hub = Arc::new(Hub::new(seed));
        Watches {
            hub,
            pacer: Pacer::new(),
            is_leaderless: AtomicBool::new(false),
            stalled_at: AtomicU64::new(NOT_STALLED),
        }
    }

    /// Sets whether the node has had no leader for too long. If so, all watches are cancelled.
    pub(crate) fn set_leaderless(&self, is_leaderless: bool) {
        self.is_leaderless.store(is_leaderless, Ordering::Relaxed);
        if is_leaderless {
            // Wake on every call, since a watch on another thread may have just started waiting.
            self.hub.wake_all();
        }
    }

    /// Cancels all watches for as long as the store stays at this revision.
    pub(crate) fn set_stalled_at(&self, revision: Option<Revision>) {
        self.stalled_at.store(revision.map_or(NOT_STALLED, |it| it.0), Ordering::Relaxed);
        if revision.is_some() {
            self.hub.wake_all();
        }
    }

    /// Whether watches can expect the changes after the store's latest revision.
    pub(crate) fn are_served(&self, latest: Revision) -> bool {
        !self.is_leaderless.load(Ordering::Relaxed)
            && self.stalled_at.load(Ordering::Relaxed) != latest.0
    }
}
