//! The status report that a node sends to its peers for their status pages.
//!
//! A `GetReport` frame with a [`Question`] gets one `Report` frame with a [`Report`] in response,
//! on a dedicated stream. Both bodies are JSON. Readers ignore unknown fields, so the contents may
//! differ between versions.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::backup::BackupReport;
use super::certificate_use::ExpiringClient;
use super::etcd_ids::EtcdIds;
use super::size::{PlainBytes, StoredBytes};
use super::status::Status;

/// A request for a node's report.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Question {
    /// How far back the samples and events should reach, in milliseconds.
    pub last_ms: u64,
}

/// The state and recent history of a node. Timestamps are Unix milliseconds by the node's wall
/// clock.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Report {
    /// When the report was generated.
    pub now_ms: u64,
    /// The node's current status.
    pub status: Status,
    /// The store size above which writes that add data are rejected.
    pub store_bytes_max: u64,
    /// An estimate of how much the store can grow if it discards as much history as it may.
    pub store_available_bytes: Option<StoredBytes>,
    /// An upper bound on how much of its history the store has space to write again.
    pub restorable_bytes: Option<PlainBytes>,
    /// An estimate of the history in the store's size that gives way to new data.
    pub discardable_bytes: u64,
    /// Why a range could not be restored if it were deleted now.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub undo_obstacle: Option<UndoObstacle>,
    /// Set by a confined client, which gets only the status, without its statistics.
    #[serde(skip)]
    pub is_withheld: bool,
    /// Free space on the disk that holds the data directory.
    pub disk_free_bytes: Option<u64>,
    /// Total size of the disk that holds the data directory.
    pub disk_bytes: Option<u64>,
    /// Recent samples, oldest first: one per second, or fewer for more than 10 minutes.
    pub samples: Vec<Sample>,
    /// Recent state changes and logged warnings.
    pub events: Vec<Event>,
    /// Connected clients, those with the most connections first.
    pub clients: Vec<Client>,
    /// The etcd connections and watches that the node has rejected since it started.
    pub limit_rejections: LimitRejections,
    /// How the process was started.
    pub start: Option<Start>,
    /// The time since the node's last event-loop iteration.
    pub silent_ms: Option<u64>,
    /// How long the WAL write or fsync in progress has been running; 0 if there is none.
    pub disk_wait_ms: Option<u64>,
    /// How long the node has been without a leader; 0 if it has one.
    pub leaderless_ms: Option<u64>,
    /// How long the leader's oldest uncommitted entry has waited for a quorum; 0 if there is none.
    pub uncommitted_ms: Option<u64>,
    /// The node's commit index of one to two seconds ago; 0 if it is unknown.
    pub earlier_commit_index: u64,
    /// Whether the node serves no linearizable reads, because it has yet to catch up.
    pub is_catching_up: bool,
    /// Whether the node rejects writes until the cluster reaches the lowest supported level.
    pub is_below_floor: bool,
    /// What has been slow for several seconds.
    pub slowness: Slowness,
    /// The listeners at which other machines get full access without credentials.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub open_listeners: Vec<String>,
    /// Whether the etcd port is closed until the root user of a new cluster exists.
    pub awaits_root: bool,
    /// Whether the data directory is on a file system that is held in memory.
    pub is_volatile: bool,
    /// Whether the store is full, so that writes that add data are rejected.
    pub is_store_full: Option<bool>,
    /// The ID of the member whose `store_max` limits the store, if it is smaller than this node's.
    pub store_limited_by: Option<u64>,
    /// The ID of a member whose full disk leaves no quorum with space for new data.
    pub disks_limited_by: Option<u64>,
    /// The store size that this node would need, if it is too small to catch up with the leader.
    pub store_bytes_needed: Option<u64>,
    /// Whether the disk is too full even for the WAL, so that nothing is written.
    pub waits_for_room: Option<bool>,
    /// Whether a `CORRUPT` alarm is raised for any member.
    pub is_corrupt: bool,
    /// Whether a client has raised a `NOSPACE` alarm for any member.
    pub has_space_alarm: bool,
    /// Why the node has not enabled the backups to its `backup_target`.
    pub backup_target_error: Option<String>,
    /// The IDs that etcd clients see.
    pub etcd_ids: Option<EtcdIds>,
    /// Whether machines can enroll at this node with a join token.
    pub accepts_tokens: bool,
    /// The removed nodes that may still have the intermediate CA's key.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub removed_key_holders: Vec<String>,
    /// The revoked nodes that may still have the key of a trusted intermediate CA.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub revoked_key_holders: Vec<RevokedKeyHolder>,
    /// Set while the node's snapshots are failing.
    pub snapshot_failure: Option<Failure>,
    /// The number of values that the node has found unreadable, and no peer has supplied yet.
    pub unreadable_values: u64,
    /// When the node is due to renew its certificate; `None` unless it does so automatically.
    pub certificate_renewal_ms: Option<u64>,
    /// The certificate files from an external CA that the node uses.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub external_certificates: Vec<ExternalCertificate>,
    /// Why the node could not start, or would be rejected, with the files on its disk.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub file_errors: Vec<String>,
    /// The clients that use a certificate although its renewal is overdue.
    pub expiring_clients: Vec<ExpiringClient>,
    /// How long the node has been accepting peer connections.
    pub uptime_ms: Option<u64>,
    /// The node's peer address, if its machine does not have that address.
    pub lost_address: Option<String>,
    /// The peers that have the data of another cluster with the same members: their names, or their
    /// addresses if this cluster does not list them.
    pub foreign_peers: Vec<String>,
    /// How the node's cluster started; `None` while that is unknown.
    pub origin: Option<ClusterOrigin>,
    /// The peers with which a connection has just failed because their cluster has another origin.
    pub separate_peers: Vec<SeparatePeer>,
    /// Whether the node is waiting for the first election of a new cluster.
    pub is_bootstrapping: bool,
    /// The node's view of the other members.
    pub peers: Option<Vec<Peer>>,
    /// The node's view of the scheduled backups; `None` if there is no schedule.
    pub backup: Option<BackupReport>,
    /// The node's evaluation of cluster health, most urgent first.
    pub findings: Vec<Finding>,
}

