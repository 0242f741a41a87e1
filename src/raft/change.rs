//! Membership changes on the leader (thesis 4): validation, the two entries of a joint change,
//! learner promotion, address changes, and removal of the leader itself.
//!
//! # Invariants
//!
//! - Only one change is in progress at a time, and none starts before the leader has committed an
//!   entry of its own term (Ongaro's correction of 2015).
//! - The voters change only after the new quorum has passed a `quorum_check`.
//! - Once the first entry of a change is committed, the leader at that time appends the second.
//! - Another data directory can replace a member only if that member is unresponsive, because a
//!   name or certificate may have been copied.

use std::collections::BTreeMap;

use super::effects::Write;
use super::progress::{LivenessProbe, Progress};
use super::role::{Initiator, Role};
use super::{
    Body, Change, ChangeRefused, Contact, DataId, EntryMeta, Index, Membership, NodeId, Payload,
    Raft,
};

impl Raft {
    /// Starts a membership change if it is currently allowed.
    pub(super) fn on_change_members(
        &mut self,
        change: &Change,
        contacts: BTreeMap<NodeId, Contact>,
    ) {
        let started = self.start_change(change, contacts, Initiator::Caller);
        self.effects.change = Some(started);
    }

    /// Appends a membership that differs only in its members' addresses. It changes no quorum, but
    /// follows the same rules as other changes, because each entry replaces the whole membership.
    pub(super) fn on_record_addresses(&mut self, mut contacts: BTreeMap<NodeId, Contact>) {
        if self.check_may_change().is_err() {
            return;
        }
        let current = self.log.membership();
        contacts.retain(|&id, it| current.is_member(id) && current.name_of(id) == Some(&it.name));
        let mut next = current.clone();
        next.contacts.extend(contacts);
        if next != *current {
            self.append_membership(next);
        }
    }

    /// Binds an initial member that had no part in the first election to the data directory from
    /// which it has sent a message. If another change is in progress, a later message binds it.
    pub(super) fn maybe_bind(&mut self, id: NodeId, data: DataId) {
        if self.log.membership().is_unstarted(id) && self.check_may_change().is_ok() {
            let mut next = self.log.membership().clone();
            next.data.insert(id, data);
            self.append_membership(next);
        }
    }

    fn check_may_change(&self) -> Result<(), ChangeRefused> {
        let leader = match &self.role {
            Role::Leader(leader) => leader,
            Role::Follower(follower) => return Err(ChangeRefused::NotLeader(follower.leader)),
            Role::Candidate(_) => return Err(ChangeRefused::NotLeader(None)),
        };
        if leader.transfer.is_some() || self.hard.commit_index < leader.noop_index {
            return Err(ChangeRefused::NotReady);
        }
        let checking_for = leader.quorum_check.as_ref().map(|check| check.initiator);
        if self.is_changing() || checking_for == Some(Initiator::Caller) {
            return Err(ChangeRefused::InProgress);
        }
        Ok(())
    }

    fn start_change(
        &mut self,
        change: &Change,
        contacts: BTreeMap<NodeId, Contact>,
        initiator: Initiator,
    ) -> Result<NodeId, ChangeRefused> {
        self.check_may_change()?;
        let mut current = self.log.membership().clone();
        for id in current.members() {
            if let (false, Some(contact)) = (current.contacts.contains_key(&id), contacts.get(&id))
            {
                current.contacts.insert(id, contact.clone());
            }
        }
        let (id, next) = current.after(change, self.config.member_key)?;
        if let Change::Replace { contact, data, .. } = change
            && !current.is_member(id)
        {
            // Collect first, so that all members with this name are probed concurrently.
            let owners = current.members_named(&contact.name, *data).into_iter();
            let probes: Vec<_> =
                owners.map(|owner| self.probe_member(owner, &contact.name)).collect();
            probes.into_iter().collect::<Result<(), _>>()?;
        }
        if let Change::Promote(id) = *change {
            self.check_caught_up(id)?;
        }
        if next.is_joint() {
            self.start_quorum_check(id, next, initiator)?;
        } else if next != current {
            self.append_membership(next);
        }
        Ok(id)
    }

    /// Probes a member with a heartbeat round. The member may be replaced once it has been silent
    /// for [`PROBE_ELECTIONS`]. Until then the change is rejected and the caller retries.
    fn probe_member(&mut self, member: NodeId, name: &str) -> Result<(), ChangeRefused> {
        let timeout = self.config.election_ticks.saturating_mul(PROBE_ELECTIONS);
        let timeout = timeout.min(PROBE_TICKS_MAX);
        let alive = || ChangeRefused::OwnerAlive { name: name.to_owned(), id: member };
        if member == self.config.id {
            return Err(alive());
        }
        let Role::Leader(leader) = &mut self.role else { return Err(ChangeRefused::NotReady) };
        let next_round = leader.reads.round + 1;
        let Some(peer) = leader.peers.get_mut(&member) else { return Ok(()) };
        // Start a new probe if the last one was answered long ago: the member may have stopped.
        let is_open = |probe: &LivenessProbe| probe.age_ticks < timeout || peer.round < probe.round;
        let Some(LivenessProbe { round, age_ticks }) = peer.probe.filter(is_open) else {
            peer.probe = Some(LivenessProbe { round: next_round, age_ticks: 0 });
            self.send_heartbeats();
            return Err(ChangeRefused::ProbingMember(member));
        };
        let has_responded = peer.round >= round;
        if !has_responded && age_ticks < timeout {
            return Err(ChangeRefused::ProbingMember(member));
        }
        // Require silence too, since a running member may miss heartbeats but still send. Half the
        // timeout is enough: its last messages may have arrived after the probe started.
        if !has_responded && peer.silent_ticks >= timeout / 2 {
            return Ok(());
        }
        peer.probe = None;
        Err(alive())
    }

