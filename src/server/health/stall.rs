//! Detects that this node has stopped applying the writes that other members apply.
//!
//! A follower with a full or hung disk still has a leader, which does not tell it how far the log
//! has advanced. Its watches would get neither events nor errors.

use tokio::time::Instant;

use crate::health::is_stalled;
use crate::proto::command::Revision;

#[derive(Default)]
pub(super) struct StallDetector {
    /// This node's revision, and when another member was first seen beyond it.
    behind: Option<(Revision, Instant)>,
}

impl StallDetector {
    /// Returns `own` if the node is stalled at that revision. `highest` is the highest revision
    /// that any member reports.
    pub(super) fn update(
        &mut self,
        own: Revision,
        highest: Revision,
        now: Instant,
    ) -> Option<Revision> {
        let unchanged = self.behind.filter(|&(revision, _)| revision == own);
        self.behind = unchanged.or((highest > own).then_some((own, now)));
        let waited_ms = self.behind.map(|(_, since)| (now - since).as_millis() as u64);
        is_stalled(waited_ms).then_some(own)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    /// The result for each sample of the own and the highest revision, taken 3 s apart.
    fn stalls(samples: [(u64, u64); 4]) -> [bool; 4] {
        let (mut detector, mut now) = (StallDetector::default(), Instant::now());
        samples.map(|(own, highest)| {
            now += Duration::from_secs(3);
            detector.update(Revision(own), Revision(highest), now).is_some()
        })
    }

    #[test]
    fn a_node_is_stalled_until_it_applies_a_write() {
        assert_eq!(stalls([(5, 6), (5, 6), (5, 6), (6, 9)]), [false, false, true, false]);
    }

    #[test]
    fn an_idle_or_slow_node_is_not_stalled() {
        assert_eq!(stalls([(5, 5), (5, 5), (5, 5), (5, 6)]), [false; 4]);
        assert_eq!(stalls([(5, 50), (6, 60), (7, 70), (8, 80)]), [false; 4]);
    }
}
