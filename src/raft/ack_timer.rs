//! The leader's measurement of a node's disk latency.

use super::Index;

/// Measures how long one node takes to persist the leader's entries, one entry at a time. It is
/// sampled on ticks, so it adds nothing to the cost of a write.
#[derive(Debug, Default)]
pub(super) struct AckTimer {
    /// The entry that is being timed, or was timed last.
    pub(super) index: Index,
    /// Ticks for which that entry has been waiting; `None` once it is durable.
    pub(super) waiting_ticks: Option<u32>,
    /// The longest recent measurement. It decays by 25% with each shorter one.
    pub(super) peak_ticks: u32,
}

impl AckTimer {
    /// Advances by one tick. Returns a measurement if one has completed.
    pub(super) fn on_tick(&mut self, durable: Index, last: Index) -> Option<u32> {
        if durable < self.index {
            self.waiting_ticks = self.waiting_ticks.map(|ticks| ticks.saturating_add(1));
            return None;
        }
        let measured = self.waiting_ticks.take();
        if let Some(ticks) = measured {
            self.peak_ticks = ticks.max(self.peak_ticks - self.peak_ticks.div_ceil(4));
        }
        if last > self.index {
            (self.index, self.waiting_ticks) = (last, Some(0));
        }
        measured
    }

    /// The recent latency, including the wait in progress.
    pub(super) fn latency_ticks(&self) -> u32 {
        self.peak_ticks.max(self.waiting_ticks.unwrap_or(0))
    }
}
