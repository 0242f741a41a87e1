//! The cluster's members: their feature levels, membership changes, and leadership transfers
//! between them.
//!
//! # Feature levels
//!
//! A leader raises the level to the floor immediately. It raises it further only when every other
//! member has advertised support for it and is currently reachable, because a member that is down
//! may return with an older binary. Until a leader has applied all entries of earlier terms it does
//! not know the level for certain, so it neither raises the level nor permanently rejects commands
//! because of it. The first leader of a new cluster has no such entries, and appends the entry that
//! raises the level in the turn of its election.
//!
//! # Leadership transfer on a full disk
//!
//! A leader whose disk is full transfers leadership to a voter that has not reported a full disk.
//!
//! | previous transfer by this node | next, if a voter reports space | next, otherwise |
//! |---|---|---|
//! | none within [`ROUND_MS`] | immediately | immediately |
//! | failed | after [`RETRY_MS`] | after [`ROUND_MS`] |
//! | the new leader was lost | immediately | after [`ROUND_MS`] |
//! | leadership was transferred back | immediately | after [`PAUSE_MS`] |
//!
//! A new leader first waits for the next voter to respond. Meanwhile clients are told to retry,
//! since the next leader may have space. They are also told to retry between failed transfers, as
//! long as a quorum reports space.
//!
//! If all disks are full but the reports of that do not arrive, each node transfers immediately and
//! leadership quickly returns, so it rotates once per [`PAUSE_MS`].

use super::{Node, Output, Responder, Response, Responses};
use crate::proto::client::{ChangeCause, Manage, MemberInfo, MemberKind, Refusal};
use crate::proto::command::{Command, Level};
use crate::proto::level::Levels;
use crate::raft::{
    Change, ChangeRefused, Contact, DataId, Event, Index, MemberKey, Membership, NodeId, RoleKind,
    Term,
};
use crate::wal::DiskSpace;

/// The value of [`Node::members_version`]: the Raft membership version, the number of address
/// changes, and the feature level that members must support.
pub type MembersVersion = ((u64, Index, Index), u64, Level);

/// A membership change whose requester is waiting for it to complete.
#[derive(Debug)]
pub(super) struct WaitingChange {
    responder: Responder,
    id: NodeId,
    goal: TargetState,
}

/// The state that a member must reach for a membership change to be complete.
#[derive(Clone, Debug)]
enum TargetState {
    /// A member that is bound to this data directory, if one is given.
    Member(Option<DataId>),
    AtUrls(String),
    Voter,
    Gone,
}

impl TargetState {
    fn is_reached(&self, id: NodeId, membership: &Membership) -> bool {
        match self {
            TargetState::Member(None) => membership.is_member(id),
            TargetState::Member(Some(data)) => membership.data.get(&id) == Some(data),
            TargetState::AtUrls(urls) => {
                membership.contacts.get(&id).is_some_and(|known| known.peer_address == *urls)
            }
            TargetState::Voter => membership.voters.contains(&id) && !membership.is_joint(),
            TargetState::Gone => membership.is_removed(id),
        }
    }
}

/// The state that rate-limits leadership transfers caused by a full disk.
#[derive(Debug, Default)]
pub(super) struct LeaderTransfer {
    /// The time and term of this node's last transfer; `None` if it may transfer immediately.
    last: Option<(u64, Term)>,
    /// The last term in which this node campaigned as the target of a transfer.
    pub(super) transferee_term: Term,
    /// The last term in which this node was leader, and when that leadership started.
    leader_since: (Term, u64),
    /// Whether this node will transfer leadership as soon as the next voter responds.
    is_due: bool,
}

impl Node {
    /// A value that changes whenever [`Node::peers`] or the committed membership changes.
    pub fn members_version(&self) -> MembersVersion {
        (self.raft.membership_version(), self.announcements.version, self.store.level())
    }

    /// A node's name for messages, or its ID if the name is unknown.
    pub fn name_of(&self, id: NodeId) -> String {
        let membership = self.raft.roster().membership_of(id);
        let name = membership.and_then(|membership| membership.name_of(id));
        name.map_or_else(|| id.to_string(), str::to_owned)
    }

    /// The next live voter in cyclic ID order that has all committed entries; `None` unless this
    /// node is the leader. Choosing by match index could make two nodes with full disks pick each
    /// other forever, so that a third node with space would never become leader.
    fn next_transferee(&self) -> Option<NodeId> {
        let own = self.raft.id();
        let committed = self.raft.hard_state().commit_index;
        let mut candidates = self.raft.followers();
        let next = self.voters_with_space();
        candidates.retain(|it| it.is_alive && it.match_index >= committed && next.contains(&it.id));
        let next = candidates.iter().find(|it| it.id > own).or(candidates.first());
        next.map(|it| it.id)
    }

