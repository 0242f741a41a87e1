//! Measures event-loop iterations, and request latency from arrival to response.
//!
//! An iteration reads the clock only a few times, regardless of how many requests it handles.

use std::collections::BTreeMap;
use std::sync::Arc;

use tokio::time::Instant;

use super::slow::SlowLog;
use super::stages::{Confirmation, InFlight, Stages};
use super::syncs::SlowSyncs;
use crate::metrics::Metrics;
use crate::node::run::clock_ns;
use crate::node::{Node, Output};
use crate::raft::{Body, Index, Message, NodeId, RoleKind};
use crate::server::Accounts;
use crate::wal::Batch;

/// Tracks the latency of requests as they pass through the event loop.
pub(crate) struct Timing {
    metrics: Arc<Metrics>,
    writes: InFlight,
    reads: InFlight,
    /// The highest log index that each voter has acknowledged to this leader.
    confirmed: BTreeMap<NodeId, Index>,
    /// When the current event-loop iteration started applying entries; 0 if it has none to apply.
    applying_ns: u64,
    /// The scheduled time of the Raft tick that the next event-loop iteration handles.
    tick: Option<Instant>,
    /// The last log index as of the previous event-loop iteration.
    last: u64,
    slow: SlowLog,
    /// Whether an fsync that this iteration handles had finished before a commit needed it.
    pub(crate) was_sync_early: bool,
}

impl Timing {
    /// Creates the tracker. `slow_ns` is the slow-request threshold; 0 disables that log.
    pub(crate) fn new(metrics: &Arc<Metrics>, slow_ns: u64) -> Timing {
        let (writes, reads, confirmed) = Default::default();
        let slow = SlowLog::new(slow_ns, metrics);
        let metrics = Arc::clone(metrics);
        Timing {
            metrics,
            writes,
            reads,
            confirmed,
            applying_ns: 0,
            tick: None,
            last: 0,
            slow,
            was_sync_early: false,
        }
    }

    /// Records the scheduled time of the Raft tick that the next event-loop iteration handles.
    pub(crate) fn ticked(&mut self, due: Instant) {
        self.tick = Some(due);
    }

    /// Measures how late the heartbeats among these messages are, relative to their tick.
    pub(crate) fn sending(&mut self, messages: &[(Message, Vec<Batch>)]) {
        let Some(due) = self.tick.take() else { return };
        let is_heartbeat = |body: &Body| matches!(body, Body::Heartbeat { round: 1.., .. });
        if messages.iter().any(|(message, _)| is_heartbeat(&message.body)) {
            let late_ns = u64::try_from(due.elapsed().as_nanos()).unwrap_or(u64::MAX);
            self.metrics.turns.heartbeat_late.observe(late_ns, 1);
        }
    }

    /// Records that an event-loop iteration has processed its input. `arrived_ns` is the arrival
    /// time of its first request, or 0 if there was none.
    pub(crate) fn stepped(
        &mut self,
        node: &Node,
        output: &mut Output,
        arrived_ns: u64,
        started_ns: u64,
        syncs: &SlowSyncs,
    ) {
        let writes = std::mem::take(&mut output.writes);
        let reads = std::mem::take(&mut output.reads);
        // Requests that the node itself deferred have no arrival time.
        let arrived_ns = if arrived_ns == 0 { started_ns } else { arrived_ns };
        let started = Stages { arrived_ns, proposed_ns: started_ns, ..Stages::default() };
        if node.role() != RoleKind::Leader {
            self.writes.clear();
        }
        let before = std::mem::replace(&mut self.last, node.core().last_index().0);
        if before < self.last && before > 0 {
            self.metrics.turns.entries.observe(self.last - before, 1);
        }
        if writes + reads > 0 {
            self.metrics.turns.queue.observe(started_ns.saturating_sub(arrived_ns), 1);
        }
        if writes > 0 {
            let last = self.last;
            let appended_ns = clock_ns();
            self.writes.push(Stages { last, requests: writes, appended_ns, ..started });
        }
        let rounds = node.open_rounds();
        // Without a leader, reads are rejected immediately and start no read-index round.
        if reads > 0 && !rounds.is_empty() {
            let last = rounds.end;
            self.reads.push(Stages { last, requests: reads, appended_ns: started_ns, ..started });
        }
        let confirmed_rounds = self.reads.up_to(node.first_waiting_round());
        for stages in confirmed_rounds.filter(|stages| stages.committed_ns == 0) {
            stages.committed_ns = started_ns;
        }
        if self.writes.is_empty() {
            return;
        }
        let mut before = std::mem::replace(&mut self.confirmed, confirmed(node));
        let own = node.core().id();
        if self.was_sync_early {
            before.insert(own, node.core().durable_index());
        }
        let committed = node.core().hard_state().commit_index.0;
        for stages in self.writes.up_to(committed).filter(|stages| stages.committed_ns == 0) {
            stages.committed_ns = started_ns;
            stages.decisive = decisive(Index(stages.last), own, &before, &self.confirmed, syncs);
        }
    }

