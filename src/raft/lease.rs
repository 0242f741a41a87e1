//! Leader lease reads, if enabled in the configuration (thesis 6.4.1).
//!
//! A voter that responds to a heartbeat promises not to vote for another node for some time
//! ([`super::Message::with_promise`]). No other leader can be elected while a quorum is bound by
//! such promises, so the leader serves reads without a heartbeat round during that time.
//!
//! # Invariants
//!
//! - The leader relies only on the promises, never on its own settings, which may differ from the
//!   voters'. A voter with leases disabled promises nothing.
//! - The voter measures a promise from when it received the heartbeat, the leader from when it sent
//!   it. The leader uses only 2/3 of the duration, to allow for clock drift. Its clock must keep
//!   running while the machine is suspended or the process is stopped.
//! - A promise remains binding across later terms, restarts and configuration changes. Only the
//!   leader can release its voters, by transferring leadership.

use super::role::{LeaderLease, Role};
use super::{Membership, NodeId, Raft};

impl Raft {
    /// Sets the monotonic time in milliseconds. The caller does this before it delivers the
    /// messages that arrived up to that time.
    pub fn set_now(&mut self, now_ms: u64) {
        self.now_ms = self.now_ms.max(now_ms);
    }

    /// How long this node refuses to vote for other nodes after responding to a heartbeat, in
    /// milliseconds; 0 if leases are disabled.
    pub fn promise_ms(&self) -> u64 {
        self.config.promise_ms()
    }

    /// Starts or extends this node's promise not to vote, when it responds to a heartbeat.
    pub(super) fn promise(&mut self) {
        if self.config.has_leases {
            self.promise_ticks = self.promise_ticks.max(self.config.election_ticks);
        }
    }

    /// Whether this node's promise to the leader currently forbids it to vote or campaign.
    pub(super) fn has_promised(&self) -> bool {
        self.promise_ticks > 0
    }

    /// Ticks for which a restarted node must not vote. It may have made a lease promise just before
    /// the restart, under the current settings or different ones.
    pub(super) fn restored_promise_ticks(&self, promised_ms: u64, members: &Membership) -> u32 {
        let own = self.config.id;
        let initial = members.bootstrap.members.keys();
        let was_always_alone = initial.eq([&own]) && members.last_id == own.0;
        if members.is_bootstrapping() || was_always_alone {
            return 0;
        }
        let ticks = promised_ms.div_ceil(TICK_MS).saturating_add(u64::from(promised_ms > 0));
        let current = if self.config.has_leases { self.config.election_ticks } else { 0 };
        current.max(u32::try_from(ticks).unwrap_or(u32::MAX))
    }

    /// Records when a heartbeat round was sent.
    pub(super) fn on_round_sent(&mut self, round: u64) {
        let now_ms = self.now_ms;
        let has_leases = self.config.has_leases;
        if let Role::Leader(leader) = &mut self.role
            && has_leases
        {
            leader.lease.sent(round, now_ms);
        }
    }

    /// Records a peer's promise not to vote, which starts when it received heartbeat `round`.
    pub(super) fn on_promised(&mut self, from: NodeId, round: u64, promise_ms: u64) {
        let Role::Leader(leader) = &mut self.role else { return };
        let Some(sent_ms) = leader.lease.sent_ms(round) else { return };
        if let Some(peer) = leader.peers.get_mut(&from) {
            let until_ms = sent_ms.saturating_add(promise_ms - promise_ms / 3);
            peer.promised_until_ms = peer.promised_until_ms.max(until_ms);
        }
    }

    /// Whether the leader lease is valid: a quorum of the current voters has promised not to vote.
    /// It is recomputed on each call, because a membership change can shorten the lease.
    pub(super) fn has_lease(&self) -> bool {
        let Role::Leader(leader) = &self.role else { return false };
        if !self.config.has_leases || leader.lease.is_void {
            return false;
        }
        let own = self.config.id;
        let expires_ms = self.log.membership().quorum_value(|voter| match voter == own {
            // The leader counts toward its own lease indefinitely: it votes for no other node.
            true => u64::MAX,
            false => leader.peers.get(&voter).map_or(0, |peer| peer.promised_until_ms),
        });
        self.now_ms < expires_ms
    }
}

impl super::Config {
    /// See [`Raft::promise_ms`].
    pub fn promise_ms(&self) -> u64 {
        // The promise is counted in ticks, so advertise two fewer: after a heartbeat, an overdue
        // tick and the next regular one can both fire almost immediately.
        let ticks = if self.has_leases { self.election_ticks.saturating_sub(2) } else { 0 };
        u64::from(ticks) * TICK_MS
    }
}

impl LeaderLease {
    /// Invalidates the leader lease for the rest of this term.
    pub(super) fn void(&mut self) {
        self.is_void = true;
    }

    fn sent(&mut self, round: u64, now_ms: u64) {
        if self.rounds.back().is_none_or(|&(_, sent_ms)| sent_ms < now_ms) {
            self.rounds.push_back((round, now_ms));
        }
        if self.rounds.len() > ROUNDS_MAX {
            self.rounds.pop_front();
        }
    }

    /// When a heartbeat round was sent, or `None` if it is too old to be remembered.
    fn sent_ms(&self, round: u64) -> Option<u64> {
        let after = self.rounds.partition_point(|&(first, _)| first <= round);
        after.checked_sub(1).map(|position| self.rounds[position].1)
    }
}

/// The length of a tick in milliseconds. For missed ticks, see [`Raft::late_ticks_max`].
pub const TICK_MS: u64 = 10;
/// The number of heartbeat send times to remember, at most one per millisecond. A response to an
/// older heartbeat does not extend the leader lease.
const ROUNDS_MAX: usize = 1024;