    /// The other voters that have not reported a full disk, in ID order.
    fn voters_with_space(&self) -> Vec<NodeId> {
        let voters = self.raft.membership().voters.iter().copied();
        voters.filter(|&id| id != self.raft.id() && self.has_headroom(id)).collect()
    }

    /// The members as clients see them.
    pub fn member_infos(&self) -> Vec<MemberInfo> {
        let membership = self.raft.membership();
        let kind = |id: NodeId| {
            if membership.voters.contains(&id) {
                MemberKind::Voter
            } else if membership.learners.contains_key(&id) {
                MemberKind::Learner
            } else {
                MemberKind::Leaving
            }
        };
        let info = |id: NodeId| {
            let Contact { name, peer_address, client_address } = self.contact(id)?.clone();
            Some(MemberInfo { id: id.0, name, client_address, peer_address, kind: kind(id) })
        };
        membership.members().into_iter().filter_map(info).collect()
    }

    /// Starts a membership change or leadership transfer.
    pub(super) fn manage(&mut self, responder: Responder, manage: Manage, output: &mut Output) {
        if self.raft.role() != RoleKind::Leader {
            responder.refuse(self.not_leader());
            return;
        }

        let (change, goal) = match manage {
            Manage::Add { name, peer_address, client_address, data, stays: manual, rejoins } => {
                let contact = Contact { name, peer_address, client_address };
                let data = if data == 0 { None } else { Some(DataId(data)) };
                let change = match (data, self.raft.member_key()) {
                    _ if rejoins => Change::Replace { contact, data, manual },
                    (None, _) => Change::Reserve { contact, manual },
                    (Some(data), MemberKey::Name) => Change::Add { contact, data, manual },
                    (Some(data), MemberKey::PeerUrls) => Change::Bind { contact, data },
                };
                (change, TargetState::Member(data))
            }
            Manage::SetPeerUrls { id, urls } => {
                (Change::SetUrls { id: NodeId(id), urls: urls.clone() }, TargetState::AtUrls(urls))
            }
            Manage::Promote { id } => (Change::Promote(NodeId(id)), TargetState::Voter),
            Manage::Remove { id } => (Change::Remove(NodeId(id)), TargetState::Gone),
            Manage::Transfer { to } => {
                self.transfer(responder, NodeId(to), output);
                return;
            }
        };

        if let Change::Promote(id) | Change::Remove(id) = change
            && goal.is_reached(id, self.committed_membership())
        {
            // The change is already complete: this is a retry after a lost response.
            responder.respond(Response::Managed(id));
            return;
        }

        let members = self.raft.membership().members().into_iter();
        let contacts = members.filter_map(|id| Some((id, self.contact(id)?.clone()))).collect();
        let effects = self.step(Event::ChangeMembers { change, contacts }, None, output);
        match effects.change.expect("a ChangeMembers event yields a result immediately") {
            Ok(id) => self.changes.push(WaitingChange { responder, id, goal }),
            Err(refused) => responder.refuse(self.refusal_of(&refused)),
        }
    }

    /// Rejects the waiting promotion or removal of a member after its quorum check has failed.
    pub(super) fn abort_change(
        &mut self,
        id: NodeId,
        refused: &ChangeRefused,
        output: &mut Output,
    ) {
        self.complete_changes(&mut output.responses);
        let refusal = self.refusal_of(refused);
        for change in self.changes.extract_if(.., |change| change.id == id) {
            change.responder.refuse(refusal.clone());
        }
    }

    fn refusal_of(&self, refused: &ChangeRefused) -> Refusal {
        let cause = match refused {
            ChangeRefused::NotLeader(leader) => {
                return Refusal::NotLeader { leader: leader.map(|NodeId(id)| id) };
            }
            ChangeRefused::NotReady
            | ChangeRefused::InProgress
            | ChangeRefused::ProbingMember(_) => {
                return Refusal::Busy { retry_after_ms: CHANGE_RETRY_MS };
            }
            ChangeRefused::NoQuorum { .. } | ChangeRefused::QuorumRestricted(_) => {
                ChangeCause::NoQuorum
            }
            ChangeRefused::LastVoter(_) => ChangeCause::LastVoter,
            ChangeRefused::Unknown(_) => ChangeCause::UnknownMember,
            ChangeRefused::IsVoter(_) => ChangeCause::NotLearner,
            ChangeRefused::Behind { .. } | ChangeRefused::Restricted(_) => {
                ChangeCause::LearnerNotReady
            }
            ChangeRefused::AddressTaken { .. } => ChangeCause::AddressTaken,
            _ => return Refusal::Invalid { reason: self.explain(refused) },
        };
        Refusal::Change { cause, reason: self.explain(refused) }
    }

