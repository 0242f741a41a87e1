//! Authorization of peer connections: which connection may act as which member.
//!
//! The node builds an [`Admission`] whenever the membership changes. The server checks every
//! connection against it, including those that are already open.

use std::collections::BTreeMap;

use crate::node::Node;
use crate::proto::command::{Level, Revision};
use crate::proto::level::{FLOOR, INTERMEDIATE_RELEASE};
use crate::proto::peer::PeerHello;
use crate::proto::restore::RestoreOrigin;
use crate::raft::{
    Bootstrap, DataId, Index, Membership, MembershipAt, NodeId, PeerMessage, PeerState, Roster,
};

/// A copy of the membership state needed to authorize peer connections.
#[derive(Clone, Debug)]
pub struct Admission {
    own: NodeId,
    data: DataId,
    latest: Membership,
    committed: MembershipAt,
    reported: Option<Membership>,
    /// The feature level that members must support.
    level: Level,
    /// Whether the node is repairing the snapshot of a restore, and has never logged an entry.
    is_unused: bool,
}

/// Why a node rejects a peer's connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PeerRejection {
    /// No known membership assigns this ID to a node with this name.
    Unknown,
    /// The member ID was permanently removed.
    Removed,
    /// The peer's name belongs to a removed member. The peer need not shut down, because a log
    /// entry that this node has not seen yet may have added the name again.
    Fenced,
    /// The connection is meant for another node, or for a former data directory of this node.
    Misdirected,
    /// The member has lost its data, or another process uses its certificate.
    OtherData,
    /// The peer joined this node's cluster, but this node's data is older or was bootstrapped
    /// again.
    Outgrown,
    /// The nodes belong to different clusters.
    BootstrapMismatch {
        /// The peer's bootstrap configuration.
        theirs: String,
        /// This node's bootstrap configuration.
        own: String,
    },
    /// The nodes continue the same backup at different revisions, and cannot agree on one.
    OtherRestore,
    /// The same initial members have formed two clusters, because one of them lost its data.
    Foreign,
    /// The peer's binary is too old for this node's. The peer need not shut down, because the other
    /// members may run its version too.
    BelowFloor {
        /// The highest level that the peer advertises.
        supported: Level,
    },
    /// The peer's binary is too old for the cluster's feature level.
    TooOld {
        /// The highest level that the peer advertises.
        supported: Level,
        /// The level of the cluster.
        level: Level,
    },
}

impl PeerRejection {
    /// Explains why the node `receiver` has rejected `sender`. Both nodes log this text.
    pub fn describe(&self, sender: &str, receiver: &str) -> String {
        let cluster = format!("the cluster of {receiver}");
        match self {
            Self::Unknown => format!("{sender} is not a known member of {cluster}"),
            Self::Removed => format!("{sender} was removed from {cluster}"),
            Self::Fenced => {
                format!("{sender} was removed from {cluster}, and has not been added again")
            }
            Self::Misdirected => {
                format!("{sender} has reached {receiver}, but expects another member there")
            }
            Self::OtherData => format!(
                "{sender} is registered with a different data directory in {cluster}: if {sender} \
                 has lost its data, {sender} must rejoin as a new member"
            ),
            Self::Outgrown => format!("{receiver} has lost the data of the cluster of {sender}"),
            Self::BootstrapMismatch { theirs, own } => format!(
                "{sender} was bootstrapped with {theirs}; {receiver} was bootstrapped with {own}"
            ),
            Self::OtherRestore => format!(
                "{sender} belongs to another restore of the same backup than {receiver}: if this \
                 persists, see `quicraft manual restore.md#the-first-revision`"
            ),
            Self::Foreign => format!(
                "{sender} belongs to another cluster with the same initial members as {cluster}, \
                 because a member was wiped or restored again: see \
                 `quicraft manual recover.md#split-brain`"
            ),
            Self::BelowFloor { supported } => format!(
                "{sender} supports feature levels up to {supported}, and {receiver} requires \
                 level {FLOOR}: upgrade all members to quicraft {INTERMEDIATE_RELEASE} first"
            ),
            Self::TooOld { supported, level } => format!(
                "{sender} supports feature levels up to {supported}, and the cluster has level \
                 {level}: start {sender} with a newer quicraft"
            ),
        }
    }
}

