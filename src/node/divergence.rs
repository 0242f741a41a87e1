//! Detects diverged replicas by comparing state hashes, which cover commands and their outcomes.
//!
//! Nodes exchange their hashes at each clock entry, once per second while there are writes.
//! [`StateComparison::on_applied`] takes this node's hashes and [`StateComparison::on_peer_hash`]
//! those of its peers. Both report whether this node must stop.
//!
//! A node stops if a majority of the voters agrees on a different hash, or if all voters have
//! reported and no hash has a majority.

use std::collections::BTreeMap;

use crate::proto::peer::StateHash;
use crate::raft::{Index, Membership, NodeId};

/// Recent state hashes of this node and its peers.
#[derive(Debug, Default)]
pub(super) struct StateComparison {
    /// This node's most recent hashes, by log index.
    own: BTreeMap<Index, u64>,
    /// The peers' hashes, by log index.
    others: BTreeMap<Index, BTreeMap<NodeId, u64>>,
    /// The highest index at which a divergence was reported.
    told: Index,
}

/// A mismatch between nodes that applied the same entries.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Divergence {
    /// The log index at which the hashes differ.
    pub index: Index,
    /// This node's hash.
    pub own: u64,
    /// The peers' hashes that differ from this node's.
    pub others: BTreeMap<NodeId, u64>,
    /// Whether this node must stop: a majority has another state, or no majority can form.
    pub stops: bool,
}

impl StateComparison {
    /// Records this node's hash after applying an entry.
    pub(super) fn applied(
        &mut self,
        own: StateHash,
        id: NodeId,
        members: &Membership,
    ) -> Option<Divergence> {
        self.own.insert(own.index, own.hash);
        if self.own.len() > ENTRIES_MAX {
            self.own.pop_first();
        }
        self.compare(own.index, id, members)
    }

    /// Records a hash received from a peer.
    pub(super) fn heard(
        &mut self,
        from: NodeId,
        told: StateHash,
        id: NodeId,
        members: &Membership,
    ) -> Option<Divergence> {
        self.others.entry(told.index).or_default().insert(from, told.hash);
        if self.others.len() > ENTRIES_MAX {
            self.others.pop_first();
        }
        self.compare(told.index, id, members)
    }

    /// Discards this node's hashes after a snapshot has replaced the store.
    pub(super) fn forget(&mut self) {
        self.own.clear();
    }

    fn compare(&mut self, index: Index, id: NodeId, members: &Membership) -> Option<Divergence> {
        let (&own, others) = (self.own.get(&index)?, self.others.get(&index)?);
        if others.values().all(|&hash| hash == own) {
            return None;
        }
        let voters = &members.voters;
        let mut counts = BTreeMap::<u64, usize>::new();
        let voices = others.iter().map(|(&from, &hash)| (from, hash)).chain([(id, own)]);
        for (_, hash) in voices.filter(|(from, _)| voters.contains(from)) {
            *counts.entry(hash).or_default() += 1;
        }
        let majority = voters.len() / 2 + 1;
        let winner = counts.iter().find(|&(_, &count)| count >= majority).map(|(&hash, _)| hash);
        let all_spoke = counts.values().sum::<usize>() == voters.len();
        let stops = match winner {
            Some(hash) => hash != own,
            None => all_spoke,
        };
        let is_news = index > self.told;
        self.told = self.told.max(index);
        let differing = others.iter().filter(|&(_, &hash)| hash != own);
        let others = differing.map(|(&from, &hash)| (from, hash)).collect();
        (stops || is_news).then_some(Divergence { index, own, others, stops })
    }
}

/// The number of indexes for which hashes are kept. Slower nodes are compared at later entries.
const ENTRIES_MAX: usize = 256;

#[cfg(test)]
mod tests {
    use super::*;

    const ME: NodeId = NodeId(1);

    fn members(count: u64) -> Membership {
        Membership::of((1..=count).map(NodeId))
    }

    fn at(index: u64, hash: u64) -> StateHash {
        StateHash { index: Index(index), hash }
    }

    #[test]
    fn nodes_that_agree_say_nothing() {
        let (mut agreement, members) = (StateComparison::default(), members(3));
        assert_eq!(agreement.heard(NodeId(2), at(5, 7), ME, &members), None);
        assert_eq!(agreement.applied(at(5, 7), ME, &members), None);
        assert_eq!(agreement.heard(NodeId(3), at(5, 7), ME, &members), None);
    }

    #[test]
    fn the_odd_one_stops_and_the_others_do_not() {
        let (mut agreement, members) = (StateComparison::default(), members(3));
        agreement.applied(at(5, 666), ME, &members);
        let first = agreement.heard(NodeId(2), at(5, 7), ME, &members);
        assert!(!first.expect("a divergence is reported").stops);
        let second = agreement.heard(NodeId(3), at(5, 7), ME, &members).expect("a majority");
        assert!(second.stops && second.others.len() == 2);
        let mut right = StateComparison::default();
        right.applied(at(5, 7), ME, &members);
        assert!(!right.heard(NodeId(2), at(5, 666), ME, &members).expect("reported").stops);
        assert!(right.heard(NodeId(3), at(5, 7), ME, &members).is_none());
    }

    #[test]
    fn of_two_that_differ_both_stop() {
        let (mut agreement, members) = (StateComparison::default(), members(2));
        agreement.applied(at(5, 1), ME, &members);
        assert!(agreement.heard(NodeId(2), at(5, 2), ME, &members).expect("reported").stops);
    }

    #[test]
    fn strangers_and_learners_decide_nothing() {
        let (mut agreement, members) = (StateComparison::default(), members(3));
        agreement.applied(at(5, 1), ME, &members);
        for stranger in 4..9 {
            let told = agreement.heard(NodeId(stranger), at(5, 2), ME, &members);
            assert!(told.is_none_or(|told| !told.stops));
        }
    }

    #[test]
    fn what_is_remembered_is_bounded() {
        let (mut agreement, members) = (StateComparison::default(), members(3));
        for index in 0..10_000 {
            agreement.applied(at(index, 1), ME, &members);
            agreement.heard(NodeId(2), at(index + 100_000, 1), ME, &members);
        }
        assert!(agreement.own.len() <= ENTRIES_MAX && agreement.others.len() <= ENTRIES_MAX);
    }
}
