//! The leader's replication state and flow control for one follower (Raft 5.3, thesis 10.2).

use std::collections::VecDeque;

use super::ack_timer::AckTimer;
use super::pace::Pace;
use super::{Index, Term};

#[derive(Debug)]
pub(super) struct Progress {
    /// The highest index known to match the leader's log and to be durable on the follower.
    pub(super) match_index: Index,
    pub(super) next_index: Index,
    pub(super) state: State,
    /// The last index and size of each unacknowledged message.
    in_flight: VecDeque<(Index, u64)>,
    pub(super) in_flight_bytes: u64,
    /// The highest commit index that the follower was sent together with or after its entries.
    pub(super) sent_commit: Index,
    /// Whether the follower wants commit notices, which is assumed until it declines them.
    pub(super) wants_notices: bool,
    /// The latest heartbeat round that the follower responded to.
    pub(super) round: u64,
    /// When the follower's promise not to vote (for lease reads) expires, by the leader's clock.
    pub(super) promised_until_ms: u64,
    /// Ticks without progress while messages are in flight.
    pub(super) stalled_ticks: u32,
    /// Ticks since the last message of any kind from the follower.
    pub(super) silent_ticks: u32,
    /// The pending liveness probe that decides whether a joining node may replace this follower.
    pub(super) probe: Option<LivenessProbe>,
    /// The latency of the follower's acknowledgments.
    pub(super) acks: AckTimer,
    pub(super) pace: Pace,
    /// Ticks that the leader has waited for its disk since it was last about as fast as this one.
    pub(super) faster_ticks: u32,
    /// Failed snapshot transfers since the follower last made progress. Determines the backoff.
    failed_snapshots: u32,
    snapshot_backoff_ticks: u32,
}

/// A heartbeat round that tests whether a member is still running.
#[derive(Clone, Copy, Debug)]
pub(super) struct LivenessProbe {
    pub(super) round: u64,
    /// Ticks since the probe was sent.
    pub(super) age_ticks: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum State {
    /// The match index is unknown, so only one message is in flight at a time.
    Probe { sent: bool },
    /// The logs match, and entries are pipelined up to the window size.
    Replicate,
    /// The entries that the follower needs are compacted, so it is being sent a snapshot.
    Snapshot,
    /// The follower lost the entry at `index`, which it had acknowledged, and must be replaced.
    Lost { index: Index, term: Option<Term> },
}

impl Progress {
    pub(super) fn new(next_index: Index) -> Progress {
        Progress {
            match_index: Index(0),
            next_index,
            state: State::Probe { sent: false },
            in_flight: VecDeque::new(),
            in_flight_bytes: 0,
            sent_commit: Index(0),
            wants_notices: true,
            round: 0,
            promised_until_ms: 0,
            stalled_ticks: 0,
            silent_ticks: u32::MAX,
            probe: None,
            acks: AckTimer::default(),
            pace: Pace::default(),
            faster_ticks: 0,
            failed_snapshots: 0,
            snapshot_backoff_ticks: 0,
        }
    }

    pub(super) fn is_lost(&self) -> bool {
        matches!(self.state, State::Lost { .. })
    }

    /// Whether another message may be sent now.
    pub(super) fn may_send(&self, window_bytes: u64) -> bool {
        match self.state {
            State::Probe { sent } => !sent,
            State::Replicate => {
                self.in_flight_bytes < window_bytes && self.in_flight.len() < IN_FLIGHT_MAX
            }
            State::Snapshot | State::Lost { .. } => false,
        }
    }

    pub(super) fn last_in_flight(&self) -> Option<Index> {
        self.in_flight.back().map(|&(last, _)| last)
    }

    pub(super) fn on_sent(&mut self, last: Index, bytes: u64) {
        self.in_flight.push_back((last, bytes));
        self.in_flight_bytes += bytes;
        match self.state {
            State::Probe { .. } => self.state = State::Probe { sent: true },
            State::Replicate => self.next_index = last.next(),
            State::Snapshot | State::Lost { .. } => {
                unreachable!("no entries are sent to a peer that needs a snapshot or is lost")
            }
        }
    }

