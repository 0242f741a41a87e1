//! Log replication: AppendEntries and heartbeats (Raft 5.3), and the commit rule (Raft 5.4.2).

use std::collections::BTreeSet;

use super::effects::{Refused, Write};
use super::progress::State;
use super::role::{Leader, Role};
use super::{Body, EntryMeta, Index, Message, NodeId, Payload, Raft, Term, WriteId};

/// Leader side.
impl Raft {
    pub(super) fn on_propose(&mut self, bytes: &[u32]) {
        let term = self.hard.term;
        let limit = self.config.uncommitted_bytes_max;
        let result = match &mut self.role {
            Role::Leader(Leader { transfer: Some(transfer), .. }) => {
                Err(Refused::NotLeader(Some(transfer.to)))
            }
            Role::Leader(leader) if leader.uncommitted_bytes >= limit => Err(Refused::Busy),
            Role::Leader(leader) => {
                let first = self.log.last_index().next();
                for &bytes in bytes {
                    self.log.append(EntryMeta { term, bytes, payload: Payload::Command });
                }
                let last = self.log.last_index();
                let total = bytes.iter().map(|&bytes| u64::from(bytes)).sum();
                leader.uncommitted_bytes += total;
                leader.uncommitted.push_back((last, total));
                let id = self.durability.on_append(last);
                self.effects.writes.push((id, Write::Proposed { first, term }));
                Ok(first)
            }
            Role::Follower(follower) => Err(Refused::NotLeader(follower.leader)),
            Role::Candidate(_) => Err(Refused::NotLeader(None)),
        };
        let accepted = result.is_ok();
        self.effects.proposal = Some(result);
        if accepted {
            self.replicate_to_all();
        }
    }

    pub(super) fn replicate_to_all(&mut self) {
        for peer in self.peers() {
            self.replicate_to(peer);
        }
    }

    /// Sends the entries that the follower lacks, as far as its window allows.
    pub(super) fn replicate_to(&mut self, to: NodeId) {
        if self.is_paused(to) {
            return;
        }
        loop {
            let Role::Leader(leader) = &mut self.role else { return };
            let Some(peer) = leader.peers.get_mut(&to) else { return };
            let has_work = matches!(peer.state, State::Probe { .. })
                || peer.next_index <= self.log.last_index();
            if !has_work || !peer.may_send(self.config.window_bytes_max) {
                return;
            }
            let prev_log_index = peer.next_index.previous();
            let Some(prev_log_term) = self.log.term_at(prev_log_index) else {
                peer.become_snapshot();
                self.effects.send_snapshots.push(to);
                return;
            };
            let (entries, bytes) = self.log.metas_after(
                prev_log_index,
                self.config.append_bytes_max,
                self.config.append_entries_max,
            );
            let last_sent = prev_log_index.plus(entries.len() as u64);
            peer.on_sent(last_sent, bytes);
            let commit_index = self.hard.commit_index;
            peer.sent_commit = commit_index.min(last_sent);
            let body = Body::AppendEntries { prev_log_index, prev_log_term, commit_index, entries };
            self.send(to, body);
        }
    }

    pub(super) fn on_appended(&mut self, from: NodeId, match_index: Index) {
        let last = self.log.last_index();
        let Role::Leader(leader) = &mut self.role else { return };
        let Some(peer) = leader.peers.get_mut(&from) else { return };
        // Untrusted input: an index beyond the leader's log can only come from a faulty peer.
        if match_index > last {
            return;
        }
        if peer.on_match(match_index) {
            peer.pace.on_ack(match_index, last);
            self.maybe_commit();
            self.maybe_finish_transfer();
        }
        self.replicate_to(from);
    }

