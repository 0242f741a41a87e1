//! The events in the simulator's time-ordered queue.

use std::sync::Arc;

use bytes::Bytes;
use quicraft::node::{self, RequestBody, SendResult};
use quicraft::proto::peer::PeerHello;
use quicraft::raft::Body;

use crate::clients::Reply;
use crate::transfer::SnapshotSend;

/// An event and its due time. Events with the same time run in the order in which they were
/// scheduled.
pub(crate) struct ScheduledEvent {
    pub(crate) at: u64,
    pub(crate) number: u64,
    /// Boxed, because the queue moves its elements.
    pub(crate) event: Box<Event>,
}

pub(crate) enum Event {
    Tick {
        node: usize,
        epoch: u64,
    },
    Turn {
        node: usize,
        epoch: u64,
    },
    Deliver {
        to: usize,
        /// The generation of the receiver's data directory when the message was sent.
        directory: u64,
        hello: Arc<PeerHello>,
        bytes: Bytes,
    },
    Synced {
        node: usize,
        epoch: u64,
    },
    Compacted {
        node: usize,
        epoch: u64,
    },
    Checkpointed {
        node: usize,
        epoch: u64,
    },
    SnapshotChunk(Box<SnapshotSend>),
    SnapshotReported {
        node: usize,
        to: usize,
        sent: SendResult,
        epoch: u64,
    },
    ClientReceive {
        client: usize,
        request: u64,
        response: Reply,
    },
    ClientSend {
        client: usize,
        request: u64,
    },
    /// A forwarded write arrives at the leader.
    Forwarded {
        from: usize,
        to: usize,
        number: u64,
        body: RequestBody,
    },
    /// The leader's response to a forwarded write arrives.
    ForwardResponse {
        node: usize,
        number: u64,
        response: node::Response,
    },
    /// A watch client connects to a node if necessary, or occasionally moves to another.
    Watch {
        number: usize,
    },
    Nemesis,
    /// The node whose image was taken stops, so that the image may be restored.
    RollBack,
    Start {
        node: usize,
    },
    /// A node under repair sends its next request, or completes the repair.
    Repair {
        node: usize,
        epoch: u64,
    },
    /// The clone of this node runs a turn.
    CloneTick {
        node: usize,
    },
    /// A disk-full fault ends.
    Free {
        node: usize,
    },
}

impl PartialEq for ScheduledEvent {
    fn eq(&self, other: &ScheduledEvent) -> bool {
        (self.at, self.number) == (other.at, other.number)
    }
}

impl Eq for ScheduledEvent {}

impl PartialOrd for ScheduledEvent {
    fn partial_cmp(&self, other: &ScheduledEvent) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for ScheduledEvent {
    fn cmp(&self, other: &ScheduledEvent) -> std::cmp::Ordering {
        (self.at, self.number).cmp(&(other.at, other.number))
    }
}

/// The coverage counter for a Raft message.
pub(crate) fn message_name(body: &Body) -> &'static str {
    match body {
        Body::RequestVote { .. } => "message: RequestVote",
        Body::VoteReply { .. } => "message: VoteReply",
        Body::AppendEntries { .. } => "message: AppendEntries",
        Body::Appended { .. } => "message: Appended",
        Body::AppendRejected { .. } => "message: AppendRejected",
        Body::CommitNotices { .. } => "message: CommitNotices",
        Body::Heartbeat { round: quicraft::raft::NOTICE_ROUND, .. } => "message: commit notice",
        Body::Heartbeat { .. } => "message: Heartbeat",
        Body::HeartbeatReply { .. } => "message: HeartbeatReply",
        Body::Promised { .. } => "message: HeartbeatReply with a promise",
        Body::Verify { .. } => "message: Verify",
        Body::Missing { .. } => "message: Missing",
        Body::Rejoin { .. } => "message: Rejoin",
        Body::Verified { .. } => "message: Verified",
        Body::TimeoutNow => "message: TimeoutNow",
        Body::ReadIndex { .. } => "message: ReadIndex",
        Body::ReadIndexReply { .. } => "message: ReadIndexReply",
    }
}
