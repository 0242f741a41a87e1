//! The service that all frontends call. It hides leadership and the event loop from them.
//!
//! A frontend supplies the caller, the keys that a request accesses, and the request.
//! [`Service::certified_caller`] turns a certificate into a [`Caller`]. Requests are submitted in
//! batches ([`RequestBatch`]), and each response goes to the request's [`Responder`]. The read
//! view, members and status are published after each turn, so reading them does not involve the
//! event loop. `views` hands out the read views.
//!
//! A request reaches the node only if its caller is authorized.
//!
//! `caller` identifies the sender and authorizes its requests, `confinement` caches its key ranges,
//! and `inbox` queues the requests for the next turn. `session_pool` serves clients whose protocol
//! has no sessions, and `watches` has the state that watches share. `seen` records the use of
//! certificates, and `seen_writer` replicates the records. `retry` retries a request while the
//! cluster has no leader. `dictionaries` keeps compression up to date. `renewals` renews leases in
//! batches, and `quorum_waits` counts the round trips of a call. `former_data` supplies values from
//! before a rejoin. `access` confirms a caller with the leader, and `properties` has the alarms.

mod access;
pub(super) mod audit;
pub(super) mod caller;
pub(super) mod confinement;
pub(super) mod dictionaries;
pub(super) mod earlier_keys;
pub(super) mod etcd_ids;
pub(super) mod former_data;
pub(super) mod inbox;
pub(super) mod login;
mod login_state;
mod lost_values;
pub(super) mod outage;
mod properties;
pub(super) mod pulse;
pub(super) mod quorum_waits;
mod renewals;
pub(super) mod retry;
pub(super) mod seen;
pub(super) mod seen_writer;
pub(super) mod session_pool;
pub(super) mod snapshot_source;
mod store_size;
pub(super) mod urls;
mod views;
pub(super) mod watches;

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, MutexGuard, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{Notify, oneshot};
use tokio::task::yield_now;
use tokio::time::{Instant, timeout_at};

use self::caller::{Authentication, Caller, Encoder, RequestBatch, invalid};
use self::confinement::AccessRules;
use self::former_data::FormerData;
use self::inbox::Inbox;
use self::pulse::Pulse;
use self::retry::{Backoff, is_transient};
use self::seen::SeenCertificates;
use self::session_pool::{SequenceGuard, SessionPool};
use self::snapshot_source::SnapshotSource;
use self::watches::{ActiveWatch, Watches};
use crate::auth::{Access, Verb};
use crate::compression::Compressor;
use crate::disk::{Disk, OsDisk, Space};
use crate::enrollment::{Issuer, Listeners};
use crate::lock::Mutex;
use crate::metrics::Metrics;
use crate::node::{Opening, ReadView, Request, RequestBody, Responder, Response, Stats};
use crate::pki::{Certificate, Credentials, Identity, Problem, Role};
use crate::proto;
use crate::proto::client::{
    Consistency, FrontendStats, HelloReply, MemberInfo, Refusal, Status, Watch,
};
use crate::proto::command::{Command, Op, Outcome, Revision, SessionId};
use crate::proto::handshake::TailWith;
use crate::proto::lease::{LeaseId, LeaseInfo, LeaseReply, LeaseRequest};
use crate::proto::limits::KEY_BYTES_MAX;
use crate::proto::mode::Mode;
use crate::proto::peer::{FETCH_BYTES_MAX, FetchEntries, USER_SESSIONS};
use crate::proto::range::End;
use crate::proto::txn::range_is_valid;
use crate::quic::Keyring;
use crate::raft::{Index, NodeId};
use crate::server::credentials::certificates;
use crate::server::limits::Limits;
use crate::server::limits::pace::Permit;
use crate::server::monitoring::Monitoring;
use crate::server::usage::clients::OpenWatch;
use crate::server::{Activity, AdmissionState, Auditor, DialBack, HttpPort, Tokens};
use crate::store::ClusterMetadata;
use crate::wal::Batch;
use crate::watch::{Notifier, WatchSpec, Watcher};