impl Admission {
    /// Creates an [`Admission`] with an empty membership.
    pub fn blank(own: NodeId, data: DataId) -> Admission {
        Admission {
            own,
            data,
            latest: Membership::default(),
            committed: MembershipAt::default(),
            reported: None,
            level: FLOOR,
            is_unused: false,
        }
    }

    /// Creates the [`Admission`] of a node that cannot read its whole log, from known members.
    pub(crate) fn of_members(own: NodeId, data: DataId, members: &Membership) -> Admission {
        let membership = members.clone();
        Admission {
            latest: members.clone(),
            committed: MembershipAt { index: Index(0), membership },
            ..Admission::blank(own, data)
        }
    }

    /// Records that a node under repair has an intact WAL without entries.
    pub(super) fn with_empty_log(self) -> Admission {
        Admission { is_unused: self.is_bootstrapping(), ..self }
    }

    /// Captures the membership state of a running node.
    pub fn of(node: &Node) -> Admission {
        let core = node.core();
        let roster = core.roster();
        Admission {
            own: core.id(),
            data: core.data(),
            latest: roster.latest.clone(),
            committed: core.membership_at(core.hard_state().commit_index).clone(),
            reported: roster.reported.cloned(),
            level: node.level(),
            is_unused: false,
        }
    }

    pub fn own(&self) -> NodeId {
        self.own
    }

    pub fn data(&self) -> DataId {
        self.data
    }

    /// The committed membership, which is sent to peers that request it.
    pub fn committed(&self) -> &MembershipAt {
        &self.committed
    }

    /// The data directories whose bindings are known to be committed. A node that is repairing its
    /// log knows none.
    pub fn bindings(&self) -> BTreeMap<NodeId, DataId> {
        let MembershipAt { index, membership } = &self.committed;
        if *index == Index(0) { BTreeMap::new() } else { membership.data.clone() }
    }

    /// The cluster's bootstrap configuration, if this node's log has it.
    pub fn bootstrap(&self) -> Option<&Bootstrap> {
        Some(&self.latest.bootstrap).filter(|bootstrap| !bootstrap.members.is_empty())
    }

    /// Whether this node is waiting for the other initial members of a new cluster.
    pub fn is_bootstrapping(&self) -> bool {
        self.latest.is_bootstrapping()
    }

    /// Whether this node is waiting to bootstrap an empty cluster. Never true during a repair.
    pub fn starts_empty(&self) -> bool {
        self.latest.starts_empty() && self.committed.index > Index(0)
    }

    /// The origin of a restored node, unless a repair leaves open what the node has acknowledged.
    pub(crate) fn restore_origin(&self) -> Option<RestoreOrigin> {
        let is_known = self.committed.index > Index(0) || self.is_unused;
        RestoreOrigin::from_bytes(self.bootstrap().filter(|_| is_known)?.origin)
    }

    /// Whether `revision` is a first revision on which the restored members have yet to agree.
    pub fn is_proposal(&self, revision: Revision) -> bool {
        let Bootstrap { members, origin } = &self.latest.bootstrap;
        RestoreOrigin::from_bytes(*origin).is_some_and(|it| it.revision() == revision)
            && members.len() > 1
            && self.committed.membership.is_bootstrapping()
    }

    /// Whether the cluster runs without this initial member having started.
    pub fn is_unstarted(&self, id: NodeId) -> bool {
        let known = self.roster().membership_of(id);
        known.is_some_and(|known| !known.is_bootstrapping() && known.is_unstarted(id))
    }

    /// Whether the name belongs to a removed member. All known memberships must agree, because a
    /// starting node's commit index may precede the entry that added the name again.
    pub fn is_fenced(&self, name: &str) -> bool {
        let all = [Some(&self.committed.membership), Some(&self.latest), self.reported.as_ref()];
        all.into_iter().flatten().all(|known| known.fenced.contains(name))
    }

