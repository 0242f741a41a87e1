//! Detects that this node applies writes so long after its leader that requests would time out.

use tokio::time::Instant;

use crate::health::is_stalled;
use crate::proto::command::Revision;

#[derive(Default)]
pub(super) struct LagDetector {
    /// A revision that this node has not reached yet, and when the leader was seen to have it.
    target: Option<(Revision, Instant)>,
    is_behind: bool,
}

impl LagDetector {
    /// Returns whether the node is behind. It stays so until it reaches a revision in time.
    ///
    /// `leader` is `None` if the leader has not responded, as on a congested link.
    pub(super) fn update(&mut self, own: Revision, leader: Option<Revision>, now: Instant) -> bool {
        let known = leader.or(self.target.map(|(target, _)| target));
        let Some(leader) = known.filter(|leader| *leader > own) else {
            *self = LagDetector::default();
            return false;
        };

        let (target, since) = *self.target.get_or_insert((leader, now));
        let is_late = is_stalled(Some((now - since).as_millis() as u64));
        if own >= target {
            self.is_behind &= is_late;
            self.target = Some((leader, now));
        } else if is_late {
            self.is_behind = true;
        }
        self.is_behind
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    /// The result for each sample of the own and the leader's revision, taken 3 s apart. A leader
    /// with revision 0 has not responded.
    fn results<const N: usize>(samples: [(u64, u64); N]) -> [bool; N] {
        let mut detector = LagDetector::default();
        let mut now = Instant::now();
        samples.map(|(own, leader)| {
            now += Duration::from_secs(3);
            detector.update(Revision(own), (leader > 0).then_some(Revision(leader)), now)
        })
    }

    #[test]
    fn a_node_that_keeps_pace_is_not_behind() {
        assert_eq!(results([(5, 50), (50, 90), (60, 95), (90, 99), (99, 99)]), [false; 5]);
    }

    #[test]
    fn a_stalled_node_is_behind_until_it_has_caught_up() {
        assert_eq!(results([(5, 6), (5, 6), (5, 6), (6, 6)]), [false, false, true, false]);
        assert_eq!(results([(5, 6), (5, 0), (5, 0), (6, 0)]), [false, false, true, false]);
    }

    #[test]
    fn a_slow_node_is_behind_until_it_reaches_a_revision_in_time() {
        let samples = [(5, 50), (6, 60), (7, 70), (50, 80), (80, 90)];
        assert_eq!(results(samples), [false, false, true, true, false]);
    }
}
