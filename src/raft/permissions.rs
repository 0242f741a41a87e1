//! The permission table: which messages are accepted from which peer.
//!
//! [`Roster::peer_state`] classifies a sender by its member ID and data directory, and
//! [`PeerMessage::is_allowed`] decides whether it may send a message. The core checks both for
//! every message. The transport checks them for every connection and for messages that bypass the
//! core, after it has verified the certificate, name and address.
//!
//! A peer's state is derived only from the memberships in the local log, or from one reported by
//! another member. Rejected messages have no lasting effect. `internals/membership-rules.md` shows
//! the same table, and a test compares the two.

use super::{DataId, Membership, NodeId};

/// A sender's relationship to the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PeerState {
    Voter,
    /// A non-voting member according to the local log. A later entry may have promoted it.
    Learner,
    /// A voter whose removal is not committed yet (thesis 4.2.2).
    Leaving,
    /// An initial member that is not yet bound to a data directory.
    InitialMember,
    /// A former member. Its ID is never used again.
    Removed,
    /// No known membership has assigned this ID. The sender is not a member, or was added after the
    /// end of the local log.
    Unknown,
    /// The member ID is bound to a different data directory.
    DataDirMismatch,
}

/// The memberships that a node knows.
#[derive(Clone, Copy, Debug)]
pub struct Roster<'a> {
    /// The latest membership in the log, which is in effect.
    pub latest: &'a Membership,
    /// The latest committed membership.
    pub committed: &'a Membership,
    /// A membership reported by another node that is newer than the log.
    pub reported: Option<&'a Membership>,
}

impl<'a> Roster<'a> {
    /// Classifies a sender by its member ID and data directory.
    pub fn peer_state(&self, id: NodeId, data: DataId) -> PeerState {
        let Some(membership) = self.membership_of(id) else {
            let all = [Some(self.latest), self.reported];
            let is_removed = all.into_iter().flatten().any(|known| known.is_removed(id));
            return if is_removed { PeerState::Removed } else { PeerState::Unknown };
        };
        match membership.data.get(&id) {
            Some(bound) if *bound != data => PeerState::DataDirMismatch,
            None if membership.is_unstarted(id) => PeerState::InitialMember,
            // An operator added the member, but no node has joined under its ID yet.
            None => PeerState::Unknown,
            Some(_) if membership.voters.contains(&id) => PeerState::Voter,
            Some(_) if membership.learners.contains_key(&id) => PeerState::Learner,
            Some(_) => PeerState::Leaving,
        }
    }

    /// The membership that contains a member, preferring the local log to a reported membership.
    pub fn membership_of(&self, id: NodeId) -> Option<&'a Membership> {
        let all = [Some(self.latest), Some(self.committed), self.reported];
        let known = || all.into_iter().flatten().filter(|known| known.is_member(id));
        // Prefer a membership that has the member's data directory. The local log may end between
        // the addition of the current leader and its first start.
        known().find(|known| known.data.contains_key(&id)).or_else(|| known().next())
    }
}

/// The kinds of messages between nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PeerMessage {
    /// Requests a vote or a pre-vote.
    RequestVote,
    VoteReply,
    /// `AppendEntries` or a heartbeat from a leader.
    AppendEntries,
    /// Responds to `AppendEntries` or a heartbeat.
    Appended,
    /// Makes the receiver start an election immediately.
    TimeoutNow,
    ReadIndex,
    ReadIndexReply,
    Snapshot,
    /// Forwards a client's write.
    Forward,
    /// Requests entries to repair a corrupt WAL.
    Fetch,
    /// Reports the state hash of the sender's store.
    StateHash,
    GetMembers,
    /// Requests the receiver's status report.
    GetReport,
}

impl PeerMessage {
    /// All kinds, in the order of the table.
    pub const ALL: [PeerMessage; 13] = [
        PeerMessage::RequestVote,
        PeerMessage::VoteReply,
        PeerMessage::AppendEntries,
        PeerMessage::Appended,
        PeerMessage::TimeoutNow,
        PeerMessage::ReadIndex,
        PeerMessage::ReadIndexReply,
        PeerMessage::Snapshot,
        PeerMessage::Forward,
        PeerMessage::Fetch,
        PeerMessage::StateHash,
        PeerMessage::GetMembers,
        PeerMessage::GetReport,
    ];

