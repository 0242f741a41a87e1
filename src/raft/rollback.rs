//! Detects a follower that has lost entries which it acknowledged, typically because its disk was
//! restored from an older image.
//!
//! A rejection below the follower's match index is only a suspicion, because it may have been sent
//! before the acknowledgment and delayed. The leader therefore sends [`Body::Verify`] for the match
//! index. That request is newer than the acknowledgment, and a correct follower keeps what it has
//! acknowledged for the rest of the term, so [`Body::Missing`] is proof whenever it arrives.
//!
//! Such a voter may also have forgotten its votes. The leader ignores it from then on, and sends it
//! [`Body::Rejoin`] in place of heartbeats. The leader instead replicates the entries again if the
//! follower is a learner, which has no vote, or if no quorum can replace it: with two voters, every
//! quorum includes the leader, which has lost nothing.
//!
//! A copy of a data directory has the same identity as the original, so a follower obeys `Rejoin`
//! only if it lacks the entry itself. Otherwise it responds [`Body::Verified`], and counts again.
//!
//! The proof exists only within one term. A new leader has no acknowledgments from the follower,
//! and brings it up to date like any other lagging follower.

use super::progress::{Progress, State};
use super::role::Role;
use super::{Body, Index, NodeId, Raft, Term};

impl Raft {
    /// Asks a follower to verify its match index if its rejection contradicts that index.
    pub(super) fn maybe_verify(&mut self, from: NodeId, prev: Index, hint: Index) {
        let Role::Leader(leader) = &self.role else { return };
        let Some(index) = leader.peers.get(&from).map(|peer| peer.match_index) else { return };
        if index > Index(0) && (prev <= index || hint < index) {
            self.send(from, Body::Verify { index, term: self.log.term_at(index) });
        }
    }

    pub(super) fn on_verify(&mut self, leader: NodeId, index: Index, term: Option<Term>) {
        if !self.has_entry(index, term) {
            self.send(leader, Body::Missing { index });
        }
    }

    pub(super) fn on_rejoin(&mut self, leader: NodeId, index: Index, term: Option<Term>) {
        if self.has_entry(index, term) {
            self.send(leader, Body::Verified { index });
        } else {
            self.effects.lost = Some((leader, index));
        }
    }

    fn has_entry(&self, index: Index, term: Option<Term>) -> bool {
        let matches = |own: Term| term.is_none_or(|term| term == own);
        index <= self.log.base() || self.log.term_at(index).is_some_and(matches)
    }

    pub(super) fn on_verified_entry(&mut self, from: NodeId, index: Index) {
        let next = self.log.last_index().next();
        let Role::Leader(leader) = &mut self.role else { return };
        let Some(peer) = leader.peers.get_mut(&from) else { return };
        if matches!(peer.state, State::Lost { index: lost, .. } if lost == index) {
            *peer = Progress::new(next);
            self.replicate_to(from);
        }
    }

    pub(super) fn on_missing(&mut self, from: NodeId, index: Index) {
        let membership = self.log.membership();
        let mut others = membership.members();
        others.remove(&from);
        let must_rejoin = membership.is_voter(from) && membership.has_quorum(&others);
        let next = self.log.last_index().next();
        let Role::Leader(leader) = &mut self.role else { return };
        let Some(peer) = leader.peers.get_mut(&from) else { return };
        if index == Index(0) || index > peer.match_index {
            return;
        }
        let index = std::mem::replace(peer, Progress::new(next)).match_index;
        if must_rejoin {
            let term = self.log.term_at(index);
            peer.state = State::Lost { index, term };
            self.send(from, Body::Rejoin { index, term });
        } else {
            self.replicate_to(from);
        }
    }

    /// The followers that lost acknowledged entries and must be replaced; empty unless this node is
    /// the leader.
    pub fn lost_followers(&self) -> impl Iterator<Item = NodeId> {
        let peers = if let Role::Leader(leader) = &self.role { Some(&leader.peers) } else { None };
        peers.into_iter().flatten().filter(|(_, peer)| peer.is_lost()).map(|(&id, _)| id)
    }
}
