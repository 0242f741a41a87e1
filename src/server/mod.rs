//! Runs a node as a network server: peer connections, the service that frontends call,
//! backpressure, and the event loop.
//!
//! [`run`] runs a node on one current-thread runtime, from its settings to graceful shutdown.
//! Frontends submit requests to the [`Service`], and the next turn (one event-loop iteration)
//! processes them. A turn appends its messages to per-peer stream buffers, which are flushed
//! immediately. Raft roles, terms and files belong to `node`, and client protocols to
//! [`crate::api`].
//!
//! `lifecycle` runs the node, `service` handles client requests, and `admin` administrative ones.
//! `dispatch` authorizes an administrative request, and passes it to the module that performs it.
//! `peers` manages peer connections, and `admission` decides which are accepted.
//! `limits` bounds resource use, `monitoring` collects statistics,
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
mod admin;
mod admission;
mod audit;
mod backups;
mod credentials;
mod dispatch;
mod error;
mod health;
mod lifecycle;
mod limits;
mod monitoring;
mod peers;
mod service;
mod settings;
#[cfg(test)]
mod tests;
mod usage;

pub use activity::{Activity, Phase, RecoveryProgress};
pub use admin::certificates::StreamGrant;
pub use admission::dial_back::{DialBack, JoinListener, has_free_ports};
pub use admission::path_probe::{PathError, PathProbe};
pub use admission::{check_joining, check_member_name};
pub use audit::Auditor;
pub use audit::actions::Action;
pub use audit::attempt::{Attempt, Remote};
pub use audit::format::{describe_range, record_json};
pub use backups::chunk_reader::ChunkReader;
pub use credentials::dropped::{check_ca_not_dropped, distrust_dropped_cas};
pub use dispatch::AdminResponse;
pub use error::Error;
pub use health::overview::Overview;
pub use lifecycle::RunOutcome;
pub use lifecycle::check::{check, overlap, probe_address};
pub use lifecycle::replacement::{JoinFn, JoinFuture, JoinResponse};
pub use lifecycle::run::run;
pub use limits::budget::{Account, ConnectionGuard, WindowReservation};
pub use limits::client_memory::ClientMemory;
pub use limits::handshakes::Handshakes;
pub use limits::responses::{ResponseKind, UnreadResponses};
pub use limits::slow_work::{SlowWork, WorkClass, WorkPermit};
pub use limits::tcp::{RequestGuard, TcpLimiter, TcpPermit};
pub use limits::working::{ExceedsPool, Reservation};
pub use monitoring::checks::{Alarms, Check, CheckInputs, NodeCondition};
pub use monitoring::findings::Findings;
pub use monitoring::outage::Outage;
pub use monitoring::slow::{Awaited, SlowClients};
pub use monitoring::traffic::{PeerTraffic, Traffic, TrafficTotals};
pub(crate) use service::caller::invalid;
pub use service::caller::{Caller, Encoder, RequestBatch};
pub use service::login::Proof;
pub use service::quorum_waits::count_quorum_waits;
pub use service::retry::retry_until;
pub use service::seen::{CertificateUse, SeenCertificates};
pub use service::snapshot_source::{Error as SourceError, SnapshotReader, Throttle};
pub use service::watches::ActiveWatch;
pub(crate) use service::watches::{LeaderContact, WatchOutage};
pub use service::{ClusterView, Position, Service};
pub use settings::etcd_url::EtcdUrl;
pub use settings::memory::MemoryBudget;
pub use settings::setup::renew_if_invalid;
pub use settings::threads::ThreadLayout;
pub use settings::{
    EtcdMemberSettings, EtcdPort, EtcdTls, ExternalFiles, GrpcKeepAlive, HttpPort, JwtSettings,
    LogIo, Member, PeerFiles, Settings,
};
pub use usage::clients::{ClientLoad, ClientLoads};
pub use usage::prefixes::PrefixSampler;

pub(crate) use self::peers::standby::StandbyPort;
pub(crate) use self::{
    admin::{
        certificates::{stream_grant, token_holder},
        du::measure_data,
        join_tokens::{create_join_token, enroll},
        members::manage_members,
        node_joins::enroll_node,
        root_user::read_root_password,
    },
    admission::{AdmissionState, binding, fingerprint_of},
    credentials::ui_tokens::Tokens,
    dispatch::handle_admin,
    lifecycle::replacement::{finish_replacing, join_request, known_endpoints},
    limits::{budget::Accounts, gate::Gate, ports::Gates},
    monitoring::{
        checks::ProbeCache,
        recorder::Recorder,
        syncs::SlowSyncs,
        traffic::TransferState,
        trends::Trends,
        undelivered::{Direction, TransferFailures},
    },
    peers::{reports::collect_reports, start::StartClient, top::measure_cluster_load},
    service::{
        Published, inbox::Inbox, session_pool::SessionPool, snapshot_source::SnapshotSource,
        urls::url_entry, watches::Watches,
    },
    settings::setup::{
        check_writable, etcd_peers, generate_data_id, load_credentials, load_options, own_member,
    },
};

/// The resource usage of this process, for the frontends, which do not use `disk` directly.
pub fn process_usage() -> Option<crate::disk::ProcessUsage> {
    crate::disk::process_usage()
}
