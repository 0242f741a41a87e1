//! The input and output of a turn (one event-loop iteration), as buffers that the driver swaps.

use std::sync::Arc;

use bytes::Bytes;

use super::archive::ArchiveHold;
use super::divergence::Divergence;
use super::{ClientIdentity, Responder, Responses, ValueReadJob, ValueReadResult};
use crate::proto::client::Manage;
use crate::proto::command::Level;
use crate::proto::lease::{LeaseId, LeaseRequest};
use crate::proto::peer::{FetchEntries, FetchRange, FetchSnapshot, ResourceReport, StateHash};
use crate::raft::{
    Contact, DataId, ExitHint, Index, Membership, MembershipAt, Message, NodeId, RoleKind, Term,
};
use crate::store::snapshot::Remainder;
use crate::store::{CatchUp, Checkpoint, CompactedShards, Compaction, Store, UnusedArena};
use crate::wal::{Batch, Ordinal, Persisted, Record};

/// The input of one event-loop iteration: everything that arrived since the previous one.
#[derive(Default)]
pub struct Input {
    /// Timer ticks since the previous event-loop iteration.
    pub ticks: u32,
    /// How many of `ticks` passed without a turn of their own. They count as earlier than all other
    /// input, so they never shorten a timeout that a message restarts.
    pub idle_ticks: u32,
    /// The wall clock in Unix milliseconds, from which the leader advances the replicated clock.
    pub now_ms: u64,
    /// A monotonic clock in milliseconds that keeps running during suspend. It is read after all
    /// other input has arrived.
    pub clock_ms: u64,
    /// Raft messages from peers, each with its entries.
    pub messages: Vec<(Message, Option<Batch>)>,
    pub requests: Vec<Request>,
    /// The total size of `requests`, for backpressure.
    pub request_bytes: usize,
    /// When the first of `requests` arrived, by the clock of [`run`](super::run).
    pub arrived_ns: u64,
    /// WAL writes that have become durable.
    pub persisted: Vec<Persisted>,
    pub state_hashes: Vec<(NodeId, StateHash)>,
    /// Events that concern the addresses of peers, each with the ID of its connection.
    pub addresses: Vec<(u64, AddressEvent)>,
    /// The latest resources that each peer reported.
    pub resources: Vec<(NodeId, ResourceReport)>,
    /// Whether a connection to a peer was established.
    pub has_connected: bool,
    /// The highest supported feature level that each peer advertised.
    pub levels: Vec<(NodeId, Level)>,
    /// Committed memberships reported by peers, which may be newer than the local log.
    pub reported: Vec<MembershipAt>,
    /// Peers whose connection broke or was restored.
    pub unreachable: Vec<NodeId>,
    /// Peers whose process seems to have exited.
    pub exit_hints: Vec<ExitHint>,
    /// Compacted shards that are ready to replace the originals; `None` for a failed compaction.
    pub compacted: Vec<Option<CompactedShards>>,
    /// The finished jobs of [`Output::value_reads`].
    pub value_reads: Vec<ValueReadResult>,
    /// What the running checkpoint has written since the previous turn.
    pub written_bytes: u64,
    /// Checkpoints that are durable now; `None` if one failed.
    pub checkpoints: Vec<Option<SnapshotAt>>,
    /// Results of snapshots that were sent to peers.
    pub snapshots_sent: Vec<(NodeId, SendResult)>,
    /// Whether the newest snapshot was found corrupt while it was being read.
    pub snapshot_is_corrupt: bool,
    /// Whether the data directory was deleted, moved or replaced, so that no write is durable. The
    /// node then withdraws from its cluster for good.
    pub is_displaced: bool,
    /// The state of the snapshot directory after `checkpoints`, if it was measured.
    pub remainder: Option<Remainder>,
    /// A change to the part of the log that the backup archive still needs.
    pub archive_hold: Option<ArchiveHold>,
    /// Snapshots received from a leader.
    pub snapshots_received: Vec<ReceivedSnapshot>,
    /// Requests a leadership transfer because this node is shutting down.
    pub transfer: bool,
    /// Whether a client has read from the store without going through the event loop.
    pub was_read: bool,
    /// Whether a client is watching keys on this node.
    pub has_watchers: bool,
}

