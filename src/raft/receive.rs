//! Checks on incoming messages: sender authorization, sanity limits and the term rules.

use super::failover::PROBE_ID;
use super::latency::ElectionBackoff;
use super::role::{Follower, Role};
use super::{Body, DataId, INDEX_MAX, Message, NOTICE_ROUND, NodeId, PeerMessage, Raft, Term};

impl Raft {
    /// Applies the term rules (Raft 5.1), then dispatches the message.
    pub(super) fn receive(&mut self, message: Message) {
        if !self.is_sane(&message) || self.ignores_vote_request(&message) {
            return;
        }
        if message.term < self.hard.term {
            self.on_old_term(&message);
            return;
        }
        let is_pre_vote = matches!(
            message.body,
            Body::RequestVote { pre: true, .. } | Body::VoteReply { pre: true, granted: true }
        );
        if message.term > self.hard.term && !is_pre_vote {
            self.become_follower(message.term, None);
        }
        if let Role::Leader(leader) = &mut self.role
            && let Some(peer) = leader.peers.get_mut(&message.from)
        {
            if peer.is_lost() && !matches!(message.body, Body::Verified { .. }) {
                return;
            }
            peer.on_heard(self.config.election_ticks);
        }
        let (from, data) = (message.from, message.data);
        let was_unbound = self.log.membership().is_unstarted(self.config.id);
        self.dispatch_message(message);
        if was_unbound && !self.log.membership().is_unstarted(self.config.id) {
            // The leader has ignored this member's reads until it was bound.
            self.resend_reads(from);
        }
        // A member can become the leader before its predecessor has bound it.
        self.maybe_bind(self.config.id, self.data());
        self.maybe_bind(from, data);
    }

    fn dispatch_message(&mut self, message: Message) {
        let from = message.from;
        let term = message.term;

        match message.body {
            Body::RequestVote { .. } => self.on_request_vote(&message),
            Body::VoteReply { pre, granted } => self.on_vote_reply(&message, pre, granted),

            Body::AppendEntries { .. } => {
                if self.follow(term, from) {
                    self.on_append_entries(message);
                }
            }
            Body::Heartbeat { commit_index, round: NOTICE_ROUND } => {
                if self.follow(term, from) {
                    self.on_commit_notice(commit_index);
                }
            }
            Body::Heartbeat { commit_index, round } => {
                if self.follow(term, from) {
                    self.on_heartbeat(from, commit_index, round);
                }
            }

            Body::Appended { match_index } => self.on_appended(from, match_index),
            Body::AppendRejected { prev_log_index, hint_index, hint_term } => {
                self.on_append_rejected(from, prev_log_index, (hint_index, hint_term));
            }
            Body::HeartbeatReply { round } => self.on_heartbeat_reply(from, round, 0),
            Body::Promised { round, promise_ms } => {
                self.on_heartbeat_reply(from, round, promise_ms);
            }

            Body::TimeoutNow => self.on_timeout_now(term),

            Body::ReadIndex { id: PROBE_ID } => self.on_probe(from),
            Body::ReadIndexReply { id: PROBE_ID, .. } => self.on_probe_response(from),
            Body::ReadIndex { id } => self.on_read_index(from, id),
            Body::ReadIndexReply { id, index } => self.on_read_index_reply(from, id, index),

            Body::Verify { index, term: entry_term } => {
                if self.follow(term, from) {
                    self.on_verify(from, index, entry_term);
                }
            }
            Body::Missing { index } => self.on_missing(from, index),
            Body::Rejoin { index, term: entry_term } => {
                if self.follow(term, from) {
                    self.on_rejoin(from, index, entry_term);
                }
            }
            Body::Verified { index } => self.on_verified_entry(from, index),

            Body::CommitNotices { wanted } => self.on_notices_requested(from, wanted),
        }
    }

    /// Replies to a stale message with the current term, so that its sender steps down.
    fn on_old_term(&mut self, message: &Message) {
        match message.body {
            Body::RequestVote { pre, .. } => {
                self.send(message.from, Body::VoteReply { pre, granted: false });
            }
            Body::AppendEntries { .. } | Body::Heartbeat { .. } => {
                self.send(message.from, Body::HeartbeatReply { round: 0 });
            }
            Body::VoteReply { .. }
            | Body::Appended { .. }
            | Body::AppendRejected { .. }
            | Body::HeartbeatReply { .. }
            | Body::Promised { .. }
            | Body::TimeoutNow
            | Body::ReadIndex { .. }
            | Body::ReadIndexReply { .. }
            | Body::Verify { .. }
            | Body::Missing { .. }
            | Body::Verified { .. }
            | Body::CommitNotices { .. }
            | Body::Rejoin { .. } => {}
        }
    }

