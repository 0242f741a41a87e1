//! Timers for what a node does while it has no leader.

use std::time::Duration;

use tokio::time::Instant;

/// Tracks how long the node has been without a leader.
pub(crate) struct Leaderless {
    /// How long to wait without a leader before querying peers for the membership.
    pub(crate) patience: Duration,
    /// When the node last had a leader.
    pub(crate) since: Instant,
    pub(crate) next_question: Instant,
    /// When to next log the initial members that are unreachable.
    pub(crate) next_word: Instant,
}

impl Leaderless {
    pub(crate) fn new(patience: Duration) -> Leaderless {
        let now = Instant::now();
        Leaderless { patience, since: now, next_question: now, next_word: now + FOUNDERS_PATIENCE }
    }
}

/// Delay before missing initial members are first logged. A normal bootstrap finishes sooner.
const FOUNDERS_PATIENCE: Duration = Duration::from_secs(2);
