//! The events in the simulator's time-ordered queue.

use std::sync::Arc;

use bytes::Bytes;
use quicraft::node::{self, RequestBody, SendResult};
use quicraft::proto::peer::PeerHello;
use quicraft::raft::Body;

use crate::clients::Answer;
use crate::transfer::Shipment;

/// An event and its due time. Events with the same time run in the order in which they were
/// scheduled.
pub(crate) struct Due {
    pub(crate) at: u64,
    pub(crate) number: u64,
    pub(crate) event: Event,
}

pub(crate) enum Event {
    Tick {
        node: usize,
        life: u64,
    },
    Turn {
        node: usize,
        life: u64,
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
        life: u64,
    },
    Compacted {
        node: usize,
        life: u64,
    },
    Checkpointed {
        node: usize,
        life: u64,
    },
    Piece(Box<Shipment>),
    SnapshotReported {
        node: usize,
        to: usize,
        sent: SendResult,
        life: u64,
    },
    Hear {
        client: usize,
        request: u64,
        answer: Answer,
    },
    Ask {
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
    ForwardAnswered {
        node: usize,
        number: u64,
        answer: node::Response,
    },
    /// A watch client connects to a node if necessary, or occasionally moves to another.
    Watch {
        number: usize,
    },
    Nemesis,
    Start {
        node: usize,
    },
    /// A node under repair sends its next request, or completes the repair.
    Repair {
        node: usize,
        life: u64,
    },
    /// A disk-full fault ends.
    Free {
        node: usize,
    },
}

impl PartialEq for Due {
    fn eq(&self, other: &Due) -> bool {
        (self.at, self.number) == (other.at, other.number)
    }
}

impl Eq for Due {}

impl PartialOrd for Due {
    fn partial_cmp(&self, other: &Due) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Due {
    fn cmp(&self, other: &Due) -> std::cmp::Ordering {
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
        Body::Heartbeat { .. } => "message: Heartbeat",
        Body::HeartbeatReply { .. } => "message: HeartbeatReply",
        Body::Promised { .. } => "message: HeartbeatReply with a promise",
        Body::TimeoutNow => "message: TimeoutNow",
        Body::ReadIndex { .. } => "message: ReadIndex",
        Body::ReadIndexReply { .. } => "message: ReadIndexReply",
    }
}
