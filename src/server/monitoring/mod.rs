//! Collects the data behind the node's metrics, log messages and status page.
//!
//! `checks` implements the health probes. `slow` logs slow requests, using `timing` and `syncs`.
//! `recorder` keeps the last 10 minutes of samples, and `trends` tracks ongoing problems.

pub(super) mod backups;
pub(super) mod checks;
mod day;
pub(super) mod expiry;
pub(crate) mod exposure;
pub(super) mod findings;
pub(super) mod outage;
pub(super) mod recorder;
pub(super) mod slow;
mod stages;
pub(super) mod syncs;
pub(super) mod timing;
pub(super) mod traffic;
pub(super) mod trends;
pub(super) mod undelivered;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::Instant;

use tokio::sync::watch;

use crate::lock::Mutex;
use crate::proto::report::{Slowness, Start};
use crate::server::PrefixSampler;

/// What a node records about itself, its peers and its clients.
pub struct Monitoring {
    /// Peer connections and their statistics.
    pub traffic: traffic::Traffic,
    /// Deduplicates log messages about failed snapshot transfers.
    pub(crate) undelivered: undelivered::TransferFailures,
    /// Samples the load by key prefix.
    pub prefixes: PrefixSampler,
    pub slow_clients: slow::SlowClients,
    /// Recent slow fsyncs of this node and its followers.
    pub(crate) slow_syncs: syncs::SlowSyncs,
    /// The sustained causes of slow requests.
    pub(crate) slowness: Mutex<Slowness>,
    pub(crate) exposure: exposure::Exposure,
    /// Whether the data directory is on a file system that is held in memory.
    pub(crate) is_volatile: bool,
    /// The cached result of the last readiness check.
    pub(crate) probe_cache: checks::ProbeCache,
    pub(crate) recorder: recorder::Recorder,
    /// Durations of ongoing problems, for health evaluation.
    pub(crate) trends: trends::Trends,
    pub(crate) external_certificates: expiry::ExternalCertificates,
    pub findings: findings::Findings,
    /// Why the node cannot serve requests that need current data.
    pub(crate) outage: watch::Sender<Option<outage::Outage>>,
    /// Whether the node has been applying writes at least 5 seconds after its leader.
    pub(crate) is_behind: AtomicBool,
    /// The progress of the scheduled backups.
    pub(crate) backups: backups::BackupProgress,
    /// How the process was started, for restart hints in health findings.
    pub(crate) start: Start,
    /// When the node began to accept peer connections.
    pub(crate) started: Instant,
    /// The node's peer address, while its machine does not have it.
    pub(crate) lost_address: Mutex<Option<String>>,
    /// The number of lost values that the last attempt to repair them has left.
    pub(crate) unreadable_values: AtomicU64,
    /// Why the node could not rejoin the cluster with the certificate files on its disk.
    pub(crate) certificate_error: Arc<Mutex<Option<String>>>,
    /// The same for all other files that the node reads when it starts.
    pub(crate) file_errors: Mutex<Vec<String>>,
    /// Why the backups to `backup_target` could not be enabled.
    pub(crate) backup_target_error: Mutex<Option<String>>,
    /// Whether this node has the intermediate CA's key.
    pub(crate) has_signer_key: AtomicBool,
}
