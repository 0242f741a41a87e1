//! Linearizable reads that wait for their read index to be confirmed and applied.
//!
//! Each read then gets a read view and accesses the store outside the event loop, so the node
//! buffers neither keys nor values for reads.
//!
//! A keep-alive does not wait for the entries that leave its lease alone, because a client gives up
//! its lease if a large command delays the response for longer than the TTL.
//!
//! Health checks, including `etcdctl endpoint health`, are linearizable reads. A node that was
//! added as a voter therefore serves none before its promotion is committed: an operator who finds
//! it healthy may stop another voter. A node below the floor of the feature level serves reads, but
//! fails its own probes, so that it is not ready before it accepts writes.

use std::cell::LazyCell;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use super::{ClientIdentity, Node, ReadView, Responder, Response, Responses};
use crate::proto::client::Refusal;
use crate::proto::command::Outcome;
use crate::proto::lease::{LeaseId, LeaseRequest};
use crate::raft::{Event, Index, ReadId};
use crate::store::{ClusterMetadata, ReadCache};

/// A linearizable read that waits for its read index to be confirmed and applied.
#[derive(Debug)]
pub(super) struct WaitingRead {
    pub(super) responder: Responder,
    pub(super) kind: ReadKind,
}

/// The purpose of a linearizable read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum ReadKind {
    /// A client read, which needs a read view.
    ReadView,
    /// A health check of whether reads work.
    Probe,
    Snapshot,
    /// A lease query or keep-alive, which the leader handles once its leadership is confirmed.
    Lease(LeaseRequest, Option<Arc<ClientIdentity>>),
    /// A read of all keys that are attached to a lease, which any node serves.
    LeaseKeys(LeaseId),
    /// A check that the client has not been revoked.
    Authorize(Arc<ClientIdentity>),
}

#[derive(Debug)]
pub(super) struct Reads {
    next_id: ReadId,
    /// Reads that wait for a round of heartbeats.
    rounds: BTreeMap<ReadId, Vec<WaitingRead>>,
    /// Confirmed reads that wait for their read index to be applied, by ReadIndex round.
    ready: Vec<(ReadId, Index, Vec<WaitingRead>)>,
}

impl Reads {
    /// Creates an empty set of pending reads. The first ReadIndex round gets the ID `next_id`.
    pub(super) fn new(next_id: ReadId) -> Reads {
        Reads { next_id, rounds: BTreeMap::new(), ready: Vec::new() }
    }

    pub(super) fn confirmed(&mut self, id: ReadId, index: Index) {
        if let Some(waiting) = self.rounds.remove(&id) {
            self.ready.push((id, index, waiting));
        }
    }

    /// The lowest confirmed read index that is still waiting to be applied.
    pub(super) fn first_ready(&self) -> Option<Index> {
        self.ready.iter().map(|&(_, index, _)| index).min()
    }

    /// The oldest ReadIndex round with pending reads, or the next round if there are none.
    fn first_open(&self) -> ReadId {
        let waiting = self.rounds.keys().next().copied();
        let ready = self.ready.iter().map(|&(id, _, _)| id);
        ready.chain(waiting).min().unwrap_or(self.next_id)
    }
}

impl Node {
    /// Starts one ReadIndex round for all reads that arrived in this event-loop iteration.
    pub(super) fn start_reads(&mut self, reads: Vec<WaitingRead>, output: &mut super::Output) {
        if reads.is_empty() {
            return;
        }
        output.reads = reads.iter().filter(|read| read.kind != ReadKind::Probe).count() as u64;
        let id = self.reads.next_id;
        self.reads.next_id = ReadId(id.0 + 1);
        self.reads.rounds.insert(id, reads);
        self.step(Event::Read(id), None, output);
    }

    pub(super) fn refuse_reads(&mut self, id: ReadId) {
        for read in self.reads.rounds.remove(&id).unwrap_or_default() {
            read.responder.refuse(self.not_leader());
        }
    }