    /// Records an acknowledgment up to `index`. Returns whether the match index advanced.
    pub(super) fn on_match(&mut self, index: Index) -> bool {
        while self.in_flight.front().is_some_and(|&(last, _)| last <= index) {
            let (_, bytes) = self.in_flight.pop_front().expect("in_flight is not empty");
            self.in_flight_bytes -= bytes;
        }
        if index <= self.match_index && !matches!(self.state, State::Probe { .. }) {
            return false;
        }
        self.stalled_ticks = 0;
        let is_newer = index > self.match_index;
        if is_newer {
            self.failed_snapshots = 0;
        }
        let is_match = index >= self.next_index.previous();
        self.match_index = self.match_index.max(index);
        self.next_index = self.next_index.max(self.match_index.next());
        let snapshot_acked = self.state == State::Snapshot && is_newer;
        // Leave the `Probe` state only on a response to the probe itself. If late responses to
        // earlier messages counted, each would resend all unacknowledged entries, and under
        // reordering the responses to those would do so again.
        let is_response = matches!(self.state, State::Probe { .. }) && is_match;
        if is_response || snapshot_acked {
            self.become_replicate(is_match);
        }
        is_newer
    }

    /// Starts pipelining. If the follower accepted the probe, it has that message's entries (though
    /// perhaps not yet durably), so they are not resent.
    fn become_replicate(&mut self, is_match: bool) {
        if !is_match {
            self.in_flight.clear();
            self.in_flight_bytes = 0;
        }
        let accepted = self.last_in_flight().unwrap_or(self.match_index);
        self.next_index = self.match_index.max(accepted).next();
        self.state = State::Replicate;
    }

    /// Starts probing at `next`, or just after the match index if that is higher.
    pub(super) fn become_probe(&mut self, next: Index) {
        self.state = State::Probe { sent: false };
        self.next_index = next.max(self.match_index.next());
        self.sent_commit = Index(0);
        self.in_flight.clear();
        self.in_flight_bytes = 0;
        self.stalled_ticks = 0;
    }

    /// Treats all messages in flight as lost. A lost probe is repeated at the same index: probing
    /// at the match index could send a needless snapshot to a follower that was only offline.
    pub(super) fn on_lost(&mut self) {
        let is_probing = matches!(self.state, State::Probe { .. });
        self.become_probe(if is_probing { self.next_index } else { Index(0) });
    }

    pub(super) fn become_snapshot(&mut self) {
        self.become_probe(Index(0));
        self.state = State::Snapshot;
        self.pace = Pace::default();
    }

    /// Records a message from the follower. If it was offline, the snapshot backoff is reset.
    pub(super) fn on_heard(&mut self, timeout_ticks: u32) {
        if self.silent_ticks >= timeout_ticks {
            self.failed_snapshots = 0;
            self.snapshot_backoff_ticks = self.snapshot_backoff_ticks.min(1);
            self.pace = Pace::default();
        }
        self.silent_ticks = 0;
    }

    /// Backs off exponentially after a failed snapshot transfer. A probe then determines whether
    /// the follower still needs a snapshot, because it may have fetched one from another node.
    pub(super) fn back_off_snapshots(&mut self, heartbeat_ticks: u32) {
        let factor = 1 << self.failed_snapshots.min(SNAPSHOT_DOUBLINGS_MAX);
        let pause = heartbeat_ticks.saturating_mul(factor).min(SNAPSHOT_BACKOFF_TICKS_MAX);
        self.snapshot_backoff_ticks = pause;
        self.failed_snapshots += 1;
    }

    /// Advances the timers. Returns whether the messages in flight have timed out.
    pub(super) fn on_tick(&mut self, timeout_ticks: u32, log_base: Index) -> bool {
        self.silent_ticks = self.silent_ticks.saturating_add(1);
        self.pace.on_tick();
        if let Some(probe) = &mut self.probe {
            probe.age_ticks = probe.age_ticks.saturating_add(1);
        }
        if self.snapshot_backoff_ticks > 0 {
            self.snapshot_backoff_ticks -= 1;
            if self.snapshot_backoff_ticks == 0 && self.state == State::Snapshot {
                self.become_probe(log_base.next());
            }
        }
        let waits = matches!(self.state, State::Probe { sent: true }) || !self.in_flight.is_empty();
        self.stalled_ticks = if waits { self.stalled_ticks + 1 } else { 0 };
        waits && self.stalled_ticks >= timeout_ticks
    }
}

/// The snapshot backoff grows from one heartbeat interval to 20 seconds. The receiver keeps a
/// partial snapshot for longer than that.
const SNAPSHOT_DOUBLINGS_MAX: u32 = 16;
const SNAPSHOT_BACKOFF_TICKS_MAX: u32 = 2000;
/// Maximum number of messages in flight to one follower, regardless of their size.
const IN_FLIGHT_MAX: usize = 256;
