//! Quorum arithmetic for votes and acknowledgments.

use std::collections::BTreeSet;

use super::{Index, Membership, NodeId};

impl Membership {
    /// The voter sets that each need a quorum: one, or two in a joint configuration.
    fn voter_sets(&self) -> impl Iterator<Item = &BTreeSet<NodeId>> {
        std::iter::once(&self.voters).chain(self.is_joint().then_some(&self.outgoing))
    }

    /// Whether these nodes form a quorum of both the old and the new voters.
    pub fn has_quorum(&self, nodes: &BTreeSet<NodeId>) -> bool {
        let agreeing = |voters: &BTreeSet<NodeId>| voters.intersection(nodes).count();
        !self.voters.is_empty()
            && self.voter_sets().all(|voters| agreeing(voters) >= majority(voters))
    }

    /// Whether so many voters rejected a candidate that it can no longer reach a quorum.
    pub fn is_lost(&self, against: &BTreeSet<NodeId>) -> bool {
        let left = |voters: &BTreeSet<NodeId>| voters.difference(against).count();
        self.voters.is_empty() || self.voter_sets().any(|voters| left(voters) < majority(voters))
    }

    /// The highest index that a quorum has reached, given the index of each voter.
    pub fn quorum_index(&self, index_of: impl Fn(NodeId) -> Index) -> Index {
        self.quorum_value(index_of)
    }

    /// The highest value that a quorum has reached, given the value of each voter.
    pub fn quorum_value<T: Ord + Copy + Default>(&self, value_of: impl Fn(NodeId) -> T) -> T {
        let reached =
            self.voter_sets().map(|voters| quorum_value(voters, majority(voters), &value_of));
        reached.min().expect("there is always one set of voters")
    }
}

fn majority(voters: &BTreeSet<NodeId>) -> usize {
    voters.len() / 2 + 1
}

/// The highest value that at least `quorum` of the voters have reached.
fn quorum_value<T: Ord + Copy + Default>(
    voters: &BTreeSet<NodeId>,
    quorum: usize,
    value_of: &impl Fn(NodeId) -> T,
) -> T {
    let mut reached: Vec<T> = voters.iter().map(|&voter| value_of(voter)).collect();
    reached.sort_unstable();
    // Take the `quorum`-th highest value: for three voters, the median.
    let position = reached.len().checked_sub(quorum);
    position.and_then(|position| reached.get(position)).copied().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ids(ids: &[u64]) -> BTreeSet<NodeId> {
        ids.iter().map(|&id| NodeId(id)).collect()
    }

    #[test]
    fn a_quorum_is_more_than_half_of_the_voters() {
        for voters in 1..=7_u64 {
            let membership = Membership::of((1..=voters).map(NodeId));
            for present in 0..=voters {
                let nodes = (1..=present).map(NodeId).chain([NodeId(99)]).collect();
                assert_eq!(
                    membership.has_quorum(&nodes),
                    present > voters / 2,
                    "{present}/{voters}"
                );
                assert_eq!(membership.is_lost(&nodes), voters - present <= voters / 2);
            }
        }
    }

    #[test]
    fn during_a_change_old_and_new_voters_must_each_agree() {
        let mut joint = Membership::of([1, 2, 4].map(NodeId));
        joint.outgoing = ids(&[1, 2, 3]);
        assert!(joint.has_quorum(&ids(&[1, 2])));
        assert!(joint.has_quorum(&ids(&[1, 3, 4])));
        assert!(!joint.has_quorum(&ids(&[1, 4])), "a majority of the new voters alone");
        assert!(!joint.has_quorum(&ids(&[1, 3])), "a majority of the old voters alone");
        assert!(joint.is_lost(&ids(&[1, 4])) && joint.is_lost(&ids(&[1, 3])));
        assert!(!joint.is_lost(&ids(&[3, 4])));
        let reached = |id: NodeId| Index([9, 5, 9, 0][id.0 as usize - 1]);
        assert_eq!(joint.quorum_index(reached), Index(5));
    }

    #[test]
    fn an_empty_membership_has_no_quorum() {
        assert!(!Membership::default().has_quorum(&ids(&[1])));
        assert_eq!(Membership::default().quorum_index(|_| Index(5)), Index(0));
    }

    #[test]
    fn the_quorum_index_is_held_by_a_majority_and_is_the_highest_such() {
        for voters in 1..=5_u64 {
            let membership = Membership::of((1..=voters).map(NodeId));
            for mut code in 0..3_u64.pow(voters as u32) {
                let mut reached = Vec::new();
                for _ in 0..voters {
                    reached.push(code % 3);
                    code /= 3;
                }
                let index = membership.quorum_index(|id| Index(reached[id.0 as usize - 1]));
                let holders = |at: u64| reached.iter().filter(|&&r| r >= at).count() as u64;
                assert!(2 * holders(index.0) > voters, "{reached:?} {index}");
                assert!(2 * holders(index.0 + 1) <= voters, "{reached:?} {index}");
            }
        }
    }
}