/// The worst recent value of each measurement that has been too high for several seconds.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Slowness {
    /// The duration of WAL fsyncs.
    pub sync_ms: Option<u64>,
    /// The delay of the event loop.
    pub delay_ms: Option<u64>,
    /// The round-trip time to other members, by ID.
    pub round_trip_ms: BTreeMap<u64, u64>,
    /// The packet loss to other members, by ID.
    pub lost_percent: BTreeMap<u64, u64>,
}

/// A reason for which a delete cannot be undone.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum UndoObstacle {
    /// The retention keeps no revision but the newest.
    NoHistory,
    /// The next writes need the memory of the deleted values.
    StoreFull,
    /// The next writes need the disk space of the deleted values.
    DiskFull,
}

impl Report {
    /// The entry in `file_errors` of a node that has withdrawn from Raft, because it has lost its
    /// data directory. Nodes of other versions compare this text, so it must not change.
    pub const DISPLACED: &str = "the data directory was deleted, moved or replaced";

    /// Whether the node reports that its data directory was deleted, moved or replaced.
    pub fn is_displaced(&self) -> bool {
        self.file_errors.iter().any(|error| error == Report::DISPLACED)
    }
}

/// A revoked node that may still have the key of a trusted intermediate CA.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RevokedKeyHolder {
    /// The name of the node.
    pub name: String,
    /// Whether the reporting node has switched to a newer CA.
    pub is_ca_replaced: bool,
}

/// How a node's cluster was bootstrapped.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ClusterOrigin {
    /// Nodes with different keys never form one cluster. The format is the same in all versions.
    pub key: String,
    /// A description of the initial members and their data.
    pub bootstrap: String,
    /// Whether the cluster started with the data of another one.
    pub is_restored: bool,
    /// Whether the node has had a leader, and so may have acknowledged writes.
    pub is_formed: bool,
}

/// A peer that was bootstrapped or restored separately from the reporting node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SeparatePeer {
    /// The peer's name.
    pub name: String,
    /// The origin in the peer's hello; `None` if the peer has only rejected a connection.
    pub origin: Option<ClusterOrigin>,
}

/// Counts of rejections, by the limit that was reached.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct LimitRejections {
    /// The memory for etcd clients.
    pub client_memory: u64,
    /// The process's limit on open files.
    pub open_files: u64,
}

/// A certificate file that the node cannot renew itself.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ExternalCertificate {
    /// The file's purpose: `etcd`, `etcd_ca`, `peer`, `peer_ca` or `peer_client`.
    pub subject: String,
    /// The file's absolute path.
    pub file: String,
    /// When the certificate expires.
    pub expires_ms: u64,
}

/// How a node was started, which determines the command to restart it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Start {
    /// `cluster` for `quicraft cluster`, `systemd`, or `shell` for all others.
    pub by: String,
    /// The systemd unit, or the flags needed to start the node.
    pub words: Vec<String>,
    /// The working directory at startup.
    pub dir: String,
}

