//! Detects diverged replicas by comparing state hashes, which cover commands and their outcomes.
//!
//! Nodes exchange their hashes at each clock entry, once per second while there are writes.
//! [`StateComparison::on_applied`] takes this node's hashes and [`StateComparison::on_peer_hash`]
//! its peers' hashes. Both report whether this node must stop.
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
    reported: Index,
}

/// A mismatch between nodes that applied the same entries.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Divergence {
    /// The log index at which the hashes differ.
    pub index: Index,
    pub own: u64,
    /// The peers' hashes that differ from this node's.
    pub others: BTreeMap<NodeId, u64>,
    /// Whether this node must stop: a majority has another state, or no majority can form.
    pub stops: bool,
}

impl StateComparison {
    /// Records this node's hash after applying an entry.
    pub(super) fn on_applied(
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

    pub(super) fn on_peer_hash(
        &mut self,
        from: NodeId,
        peer_hash: StateHash,
        id: NodeId,
        members: &Membership,
    ) -> Option<Divergence> {
        self.others.entry(peer_hash.index).or_default().insert(from, peer_hash.hash);
        if self.others.len() > ENTRIES_MAX {
            self.others.pop_first();
        }
        self.compare(peer_hash.index, id, members)
    }

    /// Discards this node's hashes after a snapshot has replaced the store.
    pub(super) fn forget(&mut self) {
        self.own.clear();
    }

    fn compare(&mut self, index: Index, id: NodeId, members: &Membership) -> Option<Divergence> {
        let &own = self.own.get(&index)?;
        let others = self.others.get(&index)?;
        if others.values().all(|&hash| hash == own) {
            return None;
        }
        let voters = &members.voters;
        let mut counts = BTreeMap::<u64, usize>::new();
        let hashes = others.iter().map(|(&from, &hash)| (from, hash)).chain([(id, own)]);
        for (_, hash) in hashes.filter(|(from, _)| voters.contains(from)) {
            *counts.entry(hash).or_default() += 1;
        }
        let majority = voters.len() / 2 + 1;
        let winner = counts.iter().find(|&(_, &count)| count >= majority).map(|(&hash, _)| hash);
        let all_reported = counts.values().sum::<usize>() == voters.len();
        let stops = match winner {
            Some(hash) => hash != own,
            None => all_reported,
        };
        let is_new = index > self.reported;
        self.reported = self.reported.max(index);
        let differing = others.iter().filter(|&(_, &hash)| hash != own);
        let others = differing.map(|(&from, &hash)| (from, hash)).collect();
        (stops || is_new).then_some(Divergence { index, own, others, stops })
    }
}

/// The number of log indexes whose state hashes are kept for comparison with peers.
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
    fn equal_hashes_report_no_divergence() {
        let mut agreement = StateComparison::default();
        let members = members(3);
        assert_eq!(agreement.on_peer_hash(NodeId(2), at(5, 7), ME, &members), None);
        assert_eq!(agreement.on_applied(at(5, 7), ME, &members), None);
        assert_eq!(agreement.on_peer_hash(NodeId(3), at(5, 7), ME, &members), None);
    }

    #[test]
    fn only_the_diverged_node_stops() {
        let mut agreement = StateComparison::default();
        let members = members(3);
        agreement.on_applied(at(5, 666), ME, &members);
        let first = agreement.on_peer_hash(NodeId(2), at(5, 7), ME, &members);
        assert!(!first.expect("a divergence is reported").stops);
        let second = agreement.on_peer_hash(NodeId(3), at(5, 7), ME, &members).expect("a majority");
        assert!(second.stops && second.others.len() == 2);
        let mut right = StateComparison::default();
        right.on_applied(at(5, 7), ME, &members);
        assert!(!right.on_peer_hash(NodeId(2), at(5, 666), ME, &members).expect("reported").stops);
        assert!(right.on_peer_hash(NodeId(3), at(5, 7), ME, &members).is_none());
    }

    #[test]
    fn of_two_that_differ_both_stop() {
        let mut agreement = StateComparison::default();
        let members = members(2);
        agreement.on_applied(at(5, 1), ME, &members);
        assert!(agreement.on_peer_hash(NodeId(2), at(5, 2), ME, &members).expect("reported").stops);
    }

    #[test]
    fn only_voters_count_toward_the_majority() {
        let mut agreement = StateComparison::default();
        let members = members(3);
        agreement.on_applied(at(5, 1), ME, &members);
        for unknown in 4..9 {
            let divergence = agreement.on_peer_hash(NodeId(unknown), at(5, 2), ME, &members);
            assert!(divergence.is_none_or(|divergence| !divergence.stops));
        }
    }

    #[test]
    fn the_stored_hashes_are_bounded() {
        let mut agreement = StateComparison::default();
        let members = members(3);
        for index in 0..10_000 {
            agreement.on_applied(at(index, 1), ME, &members);
            agreement.on_peer_hash(NodeId(2), at(index + 100_000, 1), ME, &members);
        }
        assert!(agreement.own.len() <= ENTRIES_MAX && agreement.others.len() <= ENTRIES_MAX);
    }
}
