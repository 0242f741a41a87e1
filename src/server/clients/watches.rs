//! State shared by all watches on a node: the latest revision, pacing, and leader contact.
//!
//! `watch` starts a watch, and [`crate::watch`] reads its events.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use crate::server::limits::pace::Pacer;
use crate::watch::Hub;

/// State shared by all watches on the node.
pub(crate) struct Watches {
    pub(crate) hub: Arc<Hub>,
    pub(crate) pacer: Pacer,
    /// Whether the node has had no leader for too long.
    is_leaderless: AtomicBool,
}

impl Watches {
    /// For `seed`, see [`Hub::new`].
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
