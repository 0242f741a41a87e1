//! The status of a node, as reported to clients.
//!
//! It is encoded with postcard, which identifies fields by position, so no field may be added or
//! removed within a protocol version. Further data belongs in the JSON
//! [`Report`](super::report::Report).

use serde::{Deserialize, Serialize};

use super::command::Level;

/// A node's Raft role.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum RoleName {
    /// Follows a leader or waits for one.
    Follower,
    /// Campaigns in a pre-vote.
    PreCandidate,
    /// Campaigns in an election.
    Candidate,
    /// Is the leader.
    Leader,
    /// Has a corrupt WAL. The node fetches the missing entries from its peers, and does not vote
    /// until its log is complete.
    #[default]
    Repairing,
}

/// A leader's view of another member.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct PeerStatus {
    /// The member ID.
    pub id: u64,
    /// The highest log index known to be durable on the member.
    pub match_index: u64,
    /// Whether the member was heard from within the last election timeout.
    pub alive: bool,
}

/// Statistics of one port. `connections` and `half_open` are gauges; the rest count since startup.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct PortStats {
    /// Open connections that have presented a certificate.
    pub connections: u64,
    /// Handshakes in progress.
    pub half_open: u64,
    /// Handshakes that were sent a QUIC Retry to validate their address.
    pub retried: u64,
    /// Handshakes that were ignored because too many were in progress.
    pub ignored: u64,
    /// Connections that were closed because of the per-principal or per-node limit.
    pub refused: u64,
    /// Handshakes that failed.
    pub failed: u64,
    /// Handshakes that timed out.
    pub timed_out: u64,
}

/// Statistics of a node's ports and of the requests on them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct FrontendStats {
    /// The native client port.
    pub client: PortStats,
    /// The peer port.
    pub peer: PortStats,
    /// Bytes of replies that clients have not read yet.
    pub reply_bytes: u64,
    /// Bytes of partially received requests.
    pub half_frame_bytes: u64,
    /// Reads that are waiting for buffer space for their replies.
    pub held_reads: u64,
    /// Streams that were closed because the client did not read its replies.
    pub not_taken: u64,
    /// Streams that were closed because a request was not completed in time.
    pub half_frames: u64,
    /// Requests that were rejected because too many were waiting.
    pub busy: u64,
}

/// The status of a node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Status {
    /// The node's id.
    pub node_id: u64,
    /// The node's name.
    pub name: String,
    /// The cluster's name, as in the certificates.
    pub cluster: String,
    /// The version of the binary, followed by the commit that it was built from.
    pub version: String,
    /// The node's current Raft role.
    pub role: RoleName,
    /// The node's current term.
    pub term: u64,
    /// The ID of the leader, if the node knows it.
    pub leader: Option<u64>,
    /// The highest log index that the node knows to be committed.
    pub commit_index: u64,
    /// The highest log index applied to the node's store.
    pub applied_index: u64,
    /// The last index in the node's Raft log.
    pub last_log_index: u64,
    /// The highest log index that is durable on the node.
    pub durable_index: u64,
    /// The index of the node's newest snapshot; 0 if it has none.
    pub snapshot_index: u64,
    /// The size of the node's Raft log in bytes.
    pub log_bytes: u64,
    /// The number of keys in the store.
    pub keys: u64,
    /// The size of the store in bytes.
    pub store_bytes: u64,
    /// The current revision of the store.
    pub revision: u64,
    /// The number of leases in the store.
    pub leases: u64,
    /// The number of watches that the node serves.
    pub watches: u64,
    /// The oldest revision that can be read.
    pub oldest_revision: u64,
    /// A hash over everything applied up to `applied_index`: equal at equal index on all nodes.
    pub state_hash: u64,
    /// The leader's view of the other members; empty unless the node is the leader.
    pub peers: Vec<PeerStatus>,
    /// Statistics of the node's ports.
    pub doors: FrontendStats,
    /// The node's own certificate and the CA certificates that it trusts.
    pub certificates: Vec<CertificateStatus>,
    /// The cluster's feature level, as applied on this node.
    pub level: Level,
    /// The highest feature level that the node supports.
    pub level_supported: Level,
    /// Whether the disk has no space for the next WAL segment. A leader then rejects writes that
    /// add data.
    pub is_disk_full: bool,
}

/// The validity of a certificate.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct CertificateStatus {
    /// The certificate's file name without `.crt`: the node's name, or `ca`.
    pub name: String,
    /// The expiry time in Unix seconds.
    pub not_after_s: u64,
    /// Whole days until expiry by the node's clock; negative once the certificate has expired.
    pub days_left: i64,
}