    /// Records that the event loop starts applying committed entries, if there are any.
    pub(crate) fn applying(&mut self, node: &Node) {
        let has_entries = node.core().hard_state().commit_index > node.applied().0;
        self.applying_ns = if has_entries { clock_ns() } else { 0 };
    }

    /// Records that the event loop has applied entries and responded to the completed requests.
    pub(crate) fn applied(&mut self, node: &Node, started_ns: u64) {
        let now_ns = clock_ns();
        let turns = &self.metrics.turns;
        turns.turn.observe(now_ns.saturating_sub(started_ns), 1);
        if self.applying_ns != 0 {
            turns.apply.observe(now_ns.saturating_sub(self.applying_ns), 1);
        }
        self.writes.up_to(node.applied().0.0).for_each(|stages| stages.applied_ns = now_ns);
        for stages in self.reads.up_to(node.open_rounds().start) {
            stages.applied_ns = now_ns;
        }
    }

    /// Whether any request has completed since the last call to [`Timing::written`].
    pub(crate) fn has_responses(&self) -> bool {
        self.writes.has_responses() || self.reads.has_responses()
    }

    /// Records latencies once the frontends have written the responses.
    pub(crate) fn written(&mut self, node: &Node, accounts: &Accounts) {
        let now_ns = clock_ns();
        let turns = &self.metrics.turns;
        for stages in self.writes.written(now_ns) {
            turns.commit.observe(stages.committed_ns.saturating_sub(stages.proposed_ns), 1);
            turns.writes.observe(stages.took_ns(), stages.requests);
            self.slow.observe(&stages, Some(Index(stages.last)), node, accounts);
        }
        for stages in self.reads.written(now_ns) {
            turns.read_round.observe(stages.applied_ns.saturating_sub(stages.proposed_ns), 1);
            turns.reads.observe(stages.took_ns(), stages.requests);
            self.slow.observe(&stages, None, node, accounts);
        }
    }
}

/// The highest durable log index of each voter, as known to this node.
fn confirmed(node: &Node) -> BTreeMap<NodeId, Index> {
    let core = node.core();
    let followers = core.followers().into_iter().map(|it| (it.id, it.match_index));
    let all = followers.chain([(core.id(), core.durable_index())]);
    all.filter(|&(id, _)| core.membership().is_voter(id)).collect()
}

/// Picks the acknowledgement that completed an entry's quorum, among those handled in the
/// event-loop iteration that committed it. This node's own takes precedence, because peer
/// acknowledgements may have arrived earlier and been queued. Otherwise, the one with the slowest
/// fsync is chosen.
fn decisive(
    entry: Index,
    own: NodeId,
    before: &BTreeMap<NodeId, Index>,
    now: &BTreeMap<NodeId, Index>,
    syncs: &SlowSyncs,
) -> Option<Confirmation> {
    let has = |confirmed: &BTreeMap<NodeId, Index>, id| {
        confirmed.get(id).is_some_and(|last| *last >= entry)
    };
    let new = now.keys().filter(|id| has(now, id) && !has(before, id));
    let new = new.map(|&by| Confirmation { by, disk_ns: syncs.of(by, entry) });
    new.max_by_key(|confirmation| (confirmation.by == own, confirmation.disk_ns))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proto::peer::SyncTime;

    #[test]
    fn the_majority_waits_for_the_member_that_confirms_last() {
        let syncs = SlowSyncs::default();
        let slow = SyncTime { first: Index(6), last: Index(7), took_us: 9000 };
        syncs.record(NodeId(3), slow);
        let confirmed = |all: [u64; 3]| (1..).map(NodeId).zip(all.map(Index)).collect();
        let of = |before, now| {
            let found = decisive(Index(7), NodeId(1), &confirmed(before), &confirmed(now), &syncs);
            found.map(|it| (it.by.0, it.disk_ns))
        };
        assert_eq!(of([7, 5, 5], [9, 7, 6]), Some((2, 0)));
        assert_eq!(of([7, 5, 5], [7, 7, 8]), Some((3, 9_000_000)), "both, one with a slow disk");
        assert_eq!(of([5, 5, 5], [7, 7, 8]), Some((1, 0)), "after a long local turn");
        assert_eq!(of([7, 7, 5], [9, 9, 5]), None);
    }
}
