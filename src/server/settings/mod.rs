//! A node's startup settings, produced by `config` and read by the server.
//!
//! `memory` derives the limits from the memory budget, and `setup` converts the settings into the
//! options of the lower layers.

pub(super) mod etcd_url;
pub(super) mod memory;
pub(super) mod setup;
pub(super) mod threads;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use self::etcd_url::EtcdUrl;
use self::memory::MemoryBudget;
use self::threads::ThreadLayout;
use crate::pki::Role;
use crate::proto::etcd_ids::EtcdIds;
use crate::proto::mode::Mode;
use crate::proto::size::PlainBytes;
use crate::tls::TlsPolicy;
pub use crate::tls::{ExternalFiles, PeerFiles};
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
    /// The listeners; none disables the etcd port.
    pub listen: Vec<EtcdUrl>,
    /// The addresses advertised to clients; if empty, they follow from `listen`.
    pub advertise: Vec<EtcdUrl>,
    /// The listeners that serve only etcd's metrics and health probes.
    pub metrics_listen: Vec<EtcdUrl>,
    /// The TLS mode, which determines how clients authenticate.
    pub tls: EtcdTls,
    /// The certificate and the CAs that replace the node's own on this port.
    pub external: ExternalFiles,
    /// The role of clients with a certificate from an external CA.
    pub role: Role,
    /// Whether the name in a client certificate identifies an etcd user.
    pub has_certificate_users: bool,
    pub policy: TlsPolicy,
    /// Whether plaintext is allowed on an address that other machines can reach.
    pub is_insecure: bool,
    /// How long an etcd auth token stays valid without a request.
    pub token_ttl: Duration,
    /// The file with the password that the root user of a new cluster gets.
    pub root_password_file: Option<PathBuf>,
    /// The bcrypt cost of new password hashes: log2 of the number of rounds.
    pub bcrypt_cost: u32,
    /// Set if auth tokens are JSON Web Tokens.
    pub jwt: Option<JwtSettings>,
    /// Whether the JSON gateway is served.
    pub has_gateway: bool,
    /// Whether `/kv` is served, unless the JSON gateway is off.
    pub has_kv_route: bool,
    /// The origins of the web pages that may use the port, or `*`.
    pub cors_origins: Vec<String>,
    /// The host names that HTTP requests without TLS may use. Empty or `*` allows all.
    pub host_whitelist: Vec<String>,
    pub keep_alive: GrpcKeepAlive,
    /// Whether etcd serves its v2 API with the same flags.
    pub has_v2_flag: bool,
    /// Whether a membership change needs stable connections, as with `--strict-reconfig-check`.
    pub has_strict_reconfig: bool,
    /// Interval between progress notifications on an idle watch.
    pub progress: Duration,
}

impl EtcdPort {
    /// Whether a listener uses TLS. Without a scheme, the TLS mode decides.
    pub fn is_tls(&self, listener: &EtcdUrl) -> bool {
        listener.is_tls.unwrap_or(self.tls != EtcdTls::Off)
    }
}

/// When a silent HTTP/2 client is disconnected. Zero in either field means never.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct GrpcKeepAlive {
    /// The silence after which the client is sent a PING.
    pub interval: Duration,
    /// How long the client then has to respond.
    pub timeout: Duration,
}

impl Default for GrpcKeepAlive {
    /// etcd's defaults.
    fn default() -> GrpcKeepAlive {
        GrpcKeepAlive { interval: Duration::from_secs(7200), timeout: Duration::from_secs(20) }
    }
}

/// The options of `--auth-token jwt`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct JwtSettings {
    /// The signature algorithm, such as `RS256`.
    pub method: String,
    pub public_key: Option<PathBuf>,
    /// Without a private key, the node accepts tokens but issues none.
    pub private_key: Option<PathBuf>,
    pub ttl: Duration,
}

/// The TLS mode of the etcd port.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum EtcdTls {
    /// Clients must present a certificate from a trusted CA.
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

/// The additional settings of a node that `quicraft etcd` started. Such a node has no `certs`
/// directory and no native port, and the peer address of each member is a list of URLs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EtcdMemberSettings {
    /// The directory that contains the [`MemberFile`](crate::datadir::MemberFile). It differs from
    /// `data` while new data is staged in a subdirectory.
    pub dir: PathBuf,
    /// The directory in which the WAL is stored, if it is separate.
    pub wal_dir: Option<PathBuf>,
    /// The peer certificates; `None` if members are not authenticated.
    pub peer_files: Option<PeerFiles>,
    /// The IDs in the member file.
    pub etcd_ids: Option<EtcdIds>,
    /// The hosts in the node's self-signed certificate.
    pub hosts: Vec<String>,
}

