//! Tracks the time at which in-flight requests reach each processing stage.
//!
//! The driver reports the log's progress, and completed requests are returned with their
//! timestamps. The requests of one turn are tracked as a batch, with one timestamp per stage.

use std::collections::VecDeque;

use crate::raft::NodeId;

/// When a batch of requests reached each stage, in monotonic nanoseconds; 0 if not yet reached.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Stages {
    /// The batch's last log index (writes), or the number of the next read-index round (reads).
    pub(super) last: u64,
    /// Number of requests in the batch.
    pub(super) requests: u64,
    /// When the first request arrived at the node.
    pub(super) arrived_ns: u64,
    /// Start of the event-loop iteration that proposed the writes or began the read-index round.
    pub(super) proposed_ns: u64,
    /// When the entries were passed to the WAL thread and to the peers.
    pub(super) appended_ns: u64,
    /// When a quorum had persisted the writes, or confirmed leadership for the reads.
    pub(super) committed_ns: u64,
    /// The member whose acknowledgement completed the quorum.
    pub(super) decisive: Option<Confirmation>,
    /// When the writes were applied, or the reads were allowed to proceed.
    pub(super) applied_ns: u64,
    /// When the frontends had written the responses.
    pub(super) written_ns: u64,
}

/// A member's acknowledgement of writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Confirmation {
    pub(super) by: NodeId,
    /// The member's fsync time, or 0 if it was fast.
    pub(super) disk_ns: u64,
}

impl Stages {
    /// The total latency, from arrival to response.
    pub(super) fn took_ns(&self) -> u64 {
        self.written_ns.saturating_sub(self.arrived_ns)
    }
}

/// The request batches in flight, oldest first.
#[derive(Debug, Default)]
pub(super) struct InFlight(VecDeque<Stages>);

impl InFlight {
    /// Adds a request batch, or merges it into the newest one if `TURNS_MAX` are already tracked.
    pub(super) fn push(&mut self, stages: Stages) {
        let is_full = self.0.len() >= TURNS_MAX;
        match self.0.back_mut() {
            Some(before) if is_full => {
                before.last = stages.last;
                before.requests += stages.requests;
            }
            _ => self.0.push_back(stages),
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The request batches whose last log index or read-index round is at most `last`.
    pub(super) fn up_to(&mut self, last: u64) -> impl Iterator<Item = &mut Stages> {
        self.0.iter_mut().take_while(move |stages| stages.last <= last)
    }

    /// Whether any applied batch is still waiting for its responses to be written.
    pub(super) fn has_responses(&self) -> bool {
        self.0.front().is_some_and(|first| first.applied_ns != 0)
    }

    /// Removes and returns all applied batches, marking their responses as written.
    pub(super) fn written(&mut self, now_ns: u64) -> impl Iterator<Item = Stages> {
        let done = std::iter::from_fn(move || self.0.pop_front_if(|first| first.applied_ns != 0));
        done.map(move |stages| Stages { written_ns: now_ns, ..stages })
    }

    /// Discards all batches, after leadership is lost.
    pub(super) fn clear(&mut self) {
        self.0.clear();
    }
}

/// Maximum number of tracked batches. They accumulate while the cluster has no quorum.
const TURNS_MAX: usize = 1024;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn applied_requests_are_returned_with_their_stage_times() {
        let mut flight = InFlight::default();
        for (last, arrived_ns) in [(3, 10), (5, 20)] {
            flight.push(Stages { last, requests: 2, arrived_ns, ..Stages::default() });
        }
        flight.up_to(3).for_each(|stages| stages.committed_ns = 30);
        assert!(!flight.has_responses());
        flight.up_to(4).for_each(|stages| stages.applied_ns = 50);
        assert!(flight.has_responses());
        let done: Vec<Stages> = flight.written(60).collect();
        let [first] = done[..] else { panic!("{done:?}") };
        assert_eq!((first.committed_ns, first.applied_ns, first.took_ns()), (30, 50, 50));
        assert!(!flight.has_responses());
        flight.clear();
        assert_eq!(flight.up_to(5).count(), 0);
    }

    #[test]
    fn memory_stays_bounded_without_a_quorum() {
        let mut flight = InFlight::default();
        for last in 1..=3 * TURNS_MAX as u64 {
            flight.push(Stages { last, requests: 1, ..Stages::default() });
        }
        assert_eq!(flight.0.len(), TURNS_MAX);
        flight.up_to(u64::MAX).for_each(|stages| stages.applied_ns = 1);
        let requests: u64 = flight.written(2).map(|stages| stages.requests).sum();
        assert_eq!(requests, 3 * TURNS_MAX as u64);
    }
}
