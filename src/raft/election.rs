//! Leader election: pre-vote (thesis 9.6), votes (Raft 5.2, 5.4.1) and leadership transfer (thesis
//! 3.10).

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use super::ack_timer::AckTimer;
use super::effects::Write;
use super::latency::ElectionBackoff;
use super::progress::Progress;
use super::role::{Candidate, Leader, LeaderLease, ReadIndexState, Role, Transfer};
use super::{Body, DataId, EntryMeta, Index, MemberKey, Message, NodeId, Payload, Raft, Term};

/// The way in which a node campaigns.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CampaignType {
    /// Asks whether the node could win an election, without changing any term (thesis 9.6).
    PreVote,
    /// An election in the next term, after a successful pre-vote.
    Election,
    /// An election that the leader requested, in which voters disregard a recent leader and their
    /// lease promises (thesis 3.10, 4.2.3).
    Transfer,
}

impl Raft {
    /// Whether a leader was heard from too recently for an election to start (thesis 4.2.3, 6.2).
    pub(super) fn has_recent_leader(&self) -> bool {
        match &self.role {
            Role::Follower(follower) => {
                follower.leader.is_some() && self.election_elapsed < self.config.election_ticks
            }
            Role::Candidate(_) => false,
            // A leader ignores vote requests until its own check-quorum fails.
            Role::Leader(_) => true,
        }
    }

    /// Picks a new randomized election timeout, which makes split votes rare (Raft 5.2).
    pub(super) fn reset_election_timer(&mut self) {
        self.election_elapsed = 0;
        let spread = u64::from(self.config.election_ticks);
        let extra = self.random() % spread.max(1);
        self.election_timeout = self.config.election_ticks + extra as u32;
    }

    pub(super) fn maybe_campaign(&mut self) {
        let is_early = self.advance_suspicion();
        // A voter that is being removed may still campaign until its removal is committed, because
        // it may have the most up-to-date log (thesis 4.2.2).
        let committed = &self.log.membership_at(self.hard.commit_index).membership;
        let own = self.config.id;
        let may_campaign = self.log.membership().is_voter(own) || committed.is_voter(own);
        if self.is_only_candidate() {
            self.election_timeout = self.election_timeout.min(self.config.heartbeat_ticks);
        }
        let is_due = is_early || self.election_elapsed >= self.election_timeout;
        if !is_due || self.has_promised() {
            return;
        }
        if !may_campaign || self.is_superseded() {
            // Forget the silent leader, so that this node asks its peers for the current
            // membership.
            self.become_follower(self.hard.term, None);
            return;
        }
        if self.durability.is_hung(self.config.election_ticks) {
            // With a hung disk this node could not persist its own vote.
            self.reset_election_timer();
            return;
        }
        if self.durability.is_hard_state_durable() && (is_early || !self.backoff.is_waiting()) {
            self.campaign(CampaignType::PreVote);
        }
    }

    /// Whether this node has taken over etcd's data for members whose logs are still empty. They
    /// cannot campaign, so the first election need not wait for a timeout.
    fn is_only_candidate(&self) -> bool {
        let membership = self.log.membership();
        membership.voters.len() > 1
            && membership.data.keys().eq([&self.config.id])
            && self.hard.voted_for.is_none()
    }

    /// Becomes a candidate, and requests the votes of its peers.
    fn campaign(&mut self, campaign_type: CampaignType) {
        let pre = campaign_type == CampaignType::PreVote;
        let transfer = campaign_type == CampaignType::Transfer;

        self.refuse_reads();
        self.reset_election_timer();

        let own = self.config.id;
        if !pre {
            self.hard.term = self.hard.term.next();
            self.hard.voted_for = Some(own);
            self.save_hard_state();
        }
        let term = if pre { self.hard.term.next() } else { self.hard.term };

        let votes = match &mut self.role {
            Role::Candidate(last) if pre && last.pre => std::mem::take(&mut last.votes),
            Role::Candidate(last) if pre => std::mem::take(&mut last.granted),
            Role::Follower(_) | Role::Candidate(_) | Role::Leader(_) => BTreeMap::new(),
        };
        self.change_role(Role::Candidate(Candidate {
            pre,
            granted: BTreeMap::new(),
            refused: BTreeSet::new(),
            votes,
        }));

        let body = Body::RequestVote {
            pre,
            last_log_index: self.log.last_index(),
            last_log_term: self.log.last_term(),
            transfer,
        };
        for peer in self.peers() {
            self.send_with_term(peer, term, body.clone());
        }
        self.count_own_vote();
    }

    /// A candidate's own vote counts once it is durable, like any other.
    pub(super) fn count_own_vote(&mut self) {
        let durable = self.durability.is_hard_state_durable();
        if let Role::Candidate(candidate) = &self.role
            && (candidate.pre || durable)
        {
            self.on_vote(self.config.id, self.config.data, true);
        }
    }