    /// Formats a rejection, adding member names to the IDs.
    fn explain(&self, refused: &ChangeRefused) -> String {
        let name = |id: NodeId| self.name_of(id);
        let about = match *refused {
            ChangeRefused::Restricted(id) => return self.explain_restriction(id),
            ChangeRefused::IsVoter(id)
            | ChangeRefused::LastVoter(id)
            | ChangeRefused::QuorumRestricted(id) => Some(id),
            ChangeRefused::Behind { id, .. } | ChangeRefused::AddressTaken { id, .. } => Some(id),
            _ => None,
        };
        if let ChangeRefused::Unknown(_) = refused {
            let members = self.raft.membership().members().into_iter().map(name);
            return format!(
                "{refused}; the members are {}",
                members.collect::<Vec<_>>().join(", ")
            );
        }
        if let ChangeRefused::OwnerAlive { id, .. } = refused {
            let at = self.contact(*id).map(|contact| contact.peer_address.as_str());
            return format!("{refused} ({id} is at {})", at.unwrap_or("an unknown address"));
        }
        match about.filter(|&id| name(id) != id.to_string()) {
            Some(id) => format!("{refused} ({id} is called {})", name(id)),
            None => refused.to_string(),
        }
    }

    fn transfer(&mut self, responder: Responder, to: NodeId, output: &mut Output) {
        let is_voter = self.raft.membership().voters.contains(&to);
        let alive = self.raft.followers().iter().any(|it| it.id == to && it.is_alive);
        let response = if to == self.raft.id() {
            Response::Managed(to)
        } else if !is_voter {
            let reason = format!("{} is not a voter, so it cannot lead", self.name_of(to));
            Response::Refused(Refusal::Invalid { reason })
        } else if !alive {
            let reason = format!("{} has not responded recently", self.name_of(to));
            Response::Refused(Refusal::Invalid { reason })
        } else if self.raft.restrictions().contains_key(&to) {
            Response::Refused(Refusal::Invalid { reason: self.explain_restriction(to) })
        } else {
            self.step(Event::Transfer(Some(to)), None, output);
            Response::Managed(to)
        };
        responder.respond(response);
    }

    fn committed_membership(&self) -> &Membership {
        &self.raft.membership_at(self.raft.hard_state().commit_index).membership
    }

    /// Whether this node was added as a voter, and the quorum cannot rely on it yet.
    pub(super) fn awaits_promotion(&self) -> bool {
        let (own, membership) = (self.raft.id(), self.committed_membership());
        match membership.learners.get(&own) {
            Some(learner) => !learner.manual,
            None => membership.is_joint() && !membership.outgoing.contains(&own),
        }
    }

    pub(super) fn complete_changes(&mut self, responses: &mut Responses) {
        if self.changes.is_empty() {
            return;
        }
        let membership = self.committed_membership().clone();
        let is_done = |change: &mut WaitingChange| change.goal.is_reached(change.id, &membership);
        for WaitingChange { responder, id, .. } in self.changes.extract_if(.., is_done) {
            responses.push(responder, Response::Managed(id));
        }
    }

    /// Resolves all waiting changes after losing leadership. Unfinished ones have unknown outcomes.
    pub(super) fn abandon_changes(&mut self) {
        let membership = self.committed_membership().clone();
        for WaitingChange { responder, id, goal } in std::mem::take(&mut self.changes) {
            responder.respond(if goal.is_reached(id, &membership) {
                Response::Managed(id)
            } else {
                Response::Refused(Refusal::Unknown)
            });
        }
    }

    /// The cluster's feature level, as applied on this node.
    pub fn level(&self) -> Level {
        self.store.level()
    }

    /// Records the highest level that a member supports.
    pub(super) fn on_level_announced(&mut self, id: NodeId, level: Level) {
        let roster = self.raft.roster();
        self.levels.retain(|&id, _| roster.membership_of(id).is_some());
        self.levels.insert(id, level);
    }

    /// Whether this node has yet to apply the entry that raises the level to the floor.
    pub(super) fn is_below_floor(&self) -> bool {
        self.store.level() < self.settings.levels.floor
    }

    /// Makes this node, as the first leader of a new cluster, raise the level to at least `level`
    /// without waiting for the other members. It is for a cluster that older binaries cannot serve.
    pub fn require_initial_level(&mut self, level: Level) {
        self.initial_level = level.min(self.settings.levels.highest);
    }

    /// The command that raises the cluster's level, if it can be raised now.
    pub(super) fn raise_level_command(&self) -> Option<Command<'static>> {
        let Levels { floor, highest: own, .. } = self.settings.levels;
        let level = self.store.level();
        if own <= level || self.raft.role() != RoleKind::Leader || self.has_inherited_backlog() {
            return None;
        }