/// The node's interface for frontends, and the state that they share.
pub struct Service {
    pub(crate) inbox: Inbox,
    pub(crate) pulse: Pulse,
    pub(crate) published: Mutex<Published>,
    /// Notified after each turn that has applied entries, once its state is published.
    pub(crate) entries_published: Notify,
    /// The current members, leader and revoked certificates.
    pub membership: AdmissionState,
    /// The members in this node's settings, which may have changed since.
    pub(crate) configured_members: Vec<crate::server::Member>,
    pub(crate) keyring: Keyring,
    pub(crate) access_rules: Arc<AccessRules>,
    /// Shared sessions for clients whose protocol has none.
    pub(crate) session_pool: SessionPool,
    pub(crate) watches: Watches,
    pub(crate) compressor: Compressor,
    /// Reads snapshot files for sending to clients and peers.
    pub snapshots: SnapshotSource,
    /// Set if the node has a `lost-N` directory.
    pub(crate) former_data: Option<Arc<FormerData>>,
    pub(crate) mode: Mode,
    pub(crate) node_dir: std::path::PathBuf,
    /// The disk through which this node changes `node_dir`.
    pub(crate) disk: crate::disk::CountedDisk,
    /// The URLs that this node advertises to etcd clients.
    pub(crate) etcd_urls: Vec<String>,
    pub(crate) id_sources: etcd_ids::IdSources,

    /// Set when a client has performed a local read, bypassing the event loop.
    pub(crate) was_read: AtomicBool,
    /// Whether the etcd auth state is known to be current. Cleared while the node has no leader.
    pub auth_is_current: AtomicBool,
    /// Whether this node has caught up with all acknowledged writes at least once since it started.
    pub(crate) has_caught_up: AtomicBool,

    /// The node's lifecycle phase and liveness.
    pub activity: Arc<Activity>,
    pub auditor: Arc<Auditor>,
    pub metrics: Arc<Metrics>,
    /// Renders the metrics for a diagnostics bundle. The frontends own their format.
    pub render_metrics: OnceLock<fn(&Arc<Service>) -> String>,
    pub monitoring: Monitoring,
    pub limits: Limits,
    pub enrollment: EnrollmentServices,
    pub(crate) ui: UiAccess,
}

/// What a member needs to admit new nodes and clients.
pub struct EnrollmentServices {
    /// Issues join tokens and certificates.
    pub issuer: Issuer,
    /// Verifies the addresses of joining nodes.
    pub dial_back: DialBack,
    /// Records the use of certificates.
    pub seen: SeenCertificates,
    /// The listeners that joining nodes adopt.
    pub(crate) listeners: Listeners,
}

/// The port and the tokens with which browsers access the status page.
pub(crate) struct UiAccess {
    pub(crate) http: HttpPort,
    pub(crate) tokens: Arc<Tokens>,
}

/// The cluster's members and leader, as of one applied log index.
pub struct ClusterView {
    pub members: Vec<MemberInfo>,
    pub leader: Option<u64>,
    pub applied_index: u64,
}

/// On drop, passes the requests withheld for batching to the event loop, so that they run even if
/// the call that started the batch is cancelled. If that call stalls, the next tick does so.
struct FlushGuard<'a>(&'a Inbox);

impl Drop for FlushGuard<'_> {
    fn drop(&mut self) {
        self.0.flush();
    }
}

impl Service {
    /// Creates the [`Caller`] for an identity without a certificate, which cannot be revoked.
    pub fn caller(&self, identity: Identity) -> Caller {
        self.new_caller(identity, Authentication::NONE)
    }

    /// The internal identity that redeems join tokens, and writes this node's own records.
    pub(crate) fn registrar(&self) -> Caller {
        let credentials = self.credentials();
        self.caller(Identity::client(&credentials.identity().cluster, "tokens", Role::Admin))
    }

    pub(crate) fn new_caller(&self, identity: Identity, how: Authentication) -> Caller {
        Caller::new(identity, how, &self.limits.accounts, &self.access_rules)
    }