    pub(super) fn on_append_rejected(&mut self, from: NodeId, prev: Index, hint: (Index, Term)) {
        self.maybe_verify(from, prev, hint.0);
        if self.is_paused(from) {
            return;
        }
        let Role::Leader(leader) = &mut self.role else { return };
        let Some(peer) = leader.peers.get_mut(&from) else { return };
        let is_stale = match peer.state {
            State::Probe { .. } => {
                prev != peer.next_index.previous() && Some(prev) != peer.last_in_flight()
            }
            State::Replicate => prev <= peer.match_index,
            State::Snapshot | State::Lost { .. } => true,
        };
        if is_stale {
            return;
        }
        match self.log.last_at_or_below(hint.0, hint.1) {
            Some(agreed) if hint.0 >= self.log.base() => peer.become_probe(agreed.next()),
            Some(_) | None => {
                peer.become_snapshot();
                self.effects.send_snapshots.push(from);
            }
        }
        self.replicate_to(from);
    }

    /// Commits the entries that are durable on a quorum, provided that the last of them is from the
    /// current term (Raft 5.4.2, figure 8).
    pub(super) fn maybe_commit(&mut self) {
        let Role::Leader(leader) = &mut self.role else { return };
        let own = self.config.id;
        let durable = self.durability.index();
        let quorum_index = self.log.membership().quorum_index(|voter| {
            if voter == own {
                durable
            } else {
                leader.peers.get(&voter).map(|peer| peer.match_index).unwrap_or_default()
            }
        });
        let is_own_term = self.log.term_at(quorum_index) == Some(self.hard.term);
        if quorum_index <= self.hard.commit_index || !is_own_term {
            return;
        }
        self.hard.commit_index = quorum_index;
        leader.commits.on_write();
        while leader.uncommitted.front().is_some_and(|&(last, _)| last <= quorum_index) {
            let (_, bytes) = leader.uncommitted.pop_front().expect("uncommitted is not empty");
            leader.uncommitted_bytes -= bytes;
        }
        self.maybe_start_round();
        self.advance_change();
    }

    pub(super) fn send_heartbeats(&mut self) {
        let Role::Leader(leader) = &mut self.role else { return };
        leader.reads.round += 1;
        leader.heartbeat_elapsed = 0;
        let round = leader.reads.round;
        let commit_index = self.hard.commit_index;
        let beats: Vec<(NodeId, Body)> = leader
            .peers
            .iter_mut()
            .map(|(&to, peer)| {
                if let State::Lost { index, term } = peer.state {
                    return (to, Body::Rejoin { index, term });
                }
                let commit_index = commit_index.min(peer.match_index);
                peer.sent_commit = peer.sent_commit.max(commit_index);
                (to, Body::Heartbeat { commit_index, round })
            })
            .collect();
        for (to, body) in beats {
            self.send(to, body);
        }
        self.on_round_sent(round);
    }

    pub(super) fn on_heartbeat_reply(&mut self, from: NodeId, round: u64, promise_ms: u64) {
        let Role::Leader(leader) = &mut self.role else { return };
        let newest = leader.reads.round;
        let Some(peer) = leader.peers.get_mut(&from) else { return };
        if round > newest {
            return;
        }
        peer.round = peer.round.max(round);
        self.on_promised(from, round, promise_ms);
        self.maybe_finish_round();
        self.replicate_to(from);
    }

    pub(super) fn on_leader_tick(&mut self) {
        let timeout = self.config.election_ticks;
        let transfer_timeout = self.transferee().map_or(0, |to| self.transfer_timeout(to));
        let Role::Leader(leader) = &mut self.role else { return };
        if let Some(transfer) = &mut leader.transfer {
            transfer.elapsed += 1;
            if transfer.elapsed >= transfer_timeout {
                leader.transfer = None;
            }
        }
        if let Some(check) = &mut leader.quorum_check {
            check.age_ticks += 1;
        }
        let mut stalled = Vec::new();
        for (&id, peer) in &mut leader.peers {
            if peer.on_tick(timeout, self.log.base()) {
                stalled.push(id);
            }
        }
        leader.commits.advance(1);
        leader.heartbeat_elapsed += 1;
        if leader.heartbeat_elapsed >= self.config.heartbeat_ticks {
            self.send_heartbeats();
        }
        for id in stalled {
            self.on_stalled(id);
        }
        self.maybe_promote();
        if self.election_elapsed >= timeout {
            self.check_quorum();
        }
        if let Some(faster) = self.compare_disks() {
            self.on_transfer(Some(faster));
        }
    }

