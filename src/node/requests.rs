//! Client requests within a turn: all writes form one proposal, and all reads one read round.

use bytes::Bytes;

use super::reads::{ReadKind, WaitingRead};
use super::write_checks::Growth;
use super::{Forward, Forwarded, Input, Node, Output, Request, RequestBody, Responder, Response};
use crate::proto;
use crate::proto::client::Refusal;
use crate::proto::command::{Command, Principal};
use crate::proto::lease::LeaseId;
use crate::raft::{EntryKind, Event, Index, NodeId, Refused, RoleKind};
use crate::wal::{BatchBuilder, ENTRY_HEADER_BYTES};

/// A client's write that is in the log and not yet applied.
#[derive(Debug)]
pub(super) struct Proposal {
    pub(super) index: Index,
    pub(super) responder: Responder,
    pub(super) growth: Growth,
    /// The leases that the write may grant or renew.
    pub(super) grants: Vec<LeaseId>,
}

/// A validated write that has not been proposed yet.
struct PendingWrite {
    responder: Responder,
    owner: Principal,
    command: Bytes,
    growth: Growth,
    grants: Vec<LeaseId>,
}

impl Node {
    /// Batches the requests of a turn into one proposal and one read round.
    pub(super) fn take_requests(&mut self, input: &mut Input, output: &mut Output) {
        input.request_bytes = 0;
        let mut writes = Vec::new();
        let mut reads = Vec::new();
        for Request { responder, body } in input.requests.drain(..) {
            match body {
                RequestBody::WriteAnywhere { command, client, .. }
                    if self.remote_leader().is_some() =>
                {
                    let to = self.remote_leader().expect("checked by the guard");
                    let what = Forwarded::Write(command);
                    output.forwards.push(Forward { to, responder, client, what });
                }
                RequestBody::Write { owner, command }
                | RequestBody::WriteAnywhere { owner, command, .. } => {
                    match self.check_command(&command) {
                        Ok((growth, grants)) => {
                            self.growth.add(growth);
                            writes.push(PendingWrite { responder, owner, command, growth, grants });
                        }
                        Err(refusal) => {
                            self.outcomes.refused += 1;
                            responder.refuse(refusal);
                        }
                    }
                }
                RequestBody::Manage { manage, client } => match (self.remote_leader(), client) {
                    (Some(to), Some(client)) => {
                        let what = Forwarded::Manage(manage);
                        output.forwards.push(Forward { to, responder, client, what });
                    }
                    _ => self.manage(responder, manage, output),
                },
                RequestBody::Fetch(want) => responder.respond(Response::Fetched(self.fetch(&want))),
                RequestBody::Lease { request, client } => match (self.remote_leader(), client) {
                    (Some(to), Some(client)) => {
                        let what = Forwarded::Lease(request);
                        output.forwards.push(Forward { to, responder, client, what });
                    }
                    (Some(NodeId(id)), None) => {
                        responder.refuse(Refusal::NotLeader { leader: Some(id) });
                    }
                    (None, _) => {
                        reads.push(WaitingRead { responder, kind: ReadKind::Lease(request) })
                    }
                },
                RequestBody::Read => {
                    reads.push(WaitingRead { responder, kind: ReadKind::ReadView })
                }
                RequestBody::Probe => reads.push(WaitingRead { responder, kind: ReadKind::Probe }),
                RequestBody::Snapshot => {
                    reads.push(WaitingRead { responder, kind: ReadKind::Snapshot })
                }
            }
        }
        writes.extend(self.take_renewals());
        let has_internal = self.is_clock_overdue()
            || self.is_maintenance_due()
            || self.raise().is_some()
            || self.lessor.is_due();
        if !writes.is_empty() || has_internal {
            self.propose(writes, input.now_ms, output);
        }
        self.start_reads(reads, output);
    }

    /// Turns keep-alives for leases with a TTL checkpoint into `RenewLease` commands.
    fn take_renewals(&mut self) -> Vec<PendingWrite> {
        let renewals = std::mem::take(&mut self.renewals).into_iter();
        let writes = renewals.map(|(responder, id)| {
            let mut command = Vec::new();
            proto::encode(&Command::RenewLease { id }, &mut command);
            let owner = Principal::CLUSTER;
            let growth = Growth::default();
            PendingWrite { responder, owner, command: command.into(), growth, grants: vec![id] }
        });
        writes.collect()
    }