    /// Grants or rejects a vote. A higher term in the request has already been adopted, except for
    /// a pre-vote.
    pub(super) fn on_request_vote(&mut self, message: &Message) {
        let Body::RequestVote { pre, last_log_index, last_log_term, .. } = message.body else {
            unreachable!("on_request_vote is called only for RequestVote messages");
        };

        // A leader must have every committed entry. A quorum has each of them, so it suffices that
        // no voter elects a candidate whose log is behind its own (Raft 5.4.1).
        let up_to_date = self.log.is_up_to_date(last_log_index, last_log_term);
        if pre {
            self.on_request_pre_vote(message, (last_log_index, last_log_term), up_to_date);
            return;
        }

        // One vote per term allows at most one leader per term (Raft 5.2). The same candidate may
        // ask again, unless it has no recorded data directory: it may have lost its data in
        // between, which cannot be detected yet.
        let may_repeat = !self.log.membership().is_unstarted(message.from);
        let free = self.hard.voted_for.is_none_or(|voted| may_repeat && voted == message.from);
        let granted = message.term == self.hard.term && free && up_to_date;

        // The response is held back until the vote is durable, so that a restart cannot lead to a
        // second vote. Restarting the timer gives the candidate time to win.
        if granted && self.hard.voted_for.is_none() {
            self.hard.voted_for = Some(message.from);
            self.save_hard_state();
            self.reset_election_timer();
        }
        self.send(message.from, Body::VoteReply { pre, granted });
    }

    /// Responds whether this node would vote for the sender, whose log ends at `last`. The term and
    /// the vote stay unchanged, so a node that cannot win does not disrupt a leader (thesis 9.6).
    fn on_request_pre_vote(&mut self, message: &Message, last: (Index, Term), up_to_date: bool) {
        if !self.durability.is_hard_state_durable() {
            // The response would leave together with this node's vote, and depose the winner.
            return;
        }
        let is_deferred = self.defer_pre_vote(message);
        if is_deferred {
            return;
        }

        // A leader that still sends heartbeats, or may still hold a lease, must not be replaced.
        let is_free = !self.has_recent_leader() && !self.has_promised();
        let granted = message.term > self.hard.term && up_to_date && is_free;

        // A rejection carries this node's term, so that a candidate with a stale term catches up.
        let term = if granted { message.term } else { self.hard.term };
        self.send_with_term(message.from, term, Body::VoteReply { pre: true, granted });

        // Two nodes that grant each other's pre-votes would split the vote. With equal logs, their
        // IDs decide which of them yields.
        if granted {
            let is_tie = last == (self.log.last_index(), self.log.last_term());
            self.yield_to_candidate(is_tie && self.config.id < message.from);
        }
    }

    /// Whether to ignore a vote request without adopting its term, because this node recently heard
    /// from a leader or has promised not to vote (a promise that outlasts term changes).
    pub(super) fn ignores_vote_request(&self, message: &Message) -> bool {
        let is_later = message.term > self.hard.term;
        matches!(message.body, Body::RequestVote { pre: false, transfer: false, .. })
            && (is_later && self.has_recent_leader()
                || message.term >= self.hard.term && self.has_promised())
    }

    pub(super) fn on_vote_reply(&mut self, message: &Message, pre: bool, granted: bool) {
        let Role::Candidate(candidate) = &self.role else { return };
        let vote_term = if candidate.pre { self.hard.term.next() } else { self.hard.term };
        let is_response = candidate.pre == pre && (message.term == vote_term || !granted);
        if is_response {
            self.on_vote(message.from, message.data, granted);
        } else if !pre && granted {
            self.on_late_vote(message.from, message.data);
        }
    }

    /// Counts a vote that arrives after the election has timed out. It is still valid, because a
    /// pre-vote changes neither the term nor the log.
    fn on_late_vote(&mut self, from: NodeId, data: DataId) {
        let required = self.required_voters();
        let Role::Candidate(candidate) = &mut self.role else { return };
        if !candidate.votes.contains_key(&self.config.id) {
            return;
        }
        candidate.votes.insert(from, data);
        let votes = candidate.votes.keys().copied().collect();
        if self.log.membership().has_quorum(&votes) && required.is_subset(&votes) {
            candidate.granted = std::mem::take(&mut candidate.votes);
            self.become_leader();
        }
    }

    /// The voters whose votes a candidate needs in addition to a quorum. The first election is
    /// unanimous, because an initial member could lose its data and bootstrap again with the
    /// members that have not started. A cluster with etcd's flags accepts that risk, as etcd does.
    fn required_voters(&self) -> BTreeSet<NodeId> {
        let membership = self.log.membership();
        let needs_all = membership.is_bootstrapping() && self.config.member_key == MemberKey::Name;
        if needs_all { membership.voters.clone() } else { BTreeSet::new() }
    }

