//! The service that all frontends call. It hides leadership and the event loop from them.
//!
//! A frontend supplies the caller, the keys that a request accesses, and the request.
//! [`Service::caller`] turns an identity into a [`Caller`]. Requests are submitted in batches
//! ([`Requests`]), and each response goes to the request's [`Responder`]. The read view, members
//! and status are published after each turn, so reading them does not involve the event loop.
//!
//! A request reaches the node only if its caller is authorized.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, MutexGuard};

use bytes::Bytes;
use tokio::task::yield_now;
use tokio::time::Instant;

use super::caller::Caller;
use super::inbox::Inbox;
use super::requests::Requests;
use super::retry::retry_until;
use super::session_pool::SessionPool;
use super::snapshot_source::Source;
use super::watches::Watches;
use crate::auth::{Access, Verb};
use crate::enrollment::Issuer;
use crate::lock::Mutex;
use crate::metrics::Metrics;
use crate::node::{ReadView, Request, RequestBody, Responder, Response};
use crate::pki::{Credentials, Identity};
use crate::proto::client::{Consistency, MemberInfo, Refusal, Status};
use crate::proto::command::Revision;
use crate::proto::peer::{FETCH_BYTES_MAX, FetchEntries};
use crate::quic::Keyring;
use crate::raft::Index;
use crate::server::limits::Limits;
use crate::server::monitoring::Monitoring;
use crate::server::{Activity, DialBack, HttpPort, Membership, Published, Tokens, certificates};
use crate::store::Users;
use crate::wal::Batch;

/// The node's interface for frontends, and the state that they share.
pub struct Service {
    pub(crate) inbox: Inbox,
    pub(crate) published: Mutex<Published>,
    /// The current members, leader and revoked certificates.
    pub membership: Membership,
    pub(crate) keyring: Keyring,
    /// Shared sessions for clients whose protocol has none.
    pub(crate) session_pool: SessionPool,
    pub(crate) watches: Watches,
    /// Reads snapshot files for sending to clients and peers.
    pub snapshots: Source,
    /// The URL that this node advertises to etcd clients.
    pub(crate) etcd_url: Option<String>,

    /// Set when a client has performed a local read, bypassing the event loop.
    pub(crate) was_read: AtomicBool,
    /// Whether the etcd user data is known to have caught up since this node last found a leader.
    pub knows_users: AtomicBool,
    /// Whether this node has caught up with all acknowledged writes at least once since it started.
    pub(crate) has_caught_up: AtomicBool,

    /// The node's lifecycle phase and liveness.
    pub activity: Arc<Activity>,
    pub metrics: Arc<Metrics>,
    pub monitoring: Monitoring,
    pub limits: Limits,
    pub enrollment: Enrollment,
    pub(crate) ui: UiAccess,
}

/// What a member needs to admit new nodes and clients.
pub struct Enrollment {
    /// Issues join tokens and certificates.
    pub issuer: Issuer,
    /// Verifies the addresses of joining nodes.
    pub dial_back: DialBack,
}

/// The port and the tokens with which browsers access the status page.
pub(crate) struct UiAccess {
    pub(crate) http: HttpPort,
    pub(crate) tokens: Arc<Tokens>,
}

/// The members and the leader, as of one applied index.
pub struct ClusterView {
    pub members: Vec<MemberInfo>,
    pub leader: Option<u64>,
    pub applied_index: u64,
}

/// Flushes the gathered requests on drop, so that they are sent even if the call is cancelled. If
/// the call stalls, the next tick flushes them.
struct FlushGuard<'a>(&'a Inbox);

impl Drop for FlushGuard<'_> {
    fn drop(&mut self) {
        self.0.flush();
    }
}

impl Service {
    /// Creates the [`Caller`] for an authenticated identity, attached to its account.
    pub fn caller(&self, identity: Identity) -> Caller {
        Caller::new(identity, &self.limits.accounts)
    }

    /// Submits the requests for the node's next turn, or rejects them if the queue is full.
    pub fn submit(&self, batch: &mut Requests) {
        self.inbox.request(&mut batch.requests, std::mem::take(&mut batch.bytes));
    }

