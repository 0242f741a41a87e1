//! A node's startup settings, produced by `config` and read by the server.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use super::memory::MemoryBudget;
pub use crate::wal::LogIo;

/// A cluster member, as listed in every node's configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Member {
    /// The member ID: at least 1, unique, and never reused.
    pub id: u64,
    /// The member's name, as in its certificate.
    pub name: String,
    /// The peer address, as `host:port`.
    pub peer_address: String,
    /// The client address, as `host:port`.
    pub client_address: String,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EtcdPort {
    /// The listen address; `None` disables the etcd port.
    pub listen: Option<SocketAddr>,
    /// The `host:port` advertised to clients, if it differs from the listen address.
    pub advertise: Option<String>,
    /// The TLS mode, which determines how clients authenticate.
    pub tls: EtcdTls,
    /// Whether plaintext is allowed on an address that other machines can reach.
    pub is_insecure: bool,
    /// How long an etcd auth token stays valid without a request.
    pub token_ttl: Duration,
    /// Interval between progress notifications on an idle watch.
    pub progress: Duration,
    /// Number of threads that serve the etcd port.
    pub threads: usize,
}

/// The TLS mode of the etcd port.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum EtcdTls {
    /// Clients must present a certificate from the cluster's CA.
    #[default]
    Mutual,
    /// Only the server presents a certificate.
    Server,
    /// Plaintext, with no certificates.
    Off,
}

/// Settings for the HTTP port, which serves probes, metrics and the status page.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HttpPort {
    /// The listen address; `None` disables the HTTP port.
    pub listen: Option<SocketAddr>,
    /// Whether to serve TLS with the node's certificate.
    pub is_tls: bool,
    /// Accepted host names, in addition to those in the node's certificate.
    pub hosts: Vec<String>,
    /// The file containing the metrics token, if metrics require one.
    pub metrics_token: Option<PathBuf>,
}

/// The settings of a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Settings {
    /// This node's name. It must match an entry in `members` and the node's certificate.
    pub name: String,
    /// Directory for the WAL and snapshots.
    pub data: PathBuf,
    /// Directory with `ca.crt`, `NAME.crt` and `NAME.key`.
    pub certs: PathBuf,
    /// Lifetime of the certificates that nodes issue.
    pub certificate_life: Duration,
    /// Listen address for peer connections.
    pub peer_listen: SocketAddr,
    /// Listen address for native client connections.
    pub client_listen: SocketAddr,
    pub etcd: EtcdPort,
    pub http: HttpPort,
    /// All members of the cluster, this one included.
    pub members: Vec<Member>,
    /// Interval between the leader's heartbeats.
    pub heartbeat: Duration,
    /// Minimum time without a leader before an election starts.
    pub election_timeout: Duration,
    /// Maximum size of a value.
    pub value_bytes_max: usize,
    /// Maximum number of operations in a transaction.
    pub txn_operations_max: usize,
    /// Size of one WAL segment.
    pub segment_bytes: u64,
    /// WAL growth after which a snapshot is taken and the log is truncated.
    pub snapshot_log_bytes: u64,
    /// Number of most recent revisions that stay readable, subject to `history_age`.
    pub history_revisions: u64,
    /// Maximum age of readable history.
    pub history_age: Duration,
    /// Rate limit for sending a snapshot to a peer or client, in bytes per second; 0 for no limit.
    pub transfer_rate: u64,
    /// The memory that the process may use.
    pub memory: MemoryBudget,
    /// Store size above which writes that add data are rejected.
    pub store_bytes_max: u64,
    /// Maximum size of a store that is received from another node as a snapshot.
    pub snapshot_store_bytes_max: u64,
    /// Virtual address space reserved for each arena (the memory region of one store shard).
    pub store_address_bytes: u64,
    /// Size above which a store shard may be split.
    pub store_shard_bytes: u64,
    /// Maximum memory for the store plus the copy that a memory compaction builds.
    pub store_split_bytes_max: u64,
    /// The I/O method for WAL writes.
    pub log_io: LogIo,
    /// Whether the leader may serve reads under its leader lease.
    pub lease_reads: bool,
    /// Requests slower than this are logged; 0 disables the slow-request log.
    pub slow_request: Duration,
}

impl Settings {
    /// The `host:port` advertised to etcd clients, if the etcd port is enabled. A wildcard listen
    /// address is advertised with the host of the node's client address.
    pub fn etcd_address(&self) -> Option<String> {
        let listen = self.etcd.listen?;
        let own = self.members.iter().find(|member| member.name == self.name);
        let host = own.and_then(|own| own.client_address.rsplit_once(':')).map(|(host, _)| host);
        Some(match (&self.etcd.advertise, host) {
            (Some(address), _) => address.clone(),
            (None, Some(host)) if listen.ip().is_unspecified() => {
                format!("{host}:{}", listen.port())
            }
            (None, _) => listen.to_string(),
        })
    }

    /// The URL advertised to etcd clients, if the etcd port is enabled.
    pub fn etcd_url(&self) -> Option<String> {
        let scheme = if self.etcd.tls == EtcdTls::Off { "http" } else { "https" };
        Some(format!("{scheme}://{}", self.etcd_address()?))
    }
}