    /// Follows `leader` in `term`. Returns false if that term already has a different leader, which
    /// only a faulty or malicious peer can cause.
    pub(super) fn follow(&mut self, term: Term, leader: NodeId) -> bool {
        match &mut self.role {
            Role::Follower(Follower { leader: known @ None, .. }) if term == self.hard.term => {
                *known = Some(leader);
            }
            Role::Follower(follower) if term == self.hard.term => {
                if follower.leader != Some(leader) {
                    return false;
                }
            }
            Role::Leader(_) if term == self.hard.term => return false,
            Role::Follower(_) | Role::Candidate(_) | Role::Leader(_) => {
                self.become_follower(term, Some(leader));
            }
        }
        self.election_elapsed = 0;
        self.backoff = ElectionBackoff::default();
        self.on_leader_message();
        true
    }

    /// Whether a correct node could have sent the message. Rejects out-of-range numbers.
    fn is_sane(&self, message: &Message) -> bool {
        let addressed = message.to == self.config.id;
        let body_fits = match &message.body {
            Body::AppendEntries { prev_log_index, prev_log_term, entries, .. } => {
                let mut term = *prev_log_term;
                let rises = entries.iter().all(|meta| {
                    let rises = meta.term >= term;
                    term = meta.term;
                    rises
                });
                rises && term <= message.term && prev_log_index.0 < INDEX_MAX
            }
            Body::AppendRejected { hint_index, .. } => hint_index.0 < INDEX_MAX,
            Body::RequestVote { .. }
            | Body::VoteReply { .. }
            | Body::Appended { .. }
            | Body::Heartbeat { .. }
            | Body::HeartbeatReply { .. }
            | Body::Promised { .. }
            | Body::TimeoutNow
            | Body::ReadIndex { .. }
            | Body::ReadIndexReply { .. }
            | Body::Verify { .. }
            | Body::Missing { .. }
            | Body::Verified { .. }
            | Body::CommitNotices { .. }
            | Body::Rejoin { .. } => true,
        };
        let kind = message.body.kind();
        self.is_allowed(kind, message.from, message.data, message.term) && addressed && body_fits
    }

    /// Whether the sender is another member that may send this kind of message in a plausible term.
    pub(super) fn is_allowed(
        &self,
        kind: PeerMessage,
        from: NodeId,
        data: DataId,
        term: Term,
    ) -> bool {
        let is_leader = term == self.hard.term && self.leader() == Some(from);
        let state = self.roster().peer_state(from, data);
        let jump_max = if self.log.last_index().0 == 0 { FIRST_TERM_MAX } else { TERM_JUMP_MAX };
        let is_credible = term.0 <= self.hard.term.0.saturating_add(jump_max);
        from != self.config.id && kind.is_allowed(state, is_leader) && is_credible
    }
}

impl Body {
    /// The message's row in the permission table.
    fn kind(&self) -> PeerMessage {
        match self {
            Body::RequestVote { .. } => PeerMessage::RequestVote,
            Body::VoteReply { .. } => PeerMessage::VoteReply,
            Body::AppendEntries { .. }
            | Body::Heartbeat { .. }
            | Body::Verify { .. }
            | Body::Rejoin { .. } => PeerMessage::AppendEntries,
            Body::Appended { .. }
            | Body::AppendRejected { .. }
            | Body::HeartbeatReply { .. }
            | Body::Missing { .. }
            | Body::Verified { .. }
            | Body::CommitNotices { .. }
            | Body::Promised { .. } => PeerMessage::Appended,
            Body::TimeoutNow => PeerMessage::TimeoutNow,
            Body::ReadIndex { .. } => PeerMessage::ReadIndex,
            Body::ReadIndexReply { .. } => PeerMessage::ReadIndexReply,
        }
    }
}

/// How far a peer's term may be ahead of the local term. Without this limit, one faulty message
/// could exhaust all terms.
const TERM_JUMP_MAX: u64 = 1 << 20;
/// The same limit for a node with an empty log, whose cluster may have continued etcd's terms.
const FIRST_TERM_MAX: u64 = 1 << 32;