    /// The names of the removed members, according to the latest membership.
    pub fn fenced_names(&self) -> Vec<String> {
        self.latest.fenced.iter().cloned().collect()
    }

    /// The name of a member, if a known membership has it.
    pub fn name_of(&self, id: NodeId) -> Option<&str> {
        self.roster().membership_of(id)?.name_of(id)
    }

    /// The peer addresses of a member in all known memberships.
    pub fn addresses_of(&self, id: NodeId) -> impl Iterator<Item = &str> {
        let all = [Some(&self.committed.membership), Some(&self.latest), self.reported.as_ref()];
        all.into_iter().flatten().filter_map(move |it| Some(&*it.contacts.get(&id)?.peer_address))
    }

    /// The data directory that is bound to a member, if a known membership has one.
    pub fn data_of(&self, id: NodeId) -> Option<DataId> {
        self.roster().membership_of(id)?.data.get(&id).copied()
    }

    /// Whether committed bindings belong to another cluster with the same initial members. A
    /// cluster never binds one member ID to two data directories.
    pub fn is_foreign(&self, theirs: &BTreeMap<NodeId, DataId>) -> bool {
        let mut own = self.committed.membership.data.iter();
        own.any(|(id, data)| theirs.get(id).is_some_and(|bound| bound != data))
    }

    /// Whether this cluster continues the log that had the `former` membership. A restore or forced
    /// recovery changes the bootstrap, and a cluster that was created again shares no binding.
    pub(crate) fn continues(&self, former: &Membership) -> bool {
        // An old disk image of a sole voter can commit entries that its cluster never has.
        if former.voters.len() < 2 {
            return false;
        }
        [Some(&self.latest), self.reported.as_ref()].into_iter().flatten().any(|known| {
            let matches = former.data.iter().filter_map(|(id, it)| Some(known.data.get(id)? == it));
            known.bootstrap == former.bootstrap && matches.reduce(|a, b| a && b) == Some(true)
        })
    }

    /// Whether this node started an empty cluster alone, and has never added a member. Only such a
    /// cluster can come about without an operator's decision.
    pub fn is_solo_bootstrap(&self) -> bool {
        let Membership { bootstrap, last_id, .. } = &self.latest;
        !bootstrap.has_origin()
            && bootstrap.members.keys().eq([&self.own])
            && *last_id == self.own.0
    }

    /// Whether the sender proves that this node bootstrapped again after losing its data: the
    /// sender's cluster grew from the same bootstrap, or it has been restored or forced since and
    /// expects another data directory here. The sender has this node's CA or cluster name.
    pub fn is_wiped(&self, hello: &PeerHello) -> bool {
        let Some(theirs) = &hello.bootstrap else { return false };
        let has_grown = *theirs == self.latest.bootstrap && hello.from > self.own;
        let expects_other_data = hello.to_data.is_some_and(|data| data != self.data);
        self.is_solo_bootstrap() && (has_grown || theirs.has_origin() && expects_other_data)
    }

    /// Like [`Admission::is_wiped`], for a sender with another cluster name. A cluster that took
    /// over etcd's data is not named after the flags of its members, but lists them by name.
    pub fn is_wiped_after_takeover(&self, hello: &PeerHello) -> bool {
        let is_own = |name: &String| self.name_of(self.own) == Some(name);
        let lists_this_node = |it: &Bootstrap| it.has_origin() && it.members.values().any(is_own);
        hello.bootstrap.as_ref().is_some_and(lists_this_node) && self.is_wiped(hello)
    }

    /// Whether this node is one of several initial members that start empty, and the sender knows
    /// it with another data directory. `is_same_name`: the sender has this node's CA or cluster
    /// name. Another name with the same initial members results from a new cluster token, by which
    /// an operator asks for a new cluster.
    pub fn has_lost_data(&self, hello: &PeerHello, is_same_name: bool) -> bool {
        let own = &self.latest.bootstrap;
        let may_be_wiped = self.starts_empty() && own.members.len() > 1;
        let Some(theirs) = hello.bootstrap.as_ref().filter(|_| may_be_wiped) else { return false };
        let expected = if theirs == own {
            let dialed = hello.to_data.filter(|_| hello.to == self.own);
            hello.tail.0.bindings.get(&self.own).copied().or(dialed).filter(|_| is_same_name)
        } else {
            // The sender's cluster was restored, forced or taken over, or a launcher has updated
            // the member list. Member IDs are not comparable then.
            let is_listed = |name| own.members.values().any(|it| it == name);
            let is_successor = is_same_name && theirs.has_origin();
            hello.to_data.filter(|_| is_successor || theirs.members.values().any(is_listed))
        };
        expected.is_some_and(|data| data != self.data)
    }

