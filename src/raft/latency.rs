//! Adapts elections and leadership to the measured latency of the disks.
//!
//! Heartbeats need no fsync, so the time to detect a lost leader is the same on any disk. An
//! election does wait for the disks: the candidate persists its vote, and then each voter does.
//!
//! - After persisting a vote, a node allows as much time again for the other nodes' disks, and
//!   backs off after each election that produced no leader ([`ElectionBackoff`]).
//! - A leader transfers leadership because of its disk only to a voter that is clearly and
//!   persistently faster. If all disks are slow, an election would only add to the delay.
//!
//! Nothing here shortens a timeout or changes a lease promise, so lease reads are unaffected.

use super::progress::{Progress, State};
use super::role::Role;
use super::{NodeId, Raft};

/// Delays the next campaign while an election may still be waiting for disks. It is reset as soon
/// as there is a leader, so it never delays the first election after a leader is lost.
#[derive(Debug, Default)]
pub(super) struct ElectionBackoff {
    /// Ticks for which the current term and vote have been waiting for their fsync.
    vote_ticks: u32,
    /// Elections in which this node has voted since it last had a leader.
    elections: u32,
    /// Ticks until this node may campaign again.
    wait_ticks: u32,
}

impl ElectionBackoff {
    pub(super) fn on_tick(&mut self, is_vote_durable: bool) {
        self.vote_ticks = self.vote_ticks.saturating_add(u32::from(!is_vote_durable));
        self.wait_ticks = self.wait_ticks.saturating_sub(1);
    }

    pub(super) fn is_waiting(&self) -> bool {
        self.wait_ticks > 0
    }
}

impl Raft {
    /// Starts the wait for an election's result, now that this node's term and vote are durable.
    pub(super) fn on_vote_persisted(&mut self) {
        let vote_ticks = std::mem::take(&mut self.backoff.vote_ticks).min(VOTE_TICKS_MAX);
        if self.hard.voted_for.is_none() || self.leader().is_some() {
            return;
        }
        let factor: u32 = 1 << self.backoff.elections.min(BACKOFF_DOUBLINGS_MAX);
        self.backoff.elections = self.backoff.elections.saturating_add(1);
        // The election timeout is already randomized over `election_ticks`.
        let backoff = self.config.election_ticks.saturating_mul(factor - 1);
        let spread = backoff.saturating_add(vote_ticks);
        if spread > 0 {
            let extra = vote_ticks + (self.random() % u64::from(spread)) as u32;
            self.backoff.wait_ticks = self.election_timeout.saturating_add(extra);
        }
    }

    /// Ticks after which a leadership transfer is aborted. The transferee must persist the last
    /// entries and its vote before the leader hears from it.
    pub(super) fn transfer_timeout(&self, to: NodeId) -> u32 {
        let Role::Leader(leader) = &self.role else { return 0 };
        // A transferee is silent only while it persists its vote, which follows the last entry.
        let is_expected = |peer: &&Progress| {
            peer.silent_ticks < self.config.election_ticks
                || peer.match_index == self.log.last_index()
        };
        let peer = leader.peers.get(&to).filter(is_expected);
        let peak_ticks = peer.map_or(0, |peer| peer.acks.peak_ticks);
        let sync_ticks = peak_ticks.saturating_mul(TRANSFER_SYNCS).min(TRANSFER_TICKS_MAX);
        self.config.election_ticks.saturating_add(sync_ticks)
    }

    pub(super) fn on_disk_blocking(&mut self) {
        if let Role::Leader(leader) = &mut self.role {
            leader.is_disk_blocking = true;
        }
    }

    /// Advances the leader's latency measurements by one tick. Returns a voter that should take
    /// over because its disk is clearly and persistently faster.
    pub(super) fn compare_disks(&mut self) -> Option<NodeId> {
        let timeout = self.config.election_ticks;
        let durable = self.durability.index();
        let last = self.log.last_index();
        let voters = &self.log.membership().voters;
        let Role::Leader(leader) = &mut self.role else { return None };

        let measured = leader.syncs.on_tick(durable, last);
        let waiting = leader.syncs.waiting_ticks;
        let is_blocked = std::mem::take(&mut leader.is_disk_blocking);
        let persistence = if is_blocked { PERSISTENCE_IF_BLOCKED } else { PERSISTENTLY_FASTER };

        let mut fastest = None;
        for (&id, peer) in &mut leader.peers {
            if peer.silent_ticks == u32::MAX {
                // The follower has yet to respond in this term.
                continue;
            }
            if peer.silent_ticks >= timeout || peer.state == State::Snapshot {
                // The time that a follower needs to return and catch up is not a disk latency.
                peer.acks.index = last;
                peer.acks.waiting_ticks = None;
                peer.faster_ticks = 0;
                continue;
            }

            peer.acks.on_tick(peer.match_index, last);
            let latency = peer.acks.latency_ticks();
            let slow = timeout.max(latency.saturating_mul(CLEARLY_FASTER));
            if measured.is_some_and(|ticks| ticks < slow) {
                peer.faster_ticks = 0;
            } else if waiting.is_some() {
                peer.faster_ticks = peer.faster_ticks.saturating_add(1);
            }

            let is_faster = waiting.is_some_and(|ticks| ticks >= slow)
                && peer.faster_ticks >= slow.saturating_mul(persistence);
            let may_lead = voters.contains(&id) && !self.restrictions.contains_key(&id);
            if is_faster && may_lead && peer.match_index > durable {
                // If the transfer fails, the next attempt needs new measurements.
                peer.faster_ticks = 0;
                if fastest.is_none_or(|best| (latency, id) < best) {
                    fastest = Some((latency, id));
                }
            }
        }

        fastest.map(|(_, id)| id)
    }
}

/// The longest fsync of a vote that extends an election: 10 seconds. A disk that was hung for
/// longer must not delay the election after it recovers.
const VOTE_TICKS_MAX: u32 = 1000;
/// How often the range of the election timeout doubles after elections without a winner.
const BACKOFF_DOUBLINGS_MAX: u32 = 2;
/// The fsyncs that a transferee needs: one in progress, one for the last entries, two for its vote.
const TRANSFER_SYNCS: u32 = 4;
/// The longest time for which a transfer waits for the transferee's disk: 15 seconds.
const TRANSFER_TICKS_MAX: u32 = 1500;
/// A leader's write is slow if it takes at least an election timeout, and this many times as long
/// as a voter's slowest recent write.
const CLEARLY_FASTER: u32 = 4;
/// A leader transfers leadership after waiting this many times the duration of a slow write, with
/// no faster write in between: about 5 seconds with default settings and a healthy voter.
const PERSISTENTLY_FASTER: u32 = 16;
/// Replaces [`PERSISTENTLY_FASTER`] while the leader's disk causes writes to be rejected.
const PERSISTENCE_IF_BLOCKED: u32 = 3;
