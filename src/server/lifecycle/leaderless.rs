//! Timers for what a node does while it has no leader.

use std::time::Duration;

use tokio::time::Instant;

/// Tracks how long the node has been without a leader.
pub(crate) struct Leaderless {
    /// How long to wait without a leader before querying peers for the membership.
    pub(crate) timeout: Duration,
    /// When the node last had a leader.
    pub(crate) since: Instant,
    pub(crate) next_discovery: Instant,
    /// When to next log the initial members that are unreachable.
    pub(crate) next_log: Instant,
}

impl Leaderless {
    pub(crate) fn new(timeout: Duration) -> Leaderless {
        let now = Instant::now();
        Leaderless { timeout, since: now, next_discovery: now, next_log: now + BOOTSTRAP_GRACE }
    }
}

/// Delay before missing initial members are first logged. A normal bootstrap finishes sooner.
const BOOTSTRAP_GRACE: Duration = Duration::from_secs(2);
