//! Binds what a client remembers to the timeline in which it was learned.
//!
//! A client follows its cluster through a restore, and to a new cluster at the same addresses.
//! Session IDs, revisions and leases mean something else there. `routes` decides which [`Timeline`]
//! a connection belongs to, and a request that depends on an earlier response carries a
//! [`Binding`], which `retry` checks before every attempt.

use std::sync::OnceLock;

use crate::client::Error;

/// One of the clusters that a client has been connected to in turn.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(in crate::client) struct Timeline {
    /// The number of times that the client had switched to another cluster.
    switches: u64,
    /// The last of those switches that did not lead to a restored cluster.
    origin: u64,
}

impl Timeline {
    /// The timeline of the cluster that replaces this one.
    pub(in crate::client) fn next(self, is_restored: bool) -> Timeline {
        let switches = self.switches + 1;
        Timeline { switches, origin: if is_restored { self.origin } else { switches } }
    }
}

/// The timeline of the first node that has responded to a series of requests.
#[derive(Debug, Default)]
pub(in crate::client) struct Binding(OnceLock<Timeline>);

impl Binding {
    /// Whether a request may be sent to a node with this timeline.
    ///
    /// # Errors
    /// [`Error::ClusterReplaced`] if the bound timeline has ended, so that no node has it.
    pub(in crate::client) fn admits(&self, node: Timeline) -> Result<bool, Error> {
        let bound = self.0.get().copied().unwrap_or(node);
        if bound.switches < node.switches {
            return Err(Error::ClusterReplaced { was_restored: bound.origin == node.origin });
        }
        Ok(bound == node)
    }

    /// Records the timeline of a node that has responded.
    pub(in crate::client) fn bind(&self, node: Timeline) {
        self.0.get_or_init(|| node);
    }
}