    /// Handles entries that a follower has not acknowledged in time. Large ones may still be in
    /// transit on a slow link, where each duplicate would delay the next acknowledgment further.
    /// They are therefore resent only if the follower rejects an empty message that follows them.
    fn on_stalled(&mut self, to: NodeId) {
        let is_paused = self.is_paused(to);
        let Role::Leader(leader) = &mut self.role else { return };
        let Some(peer) = leader.peers.get_mut(&to) else { return };
        if !is_paused
            && peer.in_flight_bytes > self.config.append_bytes_max / RESEND_DIVISOR
            && let Some(prev_log_index) = peer.last_in_flight()
            && let Some(prev_log_term) = self.log.term_at(prev_log_index)
        {
            peer.stalled_ticks = 0;
            let (commit_index, entries) = (self.hard.commit_index, Vec::new());
            let body = Body::AppendEntries { prev_log_index, prev_log_term, commit_index, entries };
            self.send(to, body);
        } else {
            peer.on_lost();
            self.replicate_to(to);
        }
    }

    /// Steps down if no quorum has responded within an election timeout (thesis 6.2).
    fn check_quorum(&mut self) {
        self.election_elapsed = 0;
        let Role::Leader(leader) = &mut self.role else { return };
        let since = leader.window_round;
        let mut heard: BTreeSet<NodeId> =
            leader.peers.iter().filter(|(_, peer)| peer.round > since).map(|(&id, _)| id).collect();
        heard.insert(self.config.id);
        // Only responses to heartbeats sent from now on count toward the next quorum check.
        leader.window_round = leader.reads.round;
        leader.window_index = self.log.last_index();
        if !self.log.membership().has_quorum(&heard) {
            self.become_follower(self.hard.term, None);
        }
    }

    pub(super) fn on_unreachable(&mut self, peer: NodeId) {
        self.resend_reads(peer);
        let Role::Leader(leader) = &mut self.role else { return };
        if let Some(peer) = leader.peers.get_mut(&peer)
            && matches!(peer.state, State::Replicate | State::Probe { .. })
        {
            peer.on_lost();
        }
    }
}

/// Follower side.
impl Raft {
    pub(super) fn on_append_entries(&mut self, message: Message) {
        let Body::AppendEntries { prev_log_index, prev_log_term, commit_index, entries } =
            message.body
        else {
            unreachable!("this handler is called only for AppendEntries messages");
        };

        // Two logs with the same index and term agree on all earlier entries (Raft 5.3). Entries
        // covered by a snapshot are committed, so they match the leader's.
        let is_below_base = prev_log_index < self.log.base();
        if !is_below_base && self.log.term_at(prev_log_index) != Some(prev_log_term) {
            self.reject_append(message.from, prev_log_index, prev_log_term);
            return;
        }

        // The message proves a match only up to its own last entry. Later local entries may be
        // from a former leader, so they must be neither acknowledged nor committed.
        let last_sent = prev_log_index.plus(entries.len() as u64);
        let is_accepted = self.accept_entries(message.from, prev_log_index, entries);
        if is_accepted {
            self.on_verified(last_sent, commit_index);
        }
    }

    fn reject_append(&mut self, leader: NodeId, prev_log_index: Index, prev_log_term: Term) {
        let agreed = self.log.last_at_or_below(prev_log_index, prev_log_term);
        let hint_index = agreed.unwrap_or(self.log.base());
        let hint_term = self.log.term_at(hint_index).unwrap_or_default();
        self.send(leader, Body::AppendRejected { prev_log_index, hint_index, hint_term });
    }