    fn on_vote(&mut self, from: NodeId, data: DataId, granted: bool) {
        let required = self.required_voters();
        let Role::Candidate(candidate) = &mut self.role else { return };
        let pre = candidate.pre;
        if granted {
            candidate.granted.insert(from, data);
        } else {
            candidate.refused.insert(from);
        }
        let membership = self.log.membership();
        let votes = candidate.granted.keys().copied().collect();
        if membership.has_quorum(&votes) && required.is_subset(&votes) {
            if pre { self.campaign(CampaignType::Election) } else { self.become_leader() }
        } else if membership.is_lost(&candidate.refused)
            || !required.is_disjoint(&candidate.refused)
        {
            self.become_follower(self.hard.term, None);
        }
    }

    fn become_leader(&mut self) {
        let next = self.log.last_index().next();
        let peers: BTreeMap<NodeId, Progress> =
            self.peers().into_iter().map(|peer| (peer, Progress::new(next))).collect();
        let noop_index = self.append_first_entry();
        self.change_role(Role::Leader(Leader {
            peers,
            reads: ReadIndexState::default(),
            noop_index,
            heartbeat_elapsed: 0,
            commits: super::WriteStreak::default(),
            window_round: 0,
            window_index: noop_index,
            transfer: None,
            quorum_check: None,
            lease: LeaderLease::default(),
            syncs: AckTimer::default(),
            is_disk_blocking: false,
            uncommitted_bytes: 0,
            uncommitted: VecDeque::new(),
        }));
        self.election_elapsed = 0;
        self.backoff = ElectionBackoff::default();
        self.suspicion = None;
        self.send_heartbeats();
        self.replicate_to_all();
    }

    /// Appends the first entry of a term, normally a no-op (thesis 6.4). During bootstrap it is a
    /// membership entry that records the data directory ID that each member sent with its vote.
    /// If the election must be unanimous, a node that lacks this entry cannot become leader and
    /// overwrite it: the members that have the entry would deny their votes.
    fn append_first_entry(&mut self) -> Index {
        let membership = self.log.membership();
        if let Role::Candidate(candidate) = &self.role
            && membership.is_bootstrapping()
        {
            let membership = membership.with_bindings(candidate.granted.clone());
            return self.append_membership_entry(membership);
        }
        self.append_noop()
    }

    /// Appends a no-op entry without replicating it.
    pub(super) fn append_noop(&mut self) -> Index {
        let term = self.hard.term;
        let index = self.log.append(EntryMeta { term, bytes: 0, payload: Payload::Noop });
        let id = self.durability.on_append(index);
        self.effects.writes.push((id, Write::Noop { index, term }));
        index
    }

    /// Transfers leadership to `to`, or to the most up-to-date live voter (thesis 3.10).
    pub(super) fn on_transfer(&mut self, to: Option<NodeId>) {
        let transferee = to.or_else(|| self.best_transferee());
        let voters = &self.log.membership().voters;
        let transferee = transferee.filter(|id| *id != self.config.id && voters.contains(id));
        let Role::Leader(leader) = &mut self.role else { return };
        if let (None, Some(to)) = (&leader.transfer, transferee) {
            leader.transfer = Some(Transfer { to, elapsed: 0 });
            leader.lease.void();
            self.maybe_finish_transfer();
        }
    }

    /// Sets the round-trip times to the peers. They only affect the choice of a transferee.
    pub fn set_round_trips(&mut self, round_trips: BTreeMap<NodeId, Duration>) {
        self.round_trips = round_trips;
    }

    /// The recently active voter with the highest match index, preferably an unrestricted one. The
    /// nearest one wins a tie.
    pub(super) fn best_transferee(&self) -> Option<NodeId> {
        let timeout = self.config.election_ticks;
        let Role::Leader(leader) = &self.role else { return None };
        let voters = &self.log.membership().voters;
        let alive = leader.peers.iter().filter(|(_, peer)| peer.silent_ticks < timeout);
        let candidates = alive.filter(|(id, _)| voters.contains(id));
        let best = candidates.max_by_key(|(id, peer)| {
            let nearness = self.round_trips.get(id).map(Reverse);
            (!self.restrictions.contains_key(id), peer.match_index, nearness)
        });
        best.map(|(&id, _)| id)
    }

    /// Sends `TimeoutNow` to the transferee once it has all entries.
    pub(super) fn maybe_finish_transfer(&mut self) {
        let Role::Leader(leader) = &self.role else { return };
        let Some(Transfer { to, .. }) = leader.transfer else { return };
        let caught_up =
            leader.peers.get(&to).is_some_and(|peer| peer.match_index == self.log.last_index());
        if caught_up {
            self.send(to, Body::TimeoutNow);
        }
    }

    pub(super) fn on_timeout_now(&mut self, term: Term) {
        let is_voter = self.log.membership().is_voter(self.config.id) && !self.is_superseded();
        if matches!(self.role, Role::Follower(_)) && term == self.hard.term && is_voter {
            self.campaign(CampaignType::Transfer);
        }
    }
}