    /// The leader, if it is another node.
    fn remote_leader(&self) -> Option<NodeId> {
        self.raft.leader().filter(|&leader| leader != self.raft.id())
    }

    /// Proposes any internal commands that are due, followed by the client writes.
    fn propose(&mut self, writes: Vec<PendingWrite>, wall_ms: u64, output: &mut Output) {
        if self.raft.role() != RoleKind::Leader {
            let leader = self.raft.leader().map(|NodeId(id)| id);
            self.refuse_writes(writes, &Refusal::NotLeader { leader });
            return;
        }
        if self.log.unpersisted_bytes() >= UNSYNCED_BYTES_MAX {
            self.refuse_writes(writes, &Refusal::BUSY);
            return;
        }
        let term = self.raft.hard_state().term;
        let mut own = self.internal_commands(wall_ms);
        own.extend(self.raise());
        if self.lessor.is_due() {
            let granted = self.proposals.iter().flat_map(|proposal| &proposal.grants);
            let granted = granted.copied().collect();
            own.extend(self.lessor.due(&self.store, &granted));
        }
        if own.is_empty() && writes.is_empty() {
            return;
        }
        let entry_bytes =
            |write: &PendingWrite| ENTRY_HEADER_BYTES + Principal::BYTES + write.command.len();
        let bytes = writes.iter().map(entry_bytes).sum();
        let mut builder =
            BatchBuilder::with_capacity(self.raft.last_index().next(), writes.len(), bytes);
        let mut sizes = Vec::with_capacity(writes.len() + own.len());
        let mut push = |owner: Principal, command: &[u8]| {
            let body = [&owner.to_bytes()[..], command];
            builder.push_parts(term, EntryKind::Command, &body);
            let bytes = Principal::BYTES + command.len();
            sizes.push(u32::try_from(bytes).expect("frames are shorter than 4 GiB"));
        };
        for command in &own {
            let mut encoded = Vec::new();
            proto::encode(command, &mut encoded);
            push(Principal::CLUSTER, &encoded);
        }
        writes.iter().for_each(|write| push(write.owner, &write.command));
        let effects = self.step(Event::Propose(sizes), Some(builder.finish()), output);
        match effects.proposal.expect("a proposal has a result in the same step") {
            Ok(first) => {
                for command in &own {
                    match *command {
                        Command::Clock { now_ms } => self.log_time.set(now_ms),
                        Command::RaiseLevel { to } => self.raised = (term, to),
                        _ => self.lessor.proposed(command, true),
                    }
                }
                output.writes = writes.len() as u64;
                let first = first.plus(own.len() as u64);
                let indexes = (0..).map(|count| first.plus(count));
                self.proposals.extend(indexes.zip(writes).map(|(index, write)| {
                    let PendingWrite { responder, growth, grants, .. } = write;
                    Proposal { index, responder, growth, grants }
                }));
            }
            Err(refused) => {
                own.iter().for_each(|command| self.lessor.proposed(command, false));
                let refusal = match refused {
                    Refused::NotLeader(leader) => {
                        Refusal::NotLeader { leader: leader.map(|NodeId(id)| id) }
                    }
                    Refused::Busy => Refusal::BUSY,
                };
                self.refuse_writes(writes, &refusal);
            }
        }
    }

    fn refuse_writes(&mut self, writes: Vec<PendingWrite>, refusal: &Refusal) {
        // A redirected write is counted by the leader that receives it.
        if !matches!(refusal, Refusal::NotLeader { leader: Some(_) }) {
            self.outcomes.refused += writes.len() as u64;
        }
        for PendingWrite { responder, growth, .. } in writes {
            self.growth.remove(growth);
            responder.refuse(refusal.clone());
        }
    }

    /// Fails all pending proposals with `Unknown` after losing leadership: they may still commit.
    pub(super) fn abandon_proposals(&mut self) {
        self.outcomes.unknown += self.proposals.len() as u64;
        for Proposal { responder, growth, .. } in std::mem::take(&mut self.proposals) {
            self.growth.remove(growth);
            responder.refuse(Refusal::Unknown);
        }
    }
}

/// Maximum bytes waiting for this node's own fsync, above which clients get `Busy`. Followers can
/// commit without the leader's disk, so the limit on uncommitted bytes does not cover these.
const UNSYNCED_BYTES_MAX: usize = 64 << 20;