/// An event on an incoming peer connection, or on the one that stands for this node itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AddressEvent {
    /// The member opened the connection and announced these addresses.
    Announced(NodeId, Contact),
    /// The member is reachable at the peer address that it announced on the connection.
    Verified,
    /// The connection was closed.
    Closed,
}

/// The result of sending a snapshot to a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SendResult {
    /// The receiver has this snapshot or a newer one, covering this index.
    Arrived(Index),
    /// The transfer failed, or the receiver was busy.
    Lost,
    /// The receiver has no disk space. It may discard its snapshot, and fetch one from a peer.
    NoSpace,
    /// The received data was invalid, so this node's file may be corrupt.
    Corrupt,
}

/// A request, decoded as far as the node needs.
#[derive(Debug)]
pub struct Request {
    pub responder: Responder,
    pub body: RequestBody,
}

#[derive(Debug)]
pub enum RequestBody {
    /// Replicate a command.
    Write {
        client: Arc<ClientIdentity>,
        /// The encoded command.
        command: Bytes,
    },
    /// Like `Write`, but forwarded to the leader if this node is a follower.
    WriteAnywhere {
        client: Arc<ClientIdentity>,
        /// The encoded command.
        command: Bytes,
    },
    /// Checks that the client has not been revoked, for an action that does not go through the log.
    /// A follower asks the leader.
    Authorize(Arc<ClientIdentity>),
    /// Requests a read view that includes every write acknowledged so far.
    Read,
    /// Like `Read`, but from a health probe, which does not count as client activity.
    Probe,
    /// Lists one page of the leases in the local store, which needs no leader.
    LocalLeases { after: LeaseId },
    /// Like `Read`, but requests all keys that are attached to a lease.
    LeaseKeys(LeaseId),
    /// Requests a snapshot that includes every write acknowledged so far.
    Snapshot,
    /// Frees the disk space of this node's compacted revisions. Needs no leader.
    Defragment,
    /// Changes the membership or transfers leadership.
    Manage {
        manage: Manage,
        /// `None` for a change that the node makes itself.
        client: Option<Arc<ClientIdentity>>,
    },
    /// Like `Manage`, but forwarded to the leader if this node is a follower.
    ManageAnywhere { manage: Manage, client: Arc<ClientIdentity> },
    /// Requests entries to repair a peer's corrupt WAL.
    Fetch(FetchEntries),
    /// Requests keys to repair a peer's corrupt shard.
    FetchRange(FetchRange),
    /// Requests a snapshot to replace a peer's corrupt one. Unlike `Snapshot`, it needs no leader.
    FetchSnapshot(FetchSnapshot),
    /// Requests applied entries for the backup archive.
    Committed { after: Index, bytes_max: usize },
    /// A lease query or keep-alive. A follower forwards it to the leader.
    Lease {
        request: LeaseRequest,
        /// `None` for a request that needs no authorization and is not forwarded.
        client: Option<Arc<ClientIdentity>>,
    },
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotAt {
    /// The last entry that the snapshot covers.
    pub index: Index,
    pub term: Term,
}

/// A verified, durable snapshot from a leader, already loaded.
pub struct ReceivedSnapshot {
    pub from: NodeId,
    /// The sender's data directory.
    pub data: DataId,
    /// The sender's term.
    pub term: Term,
    pub at: SnapshotAt,
    pub membership: Membership,
    /// The store loaded from the snapshot.
    pub store: Store,
}

/// A client request to forward to the leader.
#[derive(Debug)]
pub struct Forward {
    /// The leader.
    pub to: NodeId,
    pub responder: Responder,
    pub client: Arc<ClientIdentity>,
    pub what: Forwarded,
}

/// A request that only the leader can handle.
#[derive(Debug)]
pub enum Forwarded {
    /// An encoded command.
    Write(Bytes),
    /// A lease query or keep-alive.
    Lease(LeaseRequest),
    /// A membership change or leadership transfer.
    Manage(Manage),
    /// A check that the client has not been revoked.
    Authorize,
}

/// The I/O and background work that one event-loop iteration asks its caller to perform.
#[derive(Default)]
pub struct Output {
    /// WAL records for the sync thread, in order.
    pub log_work: Vec<(Ordinal, Record)>,
    /// Raft messages to send, each with its entries.
    pub messages: Vec<(Message, Vec<Batch>)>,
    /// This node's resources, to send to each of these peers before `messages`.
    pub resources: Vec<(NodeId, ResourceReport)>,
    pub send_snapshots: Vec<NodeId>,
    /// Client requests to forward to the leader.
    pub forwards: Vec<Forward>,
    /// To be sent once [`Node::read_view`](super::Node::read_view) has been published.
    pub responses: Responses,
    /// Work for the checkpoint thread. At most one of `compaction` and `checkpoint` is set.
    pub compaction: Option<CompactionJob>,
    pub checkpoint: Option<CheckpointJob>,
    /// A compacted shard that the checkpoint thread must bring up to date with later writes.
    pub catch_up: Option<CatchUp>,
    /// Reads that may wait for the disk. The node limits their number.
    pub value_reads: Vec<ValueReadJob>,
    /// Memory that no reader uses, to be freed on a thread where latency does not matter.
    pub unused_arenas: Vec<UnusedArena>,
    /// The number of client writes that were proposed.
    pub writes: u64,
    /// The number of reads that were batched into a ReadIndex round, excluding health probes.
    pub reads: u64,
    /// Role changes, for logging and for the supervisor.
    pub roles: Vec<(Term, RoleKind)>,
    /// This node's state hash, to send to all peers.
    pub state_hash: Option<StateHash>,
    /// Detected mismatches between this node's state and its peers'.
    pub divergences: Vec<Divergence>,
    /// Peers that sent entries conflicting with committed entries, each with the conflicting index.
    pub conflicts: Vec<(NodeId, Index)>,
    /// A leader, and the index of an entry that this node acknowledged to it and has since lost.
    /// The caller must stop the node and call [`mark_outdated`](crate::datadir::mark_outdated).
    pub lost: Option<(NodeId, Index)>,
    /// Whether work remains, so that another turn should run immediately.
    pub has_more_work: bool,
    /// Set if committed entries cannot be read from the WAL. The node must stop serving.
    pub failure: Option<crate::wal::Error>,
    /// The index of a committed command that this binary does not know. Nothing from that index
    /// onward is applied, and the node must stop.
    pub unknown: Option<Index>,
    /// A cluster feature level that this binary does not support. Nothing after the entry that
    /// raised it is applied, and the node must stop.
    pub level: Option<Level>,
}

/// A shard to compact.
pub struct CompactionJob {
    pub compaction: Compaction,
    /// Whether heavy writes triggered the compaction, so that another is likely to follow.
    pub is_for_growth: bool,
}

pub struct CheckpointJob {
    /// The frozen state of the store.
    pub checkpoint: Checkpoint,
    /// The checkpoint's log position.
    pub at: SnapshotAt,
    /// The membership at that position.
    pub membership: Membership,
    /// Whether heavy writes triggered the checkpoint. If so, the free disk space check is skipped.
    pub is_for_growth: bool,
    /// If the older snapshot's disk space is wanted, the most that the checkpoint writes.
    pub replaces_older: Option<u64>,
    /// The base of the WAL, if the WAL may have the last copy of the values in a corrupt file.
    pub last_copy_after: Option<Index>,
}
