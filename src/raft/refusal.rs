//! Errors for rejected membership changes, worded for operators.

use super::{FENCED_MAX, Index, MEMBERS_MAX, NodeId};

/// Why a membership change was rejected. The membership is unchanged.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ChangeRefused {
    /// This node is not the leader. Contains the leader, if known.
    #[error("this node is not the leader")]
    NotLeader(Option<NodeId>),
    /// The leader has not committed an entry of its term, or is transferring leadership.
    #[error("a leader change is in progress: try again")]
    NotReady,
    #[error("another membership change is in progress: try again when it completes")]
    InProgress,
    #[error("{0} is not a member")]
    Unknown(NodeId),
    #[error("{0} is already a voter")]
    IsVoter(NodeId),
    #[error(
        "the name {name} is already used by {id}: if this is the same node and it has lost its \
         data, start it with --rejoin; otherwise remove that member first"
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
    ProbingMember(NodeId),
    /// The name belonged to a removed member.
    #[error(
        "{name} was removed from this cluster: to add it again, run `quicraft member \
         add {name} --peer HOST:PORT`, or join with a token from `quicraft token node {name}`"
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
    /// No learner is reserved for these peer URLs.
    #[error(
        "no member was added with the peer URLs {urls}: run `etcdctl member add NAME \
         --peer-urls={urls}` first"
    )]
    NotAdded { urls: String },
    /// The member with the requested peer URLs is bound to another data directory.
    #[error(
        "member {name} has already been bootstrapped with another data directory: if that data is \
         lost, remove the member with `etcdctl member remove` and add it again"
    )]
    AlreadyStarted { name: String },
    #[error("another member is named {name}: choose a different --name")]
    NameInUse { name: String },
    #[error("{0} advertises its own address: change it in that node's configuration")]
    NoUrls(NodeId),
    #[error("the cluster already has the maximum of {MEMBERS_MAX} members")]
    Full,
    #[error("{0} is the last voter and cannot be removed")]
    LastVoter(NodeId),
    /// The learner lags too far behind, or was not recently active.
    #[error("{id} has not caught up: it is at index {match_index} of {last_index}")]
    Behind { id: NodeId, match_index: Index, last_index: Index },
    /// The learner has a [`super::Restriction`].
    #[error("{0} lacks the memory or disk space to be a voter")]
    Restricted(NodeId),
    /// The new quorum would depend on a voter that has a [`super::Restriction`].
    #[error(
        "{0} lacks memory or disk space, and the remaining voters need it: the cluster would lose \
         quorum for writes"
    )]
    QuorumRestricted(NodeId),
    /// Too few of the new voters are reachable.
    #[error(
        "only {active} of the {voters} remaining voters are reachable: the cluster would lose \
         quorum"
    )]
    NoQuorum {
        /// The number of new voters that responded.
        active: usize,
        /// The number of voters in the new membership.
        voters: usize,
    },
}