/// The settings of a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Settings {
    /// The configuration file that was read, if any.
    pub file: Option<PathBuf>,
    /// This node's name. It must match an entry in `members` and the node's certificate.
    pub name: String,
    /// Directory for the WAL and snapshots.
    pub data: PathBuf,
    /// Directory with `ca.crt`, `NAME.crt` and `NAME.key`.
    pub certs: PathBuf,
    /// Lifetime of the certificates that nodes issue. With `None`, a node's certificate lasts three
    /// months, and a client's as long as the CA.
    pub certificate_life: Option<Duration>,
    /// Listen address for peer connections.
    pub peer_listen: SocketAddr,
    /// Listen address for native client connections; `None` disables the native port.
    pub client_listen: Option<SocketAddr>,
    pub etcd: EtcdPort,
    pub http: HttpPort,
    /// All members of the cluster, this one included.
    pub members: Vec<Member>,
    pub etcd_member: Option<EtcdMemberSettings>,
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
    /// Copies of the snapshot files; `None` to decide by the number of voters.
    pub snapshot_copies: Option<usize>,
    /// Number of most recent revisions that stay readable, subject to `history_age`; `None` for no
    /// limit.
    pub history_revisions: Option<u64>,
    /// Maximum age of readable history; `None` for no limit.
    pub history_age: Option<Duration>,
    /// Interval between automatic history compactions; zero compacts continuously.
    pub history_interval: Duration,
    /// Rate limit for sending a snapshot to a peer or client, in bytes per second; 0 for no limit.
    pub transfer_rate: u64,
    /// The target to which the node enables the cluster's backups when it starts.
    pub backup_target: Option<String>,
    /// The memory that the process may use.
    pub memory: MemoryBudget,
    pub threads: ThreadLayout,
    /// Store size above which writes that add data are rejected.
    pub store_bytes_max: u64,
    /// The size of the long values that stay in memory. The others are read from files.
    pub value_cache_bytes: u64,
    /// etcd's quota: the same limit for the size that the store would have without compression.
    pub quota_bytes: Option<PlainBytes>,
    /// Whether this node compresses the values that it receives from clients.
    pub compresses: bool,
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
    pub(crate) fn mode(&self) -> Mode {
        if self.etcd_member.is_some() { Mode::EtcdFlags } else { Mode::Native }
    }

    /// Whether the store can exceed `store_max`, because values are read from files.
    pub(crate) fn evicts_values(&self) -> bool {
        self.value_cache_bytes < self.store_bytes_max
    }

    /// Checks that the node can open a store of this size, which includes the values in files.
    pub(crate) fn check_total_size(&self, bytes: u64) -> Result<(), String> {
        if bytes <= self.store_address_bytes {
            return Ok(());
        }
        let [bytes, max] = [bytes, self.store_address_bytes].map(crate::text::human_bytes);
        Err(format!("takes {bytes}, but this node can address at most {max}"))
    }

    /// The default of `snapshot_after`, with which the cost of replay also triggers snapshots.
    pub(crate) const SNAPSHOT_LOG_BYTES: u64 = 256 << 20;

    /// The UDP listen addresses.
    pub fn quic_addresses(&self) -> impl Iterator<Item = SocketAddr> + use<> {
        self.client_listen.into_iter().chain([self.peer_listen])
    }

    /// The URLs advertised to etcd clients, each with a scheme; none if the etcd port is disabled.
    pub fn etcd_urls(&self) -> Vec<EtcdUrl> {
        let etcd = &self.etcd;
        let Some(first) = etcd.listen.first() else { return Vec::new() };
        if etcd.advertise.is_empty() {
            return self.urls_of_listeners();
        }
        let with_scheme = |url: &EtcdUrl| {
            let is_tls = url.is_tls.or(Some(etcd.is_tls(first)));
            EtcdUrl { is_tls, address: url.address.clone() }
        };
        etcd.advertise.iter().map(with_scheme).collect()
    }

    /// The URLs of the etcd listeners. A wildcard address is replaced by the host of the node's
    /// client address, and loopback addresses are omitted unless there are no others.
    fn urls_of_listeners(&self) -> Vec<EtcdUrl> {
        let etcd = &self.etcd;
        let own = self.members.iter().find(|member| member.name == self.name);
        let host = own.and_then(|own| own.client_address.rsplit_once(':')).map(|(host, _)| host);
        let is_local = etcd.listen.iter().all(EtcdUrl::is_loopback);
        let mut urls = Vec::new();
        for listener in etcd.listen.iter().filter(|it| is_local || !it.is_loopback()) {
            let address = match host.filter(|_| listener.is_wildcard()) {
                Some(host) => format!("{host}:{}", listener.port()),
                None => listener.address.clone(),
            };
            let url = EtcdUrl { is_tls: Some(etcd.is_tls(listener)), address };
            if !urls.contains(&url) {
                urls.push(url);
            }
        }
        urls
    }
}
