//! Logs failed snapshot transfers without repeating the same cause.
//!
//! A cause is logged when it first occurs, and again only if it has not occurred for
//! [`FORGOTTEN_AFTER`].

use std::collections::BTreeMap;
use std::fmt::Display;
use std::time::{Duration, Instant};

use crate::lock::Mutex;
use crate::raft::NodeId;

/// The last failure cause and its time, per peer and direction.
#[derive(Debug, Default)]
pub struct Undelivered(Mutex<BTreeMap<(NodeId, Way), (String, Instant)>>);

/// The direction of a snapshot transfer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Way {
    /// From this node to the peer.
    To,
    /// From the peer, which is the leader, to this node.
    From,
}

impl Undelivered {
    /// Logs a failed transfer unless its cause is a repeat. `name` is the peer's name.
    pub(crate) fn lost(&self, (id, way): (NodeId, Way), name: &str, error: &dyn Display) {
        let text = match way {
            Way::To => format!("cannot send a snapshot to {name}: {error}"),
            Way::From => format!("cannot receive a snapshot from {name}: {error}"),
        };
        if self.is_news((id, way), &text, Instant::now()) {
            tracing::warn!("{text}");
        }
    }

    /// Records the cause, and returns whether it is new and should be logged.
    fn is_news(&self, with: (NodeId, Way), text: &str, now: Instant) -> bool {
        // Ignore digits, because each snapshot has a different size.
        let cause = text.replace(|letter: char| letter.is_ascii_digit(), "");
        let last = self.0.lock().insert(with, (cause.clone(), now));
        last.is_none_or(|(known, at)| known != cause || now - at >= FORGOTTEN_AFTER)
    }

    /// Clears the recorded cause after a successful transfer.
    pub(crate) fn arrived(&self, id: NodeId, way: Way) {
        self.0.lock().remove(&(id, way));
    }
}

/// Longer than the interval at which a leader retries a transfer.
const FORGOTTEN_AFTER: Duration = Duration::from_secs(60);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cause_lasts_until_a_snapshot_arrives_or_nobody_tries() {
        let (all, to, from) =
            (Undelivered::default(), (NodeId(3), Way::To), (NodeId(3), Way::From));
        let begin = Instant::now();
        let is_news =
            |seconds, way, text| all.is_news(way, text, begin + Duration::from_secs(seconds));
        assert!(is_news(0, to, "its 5 bytes do not fit"));
        assert!(!is_news(59, to, "its 6 bytes do not fit"));
        assert!(is_news(59, from, "its 6 bytes do not fit"), "another direction");
        assert!(is_news(60, to, "busy"), "another cause");
        assert!(is_news(120, to, "busy"), "the cause has expired");
        all.arrived(NodeId(3), Way::To);
        assert!(is_news(121, to, "busy"), "a transfer has succeeded since");
    }
}