/// A recurring failure.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Failure {
    /// The time since the first of the consecutive failures.
    pub for_ms: u64,
    /// The most recent error.
    pub why: String,
}

/// One node's view of another member.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Peer {
    /// The member ID.
    pub id: u64,
    /// Whether the member is reachable.
    pub is_reached: bool,
    /// Whether the link to the member has fallen back to TCP.
    pub uses_tcp: bool,
    /// Whether the member's host reports that nothing is listening on its port.
    pub is_closed: bool,
    /// How long the member has been unreachable.
    pub unreachable_ms: Option<u64>,
    /// Why the member is unreachable.
    pub why: Option<String>,
    /// How the member was started, as it last reported.
    pub start: Option<Start>,
    /// Whether the member is an initial member that has never started.
    pub is_unstarted: bool,
    /// The member's replication lag. Set only by the leader, and only for a lagging member.
    pub behind: Option<Behind>,
    /// Whether the member has lost entries that it acknowledged. Set only by the leader.
    pub has_lost_entries: bool,
}

/// The lag of a follower that is further behind than normal replication delay explains.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Behind {
    /// The number of entries that the follower lacks, if known.
    pub entries: Option<u64>,
    /// How long the follower has been lagging.
    pub for_ms: u64,
    /// The estimated time until the follower catches up, if it is making progress.
    pub left_ms: Option<u64>,
    /// Whether the follower is receiving a snapshot.
    pub gets_snapshot: bool,
    /// Why the follower is not catching up, if known.
    pub why: Option<String>,
}

/// One statement about cluster health, produced by the `health` module.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Finding {
    /// The stable name of the finding.
    pub name: String,
    /// How urgent the finding is.
    pub severity: Severity,
    /// The affected members; empty if the finding concerns the whole cluster.
    pub members: Vec<String>,
    /// The affected client, if the finding concerns one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub client: Option<String>,
    /// The condition and its consequences.
    pub text: String,
    /// The causes, one per member.
    pub reasons: Vec<String>,
    /// The next command to run.
    pub command: Option<String>,
    /// Where to run the command.
    pub place: Option<String>,
    /// The manual page with more details, relative to `docs`.
    pub page: String,
}

/// How urgent a finding is. No variants will be added.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// Writes that add data are failing.
    Bad,
    /// Something is broken, but writes still succeed.
    Warning,
    /// Something will break, or needs attention eventually.
    Notice,
    /// The cluster is healthy.
    #[default]
    Good,
}

impl Severity {
    /// The name that programs read.
    pub fn as_str(self) -> &'static str {
        match self {
            Severity::Bad => "bad",
            Severity::Warning => "warning",
            Severity::Notice => "notice",
            Severity::Good => "good",
        }
    }
}

/// A client and its connections.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Client {
    /// The client's name, as in its certificate.
    pub name: String,
    /// The client's role.
    pub role: String,
    /// The number of open connections, across all protocols with persistent connections.
    pub connections: u64,
}

/// The statistics for one second.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Sample {
    /// When the sampled second ended.
    pub at_ms: u64,
    /// Whether the node was the leader.
    pub leads: bool,
    /// The ID of the leader during this second, in case that leader cannot report it itself.
    pub led_by: Option<u64>,
    /// The number of entries that the node saw committed.
    pub entries: u64,
    /// The count and latency of completed reads.
    pub reads: Times,
    /// The count and latency of completed writes.
    pub writes: Times,
    /// The count and latency of WAL fsyncs.
    pub syncs: Times,
    /// CPU usage, where 100 is one full core.
    pub cpu_percent: u64,
    /// The resident memory of the process.
    pub memory_bytes: u64,
    /// The number of unacknowledged entries of each other member, by ID. Leader only.
    pub lags: Vec<(u64, u64)>,
}

/// The count and latency of one kind of operation during one second.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Times {
    /// The number of completed operations.
    pub count: u64,
    /// The median latency in microseconds; 0 if there were no operations.
    pub p50_us: u64,
    /// The 99th percentile latency in microseconds.
    pub p99_us: u64,
}

/// A state change that is relevant to operators.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Event {
    /// When the event occurred.
    pub at_ms: u64,
    /// Whether the event is a warning.
    pub is_warning: bool,
    /// A description of the event.
    pub text: String,
}

/// Maximum size of a `Report` frame: 3 × the largest report that a node sends.
pub const REPORT_BYTES_MAX: usize = 1 << 20;
