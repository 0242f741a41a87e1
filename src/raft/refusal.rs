//! Errors for rejected membership changes, worded for operators.

use super::{FENCED_MAX, Index, MEMBERS_MAX, NodeId};

/// Why a membership change was rejected. No entry was appended for it.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ChangeRefused {
    /// This node is not the leader. Contains the leader, if known.
    #[error("another node leads")]
    NotLeader(Option<NodeId>),
    /// The leader has not committed an entry of its term, or is transferring leadership.
    #[error("leadership has just changed or is about to: try again")]
    NotReady,
    #[error("another change of the members is under way: try again when it is done")]
    InProgress,
    #[error("{0} is no member")]
    Unknown(NodeId),
    #[error("{0} is a voter already")]
    IsVoter(NodeId),
    #[error(
        "the name {name} is that of {id}: start the node with --rejoin if it is the same one and \
         has lost its data, or remove that member first"
    )]
    NameTaken {
        name: String,
        /// The member that uses the name.
        id: NodeId,
    },
    /// The member with this name is running, so it cannot be replaced.
    #[error(
        "{id} is running under the name {name} and cannot be replaced: give the other machine its \
         own name and certificate, or stop the node first to replace it"
    )]
    OwnerAlive {
        name: String,
        /// The member that uses the name.
        id: NodeId,
    },
    /// The member with this name is being probed and may still respond.
    #[error("checking whether {0} is still running: try again")]
    ProbingOwner(NodeId),
    /// The name belonged to a removed member.
    #[error(
        "{name} was removed from this cluster: an operator lets it in again with `quicraft member \
         add {name} --peer HOST:PORT`"
    )]
    Fenced { name: String },
    #[error(
        "the limit of {FENCED_MAX} removed member names is reached: add one of them again before \
         removing another member"
    )]
    FenceFull,
    #[error("the address {address} is already used by {id}")]
    AddressTaken {
        address: String,
        /// The member that uses the address.
        id: NodeId,
    },
    #[error("the cluster already has the maximum of {MEMBERS_MAX} members")]
    Full,
    #[error("{0} is the last voter: without it the cluster would be gone")]
    LastVoter(NodeId),
    /// The learner lags too far behind, or was not recently active.
    #[error("{id} has not caught up: it is at index {match_index} of {last_index}")]
    Behind {
        id: NodeId,
        /// The learner's match index.
        match_index: Index,
        /// The last index of the leader's log.
        last_index: Index,
    },
    /// Too few of the new voters are reachable.
    #[error(
        "only {heard} of the {voters} voters that would be left were heard lately: the cluster \
         would stop"
    )]
    NoQuorum {
        /// The number of new voters that were active within the last election timeout.
        heard: usize,
        /// The number of voters in the new membership.
        voters: usize,
    },
}
