//! Counts the node's ticks without waking the thread for each one.
//!
//! The event loop sleeps until the first tick at which the node has work. A turn that runs earlier
//! gets the ticks that have passed as idle ticks. A late turn also gets a few ticks beyond the due
//! one, so that scheduling delays do not slow a failover. Further ticks are skipped: after a pause,
//! they would make a follower start an election before it has read the messages that arrived in the
//! meantime. After skipping a tick, the loop wakes for every tick for a while, so that the timeouts
//! of a node that is starved of CPU stretch with each long delay.

use tokio::time::Instant;

use crate::server::settings::setup::TICK;

pub(super) struct Ticker {
    /// The time of the last tick that was counted or skipped.
    last: Instant,
    /// The ticks from `last` until the node has work.
    due_ticks: u32,
    /// For how many more ticks each one gets a turn, because a tick was skipped.
    starved_ticks: u32,
}

/// The ticks of one turn; see [`crate::node::Input`].
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Ticks {
    pub(super) total: u32,
    pub(super) idle: u32,
}

impl Ticker {
    pub(super) fn new(now: Instant) -> Ticker {
        Ticker { last: now, due_ticks: 1, starved_ticks: 0 }
    }

    /// Takes the ticks until the node has work (at least 1), and returns those until the deadline.
    pub(super) fn schedule(&mut self, due_ticks: u32) -> u32 {
        self.due_ticks = if self.starved_ticks > 0 { 1 } else { due_ticks };
        self.due_ticks
    }

    pub(super) fn deadline(&self) -> Instant {
        self.last + TICK * self.due_ticks
    }

    /// Takes the ticks that have passed, of which at most `late_max` follow the due one.
    pub(super) fn take(&mut self, now: Instant, late_max: u32) -> Ticks {
        let passed = now.saturating_duration_since(self.last).as_nanos() / TICK.as_nanos();
        let passed = u32::try_from(passed).unwrap_or(u32::MAX);
        self.last += TICK * passed;
        let total = passed.min(self.due_ticks + late_max);
        self.starved_ticks =
            if passed > total { STARVED_TICKS } else { self.starved_ticks.saturating_sub(passed) };
        // At most one tick may follow the messages, or a lease would expire early.
        Ticks { total, idle: total - u32::from(total >= self.due_ticks) }
    }
}

/// How long a skipped tick counts as a sign of starvation: one second.
const STARVED_TICKS: u32 = 100;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ticks_before_the_due_one_are_idle_and_later_ones_are_skipped() {
        let start = Instant::now();
        let mut ticker = Ticker::new(start);
        ticker.schedule(5);
        assert_eq!(ticker.take(start + TICK / 2, 0), Ticks { total: 0, idle: 0 });
        assert_eq!(ticker.take(start + TICK * 5 / 2, 0), Ticks { total: 2, idle: 2 });
        ticker.schedule(3);
        assert_eq!(ticker.deadline(), start + TICK * 5);
        assert_eq!(ticker.take(start + TICK * 5, 0), Ticks { total: 3, idle: 2 });
        assert_eq!(ticker.take(start + TICK * 100, 0), Ticks { total: 3, idle: 2 });
        assert_eq!(ticker.take(start + TICK * 100, 0), Ticks { total: 0, idle: 0 });
        for tick in 1..=STARVED_TICKS {
            assert_eq!(ticker.schedule(5), 1, "ticks were skipped recently");
            assert_eq!(ticker.take(start + TICK * (100 + tick), 0), Ticks { total: 1, idle: 0 });
        }
        assert_eq!(ticker.schedule(5), 5);
    }

    #[test]
    fn a_short_delay_loses_no_ticks() {
        let start = Instant::now();
        let mut ticker = Ticker::new(start);
        assert_eq!(ticker.take(start + TICK * 6, 5), Ticks { total: 6, idle: 5 });
        assert_eq!(ticker.schedule(3), 3);
        assert_eq!(ticker.take(start + TICK * 100, 5), Ticks { total: 8, idle: 7 });
        assert_eq!(ticker.schedule(3), 1);
    }
}