    /// Whether the sender's cluster has completed the bootstrap that this node is waiting for.
    pub fn has_missed_bootstrap(&self, hello: &PeerHello) -> bool {
        self.starts_empty()
            && hello.bootstrap.as_ref() == self.bootstrap()
            && !hello.tail.0.bindings.is_empty()
    }

    /// Whether the sender is about to bootstrap an empty cluster that lists this node, which has
    /// been restored, forced or taken over since the sender's member list was written.
    pub fn supersedes_bootstrap_of(&self, hello: &PeerHello) -> bool {
        let theirs = hello.bootstrap.as_ref().filter(|it| !it.has_origin());
        let dialed = theirs.and_then(|it| it.members.get(&hello.to));
        self.latest.bootstrap.has_origin()
            && !hello.has_bindings()
            && dialed.is_some_and(|name| self.name_of(self.own) == Some(name))
    }

    /// Whether this node's cluster has formed, and the sender waits to bootstrap an empty one.
    pub fn must_be_joined_by(&self, hello: &PeerHello) -> bool {
        let theirs = hello.bootstrap.as_ref().filter(|it| Some(*it) != self.bootstrap());
        self.is_bound() && !hello.has_bindings() && theirs.is_some_and(|it| !it.has_origin())
    }

    /// The ID of the member with this name.
    pub fn id_of(&self, name: &str) -> Option<NodeId> {
        self.latest.members().into_iter().find(|&id| self.latest.name_of(id) == Some(name))
    }

    /// Whether a member is a learner that is promoted as soon as it has caught up.
    pub fn is_future_voter(&self, id: NodeId) -> bool {
        self.latest.learners.get(&id).is_some_and(|learner| !learner.manual)
    }

    /// Whether the committed membership binds this node's member ID to its data directory.
    pub fn is_bound(&self) -> bool {
        self.committed.membership.data.get(&self.own) == Some(&self.data)
    }

    /// Authorizes the peer that has this certificate name and sent `hello`. A peer that does not
    /// address a specific node may only query the membership.
    ///
    /// # Errors
    /// Why the peer is rejected.
    pub fn authorize(&self, hello: &PeerHello, name: &str) -> Result<PeerState, PeerRejection> {
        let state = self.roster().peer_state(hello.from, hello.data);
        if self.is_wiped(hello) {
            return Err(PeerRejection::Outgrown);
        }

        if let (Some(own), Some(theirs)) = (self.bootstrap(), &hello.bootstrap)
            && own != theirs
        {
            let origins =
                RestoreOrigin::from_bytes(own.origin).zip(RestoreOrigin::from_bytes(theirs.origin));
            if own.members == theirs.members && origins.is_some_and(|(a, b)| a.is_alternative(b)) {
                return Err(PeerRejection::OtherRestore);
            }
            let theirs = theirs.to_string();
            let own = own.to_string();
            return Err(PeerRejection::BootstrapMismatch { theirs, own });
        }

        let is_other_directory = hello.to_data.is_some_and(|data| data != self.data);
        if self.is_fenced(name) {
            // A peer that binds this member ID to another directory belongs to another cluster.
            let is_foreign = hello.to == self.own && is_other_directory;
            let is_gone = state == PeerState::Removed && !is_foreign;
            return Err(if is_gone { PeerRejection::Removed } else { PeerRejection::Fenced });
        }

        if hello.to == NodeId(0) {
            return Ok(PeerState::Unknown);
        }

        // The logs of both clusters may have different entries with the same index and term.
        if self.has_split_from(hello, state) {
            return Err(PeerRejection::Foreign);
        }
        if hello.to != self.own || hello.from == self.own || is_other_directory {
            return Err(PeerRejection::Misdirected);
        }

        match state {
            PeerState::Removed => Err(PeerRejection::Removed),
            PeerState::Unknown if self.is_outgrown_by(hello) => Err(PeerRejection::Outgrown),
            PeerState::Unknown => Err(PeerRejection::Unknown),
            PeerState::DataDirMismatch => Err(PeerRejection::OtherData),
            PeerState::Voter
            | PeerState::Learner
            | PeerState::Leaving
            | PeerState::InitialMember => {
                let membership = self.roster().membership_of(hello.from);
                let known = membership.and_then(|membership| membership.name_of(hello.from));
                if known.is_some_and(|known| known != name) {
                    return Err(PeerRejection::Unknown);
                }

                let supported = hello.level;
                let level = self.level;
                if supported < FLOOR {
                    return Err(PeerRejection::BelowFloor { supported });
                }
                if supported < level {
                    return Err(PeerRejection::TooOld { supported, level });
                }
                Ok(state)
            }
        }
    }

