//! Linearizable reads with ReadIndex, which append nothing to the log (thesis 6.4).
//!
//! A read may be served at the commit index once a heartbeat round that started after its arrival
//! has confirmed leadership. One round is in flight at a time, and all reads that arrive meanwhile
//! share the next. Followers request the read index from the leader.

use std::collections::BTreeSet;

use super::role::{ReadRequest, ReadRound, Role};
use super::{Body, Index, NodeId, Raft, ReadId};

impl Raft {
    pub(super) fn on_read(&mut self, id: ReadId) {
        match &mut self.role {
            Role::Leader(_) => self.on_read_request(ReadRequest { from: self.config.id, id }),
            Role::Follower(follower) => match follower.leader {
                Some(leader) if follower.reads.len() < READS_MAX => {
                    follower.reads.insert(id, 0);
                    self.send(leader, Body::ReadIndex { id });
                }
                Some(_) | None => self.effects.reads_refused.push(id),
            },
            Role::Candidate(_) => self.effects.reads_refused.push(id),
        }
    }

    /// Repeats a follower's unanswered requests, if `peer` is its leader.
    pub(super) fn resend_reads(&mut self, peer: NodeId) {
        if let Role::Follower(follower) = &self.role
            && follower.leader == Some(peer)
        {
            let ids: Vec<ReadId> = follower.reads.keys().copied().collect();
            ids.into_iter().for_each(|id| self.send(peer, Body::ReadIndex { id }));
        }
    }

    pub(super) fn on_read_index(&mut self, from: NodeId, id: ReadId) {
        if matches!(self.role, Role::Leader(_)) {
            self.on_read_request(ReadRequest { from, id });
        }
    }

    fn on_read_request(&mut self, request: ReadRequest) {
        let Role::Leader(leader) = &mut self.role else { return };
        if leader.reads.waiting.len() >= READS_MAX {
            if request.from == self.config.id {
                self.effects.reads_refused.push(request.id);
            }
            return;
        }
        leader.reads.waiting.push(request);
        if self.has_lease() {
            self.read_by_lease();
        }
        self.maybe_start_round();
    }

    /// Confirms all waiting reads under the leader lease, if an entry of this term is committed.
    fn read_by_lease(&mut self) {
        let index = self.hard.commit_index;
        let Role::Leader(leader) = &mut self.role else { return };
        if index >= leader.noop_index {
            let requests = std::mem::take(&mut leader.reads.waiting);
            self.confirm_reads(requests, index);
        }
    }

    fn confirm_reads(&mut self, requests: Vec<ReadRequest>, index: Index) {
        for ReadRequest { from, id } in requests {
            if from == self.config.id {
                self.effects.reads.push((id, index));
            } else {
                self.send_commit_notice(from);
                self.send(from, Body::ReadIndexReply { id, index });
            }
        }
    }

    /// Starts a heartbeat round to confirm leadership for all waiting reads, if no such round is in
    /// flight and an entry of this term is committed.
    pub(super) fn maybe_start_round(&mut self) {
        let Role::Leader(leader) = &mut self.role else { return };
        let has_committed = self.hard.commit_index >= leader.noop_index;
        let reads = &mut leader.reads;
        if reads.in_flight.is_some() || reads.waiting.is_empty() || !has_committed {
            return;
        }
        reads.in_flight = Some(ReadRound {
            round: reads.round + 1,
            index: self.hard.commit_index,
            requests: std::mem::take(&mut reads.waiting),
        });
        self.send_heartbeats();
        self.maybe_finish_round();
    }

    /// Confirms the reads in flight once a quorum has responded to their round or a later one.
    pub(super) fn maybe_finish_round(&mut self) {
        let Role::Leader(leader) = &mut self.role else { return };
        let Some(round) = &leader.reads.in_flight else { return };
        let mut heard: BTreeSet<NodeId> = leader
            .peers
            .iter()
            .filter(|(_, peer)| peer.round >= round.round)
            .map(|(&id, _)| id)
            .collect();
        heard.insert(self.config.id);
        if !self.log.membership().has_quorum(&heard) {
            return;
        }
        let Some(round) = leader.reads.in_flight.take() else { return };
        self.confirm_reads(round.requests, round.index);
        self.maybe_start_round();
    }

    pub(super) fn on_read_index_reply(&mut self, from: NodeId, id: ReadId, index: Index) {
        if let Role::Follower(follower) = &mut self.role
            && follower.leader == Some(from)
            && follower.reads.remove(&id).is_some()
        {
            self.effects.reads.push((id, index));
        }
    }

    /// Rejects all waiting reads on a role change, so that they are retried.
    pub(super) fn refuse_reads(&mut self) {
        match &mut self.role {
            Role::Leader(leader) => {
                let round = leader.reads.in_flight.take();
                let in_flight = round.into_iter().flat_map(|round| round.requests);
                let requests = in_flight.chain(leader.reads.waiting.drain(..));
                let own = self.config.id;
                let refused =
                    requests.filter(|request| request.from == own).map(|request| request.id);
                self.effects.reads_refused.extend(refused);
            }
            Role::Follower(follower) => {
                let reads = std::mem::take(&mut follower.reads);
                self.effects.reads_refused.extend(reads.into_keys());
            }
            Role::Candidate(_) => {}
        }
    }

    /// Rejects a follower's reads that the leader has not confirmed within an election timeout.
    pub(super) fn refuse_old_reads(&mut self) {
        let timeout = self.config.election_ticks;
        if let Role::Follower(follower) = &mut self.role {
            let old: Vec<ReadId> = follower
                .reads
                .iter()
                .filter(|&(_, &age)| age >= timeout)
                .map(|(&id, _)| id)
                .collect();
            for id in old {
                follower.reads.remove(&id);
                self.effects.reads_refused.push(id);
            }
        }
    }
}

/// Maximum number of waiting read batches, on a leader or a follower. Further ones are rejected.
const READS_MAX: usize = 65_536;
