//! Runs a node as a network server: peer connections, the service that frontends call,
//! backpressure, and the event loop.
//!
//! [`run`] runs a node on one current-thread runtime, from its settings to graceful shutdown.
//! Frontends submit requests to the [`Service`], and the next turn (one event-loop iteration)
//! processes them. A turn appends its messages to per-peer stream buffers, which are flushed
//! immediately. Raft roles, terms and files belong to `node`, and client protocols to
//! [`crate::api`].
//!
//! `lifecycle` runs the node, `clients` handles client requests, `peers` manages peer connections,
//! and `members` handles joining. `limits` bounds resource use, `monitoring` collects statistics,
//! and `health` evaluates them. `backups` runs scheduled backups, and `audit` records
//! administrative actions. A follower redirects clients to the leader. `usage` attributes load and
//! data to clients and key prefixes.
//!
//! # Invariants
//!
//! - Every queue is bounded. When one is full, peers get backpressure and clients get `Busy`.
//! - Nodes and clients need a certificate from the cluster's CA to connect, except in a cluster
//!   that `quicraft etcd` started without peer certificates.
//! - Permissions are decided only in [`crate::auth`].

mod activity;
mod audit;
mod backups;
mod certificate_hosts;
mod certificates;
mod clients;
mod error;
mod etcd_url;
mod health;
mod joined;
mod lifecycle;
mod limits;
mod member_file;
mod members;
mod membership;
mod memory;
mod monitoring;
mod peers;
mod settings;
mod setup;
#[cfg(test)]
mod tests;
mod tokens;
mod usage;

pub use activity::{Activity, Phase, RecoveryProgress};
pub use audit::Auditor;
pub use audit::actions::Action;
pub use audit::attempt::{Attempt, Remote};
pub use audit::format::{describe_range, record_json};
pub use backups::chunk_reader::ChunkReader;
pub use clients::caller::{Caller, Encoder, RequestBatch};
pub use clients::certificates::StreamGrant;
pub use clients::retry::retry_until;
pub use clients::seen::{CertificateUse, SeenCertificates};
pub use clients::service::{ClusterView, Position, Service};
pub use clients::snapshot_source::{Error as SourceError, SnapshotReader, Throttle};
pub use clients::watches::ActiveWatch;
pub use error::Error;
pub use etcd_url::EtcdUrl;
pub use health::overview::Overview;
pub use joined::KnownMember;
pub use lifecycle::RunOutcome;
pub use lifecycle::check::check;
pub use lifecycle::run::run;
pub use limits::budget::{Account, ConnectionGuard, WindowReservation};
pub use limits::handshakes::Handshakes;
pub use limits::tcp::{RequestGuard, TcpLimiter, TcpPermit};
pub use limits::working::{ExceedsPool, Reservation};
pub use member_file::MemberFile;
pub use members::dial_back::{DialBack, JoinListener, has_free_ports};
pub use members::forced::{Forced, allow_forcing, force_new_cluster, is_forced, reachable_member};
pub use members::joining::{
    JoinFn, JoinFuture, JoinResponse, Joiner, init, init_joined, is_foreign, local_member,
    other_endpoints, prepare_join, restore, restore_state,
};
pub use members::path_probe::{PathError, PathProbe};
pub use members::successor::{OldNodes, plan_successor};
pub use membership::{check_joining, check_member_name};
pub use memory::MemoryBudget;
pub use monitoring::checks::{Alarms, Check, CheckInputs, NodeCondition};
pub use monitoring::findings::Findings;
pub use monitoring::slow::{Awaited, SlowClients};
pub use monitoring::traffic::{PeerTraffic, Traffic, TrafficTotals};
pub use peers::start::{
    check_etcd_member_stopped, join_etcd_cluster, keep_peer_urls, rejoin_etcd_cluster,
};
pub use settings::{
    EtcdMember, EtcdPort, EtcdTls, ExternalFiles, HttpPort, LogIo, Member, PeerFiles, Settings,
};
pub use setup::renew_if_invalid;
pub use usage::clients::{ClientLoad, ClientLoads};
pub use usage::prefixes::PrefixSampler;

pub(crate) use self::{
    clients::{
        inbox::Inbox, service::Published, session_pool::SessionPool,
        snapshot_source::SnapshotSource, watches::Watches,
    },
    limits::{budget::Accounts, gate::Gate, ports::Gates},
    membership::Membership,
    monitoring::{
        checks::ProbeCache,
        recorder::Recorder,
        syncs::SlowSyncs,
        traffic::TransferState,
        trends::Trends,
        undelivered::{Direction, TransferFailures},
    },
    tokens::Tokens,
};

/// The resource usage of this process, for the frontends, which do not use `disk` directly.
pub fn process_usage() -> Option<crate::disk::ProcessUsage> {
    crate::disk::process_usage()
}