    /// Whether the sender's committed bindings conflict with this node's, or the sender is an
    /// initial member that only another cluster has bound. Within one cluster, its binding would be
    /// the later one, and so would follow this node's.
    fn has_split_from(&self, hello: &PeerHello, state: PeerState) -> bool {
        let theirs = &hello.tail.0.bindings;
        let lacks_this_node = state == PeerState::InitialMember
            && theirs.contains_key(&hello.from)
            && !theirs.contains_key(&self.own);
        self.bindings().contains_key(&self.own) && (lacks_this_node || self.is_foreign(theirs))
    }

    /// Whether the sender knows this data directory from a membership that this node does not have,
    /// although it is the only voter and so must have written every membership itself.
    fn is_outgrown_by(&self, hello: &PeerHello) -> bool {
        let knows_directory = hello.to_data == Some(self.data) && hello.bootstrap.is_some();
        knows_directory && self.latest.is_outgrown(self.own, hello.from)
    }

    /// Whether a peer may send this non-Raft message. `is_leader`: the peer is the current leader.
    pub fn is_allowed(&self, kind: PeerMessage, hello: &PeerHello, is_leader: bool) -> bool {
        kind.is_allowed(self.roster().peer_state(hello.from, hello.data), is_leader)
    }

    fn roster(&self) -> Roster<'_> {
        Roster {
            latest: &self.latest,
            committed: &self.committed.membership,
            reported: self.reported.as_ref(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proto::handshake::{TailWith, VERSIONS};

    fn hello(from: u64, to: u64) -> PeerHello {
        PeerHello {
            versions: VERSIONS,
            from: NodeId(from),
            data: DataId(from),
            to: NodeId(to),
            to_data: None,
            bootstrap: None,
            peer_address: String::new(),
            client_address: String::new(),
            level: FLOOR,
            tail: TailWith::default(),
        }
    }

    fn bootstrap(names: &[&str]) -> Bootstrap {
        let ids = (1..).map(NodeId);
        let members = ids.zip(names.iter().map(|name| (*name).to_owned())).collect();
        Bootstrap { members, origin: [0; 16] }
    }

    fn admission() -> Admission {
        let mut membership = Membership {
            bootstrap: bootstrap(&["n1", "n2", "n3"]),
            last_id: 3,
            ..Membership::of([NodeId(1), NodeId(2)])
        };
        membership.fenced.insert("n3".to_owned());
        Admission {
            latest: membership.clone(),
            committed: MembershipAt { index: Index(9), membership },
            ..Admission::blank(NodeId(1), DataId(1))
        }
    }

    #[test]
    fn a_cluster_continues_only_a_log_with_its_bootstrap_and_bindings() {
        let bound = |data: &[(u64, u64)]| Membership {
            data: data.iter().map(|&(id, data)| (NodeId(id), DataId(data))).collect(),
            ..admission().latest
        };
        let reported = Some(bound(&[(1, 11), (2, 12), (4, 14)]));
        let learner = Admission { reported, ..Admission::blank(NodeId(4), DataId(14)) };
        let mut former = bound(&[(1, 11), (2, 12), (3, 13)]);
        assert!(learner.continues(&former));
        let alone = Membership { voters: [NodeId(1)].into(), ..former.clone() };
        former.bootstrap.origin = [1; 16];
        let split = bound(&[(1, 11), (2, 22)]);
        for other in [former, alone, split, bound(&[(3, 13)]), Membership::default()] {
            assert!(!learner.continues(&other), "{other:?}");
        }
    }

    #[test]
    fn a_peer_needs_its_own_name_the_right_receiver_and_membership() {
        let admission = admission();
        assert_eq!(admission.authorize(&hello(2, 1), "n2"), Ok(PeerState::Voter));
        assert_eq!(
            admission.authorize(&hello(2, 1), "n4"),
            Err(PeerRejection::Unknown),
            "another's name"
        );
        assert_eq!(admission.authorize(&hello(2, 3), "n2"), Err(PeerRejection::Misdirected));
        assert_eq!(admission.authorize(&hello(1, 1), "n1"), Err(PeerRejection::Misdirected));
        assert_eq!(
            admission.authorize(&hello(3, 1), "n5"),
            Err(PeerRejection::Removed),
            "its id is gone"
        );
        assert_eq!(
            admission.authorize(&hello(0, 1), "n0"),
            Err(PeerRejection::Removed),
            "zero is no node"
        );
    }

    #[test]
    fn unknown_ids_and_fenced_names_are_rejected() {
        let admission = admission();
        for id in [4, 99, u64::MAX] {
            assert_eq!(
                admission.authorize(&hello(id, 1), "n2"),
                Err(PeerRejection::Unknown),
                "{id}"
            );
            assert_eq!(
                admission.authorize(&hello(id, 1), "n3"),
                Err(PeerRejection::Fenced),
                "{id}"
            );
        }
        assert_eq!(
            admission.authorize(&hello(2, 1), "n3"),
            Err(PeerRejection::Fenced),
            "with another's id"
        );
        assert_eq!(
            admission.authorize(&hello(3, 1), "n3"),
            Err(PeerRejection::Removed),
            "with its own"
        );
        assert_eq!(
            admission.authorize(&hello(99, 0), "n9"),
            Ok(PeerState::Unknown),
            "a membership query"
        );
        assert_eq!(admission.authorize(&hello(99, 0), "n3"), Err(PeerRejection::Fenced));
    }

    #[test]
    fn a_lagging_node_does_not_shut_down_a_peer_that_was_added_again() {
        let mut admission = admission();
        assert_eq!(
            admission.authorize(&hello(4, 1), "n3"),
            Err(PeerRejection::Fenced),
            "not heard of"
        );
        let mut added = Membership::of([1, 2, 4].map(NodeId));
        added.bootstrap = admission.latest.bootstrap.clone();
        admission.reported = Some(added.clone());
        assert_eq!(admission.authorize(&hello(4, 1), "n3"), Ok(PeerState::Voter), "heard of");
        (admission.reported, admission.latest) = (None, added);
        assert_eq!(
            admission.authorize(&hello(4, 1), "n3"),
            Ok(PeerState::Voter),
            "not yet committed here"
        );
        assert_eq!(
            admission.authorize(&hello(3, 1), "n3"),
            Err(PeerRejection::Removed),
            "its former ID"
        );
    }

    #[test]
    fn another_data_directory_is_another_node() {
        let admission = admission();
        let other = PeerHello { data: DataId(7), ..hello(2, 1) };
        assert_eq!(admission.authorize(&other, "n2"), Err(PeerRejection::OtherData));
        let earlier = PeerHello { to_data: Some(DataId(7)), ..hello(2, 1) };
        assert_eq!(admission.authorize(&earlier, "n2"), Err(PeerRejection::Misdirected));
        let now = PeerHello { to_data: Some(DataId(1)), ..hello(2, 1) };
        assert_eq!(admission.authorize(&now, "n2"), Ok(PeerState::Voter));
    }

    fn first_member(membership: &Membership) -> Admission {
        Admission::of_members(NodeId(1), DataId(9), membership)
    }

    #[test]
    fn a_former_cluster_stops_only_a_node_that_started_empty_and_stayed_alone() {
        let solo = bootstrap(&["n1"]);
        let restored = |names| Bootstrap { origin: [7; 16], ..bootstrap(names) };
        let from = |theirs: &Bootstrap, to, data: Option<u64>| PeerHello {
            bootstrap: Some(theirs.clone()),
            to_data: data.map(DataId),
            ..hello(3, to)
        };
        let stops = |own: &Membership, hello: &PeerHello| {
            first_member(own).authorize(hello, "n3") == Err(PeerRejection::Outgrown)
        };
        let wiped = Membership::initial(solo.clone());
        let grown = Membership { last_id: 2, ..wiped.clone() };
        let forced = Membership::initial(restored(&["n1"]));
        for (why, hello) in [
            ("a link", from(&solo, 1, Some(1))),
            ("a reservation", from(&solo, 4, None)),
            ("a membership query", from(&solo, 0, None)),
            ("a restored cluster", from(&restored(&["n2"]), 2, Some(1))),
        ] {
            assert!(stops(&wiped, &hello), "{why}");
            assert!(!stops(&grown, &hello) && !stops(&forced, &hello), "{why}");
        }
        let names = ["n1", "n2", "n3"];
        assert!(!stops(&wiped, &from(&restored(&names), 1, None)), "it has never run");
        assert!(!stops(&wiped, &from(&bootstrap(&names), 1, Some(1))), "another member list");
        let renamed = |it| first_member(&wiped).is_wiped_after_takeover(&from(&it, 1, Some(1)));
        assert!(renamed(restored(&names)));
        assert!(!renamed(restored(&["n2"])) && !renamed(solo));
    }

    #[test]
    fn a_removal_does_not_apply_to_a_namesake_in_another_cluster() {
        let recreated = PeerHello { to_data: Some(DataId(7)), ..hello(3, 1) };
        let forced = PeerHello { bootstrap: Some(bootstrap(&["n3"])), ..hello(3, 1) };
        for hello in [recreated, forced] {
            assert_ne!(admission().authorize(&hello, "n3").unwrap_err(), PeerRejection::Removed);
        }
        let mut theirs = Membership::of([2, 4].map(NodeId));
        assert!(!admission().is_foreign(&theirs.data));
        theirs.data.insert(NodeId(2), DataId(7));
        assert!(admission().is_foreign(&theirs.data));
    }

    #[test]
    fn an_initial_member_that_another_cluster_has_bound_is_rejected() {
        let mut members = Membership::of([1, 2, 3].map(NodeId));
        members.bootstrap = bootstrap(&["n1", "n2", "n3"]);
        members.data.remove(&NodeId(3));
        let repairing = Admission::of_members(NodeId(1), DataId(1), &members);
        let mut running = repairing.clone();
        running.committed.index = Index(9);
        for (bindings, expected) in [
            (&[][..], Ok(PeerState::InitialMember)),
            (&[(1, 1), (2, 2), (3, 3)], Ok(PeerState::InitialMember)),
            (&[(1, 1), (2, 7)], Err(PeerRejection::Foreign)),
            (&[(3, 3), (4, 7)], Err(PeerRejection::Foreign)),
        ] {
            let mut hello = hello(3, 1);
            hello.tail.0.bindings.extend(bindings.iter().map(|it| (NodeId(it.0), DataId(it.1))));
            assert_eq!(running.authorize(&hello, "n3"), expected, "{bindings:?}");
            assert_eq!(repairing.authorize(&hello, "n3"), Ok(PeerState::InitialMember));
        }
    }

    #[test]
    fn a_survivor_stops_only_initial_members_that_start_empty() {
        let usual = bootstrap(&["n1", "n2", "n3"]);
        let running = |members: &Membership| {
            let mut admission = first_member(members);
            admission.committed.index = Index(1);
            admission
        };
        let initial = Membership::initial(usual.clone());
        let restored = Bootstrap { origin: [7; 16], ..usual.clone() };
        let forced = Bootstrap { origin: [7; 16], ..bootstrap(&["n4"]) };
        let never_stopped = [
            running(&Membership { data: [(NodeId(1), DataId(9))].into(), ..initial.clone() }),
            running(&Membership::initial(restored.clone())),
            first_member(&initial),
        ];
        for (why, theirs, to, data, is_same_name, stops) in [
            ("a link", &usual, 1, Some(1), true, true),
            ("an unstarted member", &usual, 1, None, true, false),
            ("a member that has just voted", &usual, 1, Some(9), true, false),
            ("another member's former address", &usual, 2, Some(2), true, false),
            ("a new token", &usual, 1, Some(1), false, false),
            ("a restore", &restored, 1, Some(1), false, true),
            ("a forced cluster", &forced, 101, Some(1), true, true),
            ("an updated member list", &bootstrap(&["n2"]), 2, Some(1), false, true),
            ("an unrelated cluster", &forced, 1, Some(1), false, false),
        ] {
            let bootstrap = Some(theirs.clone());
            let hello = PeerHello { bootstrap, to_data: data.map(DataId), ..hello(4, to) };
            assert_eq!(running(&initial).has_lost_data(&hello, is_same_name), stops, "{why}");
            assert!(!never_stopped.iter().any(|it| it.has_lost_data(&hello, true)), "{why}");
        }
        let mut query = PeerHello { bootstrap: Some(usual), ..hello(4, 0) };
        let wiped = running(&initial);
        assert!(!wiped.has_missed_bootstrap(&query));
        query.tail.0.bindings.insert(NodeId(4), DataId(4));
        assert!(wiped.has_missed_bootstrap(&query) && !wiped.has_lost_data(&query, true));
        query.tail.0.bindings.insert(NodeId(1), DataId(1));
        assert!(wiped.has_lost_data(&query, true));
    }

    #[test]
    fn a_member_below_the_floor_is_rejected_at_any_level_of_the_cluster() {
        let supported = Level(FLOOR.0 - 1);
        for level in [Level::default(), supported, FLOOR] {
            let admission = Admission { level, ..admission() };
            assert_eq!(admission.authorize(&hello(2, 1), "n2"), Ok(PeerState::Voter));
            let old = PeerHello { level: supported, ..hello(2, 1) };
            let rejection = admission.authorize(&old, "n2").unwrap_err();
            assert_eq!(rejection, PeerRejection::BelowFloor { supported });
            assert!(rejection.describe("n2", "n1").contains("to quicraft 0.1.4 first"));
        }
    }

    #[test]
    fn a_member_that_is_too_old_learns_the_required_level() {
        let admission = Admission { level: Level(15), ..admission() };
        let said = |level| PeerHello { level: Level(level), ..hello(2, 1) };
        assert_eq!(admission.authorize(&said(15), "n2"), Ok(PeerState::Voter));
        assert_eq!(admission.authorize(&said(16), "n2"), Ok(PeerState::Voter));
        let error = admission.authorize(&said(14), "n2").unwrap_err().describe("n2", "n1");
        assert!(error.contains("up to 14") && error.contains("level 15"), "{error}");
        let query = PeerHello { to: NodeId(0), ..said(14) };
        assert_eq!(
            admission.authorize(&query, "n2"),
            Ok(PeerState::Unknown),
            "it may query members"
        );
    }

    #[test]
    fn nodes_with_different_bootstrap_configurations_reject_each_other() {
        let admission = admission();
        let said = |names: &[&str]| PeerHello { bootstrap: Some(bootstrap(names)), ..hello(2, 1) };
        assert_eq!(admission.authorize(&said(&["n1", "n2", "n3"]), "n2"), Ok(PeerState::Voter));
        let error = admission.authorize(&said(&["n2"]), "n2").unwrap_err().describe("n2", "n1");
        assert!(error.contains("n2 was bootstrapped with n2 (id 1)"), "{error}");
        assert!(
            error.contains("n1 was bootstrapped with n1 (id 1), n2 (id 2), n3 (id 3)"),
            "{error}"
        );
        assert_eq!(
            admission.authorize(&hello(2, 1), "n2"),
            Ok(PeerState::Voter),
            "its log is still empty"
        );
    }
}