    /// Creates the [`Caller`] on whose behalf another member acts; `None` if `uri` is invalid.
    pub(crate) fn remote_caller(&self, uri: &str, how: Authentication) -> Option<Caller> {
        Some(match uri.strip_suffix(USER_SESSIONS) {
            Some(uri) => self.new_caller(uri.parse().ok()?, how).with_user_sessions(),
            None => self.new_caller(uri.parse().ok()?, how),
        })
    }

    /// Creates the [`Caller`] for a connection with this verified certificate.
    ///
    /// # Errors
    /// If the certificate does not identify a node or client.
    pub fn certified_caller(&self, certificate: Certificate) -> Result<Caller, Problem> {
        let identity = certificate.identity()?.clone();
        let issued_ms = certificate.earliest_issue_ms();
        let confined_at = certificate.confined_at();
        let how =
            Authentication { issued_ms: Some(issued_ms), confined_at, ..Authentication::NONE };
        let mut caller = self.new_caller(identity, how);
        caller.certificate = Some(certificate);
        Ok(caller)
    }

    /// Queues the requests for the node's event loop, or rejects them if the queue is full.
    pub fn submit(&self, batch: &mut RequestBatch) {
        self.inbox.request(&mut batch.requests, std::mem::take(&mut batch.bytes));
    }