    /// Submits one request and waits for the response.
    pub(crate) async fn request(
        &self,
        caller: &Caller,
        accesses: &[Access<'_>],
        body: RequestBody,
    ) -> Response {
        self.request_with(|batch, responder| {
            batch.add(caller, accesses, Request { responder, body })
        })
        .await
    }

    /// Submits the request that `add` builds, and waits for the response. Concurrent calls are
    /// batched into one turn, because a turn costs more than a request.
    pub(super) async fn request_with(
        &self,
        add: impl FnOnce(&mut Requests, Responder),
    ) -> Response {
        let mut batch = Requests::default();
        let (responder, response) = Responder::oneshot();
        add(&mut batch, responder);
        if self.inbox.gather(&mut batch.requests, batch.bytes) {
            let guard = FlushGuard(&self.inbox);
            for _ in 0..YIELDS {
                yield_now().await;
            }
            drop(guard);
        }
        response.await.unwrap_or(Response::Refused(Refusal::Unknown))
    }

    /// Submits a write and waits for its outcome. If `anywhere` is set, a follower forwards it.
    pub async fn write(&self, caller: &Caller, command: Bytes, anywhere: bool) -> Response {
        self.request_with(|batch, responder| batch.add_write(caller, responder, command, anywhere))
            .await
    }

    /// Returns a read view with the given consistency, if the caller may read these ranges.
    ///
    /// # Errors
    /// The refusal, if the read is denied or cannot be served.
    pub async fn read(
        &self,
        caller: &Caller,
        accesses: &[Access<'_>],
        consistency: Consistency,
    ) -> Result<ReadView, Refusal> {
        if consistency == Consistency::Local {
            caller.authorize(accesses)?;
            return self.read_now();
        }
        match self.request(caller, accesses, RequestBody::Read).await {
            Response::ReadView(view) => Ok(view),
            Response::Refused(refusal) => Err(refusal),
            _ => Err(Refusal::Unknown),
        }
    }

    /// Returns a read view that includes `revision`, which must have been acknowledged. The caller
    /// must already be authorized.
    ///
    /// # Errors
    /// The refusal, if the read cannot be served.
    pub async fn read_from(
        &self,
        caller: &Caller,
        revision: Revision,
    ) -> Result<ReadView, Refusal> {
        match self.read_now() {
            Ok(view) if view.at >= revision => Ok(view),
            // This node lags behind the leader.
            Ok(_) | Err(_) => self.read(caller, &[], Consistency::Linearizable).await,
        }
    }

    /// Waits until this node has published all writes that were acknowledged before the call.
    ///
    /// # Errors
    /// The last refusal, if the deadline passes.
    pub async fn catch_up(&self, caller: &Caller, until: Instant) -> Result<(), Refusal> {
        // Read twice: a turn publishes its state after it responds, but before the next turn does.
        for _ in 0..2 {
            retry_until(until, || self.read(caller, &[], Consistency::Linearizable)).await?;
        }
        self.has_caught_up.store(true, Ordering::Release);
        Ok(())
    }

    /// Whether this node has caught up at least once since it started. Until then, its store may be
    /// older than what clients read from it before the restart.
    pub fn has_caught_up(&self) -> bool {
        self.has_caught_up.load(Ordering::Acquire)
    }

    /// Returns a read view of the locally applied state. The caller must already be authorized with
    /// [`Caller::authorize`].
    ///
    /// # Errors
    /// [`Refusal::NotLeader`] while the node has no readable state.
    pub fn read_now(&self) -> Result<ReadView, Refusal> {
        self.was_read.store(true, Ordering::Relaxed);
        let view = self.published().view.clone();
        let ReadView { reader, users, .. } = view.ok_or(Refusal::NotLeader { leader: None })?;
        // Use the latest revision: a write can be acknowledged before its turn publishes.
        Ok(ReadView { at: reader.latest(), reader, users })
    }

    /// Waits for a snapshot that includes all writes acknowledged so far, and returns its index.
    ///
    /// # Errors
    /// The refusal, if the request is rejected.
    pub async fn snapshot(&self, caller: &Caller) -> Result<Index, Refusal> {
        let accesses = [Access::all(Verb::Read)];
        match self.request(caller, &accesses, RequestBody::Snapshot).await {
            Response::Snapshot(index) => Ok(index),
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
    pub fn users(&self) -> Option<Arc<Users>> {
        self.published().users.clone()
    }

    pub fn members(&self) -> Vec<MemberInfo> {
        self.published().members.clone()
    }

    pub fn cluster_view(&self) -> ClusterView {
        let published = self.published();
        let Status { leader, applied_index, .. } = published.status;
        ClusterView { members: published.members.clone(), leader, applied_index }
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

    /// Locks the published state. A panic cannot leave it partially updated.
    pub(crate) fn published(&self) -> MutexGuard<'_, Published> {
        self.published.lock()
    }
}

/// How often to yield before flushing a batch: once for calls that are already runnable, and once
/// for calls whose requests arrive in the meantime.
const YIELDS: usize = 2;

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
        // The first call is never polled again.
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
