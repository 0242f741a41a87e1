//! Logs failed snapshot transfers without repeating the same cause.
//!
//! A cause is logged when it first occurs, and again only if it has not occurred for
//! [`CAUSE_TTL`].

use std::collections::BTreeMap;
use std::fmt::Display;
use std::time::{Duration, Instant};

use crate::lock::Mutex;
use crate::raft::NodeId;

/// The last failure cause and its time, per peer and direction.
#[derive(Debug, Default)]
pub(crate) struct TransferFailures(Mutex<BTreeMap<(NodeId, Direction), (String, Instant)>>);

/// The direction of a snapshot transfer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Direction {
    /// From this node to the peer.
    To,
    /// From the peer, which is the leader, to this node.
    From,
}

impl TransferFailures {
    /// Logs a failed transfer unless its cause is a repeat. `name` is the peer's name.
    pub(crate) fn on_failure(
        &self,
        id: NodeId,
        direction: Direction,
        name: &str,
        error: &dyn Display,
    ) {
        let text = match direction {
            Direction::To => format!("cannot send a snapshot to {name}: {error}"),
            Direction::From => format!("cannot receive a snapshot from {name}: {error}"),
        };
        if self.is_new((id, direction), &text, Instant::now()) {
            tracing::warn!("{text}");
        }
    }

    /// Records the cause, and returns whether it is new and should be logged.
    fn is_new(&self, with: (NodeId, Direction), text: &str, now: Instant) -> bool {
        // Compare error messages without digits, because each snapshot has a different size.
        let cause = text.replace(|letter: char| letter.is_ascii_digit(), "");
        let last = self.0.lock().insert(with, (cause.clone(), now));
        last.is_none_or(|(known, at)| known != cause || now - at >= CAUSE_TTL)
    }

    /// Clears the recorded cause after a successful transfer.
    pub(crate) fn on_success(&self, id: NodeId, direction: Direction) {
        self.0.lock().remove(&(id, direction));
    }
}

/// How long a cause is remembered. Longer than the interval at which a leader retries a transfer.
const CAUSE_TTL: Duration = Duration::from_secs(60);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cause_is_logged_again_only_after_a_success_or_expiry() {
        let all = TransferFailures::default();
        let to = (NodeId(3), Direction::To);
        let from = (NodeId(3), Direction::From);
        let start = Instant::now();
        let is_new = |seconds, direction, text| {
            all.is_new(direction, text, start + Duration::from_secs(seconds))
        };
        assert!(is_new(0, to, "its 5 bytes do not fit"));
        assert!(!is_new(59, to, "its 6 bytes do not fit"));
        assert!(is_new(59, from, "its 6 bytes do not fit"), "another direction");
        assert!(is_new(60, to, "busy"), "another cause");
        assert!(is_new(120, to, "busy"), "the cause has expired");
        all.on_success(NodeId(3), Direction::To);
        assert!(is_new(121, to, "busy"), "a transfer has succeeded since");
    }
}