    /// Submits one request and waits for the response.
    pub(crate) async fn request(
        &self,
        caller: &Caller,
        accesses: &[Access<'_>],
        body: RequestBody,
    ) -> Response {
        self.request_with(caller, |batch, responder| {
            batch.add(caller, accesses, Request { responder, body })
        })
        .await
    }

    /// Submits the request that `add` builds, and waits for the response.
    async fn request_with(
        &self,
        caller: &Caller,
        add: impl FnOnce(&mut RequestBatch, Responder),
    ) -> Response {
        let mut batch = RequestBatch::default();
        let (responder, response) = Responder::oneshot();
        add(&mut batch, responder);
        self.submit_with_others(&mut batch).await;
        receive(caller, &batch, response).await
    }

    /// Submits a batch. Concurrent calls share one event-loop iteration, because an iteration costs
    /// more than a request.
    async fn submit_with_others(&self, batch: &mut RequestBatch) {
        quorum_waits::record();
        if self.inbox.gather(&mut batch.requests, batch.bytes) {
            let guard = FlushGuard(&self.inbox);
            for _ in 0..YIELDS {
                yield_now().await;
            }
            drop(guard);
        }
    }

    /// Submits a write that the client has encoded, and waits for its outcome. If `anywhere` is
    /// set, a follower forwards it.
    pub async fn write(&self, caller: &Caller, command: Bytes, anywhere: bool) -> Response {
        self.request_with(caller, |batch, responder| {
            batch.add_write(caller, responder, command, Encoder::Client(&self.compressor), anywhere)
        })
        .await
    }

    /// Whether a quorum confirms the leader now. A leader stays known for a while without one.
    pub(in crate::server) async fn has_quorum(&self) -> bool {
        let caller = self.caller(Identity::client(&self.status().cluster, "probe", Role::Admin));
        let until = Instant::now() + QUORUM_TIMEOUT;
        self.membership.leader().is_some() && self.catch_up(&caller, until).await.is_ok()
    }

    /// Waits for a snapshot that includes all writes acknowledged so far, and returns its index.
    ///
    /// # Errors
    /// The refusal, if the request is rejected.
    pub async fn snapshot(&self, caller: &Caller) -> Result<Index, Refusal> {
        let accesses = [Access::all(Verb::Snapshot)];
        // This node may not have applied a confinement of the caller yet.
        self.read(caller, &accesses, Consistency::Linearizable).await?;
        match self.request(caller, &accesses, RequestBody::Snapshot).await {
            Response::Snapshot(index) => Ok(index),
            Response::Refused(refusal) => Err(refusal),
            _ => Err(Refusal::Unknown),
        }
    }

    /// Frees the disk space of compacted revisions. The caller must have authorized the request.
    pub(crate) async fn defragment(&self) -> Result<(), Refusal> {
        match self.request_internal(RequestBody::Defragment, 0).await {
            Response::Snapshot(_) => Ok(()),
            Response::Refused(refusal) => Err(refusal),
            _ => Err(Refusal::Unknown),
        }
    }

    /// Reads log entries that another node is missing. Returns `None` if the request queue is full.
    pub(crate) async fn fetch(&self, want: FetchEntries) -> Option<Option<Batch>> {
        match self.request_internal(RequestBody::Fetch(want), FETCH_BYTES_MAX).await {
            Response::Fetched(found) => Some(found),
            _ => None,
        }
    }

    /// Submits an internal request, without authorization or batching, and waits for the response.
    /// `bytes` is charged against the queue limit.
    pub(crate) async fn request_internal(&self, body: RequestBody, bytes: usize) -> Response {
        let (responder, response) = Responder::oneshot();
        self.inbox.request(&mut vec![Request { responder, body }], bytes);
        response.await.unwrap_or(Response::Refused(Refusal::Unknown))
    }

    /// The node's current certificate and key.
    pub fn credentials(&self) -> Arc<Credentials> {
        self.keyring.current()
    }

    /// The etcd API's users; `None` during a WAL repair.
    pub fn metadata(&self) -> Option<Arc<ClusterMetadata>> {
        self.published().metadata.clone()
    }

    pub fn members(&self) -> Vec<MemberInfo> {
        self.published().members.clone()
    }

    pub fn cluster_view(&self) -> ClusterView {
        let published = self.published();
        let Status { leader, applied_index, .. } = published.status;
        ClusterView { members: published.members.clone(), leader, applied_index }
    }

    /// The members and the leader, for a client that speaks this protocol version.
    pub fn hello(&self, version: u16) -> HelloReply {
        let ClusterView { mut members, leader, applied_index } = self.cluster_view();
        for member in members.iter_mut().filter(|member| member.client_address.is_empty()) {
            member.client_address = self.etcd_urls(member.id).join(",");
        }
        HelloReply {
            version,
            node_id: self.node_id(),
            leader,
            members,
            value_bytes_max: self.limits.value_bytes_max as u64,
            applied_index,
            tail: TailWith(self.membership.fingerprint()),
        }
    }

    /// Whether the node's data directory was deleted, moved or replaced.
    pub fn is_displaced(&self) -> bool {
        self.disk.guard().is_displaced()
    }

    pub fn node_id(&self) -> u64 {
        self.published().status.node_id
    }

    pub fn status(&self) -> Status {
        let status = self.published().status.clone();
        let certificates = certificates::status(&self.keyring.current());
        let watches = self.watches.hub.watchers() as u64;
        Status { doors: self.listener_stats(), certificates, watches, ..status }
    }

    /// The status, without the numbers that count keys which the caller may not read.
    pub fn status_for(&self, caller: &Caller) -> Status {
        let status = self.status();
        if caller.may_know_stored_sizes() {
            return status;
        }
        Status {
            keys: 0,
            store_bytes: 0,
            log_bytes: 0,
            leases: 0,
            watches: 0,
            state_hash: 0,
            ..status
        }
    }

    /// Locks the state that the event loop publishes. A panic cannot leave it partially updated.
    pub(crate) fn published(&self) -> MutexGuard<'_, Published> {
        self.published.lock()
    }

    /// Applies an operation at most once, for a client whose protocol has no sessions. If the
    /// leader fails, the operation is resent with the same session and sequence number. A retry by
    /// the client itself is a new operation, and is not deduplicated.
    ///
    /// # Errors
    /// The refusal, if the write fails. Only with [`Refusal::Unknown`] may it have been applied:
    /// `until` passed without an outcome, or the session expired after an unresolved attempt.
    pub async fn apply(
        &self,
        caller: &Caller,
        op: &Op<'_>,
        until: Instant,
    ) -> Result<Outcome, Refusal> {
        // A session can be evicted when the session table is full, but rarely twice in a row.
        for _ in 0..SESSIONS_TRIED {
            let shared = self.session_pool.of(caller.owner());
            let opened = shared.id.get_or_try_init(|| self.open_session(caller, until)).await;
            let session = *opened?;
            let number =
                timeout_at(until, shared.next_sequence()).await.map_err(|_| Refusal::BUSY)?;
            let SequenceGuard { seq, acked_below, .. } = number;
            let command = Command::Write { session, seq, acked_below, op: op.clone() };
            match self.write_with_retry(caller, encode(&command), until).await? {
                Some(outcome) => return Ok(outcome),
                None => self.session_pool.forget(caller.owner(), &shared),
            }
        }
        Err(Refusal::BUSY)
    }