    /// Whether the latest membership is uncommitted or joint.
    fn is_changing(&self) -> bool {
        let latest = self.log.latest_membership();
        latest.index > self.hard.commit_index || latest.membership.is_joint()
    }

    /// A learner is caught up when it has persisted every entry that existed at the start of the
    /// current check-quorum window. It then lags by at most one election timeout (thesis 4.2.1), so
    /// promoting it does not stall the cluster. On slow disks, it is enough to have all committed
    /// entries, or to lag by no more than two fsyncs.
    fn check_caught_up(&self, id: NodeId) -> Result<(), ChangeRefused> {
        let Role::Leader(leader) = &self.role else { return Err(ChangeRefused::NotReady) };
        let peer = leader.peers.get(&id).ok_or(ChangeRefused::Unknown(id))?;
        if self.restrictions.contains_key(&id) {
            return Err(ChangeRefused::Restricted(id));
        }
        let is_active = peer.silent_ticks < self.config.election_ticks;
        let is_current = peer.match_index >= leader.window_index.min(self.hard.commit_index);
        let ack_ticks = self.config.election_ticks.saturating_add(peer.acks.peak_ticks);
        if is_active && (is_current || peer.pace.kept_up_within(ack_ticks)) {
            return Ok(());
        }
        let last_index = self.log.last_index();
        Err(ChangeRefused::Behind { id, match_index: peer.match_index, last_index })
    }

    pub(super) fn append_membership(&mut self, membership: Membership) {
        if let Role::Leader(leader) = &mut self.role {
            // The check was for a successor of the previous membership.
            leader.quorum_check = None;
        }
        self.append_membership_entry(membership);
        self.update_peers();
        self.replicate_to_all();
    }

    /// Appends a membership entry without replicating it.
    pub(super) fn append_membership_entry(&mut self, membership: Membership) -> Index {
        assert!(membership.is_sane(), "{membership:?}");
        let term = self.hard.term;
        let body = membership.encode();
        let bytes = u32::try_from(body.len()).expect("an encoded membership is smaller than 4 GiB");
        let meta = EntryMeta { term, bytes, payload: Payload::Membership(membership) };
        let index = self.log.append(meta);
        let id = self.durability.on_append(index);
        self.effects.writes.push((id, Write::Membership { index, term, body }));
        index
    }

    /// Makes the leader's set of peers match the latest membership.
    fn update_peers(&mut self) {
        let members = self.peers();
        let next = self.log.last_index().next();
        let Role::Leader(leader) = &mut self.role else { return };
        leader.peers.retain(|id, _| members.contains(id));
        for id in members {
            leader.peers.entry(id).or_insert_with(|| Progress::new(next));
        }
        leader.transfer.take_if(|transfer| !leader.peers.contains_key(&transfer.to));
        // Recheck pending reads: with fewer voters their heartbeat round may already have a quorum,
        // and a sole voter receives no response that would trigger the check.
        self.maybe_finish_round();
    }

    /// Takes the next step of a membership change once the previous step is committed.
    pub(super) fn advance_change(&mut self) {
        let latest = self.log.latest_membership();
        if latest.index > self.hard.commit_index {
            return;
        }
        if latest.membership.is_joint() {
            self.append_membership(latest.membership.leave_joint(self.config.member_key));
        } else if !latest.membership.voters.contains(&self.config.id) {
            self.leave();
        }
    }

    /// Steps down as leader after removal from the voters, and transfers leadership (thesis 4.2.2).
    fn leave(&mut self) {
        // Send `TimeoutNow` before the heartbeats that announce the removal, or it is ignored.
        if let Some(transferee) = self.best_transferee() {
            self.send(transferee, Body::TimeoutNow);
        }
        self.send_heartbeats();
        self.become_follower(self.hard.term, None);
    }

    /// Promotes the first caught-up learner that does not require manual promotion.
    pub(super) fn maybe_promote(&mut self) {
        if !matches!(&self.role, Role::Leader(leader) if leader.quorum_check.is_none()) {
            return;
        }
        let learners = self.log.membership().learners.iter();
        let automatic = learners.filter(|(_, learner)| !learner.manual).map(|(&id, _)| id);
        let candidates: Vec<NodeId> =
            automatic.filter(|&id| self.check_caught_up(id).is_ok()).collect();
        for id in candidates {
            // Ignore a rejected promotion: it is transient, or `member promote` will report it.
            if self.start_change(&Change::Promote(id), BTreeMap::new(), Initiator::Leader).is_ok() {
                return;
            }
        }
    }
}

/// Election timeouts for which a member must be silent before a joining node may replace it.
const PROBE_ELECTIONS: u32 = 10;
/// Upper bound on the probe timeout, so that long election timeouts do not delay a joining node.
const PROBE_TICKS_MAX: u32 = 500;
