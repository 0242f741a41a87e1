//! Transitions between roles, and the invariants of each role.

use super::role::{Follower, Role};
use super::{Event, NodeId, Raft, Term};

impl Raft {
    /// Becomes a follower in `term`, of `leader` if it is known.
    pub(super) fn become_follower(&mut self, term: Term, leader: Option<NodeId>) {
        assert!(term >= self.hard.term, "the term decreased: {term} < {}", self.hard.term);
        self.refuse_reads();
        if term > self.hard.term {
            self.hard.term = term;
            self.hard.voted_for = None;
            self.save_hard_state();
        }
        self.reset_election_timer();
        self.change_role(Role::Follower(Follower { leader, ..Follower::default() }));
    }

    pub(super) fn change_role(&mut self, role: Role) {
        let before = self.role.kind();
        self.role = role;
        if self.role.kind() != before {
            self.effects.roles.push((self.hard.term, self.role.kind()));
        }
        self.check_invariants();
    }

    /// Asserts the invariants that hold between events.
    pub(super) fn check_invariants(&self) {
        let last = self.log.last_index();
        assert!(self.hard.commit_index <= last, "{} > {last}", self.hard.commit_index);
        assert!(self.log.base() <= self.hard.commit_index, "the base is committed");
        assert!(self.durability.index() <= last, "{} > {last}", self.durability.index());
        assert!(self.log.last_term() <= self.hard.term, "an entry is newer than the current term");
        match &self.role {
            Role::Follower(follower) => {
                assert!(follower.verified_index <= last, "{} > {last}", follower.verified_index);
                assert!(follower.leader != Some(self.config.id), "a node cannot follow itself");
            }
            Role::Candidate(candidate) => {
                let own_vote = self.hard.voted_for == Some(self.config.id);
                assert!(candidate.pre || own_vote, "a candidate votes for itself");
            }
            Role::Leader(leader) => {
                let own_term = self.log.term_at(leader.noop_index) == Some(self.hard.term)
                    || leader.noop_index < self.log.base();
                assert!(own_term, "a leader's term starts with its own entry");
                assert!(
                    !leader.peers.contains_key(&self.config.id),
                    "a leader is not its own peer"
                );
            }
        }
    }

    /// One tick: elections, heartbeats, check-quorum, timeouts.
    pub(super) fn on_tick(&mut self) {
        self.election_elapsed = self.election_elapsed.saturating_add(1);
        self.promise_ticks = self.promise_ticks.saturating_sub(1);
        self.durability.on_tick();
        match &mut self.role {
            Role::Follower(follower) => {
                follower.reads.values_mut().for_each(|age| *age += 1);
                self.refuse_old_reads();
                self.maybe_campaign();
            }
            Role::Candidate(_) => self.maybe_campaign(),
            Role::Leader(_) => self.on_leader_tick(),
        }
    }

    /// Dispatches one event; see [`Raft::step`].
    pub(super) fn dispatch(&mut self, event: Event) {
        match event {
            Event::Tick => self.on_tick(),
            Event::Receive(message) => self.receive(message),
            Event::Propose(bytes) => self.on_propose(&bytes),
            Event::Read(id) => self.on_read(id),
            Event::Persisted(id) => self.on_persisted(id),
            Event::Unreachable(peer) => self.on_unreachable(peer),
            Event::Compact(index) => self.on_compact(index),
            Event::SnapshotSent { to, index } => self.on_snapshot_sent(to, index),
            Event::SnapshotReceived { from, data, term, index, index_term, membership } => {
                self.on_snapshot_received(from, data, term, index, index_term, membership);
            }
            Event::BroadcastCommit => self.send_heartbeats(),
            Event::Transfer(to) => self.on_transfer(to),
            Event::MembershipReported(members) => self.on_membership_reported(members),
            Event::ChangeMembers { change, contacts } => self.on_change_members(&change, contacts),
        }
    }
}