    /// Resends a command until its outcome is known. Returns `None` if its session had expired.
    pub(super) async fn write_with_retry(
        &self,
        caller: &Caller,
        plain: Bytes,
        until: Instant,
    ) -> Result<Option<Outcome>, Refusal> {
        let mut command = self.compressor.compress(plain.clone());
        let mut may_be_applied = false;
        let mut backoff = Backoff::default();
        loop {
            let write = self.request_with(caller, |batch, responder| {
                batch.add_write(caller, responder, command.clone(), Encoder::Node, true);
            });
            let response = timeout_at(until, write).await;
            let refusal = match response.unwrap_or(Response::Refused(Refusal::Unknown)) {
                Response::Applied(Outcome::SessionUnknown) if !may_be_applied => return Ok(None),
                Response::Applied(Outcome::SessionUnknown | Outcome::SequenceStale) => {
                    return Err(Refusal::Unknown);
                }
                Response::Applied(Outcome::SessionFull) => {
                    // The dictionary may have been replaced by one that this node has not applied.
                    command = plain.clone();
                    Refusal::BUSY
                }
                Response::Applied(outcome) => return Ok(Some(outcome)),
                Response::Refused(refusal) => refusal,
                _ => Refusal::Unknown,
            };
            may_be_applied |= refusal == Refusal::Unknown;
            let elected = self.membership.leader_elected.notified();
            if !is_transient(&refusal) || !backoff.wait(until, elected).await {
                return Err(if may_be_applied { Refusal::Unknown } else { refusal });
            }
        }
    }

    async fn open_session(&self, caller: &Caller, until: Instant) -> Result<SessionId, Refusal> {
        match self.write_with_retry(caller, encode(&Command::OpenSession), until).await {
            Ok(Some(Outcome::SessionOpened(id))) => Ok(id),
            // Safe to retry, because the operation itself has not been sent.
            Ok(_) | Err(Refusal::Unknown) => Err(Refusal::NotLeader { leader: None }),
            Err(refusal) => Err(refusal),
        }
    }

    /// Starts a watch that reports new events by signaling `notifier` (which watches may share)
    /// with `number`. A compacted start revision is detected on the first read. A watch that starts
    /// at the next revision sees every write acknowledged after it started.
    ///
    /// # Errors
    /// If the range is invalid, access is denied, the quota is exhausted, or there is no leader.
    pub async fn watch(
        &self,
        caller: &Caller,
        watch: &Watch<'_>,
        notifier: Arc<Notifier>,
        number: u64,
    ) -> Result<ActiveWatch, Refusal> {
        let Watch { keys, from, previous, kinds } = *watch;
        let end_bytes = if let End::Before(end) = keys.to { end.len() } else { 0 };
        // A range bound just after the longest possible key is one byte longer than that key.
        if keys.from.len().max(end_bytes) > KEY_BYTES_MAX + 1 {
            return Err(Refusal::TooLarge { limit: KEY_BYTES_MAX as u64 });
        }
        if !range_is_valid(&keys) {
            return Err(invalid("keys must be 1 byte to 2 MiB long"));
        }
        if keys.is_empty() {
            return Err(invalid("the range is empty: its end must be greater than its start"));
        }
        let accesses = [Access::range(Verb::Read, keys)];
        caller.authorize(&accesses)?;
        let key_bytes = keys.from.len() + end_bytes;
        let Some(permit) = caller.account.charge_watch(caller.watch_memory.as_ref(), key_bytes)
        else {
            self.limits.accounts.count_busy();
            return Err(Refusal::BUSY);
        };
        let from = match from {
            Some(from) => Revision(from),
            None => self.read(caller, &accesses, Consistency::Linearizable).await?.at.next(),
        };
        let watched = WatchSpec { keys, from, kinds, previous };
        let watcher = Watcher::new(&self.watches.hub, &watched, notifier, number);
        if self.watches.hub.watchers() == 1 {
            // A follower requests commit notices in its next turn.
            self.inbox.notifier.notify_one();
        }
        Ok(ActiveWatch { watcher, from, _permit: permit, _counted: OpenWatch::new(&caller.load) })
    }

