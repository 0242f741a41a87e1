//! The settings of a node at its start, made by the configuration and read by the server.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

pub use crate::wal::LogIo;

/// One member of the cluster, as every node's configuration lists it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Member {
    /// Its id, 1 or more; unique, never reused.
    pub id: u64,
    /// Its name, as in its certificate.
    pub name: String,
    /// `host:port` for other nodes.
    pub peer_address: String,
    /// `host:port` for clients.
    pub client_address: String,
}

/// The port for clients of etcd.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EtcdPort {
    /// Its address; none if it is closed.
    pub listen: Option<SocketAddr>,
    /// `host:port` at which clients reach it, if that is not the address itself.
    pub advertise: Option<String>,
    /// How clients prove their identity.
    pub tls: EtcdTls,
    /// Whether the port may be without TLS on an address that other machines reach.
    pub is_insecure: bool,
    /// How long a user stays logged in without a request.
    pub token_ttl: Duration,
    /// How often a watch without changes tells its revision.
    pub progress: Duration,
    /// Threads that serve it.
    pub threads: usize,
}

/// How clients of etcd prove their identity.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum EtcdTls {
    /// By a certificate of the cluster's authority.
    #[default]
    Mutual,
    /// Not at all. Only the node shows a certificate.
    Server,
    /// Not at all, and nothing is encrypted.
    Off,
}

impl EtcdPort {
    /// The URL for clients, if the port is open.
    pub fn url(&self) -> Option<String> {
        let listen = self.listen?;
        let scheme = if self.tls == EtcdTls::Off { "http" } else { "https" };
        let address = self.advertise.clone().unwrap_or_else(|| listen.to_string());
        Some(format!("{scheme}://{address}"))
    }
}

/// The port for probes and people, over HTTP.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HttpPort {
    /// Its address; none if it is closed.
    pub listen: Option<SocketAddr>,
    /// Whether it speaks TLS with the node's certificate.
    pub is_tls: bool,
    /// Names by which visitors may reach it, beside those in the node's certificate.
    pub hosts: Vec<String>,
    /// The file with the token that its metrics need, if they need one.
    pub metrics_token: Option<PathBuf>,
}

/// The settings of a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Settings {
    /// This node's name: one of `members`, and the name in its certificate.
    pub name: String,
    /// Directory of the log and the snapshots.
    pub data: PathBuf,
    /// Directory with `ca.crt`, `NAME.crt` and `NAME.key`.
    pub certs: PathBuf,
    /// How long the certificates are valid that nodes make.
    pub certificate_life: Duration,
    /// The address for other nodes.
    pub peer_listen: SocketAddr,
    /// The address for clients.
    pub client_listen: SocketAddr,
    /// The port for clients of etcd.
    pub etcd: EtcdPort,
    /// The port for probes and people.
    pub http: HttpPort,
    /// All members of the cluster, this one included.
    pub members: Vec<Member>,
    /// How often a leader sends heartbeats.
    pub heartbeat: Duration,
    /// The shortest time without a leader after which an election begins.
    pub election_timeout: Duration,
    /// Longest value that clients may write.
    pub value_bytes_max: usize,
    /// Operations of a transaction.
    pub txn_operations_max: usize,
    /// Size of one log segment.
    pub segment_bytes: u64,
    /// Log bytes after which a snapshot is made and the log is cut.
    pub snapshot_log_bytes: u64,
    /// This many of the newest revisions can be read ...
    pub history_revisions: u64,
    /// ... if they are not older than this.
    pub history_age: Duration,
    /// Bytes a second of a snapshot that is sent to another node or a client; 0 for no limit.
    pub transfer_rate: u64,
    /// Bytes of the store above which growth is refused.
    pub store_bytes_max: u64,
    /// The limit for the store of another node that comes as a snapshot.
    pub snapshot_store_bytes_max: u64,
    /// Address space for an arena of the store.
    pub store_address_bytes: u64,
    /// A part of the store's keys that has grown beyond this may be divided.
    pub store_part_bytes: u64,
    /// The most memory of the store together with the copy of a part that is divided.
    pub store_division_bytes_max: u64,
    /// How the log is written.
    pub log_io: LogIo,
    /// Whether a leader may read by its lease.
    pub lease_reads: bool,
    /// Slower requests are logged; 0 for none.
    pub slow_request: Duration,
}
