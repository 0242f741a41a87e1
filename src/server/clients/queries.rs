//! Requests that need no session: leases, membership changes, and the node's status.

use std::sync::atomic::{AtomicU64, Ordering};

use super::caller::Caller;
use super::service::Service;
use crate::auth::{Access, Verb};
use crate::disk::{self, Disk, OsDisk, ProcessUsage, Space};
use crate::node::{RequestBody, Response, Stats};
use crate::proto::client::{Doors, Manage, Refusal};
use crate::proto::lease::LeaseRequest;
use crate::raft::NodeId;

/// A node's current term, revision and leader.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Position {
    pub term: u64,
    /// The latest revision in the node's store.
    pub revision: u64,
    /// The leader's ID, if known.
    pub leader: Option<u64>,
}

/// This process's resource usage, if the OS reports it.
pub fn process_usage() -> Option<ProcessUsage> {
    disk::process_usage()
}

impl Service {
    /// This node's current term, revision and leader.
    pub fn position(&self) -> Position {
        let published = self.published();
        let term = published.status.term;
        let leader = published.status.leader;
        let newest = published.view.as_ref().map(|view| view.reader.latest().0);
        Position { term, leader, revision: newest.unwrap_or(published.status.revision) }
    }

    /// Size and free space of the data disk, if the OS reports them.
    pub fn space(&self) -> Option<Space> {
        // The snapshot directory may not exist until the first snapshot is taken.
        let found = self.snapshots.dir.path().ancestors().find_map(|path| OsDisk.space(path).ok());
        found.filter(|space| space.size_bytes < u64::MAX)
    }

    /// Connection counters of the QUIC ports, and the memory used by buffered requests.
    pub(crate) fn listener_stats(&self) -> Doors {
        let counts = &self.limits.accounts.counts;
        let count = |count: &AtomicU64| count.load(Ordering::Relaxed);
        Doors {
            client: self.limits.gates.client.stats(),
            peer: self.limits.gates.peer.stats(),
            reply_bytes: self.limits.accounts.replies.bytes() as u64,
            half_frame_bytes: self.limits.accounts.partial_frames.bytes() as u64,
            held_reads: count(&counts.deferred_reads),
            not_taken: count(&counts.unread_streams),
            half_frames: count(&counts.frame_timeouts),
            busy: count(&counts.busy) + self.inbox.busy(),
        }
    }

    /// Statistics from the last turn that are not part of the status.
    pub fn numbers(&self) -> Stats {
        self.published().numbers
    }

    /// Sends a lease query or keep-alive to the leader.
    ///
    /// # Errors
    /// The refusal, if the request is rejected.
    pub async fn lease(&self, caller: &Caller, request: LeaseRequest) -> Result<Response, Refusal> {
        match self
            .request_with(|batch, responder| batch.add_lease(caller, responder, request, false))
            .await
        {
            Response::Refused(refusal) => Err(refusal),
            response => Ok(response),
        }
    }

    /// Changes the membership or transfers leadership. A follower forwards the request.
    ///
    /// # Errors
    /// The refusal, if the request is rejected.
    pub async fn manage(&self, caller: &Caller, manage: Manage) -> Result<NodeId, Refusal> {
        let accesses = [Access::all(Verb::Manage)];
        let body = RequestBody::Manage { manage, client: Some(caller.uri()) };
        match self.request(caller, &accesses, body).await {
            Response::Managed(id) => Ok(id),
            Response::Refused(refusal) => Err(refusal),
            _ => Err(Refusal::Unknown),
        }
    }
}