    /// Number of revisions by which the slowest watch is behind.
    pub fn watch_lag(&self) -> u64 {
        self.watches.hub.lag()
    }

    /// Waits for a permit to build a watch response, so that watches do not slow down writes.
    pub async fn watch_permit(&self) -> Permit<'_> {
        self.watches.pacer.acquire().await
    }

    /// Why this node receives no changes for its watches.
    pub(crate) fn watch_outage(&self) -> Option<watches::WatchOutage> {
        self.watches.outage(|| Revision(self.position().revision))
    }

    pub fn position(&self) -> Position {
        let published = self.published();
        let Status { term, leader, revision, .. } = published.status;
        Position { term, leader, revision }
    }

    /// Size and free space of the data disk, if the OS reports them.
    pub fn space(&self) -> Option<Space> {
        // The snapshot directory may not exist until the first snapshot is taken.
        let found = self.snapshots.dir.path().ancestors().find_map(|path| OsDisk.space(path).ok());
        found.filter(|space| space.size_bytes < u64::MAX)
    }

    /// Connection counters of the QUIC ports, and the memory used by buffered requests.
    fn listener_stats(&self) -> FrontendStats {
        let counts = &self.limits.accounts.counts;
        let count = |count: &AtomicU64| count.load(Ordering::Relaxed);
        FrontendStats {
            client: self.limits.gates.client.stats(),
            peer: self.limits.gates.peer.stats(),
            reply_bytes: self.limits.accounts.etcd.response_bytes() as u64,
            half_frame_bytes: self.limits.accounts.partial_frames.bytes() as u64,
            held_reads: count(&counts.deferred_reads),
            not_taken: count(&counts.unread_streams)
                + count(&self.limits.accounts.etcd.stalled_connections),
            half_frames: count(&counts.frame_timeouts),
            busy: count(&counts.busy) + self.inbox.busy(),
        }
    }

    /// Node statistics from the last event-loop iteration that are not part of the status.
    pub fn stats(&self) -> Stats {
        self.published().stats
    }

    /// The leases in the local store, which may be stale. The caller must already be authorized.
    ///
    /// # Errors
    /// The refusal, if the node is overloaded or has no readable state.
    pub async fn local_leases(&self) -> Result<Vec<LeaseInfo>, Refusal> {
        let mut all = Vec::<LeaseInfo>::new();
        loop {
            let after = all.last().map_or(LeaseId::NONE, |last| last.id);
            match self.request_internal(RequestBody::LocalLeases { after }, 0).await {
                Response::Lease(LeaseReply::Leases { leases, more }) => {
                    all.extend(leases);
                    if !more {
                        return Ok(all);
                    }
                }
                Response::Refused(refusal) => return Err(refusal),
                _ => return Err(Refusal::Unknown),
            }
        }
    }

    /// Sends a lease query or keep-alive to the leader.
    ///
    /// # Errors
    /// The refusal, if the request is rejected.
    pub async fn lease(&self, caller: &Caller, request: LeaseRequest) -> Result<Response, Refusal> {
        let add = |batch: &mut RequestBatch, to| batch.add_lease(caller, to, request);
        match self.request_with(caller, add).await {
            Response::Refused(refusal) => Err(refusal),
            response => Ok(response),
        }
    }
}

