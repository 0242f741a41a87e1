//! State shared by all watches on a node: the latest revision, pacing, and leader contact.
//!
//! A node that has had no leader for too long cancels its watches, so that clients resume them on
//! another node. [`crate::watch`] reads the events of a watch.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use super::caller::Caller;
use crate::auth::{Access, Verb};
use crate::node::ReadView;
use crate::proto::client::Refusal;
use crate::proto::command::Revision;
use crate::server::limits::budget::WatchPermit;
use crate::server::limits::pace::Pacer;
use crate::server::usage::clients::OpenWatch;
use crate::watch::{Hub, Watcher};

pub(crate) struct Watches {
    pub(crate) hub: Arc<Hub>,
    pub(crate) pacer: Pacer,
    /// Whether the node has had no leader for too long.
    is_leaderless: AtomicBool,
}

/// An active watch, which holds part of its client's watch quota.
pub struct ActiveWatch {
    /// Reads the watch's events.
    pub watcher: Watcher,
    /// The first revision that the watch reports.
    pub from: Revision,
    pub(super) _permit: WatchPermit,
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
        Watches { hub, pacer: Pacer::new(), is_leaderless: AtomicBool::new(false) }
    }

    /// Sets whether the node has had no leader for too long. If so, all watches are cancelled.
    pub(crate) fn set_leaderless(&self, is_leaderless: bool) {
        self.is_leaderless.store(is_leaderless, Ordering::Relaxed);
        if is_leaderless {
            // Wake on every call, since a watch on another thread may have just started waiting.
            self.hub.wake_all();
        }
    }

    pub(crate) fn is_leaderless(&self) -> bool {
        self.is_leaderless.load(Ordering::Relaxed)
    }
}