    /// Skips entries that the log already has, truncates conflicting ones, and appends the rest.
    /// Returns whether the log now has all of them, which only a faulty peer can prevent.
    fn accept_entries(&mut self, from: NodeId, prev: Index, entries: Vec<EntryMeta>) -> bool {
        // Messages can be duplicated or reordered. Truncating at `prev` without a conflict could
        // therefore remove entries that this node has already acknowledged.
        let mut index = prev;
        for meta in &entries {
            let next = index.next();
            if next > self.log.base() && self.log.term_at(next) != Some(meta.term) {
                break;
            }
            index = next;
        }
        let skip = (index.0 - prev.0) as usize;
        let Some(first_new) = entries.get(skip) else { return true };
        let first = index.next();

        // A leader has every committed entry (Raft 5.4.3), and the terms in a log never decrease.
        // Both conditions depend on a peer's input, so neither is an assertion.
        if first <= self.hard.commit_index {
            self.effects.conflicts.push((from, first));
            return false;
        }
        let is_in_term_order = self.log.term_at(index).is_some_and(|term| term <= first_new.term);
        if !is_in_term_order {
            return false;
        }

        // A conflicting entry was never committed, and neither was any entry after it (Raft 5.3).
        if first <= self.log.last_index() {
            self.log.truncate(first);
            if let Role::Follower(follower) = &mut self.role {
                follower.verified_index = follower.verified_index.min(index);
            }
            let id = self.durability.on_truncate(first);
            self.effects.writes.push((id, Write::Truncate { from: first }));
        }

        // The new entries are acknowledged in `on_persisted`, once they are durable.
        for meta in entries.into_iter().skip(skip) {
            self.log.append(meta);
        }
        let id = self.durability.on_append(self.log.last_index());
        self.effects.writes.push((id, Write::Received { first, skip }));
        true
    }

    /// Records that the log matches the leader's up to `verified`. If that index is already
    /// durable, responds immediately because the leader may be probing; otherwise after the fsync.
    pub(super) fn on_verified(&mut self, verified: Index, commit_index: Index) {
        let durable = self.durability.index();
        let Role::Follower(follower) = &mut self.role else { return };
        follower.verified_index = follower.verified_index.max(verified);
        let agreed = follower.verified_index;
        if verified <= durable {
            follower.owes_response = true;
        }
        self.commit_up_to(commit_index.min(agreed));
        self.maybe_ack();
    }

    pub(super) fn commit_up_to(&mut self, index: Index) {
        self.hard.commit_index = self.hard.commit_index.max(index.min(self.log.last_index()));
    }

    /// Sends the durable match index to the leader if it has advanced or a response is owed.
    fn maybe_ack(&mut self) {
        let durable = self.durability.index();
        let Role::Follower(follower) = &mut self.role else { return };
        let Some(leader) = follower.leader else { return };
        let match_index = follower.verified_index.min(durable);
        if match_index > follower.acked_index || follower.owes_response {
            follower.acked_index = match_index;
            follower.owes_response = false;
            self.send(leader, Body::Appended { match_index });
        }
    }

    pub(super) fn on_heartbeat(&mut self, from: NodeId, commit_index: Index, round: u64) {
        // The leader caps a heartbeat's commit index at what this node has acknowledged, so the log
        // matches the leader's up to that index. Record that, because after this node restarts an
        // idle leader sends no `AppendEntries` that would establish it. Only an entry of this term
        // is proof: a disk that was rolled back may hold another entry at that index.
        let is_own_term = self.log.term_at(commit_index) == Some(self.hard.term);
        let has_it = is_own_term && commit_index <= self.durability.index();
        if commit_index > self.log.last_index() {
            // Acknowledged entries are missing, which an idle leader would not notice.
            self.reject_append(from, commit_index, self.hard.term);
        }
        if let Role::Follower(follower) = &mut self.role {
            if has_it {
                follower.verified_index = follower.verified_index.max(commit_index);
            }
            let agreed = follower.verified_index;
            self.commit_up_to(commit_index.min(agreed));
        }
        self.promise();
        self.send(from, Body::HeartbeatReply { round });
    }

    /// Handles completed writes, which now count toward commits, acknowledgments and votes.
    pub(super) fn on_persisted(&mut self, id: WriteId) {
        let was_vote_durable = self.durability.is_hard_state_durable();
        let rose = self.durability.on_persisted(id);
        if !was_vote_durable && self.durability.is_hard_state_durable() {
            self.on_vote_persisted();
        }
        while let Some(message) = self.durability.release() {
            self.effects.messages.push(message);
        }
        self.count_own_vote();
        if rose {
            self.maybe_commit();
            self.maybe_ack();
        }
    }
}

/// After a timeout, up to 1/16 of the largest message is resent at once, which saves a round trip.
const RESEND_DIVISOR: u64 = 16;