/// The node's state as of the last event-loop iteration, published for other tasks to read.
#[derive(Default)]
pub(crate) struct Published {
    pub(crate) status: Status,
    pub(crate) members: Vec<MemberInfo>,
    /// The read view for local reads; `None` during a WAL repair.
    pub(in crate::server) view: Option<ReadView>,
    /// The etcd API's users; `None` during a WAL repair.
    pub(crate) metadata: Option<Arc<ClusterMetadata>>,
    pub(crate) stats: Stats,
    /// The followers that this leader has found to have lost acknowledged entries.
    pub(crate) lost_followers: Vec<NodeId>,
}

impl Published {
    /// The state to publish before the event loop first runs, or during a WAL repair.
    pub(crate) fn of(opening: &Opening) -> Published {
        match opening {
            Opening::Ready(opened) => Published {
                status: opened.node.status(),
                members: opened.node.member_infos(),
                view: Some(opened.node.read_view()),
                metadata: Some(Arc::clone(opened.node.metadata())),
                stats: opened.node.stats(),
                ..Published::default()
            },
            Opening::Repair(repair) => Published {
                status: repair.status(),
                members: repair.member_infos(),
                ..Published::default()
            },
        }
    }
}

/// Waits for the response to a request of `batch`, and audits a denial by the leader.
async fn receive(
    caller: &Caller,
    batch: &RequestBatch,
    response: oneshot::Receiver<Response>,
) -> Response {
    let response = response.await.unwrap_or(Response::Refused(Refusal::Unknown));
    if let Response::Refused(Refusal::Denied { role }) = &response
        && batch.denied == 0
    {
        caller.record_leader_denial(role);
    }
    response
}

pub(super) fn encode(command: &Command<'_>) -> Bytes {
    let mut bytes = Vec::new();
    proto::encode(command, &mut bytes);
    bytes.into()
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Position {
    pub term: u64,
    /// The latest revision in the node's store.
    pub revision: u64,
    pub leader: Option<u64>,
}

/// How often a call yields before it flushes its request batch, so that other calls can join the
/// batch: once for calls that are already runnable, and once for those that arrive meanwhile.
const YIELDS: usize = 2;
/// Maximum number of sessions that one write tries if its session keeps expiring.
const SESSIONS_TRIED: usize = 3;
const QUORUM_TIMEOUT: Duration = Duration::from_secs(3);

#[cfg(test)]
mod tests {
    use std::future::ready;
    use std::pin::pin;
    use std::time::Duration;

    use tokio::time::timeout;

    use super::*;
    use crate::node::Input;
    use crate::pki::{Authority, Issue, Role};

    #[tokio::test]
    async fn calls_are_batched_even_if_the_first_stalls_or_is_cancelled() {
        let dir = tempfile::tempdir().unwrap();
        let authority = Authority::create(dir.path(), "demo").unwrap();
        authority.issue_node("n1", &[], Issue::default()).unwrap();
        let keyring = Keyring::new(Credentials::load(dir.path(), "n1").unwrap());
        let service = Service::without_node(keyring);
        let caller = service.caller(Identity::client("demo-1", "a", Role::Admin));
        let mut first = pin!(service.request(&caller, &[], RequestBody::Read));
        let mut second = pin!(service.request(&caller, &[], RequestBody::Read));
        tokio::select! {
            biased;
            _ = &mut first => panic!("unexpected response"),
            _ = &mut second => panic!("unexpected response"),
            () = ready(()) => {}
        }
        // Simulate a stalled call: `first`, which must flush the batch, is never polled again.
        let mut input = Input::default();
        service.take_input(&mut input);
        assert_eq!(input.requests.len(), 0, "the batch is still open");
        input.ticks = 1;
        service.take_input(&mut input);
        assert_eq!(input.requests.len(), 2);
        {
            let mut third = pin!(service.request(&caller, &[], RequestBody::Read));
            tokio::select! {
                biased;
                _ = &mut third => panic!("unexpected response"),
                () = ready(()) => {}
            }
        }
        let notified = timeout(Duration::from_secs(10), service.inbox.notifier.notified()).await;
        assert!(notified.is_ok(), "a cancelled call flushes its batch");
    }
}