    /// Whether a sender in this state may send this kind of message. `is_leader` means that the
    /// sender is the leader of the receiver's current term.
    pub fn is_allowed(self, state: PeerState, is_leader: bool) -> bool {
        use PeerMessage::*;
        let is_permitted = match state {
            PeerState::Voter | PeerState::Learner | PeerState::Leaving => true,
            // Accept a leader whose data directory this node has not recorded yet. This node may
            // have been offline since the bootstrap, and may need a snapshot.
            PeerState::InitialMember if is_leader => true,
            PeerState::InitialMember => matches!(
                self,
                RequestVote | VoteReply | AppendEntries | Appended | Fetch | GetMembers | GetReport
            ),
            PeerState::Unknown => matches!(self, GetMembers),
            PeerState::Removed | PeerState::DataDirMismatch => false,
        };
        is_permitted && (is_leader || !matches!(self, TimeoutNow | ReadIndexReply | Snapshot))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use PeerState::*;

    /// The columns of the table in `internals/membership-rules.md`, except for the first.
    const COLUMNS: [(&str, PeerState, bool); 8] = [
        ("leader of this term", Voter, true),
        ("voter", Voter, false),
        ("learner", Learner, false),
        ("leaving", Leaving, false),
        ("initial member", InitialMember, false),
        ("removed", Removed, false),
        ("unknown", Unknown, false),
        ("superseded", DataDirMismatch, false),
    ];

    #[test]
    fn the_documents_show_this_table() {
        let text = include_str!("../../internals/membership-rules.md");
        let cells = |line: &str| -> Vec<String> {
            line.trim_matches('|').split('|').map(|cell| cell.trim().to_owned()).collect()
        };
        let rows: Vec<Vec<String>> =
            text.lines().filter(|l| l.starts_with('|')).map(cells).collect();
        let header = rows.iter().position(|row| row[0] == "message").expect("the table is there");
        let names: Vec<&str> = COLUMNS.iter().map(|column| column.0).collect();
        assert_eq!(rows[header][1..], names);
        for (row, kind) in rows[header + 2..].iter().zip(PeerMessage::ALL) {
            assert_eq!(row[0], format!("`{kind:?}`"));
            for (cell, (name, state, is_leader)) in row[1..].iter().zip(COLUMNS) {
                let is_allowed = kind.is_allowed(state, is_leader);
                assert_eq!(cell == "yes", is_allowed, "{kind:?} of a sender that is {name}");
                assert!(["yes", "no"].contains(&cell.as_str()), "{kind:?}, {name}: {cell}");
            }
        }
        assert_eq!(rows[header + 2..].iter().take_while(|row| row[0].starts_with('`')).count(), 13);
    }

    #[test]
    fn an_initial_member_as_leader_has_all_leader_permissions() {
        for kind in PeerMessage::ALL {
            assert_eq!(
                kind.is_allowed(InitialMember, true),
                kind.is_allowed(Voter, true),
                "{kind:?}"
            );
            assert!(!kind.is_allowed(DataDirMismatch, true) && !kind.is_allowed(Removed, true));
        }
    }

    #[test]
    fn peer_state_depends_on_id_and_data_directory() {
        let mut latest = Membership::of([1, 2, 5].map(NodeId));
        latest.outgoing = [1, 2, 3].map(NodeId).into();
        latest.data.insert(NodeId(3), DataId(3));
        latest.learners.insert(NodeId(4), crate::raft::Learner::default());
        latest.last_id = 6;
        let mut committed = Membership::of([1, 2, 3].map(NodeId));
        committed.last_id = 4;
        let reported = Membership { last_id: 9, ..Membership::of([1, 2, 9].map(NodeId)) };
        let classify = |reported, id, data| {
            let roster = Roster { latest: &latest, committed: &committed, reported };
            roster.peer_state(NodeId(id), DataId(data))
        };
        assert_eq!(classify(None, 1, 1), Voter);
        assert_eq!(classify(None, 1, 7), DataDirMismatch);
        assert_eq!(classify(None, 3, 3), Leaving);
        assert_eq!(classify(None, 4, 4), Unknown, "added, but not joined yet");
        assert_eq!(classify(None, 6, 6), Removed);
        assert_eq!(classify(None, 0, 0), Removed, "zero is not a node ID");
        assert_eq!(classify(None, 9, 9), Unknown);
        assert_eq!(classify(Some(&reported), 9, 9), Voter);
        assert_eq!(classify(Some(&reported), 9, 1), DataDirMismatch);
        assert_eq!(classify(Some(&reported), 7, 7), Removed, "by the reported membership");
        latest.learners.clear();
        assert_eq!(
            Roster { latest: &latest, committed: &latest, reported: None }
                .peer_state(NodeId(4), DataId(4)),
            Removed
        );
    }

    #[test]
    fn a_reported_binding_completes_a_reservation_in_the_log() {
        let mut reserved = Membership { last_id: 2, ..Membership::of([NodeId(1)]) };
        reserved.learners.insert(NodeId(2), crate::raft::Learner::default());
        let started = Membership::of([1, 2].map(NodeId));
        let roster = Roster { latest: &reserved, committed: &reserved, reported: Some(&started) };
        assert_eq!(roster.peer_state(NodeId(2), DataId(2)), Voter);
        assert_eq!(roster.peer_state(NodeId(2), DataId(7)), DataDirMismatch);
    }

    #[test]
    fn initial_members_are_not_bound_to_directories() {
        let bootstrap = Membership { data: [].into(), ..Membership::of([1, 2].map(NodeId)) };
        let roster = Roster { latest: &bootstrap, committed: &bootstrap, reported: None };
        assert_eq!(roster.peer_state(NodeId(1), DataId(77)), InitialMember);
        assert_eq!(roster.peer_state(NodeId(3), DataId(77)), Unknown);
        let bootstrapped = Membership::of([1, 2].map(NodeId));
        let roster = Roster { reported: Some(&bootstrapped), ..roster };
        assert_eq!(
            roster.peer_state(NodeId(1), DataId(77)),
            DataDirMismatch,
            "bound to another ID"
        );
        assert_eq!(roster.peer_state(NodeId(1), DataId(1)), Voter);
    }
}
