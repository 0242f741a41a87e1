//! Replaces a failed leader without the random wait of an ordinary election.
//!
//! A follower forgets its leader after one election timeout of silence, or sooner if it gets an
//! [`ExitHint`] and the leader does not respond to probes. It then grants pre-votes, and the voters
//! campaign one after another in the order of their IDs. If that elects no leader, the randomized
//! election timeout applies.
//!
//! # Invariants
//!
//! - A suspicion changes only when an election starts, so safety never depends on it.
//! - Hints are not passed on. A voter without its own hint rejects pre-votes as usual.
//! - A leader that responds to the probes is not deposed, even if every voter has a hint.
//! - A lease promise is always waited out.
//! - A suspicion expires, and never interrupts an election that is still waiting for disks.

use super::role::Role;
use super::{Body, ExitHint, Message, NodeId, Raft, ReadId, TICK_MS, Term};

/// The ID of a `ReadIndex` request that only tests whether the leader responds. No read has this
/// ID.
pub(super) const PROBE_ID: ReadId = ReadId(u64::MAX);

/// A follower's suspicion that its leader has failed.
#[derive(Clone, Debug)]
pub(super) struct Suspicion {
    leader: NodeId,
    /// The term in which this node may campaign early. A later term has its own election.
    term: Term,
    /// Whether the cause is an [`ExitHint`] rather than the leader's silence.
    is_hinted: bool,
    /// The network's share of each wait.
    network_ticks: u32,
    age_ticks: u32,
    /// The age at which this node campaigns next; `None` while it still follows the leader.
    campaign_at: Option<u32>,
    /// Whether a candidate has been given the time for a second attempt.
    has_allowed_retry: bool,
    /// The first pre-vote request that arrived while this node still followed the leader.
    deferred: Option<Message>,
}

impl Suspicion {
    fn probe_ticks(&self) -> u32 {
        PROBE_TICKS + self.network_ticks
    }
}

impl Raft {
    pub(super) fn on_exit_hint(&mut self, hint: ExitHint) {
        let is_followed = self.leader() == Some(hint.peer) && hint.peer != self.config.id;
        if !is_followed || self.suspicion.is_some() {
            return;
        }
        let network_ticks = hint.round_trip_ms.saturating_mul(2) / TICK_MS;
        self.suspect(hint.peer, true, network_ticks.min(self.config.election_ticks.into()) as u32);
        self.send(hint.peer, Body::ReadIndex { id: PROBE_ID });
    }

    /// Suspects a silent leader one heartbeat interval before the election timeout, because another
    /// voter's timeout may expire that much earlier.
    fn suspect_silent_leader(&mut self) {
        let heartbeat_ticks = self.config.heartbeat_ticks;
        if let (None, Some(leader)) = (&self.suspicion, self.leader())
            && self.election_elapsed >= self.config.election_ticks - heartbeat_ticks
        {
            // The heartbeat interval should be at least a round trip, so this is a one-way delay.
            self.suspect(leader, false, heartbeat_ticks / 2);
        }
    }

    fn suspect(&mut self, leader: NodeId, is_hinted: bool, network_ticks: u32) {
        self.suspicion = Some(Suspicion {
            leader,
            term: self.hard.term,
            is_hinted,
            network_ticks,
            age_ticks: 0,
            campaign_at: None,
            has_allowed_retry: false,
            deferred: None,
        });
    }

    /// How many ticks beyond [`Raft::ticks_until_due`] a delayed caller may still deliver, before
    /// its other events. The limit leaves it many chances to read a heartbeat within one election
    /// timeout. The wait for a probe is too short for any.
    pub fn late_ticks_max(&self) -> u32 {
        match self.suspicion {
            Some(Suspicion { is_hinted: true, .. }) => 0,
            _ => (self.config.election_ticks / WAKEUPS_PER_TIMEOUT).saturating_sub(1),
        }
    }

    /// Drops the suspicion, unless the leader may have sent its message just before it exited.
    pub(super) fn on_leader_message(&mut self) {
        self.suspicion.take_if(|it| {
            !it.is_hinted || it.term != self.hard.term || it.age_ticks >= it.probe_ticks()
        });
    }

    /// Responds without a heartbeat round. A restarted process is not the leader, and stays silent.
    pub(super) fn on_probe(&mut self, from: NodeId) {
        if matches!(self.role, Role::Leader(_)) {
            self.send(from, Body::ReadIndexReply { id: PROBE_ID, index: self.hard.commit_index });
        }
    }

    pub(super) fn on_probe_response(&mut self, from: NodeId) {
        self.suspicion.take_if(|it| it.leader == from);
    }

