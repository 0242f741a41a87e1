//! Distinguishes a follower whose disk is slow from one that has a backlog.
//!
//! While clients write, a follower always lacks the entries of its fsync in progress and of the
//! next one. On a slow disk that is more than an election timeout of writes, so the lag is measured
//! in acknowledgments instead of time.

use super::Index;

/// Whether a follower persists each entry within two acknowledgments.
#[derive(Debug, Default)]
pub(super) struct Pace {
    /// The leader's last index at each of the follower's last two acknowledgments, oldest first.
    targets: [Option<Index>; 2],
    /// Whether the last acknowledgment reached its target.
    has_reached_target: bool,
    /// Ticks since the last acknowledgment.
    age_ticks: u32,
}

impl Pace {
    /// Records an acknowledgment that advanced the follower's match index.
    pub(super) fn on_ack(&mut self, match_index: Index, last: Index) {
        let [target, next] = self.targets;
        self.has_reached_target = target.is_some_and(|target| match_index >= target);
        (self.targets, self.age_ticks) = ([next, Some(last)], 0);
    }

    pub(super) fn on_tick(&mut self) {
        self.age_ticks += 1;
        if self.age_ticks > ACK_TICKS_MAX {
            *self = Pace::default();
        }
    }

    /// Whether the follower was keeping up at most `ticks` ago.
    pub(super) fn kept_up_within(&self, ticks: u32) -> bool {
        self.has_reached_target && self.age_ticks <= ticks
    }
}

/// The longest interval between acknowledgments of a follower that keeps up: 10 seconds.
const ACK_TICKS_MAX: u32 = 1000;

#[cfg(test)]
mod tests {
    use super::*;

    fn after(acks: &[(u64, u64)]) -> Pace {
        let mut pace = Pace::default();
        for &(match_index, last) in acks {
            (0..300).for_each(|_| pace.on_tick());
            pace.on_ack(Index(match_index), Index(last));
        }
        pace
    }

    #[test]
    fn a_slow_disk_keeps_up_but_a_backlog_does_not() {
        assert!(after(&[(100, 300), (200, 400), (300, 500)]).kept_up_within(0));
        assert!(!after(&[(100, 300), (200, 400)]).kept_up_within(0));
        assert!(!after(&[(100, 900), (200, 901), (300, 902)]).kept_up_within(0));
    }

    #[test]
    fn a_hung_disk_does_not_keep_up() {
        let mut pace = after(&[(100, 300), (200, 400), (300, 500)]);
        pace.on_tick();
        assert!(!pace.kept_up_within(0));
        (0..ACK_TICKS_MAX).for_each(|_| pace.on_tick());
        pace.on_ack(Index(400), Index(9000));
        assert!(!pace.kept_up_within(u32::MAX));
    }
}
