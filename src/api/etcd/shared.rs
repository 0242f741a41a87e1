//! State shared by all requests on the etcd port: the service, auth tokens, metrics and IDs.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Semaphore;

use super::certificates::ClientCertificates;
use super::jwt::Jwt;
use super::messages::etcdserverpb::ResponseHeader;
use super::passwords::Passwords;
use super::space_alarm::SpaceAlarm;
use super::tokens::Tokens;
use super::waiters::Waiters;
use crate::api::http::Site;
use crate::api::quic::Frontend;
use crate::api::tls::Acceptors;
use crate::metrics::Calls;
use crate::pki::{Identity, Role};
use crate::proto::command::Revision;
use crate::proto::limits::{FRAME_OVERHEAD_BYTES_MAX, TXN_OPERATIONS_TOTAL_MAX, TXN_TOTAL_FACTOR};
use crate::proto::mode::Mode;
use crate::quic::Keyring;
use crate::server::{Caller, EtcdPort, Service, Settings};
use crate::tls::ExternalKeyring;

/// State shared by all requests on the etcd port.
pub(super) struct Shared {
    pub(super) service: Arc<Service>,
    pub(super) acceptors: Acceptors,
    pub(super) certificates: ClientCertificates,
    /// The state for serving plain HTTP paths.
    pub(super) site: Arc<Site>,
    /// Serves the connections that are upgraded to the native protocol.
    pub(super) native: Frontend,
    /// Limits the upgraded connections, which need more memory than other connections.
    pub(super) upgrades: Arc<Semaphore>,
    /// Per-method call metrics, in the order of `routes::ALL`.
    pub(super) calls: Arc<Calls>,
    pub(super) tokens: Tokens,
    /// Replaces `tokens` if it is set.
    pub(super) jwt: Option<Arc<Jwt>>,
    pub(super) settings: EtcdPort,
    pub(super) space_alarm: SpaceAlarm,
    pub(super) passwords: Passwords,
    pub(super) waiters: Waiters,
    /// The interval between progress notifications on an idle watch.
    pub(super) progress: Duration,
    /// The admin identity with which the etcd frontend performs its own internal operations.
    pub(super) frontend: Arc<Caller>,
    node_id: u64,
}

impl Shared {
    /// Creates the shared state. `calls` creates the call metrics if the service has none yet.
    pub(super) fn new(
        service: Arc<Service>,
        site: Arc<Site>,
        native: Frontend,
        settings: &Settings,
        keyring: Keyring,
        external: Arc<ExternalKeyring>,
        calls: fn() -> Arc<Calls>,
    ) -> Shared {
        let name = service.status().cluster;
        let node_id = service.node_id();
        service.enrollment.seen.external.get_or_init(|| Arc::clone(&external));
        let upgrades = settings.memory.pending_write_bytes() / UPGRADE_BYTES;
        Shared {
            acceptors: Acceptors::for_etcd(PROTOCOLS, &settings.etcd, Arc::clone(&external)),
            certificates: ClientCertificates::new(&settings.etcd, keyring, external),
            calls: Arc::clone(service.metrics.calls.get_or_init(calls)),
            tokens: Tokens::new(settings.etcd.token_ttl),
            jwt: None,
            settings: settings.etcd.clone(),
            space_alarm: SpaceAlarm::new(settings.mode() == Mode::EtcdFlags),
            passwords: Passwords::new(service.limits.slow_work.clone(), settings.etcd.bcrypt_cost),
            waiters: Waiters::new(settings.memory.pending_write_bytes()),
            progress: settings.etcd.progress,
            frontend: Arc::new(service.caller(Identity::client(&name, FRONTEND_NAME, Role::Admin))),
            service,
            site,
            node_id,
            native,
            upgrades: Arc::new(Semaphore::new(upgrades.max(UPGRADES_MIN))),
        }
    }

    pub(super) fn member_id(&self, node: u64) -> u64 {
        self.service.etcd_ids().member(node)
    }

    pub(super) fn with_jwt(self, jwt: Option<Arc<Jwt>>) -> Shared {
        Shared { jwt, ..self }
    }

    /// Builds a response header with the given revision.
    pub(super) fn header(&self, revision: Revision) -> ResponseHeader {
        let revision = revision.0 as i64;
        ResponseHeader { revision, ..self.current_header() }
    }

    /// Builds a response header with this node's current revision.
    pub(super) fn current_header(&self) -> ResponseHeader {
        let (at, ids) = (self.service.position(), self.service.etcd_ids());
        ResponseHeader {
            cluster_id: ids.cluster,
            member_id: ids.member(self.node_id),
            revision: at.revision as i64,
            raft_term: at.term,
        }
    }

    /// An upper bound on the list items of a valid request, such as a transaction's operations.
    pub(super) fn request_items_max(&self) -> usize {
        (TXN_TOTAL_FACTOR * self.service.limits.txn_operations_max)
            .clamp(REQUEST_ITEMS_MIN, TXN_OPERATIONS_TOTAL_MAX)
    }

    /// The maximum size of a request message.
    pub(super) fn request_bytes_max(&self) -> usize {
        self.service.limits.value_bytes_max + REQUEST_OVERHEAD_BYTES_MAX
    }
}

const PROTOCOLS: &[&[u8]] = &[b"h2", b"http/1.1"];
/// The typical memory of an upgraded connection's buffers.
const UPGRADE_BYTES: usize = 256 << 10;
const UPGRADES_MIN: usize = 32;
/// The client name under which the frontend performs its own writes.
const FRONTEND_NAME: &str = "etcd-door";
/// The list items that a request may have, however low `txn_max` is.
const REQUEST_ITEMS_MIN: usize = 1024;
/// The allowance for everything in a request except one value, such as a transaction's keys.
const REQUEST_OVERHEAD_BYTES_MAX: usize = 512 << 10;

const _: () = assert!(REQUEST_OVERHEAD_BYTES_MAX >= FRAME_OVERHEAD_BYTES_MAX);
