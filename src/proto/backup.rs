//! Scheduled backups: the replicated schedule, the requests that manage it, and the progress that
//! nodes report.
//!
//! Only the [`Schedule`] is in the Raft log. Progress is exchanged in status reports, because a log
//! entry that recorded an upload would itself have to be archived.

use serde::{Deserialize, Serialize};

/// Where and how often a cluster is backed up. It never contains credentials.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Schedule {
    /// Whether backups are taken. A disabled schedule is kept for its timeline.
    pub is_enabled: bool,
    /// The location of the backups.
    pub destination: Destination,
    /// The minimum time between two full backups, in seconds.
    pub interval_s: u64,
    /// The number of full backups to keep.
    pub retention: Retention,
    /// The name of the cluster that enabled the schedule.
    pub cluster: String,
    /// The bootstrap origin of that cluster. A restored cluster inherits the schedule with its
    /// data, but has another origin, so the schedule does not apply to it.
    pub origin: [u8; 16],
}

/// A backup target, and the directory in it that belongs to this cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Destination {
    /// An absolute directory path or an S3 URL.
    pub target: String,
    /// The cluster's directory in the target.
    pub lineage: Lineage,
    /// A random number that one node has stored in the target. A node that cannot find it has a
    /// different directory at that path, for example because a file system is not mounted.
    pub nonce: u64,
}

/// Identifies one cluster's history among all clusters with the same name.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lineage {
    /// The ID of the cluster's timeline.
    pub timeline: u64,
    /// The ID of the timeline that this one continues.
    pub parent: Option<u64>,
}

/// The number of periods of each length for which a full backup is kept.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Retention {
    /// The number of hours.
    pub hourly: u32,
    /// The number of days.
    pub daily: u32,
    /// The number of months.
    pub monthly: u32,
}

impl Retention {
    /// The retention of a new schedule.
    pub const INITIAL: Retention = Retention { hourly: 24, daily: 14, monthly: 6 };
}

/// A request that manages backups. The reply is a report of one JSON file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum BackupRequest {
    /// Requests the cluster's [`BackupIdentity`]. All other requests need the admin role.
    Identity,
    /// Creates the cluster's directory in this target. The reply is a [`Destination`].
    Prepare(String),
    /// Checks that the node can use a destination that another node has prepared.
    Check(Destination),
    /// Replaces the schedule.
    Enable {
        /// A destination that every member has checked.
        destination: Destination,
        /// See [`Schedule::interval_s`].
        interval_s: u64,
        /// See [`Schedule::retention`].
        retention: Retention,
    },
    /// Archives the last writes and disables the schedule, or fails and leaves it enabled.
    Disable,
    /// Starts a full backup on this node. The reply is the value of [`BackupReport::completed`]
    /// at which the backup has succeeded or failed.
    Now,
    /// Disables the schedule without archiving anything.
    ForceDisable,
}

/// Where the backups of a cluster belong.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct BackupIdentity {
    /// The name of the cluster.
    pub cluster: String,
    /// The timeline of the cluster's backups.
    pub lineage: Lineage,
    /// The target of the cluster's schedule, even if the schedule is disabled or suspended.
    pub target: Option<String>,
    /// The interval in seconds and the retention of that schedule.
    pub settings: Option<(u64, Retention)>,
}

/// A node's view of the scheduled backups, as part of its JSON status report.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct BackupReport {
    /// The schedule that the node follows.
    pub schedule: Schedule,
    /// Whether the schedule was inherited through a restore, so that nothing is uploaded.
    pub is_suspended: bool,
    /// How long the node has been following the schedule.
    pub active_ms: u64,
    /// Whether the node currently archives entries and takes the full backups.
    pub is_uploader: bool,
    /// Whether the node keeps up with the leader, and has no stalled request to the target.
    pub is_responsive: bool,
    /// The index that precedes the first entry in the node's WAL.
    pub log_base: u64,
    /// The newest contiguous range of archived entries, if known.
    pub archive: Option<ArchivedRange>,
    /// The time since the archive last contained every committed change, if known.
    pub lag_ms: Option<u64>,
    /// The newest verified full backup, if known.
    pub newest: Option<VerifiedBackup>,
    /// How long the next full backup has been due.
    pub due_ms: Option<u64>,
    /// The full backup that the node is taking.
    pub running: Option<RunningBackup>,
    /// The number of [`BackupRequest::Now`] requests that the node has received.
    pub requested: u64,
    /// The number of those requests whose backup has succeeded or failed.
    pub completed: u64,
    /// Why the node cannot use the target.
    pub target_error: Option<String>,
    /// Why the node's last full backup failed.
    pub backup_error: Option<String>,
    /// Why the node could not delete expired backups or merge segments.
    pub prune_error: Option<String>,
}

/// The archived entries with an index in `after + 1..=last`. A later range compares as greater.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(default)]
pub struct ArchivedRange {
    /// The index of the last archived entry; equal to `after` if the range is empty.
    pub last: u64,
    /// The index that precedes the range. Replaying it needs a full backup at or after this index.
    pub after: u64,
}

impl ArchivedRange {
    /// Combines two views of the archive. A gap in either view remains a gap.
    pub fn combine(self, other: ArchivedRange) -> ArchivedRange {
        ArchivedRange { last: self.last.max(other.last), after: self.after.max(other.after) }
    }
}

/// A full backup that was read back from the target. A later backup compares as greater.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(default)]
pub struct VerifiedBackup {
    /// The index of the last log entry in the backup.
    pub index: u64,
    /// When the backup was taken, in Unix milliseconds.
    pub taken_ms: u64,
    /// The revision of the backup.
    pub revision: u64,
    /// The size of the backup.
    pub bytes: u64,
}

/// The progress of a full backup.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RunningBackup {
    /// The size of the backup; 0 until the snapshot has been taken.
    pub bytes: u64,
    /// The number of bytes that have been uploaded.
    pub uploaded_bytes: u64,
    /// The number of bytes that have been read back.
    pub verified_bytes: u64,
    /// The number of requests to the target that were retried.
    #[serde(default)]
    pub retries: u64,
}

/// The maximum length of [`Destination::target`].
pub const TARGET_BYTES_MAX: usize = 1024;