    /// The IDs of the ReadIndex rounds from the oldest one with pending reads to the newest.
    pub fn open_rounds(&self) -> Range<u64> {
        self.reads.first_open().0..self.reads.next_id.0
    }

    /// The ID of the oldest ReadIndex round that a quorum has not confirmed yet.
    pub fn first_waiting_round(&self) -> u64 {
        self.reads.rounds.keys().next().unwrap_or(&self.reads.next_id).0
    }

    /// A read view of the currently applied state.
    pub fn read_view(&self) -> ReadView {
        ReadView::of(&self.store)
    }

    pub fn read_cache(&self) -> &Arc<ReadCache> {
        self.store.read_cache()
    }

    /// The etcd users and roles.
    pub fn metadata(&self) -> &Arc<ClusterMetadata> {
        self.store.metadata()
    }

    /// Responds to the reads whose read index has been applied.
    pub(super) fn complete_reads(&mut self, responses: &mut Responses) {
        let applied = self.store.applied_index();
        if self.reads.ready.is_empty() {
            return;
        }
        let due = self.take_due_reads();
        let view = self.read_view();
        let awaits_promotion = self.awaits_promotion();
        for WaitingRead { responder, kind } in due {
            let response = match kind {
                ReadKind::ReadView | ReadKind::Probe | ReadKind::LeaseKeys(_)
                    if awaits_promotion =>
                {
                    Response::Refused(self.not_leader())
                }
                ReadKind::ReadView => {
                    self.maintenance.on_activity(0);
                    Response::ReadView(view.clone())
                }
                ReadKind::Probe if self.is_below_floor() => Response::Refused(Refusal::BUSY),
                ReadKind::Probe => Response::ReadView(view.clone()),
                ReadKind::Snapshot => {
                    self.waiters.snapshots.push((responder, applied));
                    continue;
                }
                ReadKind::Lease(request, client) => {
                    let access = client.and_then(|client| self.lease_access(&client));
                    self.handle_lease_request(responder, request, access.as_ref(), responses);
                    continue;
                }
                ReadKind::LeaseKeys(id) => {
                    let keys = self.store.lease(id).map(|lease| lease.keys.clone());
                    Response::LeaseKeys(view.at, keys)
                }
                ReadKind::Authorize(client) => match self.confirm_access(&client) {
                    Ok(()) => Response::Applied(Outcome::Done),
                    Err(refusal) => Response::Refused(refusal),
                },
            };
            responses.push(responder, response);
        }
    }

    /// Removes the confirmed reads that need not wait any longer.
    fn take_due_reads(&mut self) -> Vec<WaitingRead> {
        // The lease table may hold half of an unfinished command.
        let applied = self.store.applied_index();
        let is_between_commands = !self.store.has_unfinished_command();
        let is_migrating = self.store.metadata().is_migrating();
        let mut ready = std::mem::take(&mut self.reads.ready);
        let changing = LazyCell::new(|| self.changing_leases());
        let mut due = Vec::new();
        for (_, index, reads) in &mut ready {
            let is_applied = *index <= applied;
            due.extend(reads.extract_if(.., |read| match read.kind {
                ReadKind::Lease(..) if is_applied && is_between_commands => true,
                ReadKind::Lease(LeaseRequest::KeepAlive { id }, _) => {
                    // `changing` lacks the leases that a batch of a migration grants.
                    let may_be_imported = is_migrating && self.store.lease(id).is_none();
                    self.lessor.is_leader && !may_be_imported && !changing.contains(&id)
                }
                ReadKind::Lease(..) => false,
                ReadKind::LeaseKeys(_) => is_applied && is_between_commands,
                _ => is_applied,
            }));
            *index = applied.next().max(*index);
        }
        ready.retain(|(_, _, reads)| !reads.is_empty());
        self.reads.ready = ready;
        due
    }
}