        let followers = self.raft.followers().into_iter();
        // An initial member that may never start must not hold back the level.
        let is_absent =
            |id| self.raft.membership().is_unstarted(id) && !self.levels.contains_key(&id);
        let announced = followers
            .filter(|it| !is_absent(it.id))
            .map(|it| self.levels.get(&it.id).copied().filter(|_| it.is_alive).unwrap_or(level));
        let floor = if self.is_below_floor() { floor.max(self.initial_level) } else { floor };
        let to = announced.fold(own, Level::min).max(floor);

        let is_proposed = self.raised.is_some_and(|(term, it)| term == self.term() && it >= to);
        (to > level && !is_proposed).then_some(Command::RaiseLevel { to })
    }

    /// Checks that the cluster's feature level allows the command.
    pub(super) fn check_level(&self, command: &Command<'_>) -> Result<(), Refusal> {
        let needed = (self.settings.levels.needed)(command);
        let level = self.store.level();
        if needed <= level {
            return Ok(());
        }
        if self.raft.role() != RoleKind::Leader {
            return Err(self.not_leader());
        }
        Err(if self.has_applied_earlier_terms() && !self.is_below_floor() {
            Refusal::LevelTooLow { needed, level }
        } else {
            Refusal::BUSY
        })
    }

    /// Whether this node has applied all entries of earlier terms.
    pub(super) fn has_applied_earlier_terms(&self) -> bool {
        self.raft.term_at(self.store.applied_index()) == Some(self.raft.hard_state().term)
    }

    /// Transfers leadership if the disk is full or a read hangs, subject to the delays in the
    /// module documentation.
    pub(super) fn maybe_transfer_leadership(&mut self, now_ms: u64, output: &mut Output) {
        let is_leader = self.raft.role() == RoleKind::Leader;
        if is_leader && self.leader_transfer.leader_since.0 != self.term() {
            self.leader_transfer.leader_since = (self.term(), now_ms);
        }
        self.leader_transfer.is_due = false;
        if let Some((at_ms, term)) = self.leader_transfer.last {
            if self.is_transferring() {
                // A transfer blocks deletes too, so the delay counts from its end.
                self.leader_transfer.last = Some((now_ms, term));
                return;
            }
            if now_ms < at_ms + self.transfer_delay_ms(term) {
                return;
            }
            self.leader_transfer.last = None;
        }
        let is_new = now_ms < self.leader_transfer.leader_since.1 + RESPONSE_TIMEOUT_MS;
        let is_stalled = !is_new && self.is_stalled_by_read();
        if !is_leader || self.maintenance.disk.space() == DiskSpace::Available && !is_stalled {
            return;
        }
        match self.next_transferee() {
            Some(transferee) if self.is_next(transferee) || !is_new => {
                self.leader_transfer.last = Some((now_ms, self.term()));
                self.step(Event::Transfer(Some(transferee)), None, output);
            }
            _ => self.leader_transfer.is_due = is_new && !self.voters_with_space().is_empty(),
        }
    }

    /// Whether a leader with a full disk can expect a successor that accepts new data.
    pub(super) fn expects_successor(&self) -> bool {
        self.leader_transfer.is_due || self.has_quorum_reported_space()
    }

    /// The delay after the transfer that this node started in `term`.
    fn transfer_delay_ms(&self, term: Term) -> u64 {
        if self.raft.role() != RoleKind::Leader {
            return ROUND_MS;
        }
        let has_failed = self.term() == term;
        if self.raft.membership().voters.iter().any(|&id| self.has_reported_space(id)) {
            return if has_failed { RETRY_MS } else { 0 };
        }
        let came_back = !has_failed && self.term() == self.leader_transfer.transferee_term;
        if came_back { PAUSE_MS } else { ROUND_MS }
    }

    /// Whether the transferee is the next voter after this node in ID order. Always choosing the
    /// fastest voter instead would keep leadership from rotating through all nodes.
    fn is_next(&self, transferee: NodeId) -> bool {
        let own = self.raft.id();
        let voters = self.voters_with_space();
        voters.iter().find(|&&id| id > own).or(voters.first()) == Some(&transferee)
    }
}

/// The suggested retry delay while another membership change is in progress.
const CHANGE_RETRY_MS: u32 = 50;
/// The delay after a failed transfer to a voter that has space.
const RETRY_MS: u64 = 3000;
/// The delay between a node's transfers if no voter reports space; enough to try all nodes.
const ROUND_MS: u64 = 60_000;
/// The delay before transferring again if leadership came back. Avoids the `LeaderFlapping` alert.
const PAUSE_MS: u64 = 15 * 60_000;
/// The time within which a new leader hears from all live voters.
const RESPONSE_TIMEOUT_MS: u64 = 1000;