    /// Advances the suspicion by one tick. Returns whether this node should campaign now.
    pub(super) fn advance_suspicion(&mut self) -> bool {
        // Voters without a hint grant pre-votes after one election timeout.
        self.suspicion.take_if(|it| it.age_ticks >= 2 * self.config.election_ticks);
        self.suspect_silent_leader();
        let Some(suspicion) = &mut self.suspicion else { return false };
        suspicion.age_ticks += 1;
        let suspicion = suspicion.clone();
        if suspicion.term != self.hard.term {
            if self.is_vote_split(suspicion.leader) {
                self.schedule_campaign(self.rank(suspicion.leader));
            }
            return false;
        }
        let Some(campaign_at) = suspicion.campaign_at else {
            self.check_leader(&suspicion);
            return false;
        };
        let is_due = suspicion.age_ticks >= campaign_at;
        if is_due {
            self.schedule_campaign(self.log.membership().voters.len());
        }
        is_due
    }

    /// Repeats the probe, which may be lost, or forgets a leader that has not responded in time.
    fn check_leader(&mut self, suspicion: &Suspicion) {
        let silent_ticks = suspicion.age_ticks.min(self.election_elapsed);
        let has_failed = suspicion.is_hinted || !self.has_recent_leader();
        if suspicion.is_hinted && silent_ticks < suspicion.probe_ticks() {
            self.send(suspicion.leader, Body::ReadIndex { id: PROBE_ID });
        } else if has_failed && !self.has_promised() {
            self.become_follower(self.hard.term, None);
            self.schedule_campaign(self.rank(suspicion.leader));
            if let Some(request) = &suspicion.deferred {
                self.receive(request.clone());
            }
        }
    }

    /// Holds back a pre-vote request until this node forgets the leader, because a rejection
    /// would cost the candidate its turn. Returns false if the request must be handled now.
    pub(super) fn defer_pre_vote(&mut self, request: &Message) -> bool {
        match &mut self.suspicion {
            Some(Suspicion { term, campaign_at: None, deferred: deferred @ None, .. })
                if *term == self.hard.term =>
            {
                *deferred = Some(request.clone());
                true
            }
            Some(_) | None => false,
        }
    }

    /// Abandons or postpones this node's early campaign, because it has granted a pre-vote. Two
    /// nodes that both won a pre-vote would split the vote. If their requests cross, only the node
    /// that `has_priority` continues.
    pub(super) fn yield_to_candidate(&mut self, has_priority: bool) {
        if let Some(Suspicion {
            leader,
            term,
            is_hinted,
            campaign_at: Some(_),
            has_allowed_retry: false,
            ..
        }) = self.suspicion
            && term == self.hard.term
            && !(has_priority && matches!(self.role, Role::Candidate(_)))
        {
            self.become_follower(term, None);
            // Only a hint carries a measured round trip. Otherwise, allow the candidate to retry.
            let turns = if is_hinted { 1 } else { self.log.membership().voters.len() + 1 };
            self.schedule_campaign(self.rank(leader) + turns);
            // A candidate that cannot win must not postpone this campaign again and again.
            self.suspicion.iter_mut().for_each(|it| it.has_allowed_retry = !is_hinted);
        }
    }

    /// Schedules a campaign in the current term, after this many other voters have had their turn.
    fn schedule_campaign(&mut self, voters_ahead: usize) {
        let Some(suspicion) = &mut self.suspicion else { return };
        let wait = 1 + voters_ahead as u32 * (STAGGER_TICKS + suspicion.network_ticks);
        suspicion.campaign_at = Some(suspicion.age_ticks + wait);
        suspicion.term = self.hard.term;
    }

    /// The number of voters that campaign before this node.
    fn rank(&self, suspect: NodeId) -> usize {
        self.log.membership().voters.range(..self.config.id).filter(|&&id| id != suspect).count()
    }

    /// Whether this node is still a candidate although every voter but `suspect` has responded.
    fn is_vote_split(&self, suspect: NodeId) -> bool {
        let Role::Candidate(candidate) = &self.role else { return false };
        let has_voted = |id| candidate.granted.contains_key(id) || candidate.refused.contains(id);
        let mut voters = self.log.membership().voters.iter();
        !candidate.pre && voters.all(|id| *id == suspect || has_voted(id))
    }
}

/// An election timeout lasts at least this many wake-ups of a node that is starved of CPU.
const WAKEUPS_PER_TIMEOUT: u32 = 16;
/// The time that a leader has to respond to a probe, excluding the network.
const PROBE_TICKS: u32 = 4;
/// The time between the campaigns of two voters, excluding the network.
const STAGGER_TICKS: u32 = 2;
