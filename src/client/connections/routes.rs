//! Routing and connection pooling: tracks the members and the leader, and keeps at most one
//! connection per address.
//!
//! Hints in replies (`Hello`, `NotLeader`) update the routes. Each address has at most one dial in
//! progress, shared by all tasks that need it. An address that just failed is not redialed for a
//! while, so waiting requests do not cause a dial storm. A connection that `watchdog` has bypassed
//! keeps its address down until the node responds.
//!
//! A timeout for a step of an operation is the time that a node needs, plus a number of measured
//! round trips ([`Routes::within`]). The caller's deadline limits all steps together.
//!
//! Waiting for a leader is handled by `retry`.

mod members;
mod watchdog;

use std::collections::{BTreeMap, HashMap};
use std::future::pending;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, MutexGuard};
use std::time::{Duration, Instant};

use tokio::sync::{Notify, Semaphore, watch};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{timeout, timeout_at};

use super::connection::{Link, SILENT, TaskGuard};
use super::dial_error::{Cause, DialError, ForeignCluster, Target};
use super::timeline::Timeline;
use super::transport::{self, Transport};
use crate::lock::Mutex;
use crate::proto::client::{ClusterFingerprint, HelloReply, MemberInfo};
use crate::proto::handshake::TailWith;
use crate::{task, text};

/// How long to wait for a dial to a possible leader before trying other nodes. The dial continues
/// in the background.
const LEADER_DIAL_TIMEOUT: Duration = Duration::from_millis(300);
/// How long a dial continues with no task waiting for it, in case the next request needs it. It
/// doubles with each consecutive timeout, so that a slow node does not get ever new handshakes.
const ABANDONED_DIAL_TIMEOUT: Duration = Duration::from_secs(2);
const ABANDONED_DIAL_DOUBLINGS_MAX: u32 = 2;
const CLOSED: &str = "the client was closed";
const FOREIGN_CLUSTER: &str = "it belongs to another cluster";
/// The dial timeout for a node other than the leader. After it, a pending dial is treated as failed
/// if there is another candidate.
const DIAL_TIMEOUT: Duration = Duration::from_secs(2);
/// The round trips of a dial over TCP, with address validation and one lost packet.
pub(in crate::client) const DIAL_ROUND_TRIPS: u32 = 6;
/// How long closing waits for a certificate renewal, which is fast unless the disk is slow.
const RENEWAL_TIMEOUT: Duration = Duration::from_secs(1);

/// Where a client sends the requests that need the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::client) enum Routing {
    /// To the leader, or to another node while the leader is unreachable.
    Leader,
    /// Likewise, except for the first read, which may be the only request.
    Shortcut,
    /// Only to the user's configured endpoints.
    Pinned,
    /// Likewise, starting with the endpoint that responds first.
    Nearest,
}

/// The client's view of the cluster, and its connection pool.
#[derive(Debug)]
pub(in crate::client) struct Routes {
    transport: Transport,
    /// Whether requests go only to the user's configured endpoints, instead of to the leader.
    pub(in crate::client) is_pinned: bool,
    /// See [`Routing::Nearest`].
    pub(in crate::client) takes_nearest: bool,
    /// Whether [`Routes::take_shortcut`] may still return a connection.
    has_shortcut: AtomicBool,
    /// The last known leader. Tasks that wait for a leader subscribe to it.
    pub(in crate::client) leader: watch::Sender<Option<u64>>,
    /// A single permit, held by the one request that is searching for the leader.
    pub(in crate::client) leader_search: Semaphore,
    /// Notified when a request fails in a way that an outdated member list would explain.
    pub(in crate::client) is_outdated: Arc<Notify>,
    /// The task that keeps the member list current.
    refresher: AbortHandle,
    state: Mutex<State>,
}

impl Routes {
    pub(in crate::client) fn new(
        transport: Transport,
        endpoints: Vec<String>,
        routing: Routing,
    ) -> Arc<Routes> {
        let state = Mutex::new(State { endpoints, ..State::default() });
        let takes_nearest = routing == Routing::Nearest;
        let is_pinned = takes_nearest || routing == Routing::Pinned;
        let has_shortcut = AtomicBool::new(routing == Routing::Shortcut);
        let leader = watch::Sender::new(None);
        let leader_search = Semaphore::new(1);
        let is_outdated = Arc::new(Notify::new());
        Arc::new_cyclic(|routes| {
            let refresh = members::keep_current(routes.clone(), Arc::clone(&is_outdated));
            let refresher = task::spawn(refresh).abort_handle();
            Routes {
                transport,
                is_pinned,
                takes_nearest,
                has_shortcut,
                leader,
                leader_search,
                is_outdated,
                refresher,
                state,
            }
        })
    }

    /// The longest round-trip time of the client's connections, including any queueing.
    pub(in crate::client) fn rtt(&self) -> Duration {
        self.state.lock().rtt()
    }

    /// Waits for `work` for `base` plus this many round trips. Returns `None` if it takes longer.
    pub(in crate::client) async fn within<T>(
        &self,
        base: Duration,
        round_trips: u32,
        work: impl Future<Output = T>,
    ) -> Option<T> {
        let started = tokio::time::Instant::now();
        let mut work = pin!(work);
        let mut deadline = started + base;
        loop {
            if let Ok(result) = timeout_at(deadline, &mut work).await {
                return Some(result);
            }
            // The work itself may have measured a longer round trip.
            deadline = started + base + round_trips * self.rtt();
            if deadline <= tokio::time::Instant::now() {
                return None;
            }
        }
    }

    /// Returns a connection to a node that can serve a request for this target.
    pub(in crate::client) async fn link(
        self: &Arc<Self>,
        to: Target,
    ) -> Result<Arc<Link>, DialError> {
        if let Target::Node(node) = to {
            return Box::pin(self.link_to_node(node)).await;
        }
        // A pinned client uses only its configured endpoints, whichever node is the leader.
        let needs_leader = to == Target::Leader && !self.is_pinned;
        let leader = self.leader.borrow().filter(|_| needs_leader);
        if let Some(link) = self.known_link(leader) {
            return Ok(link);
        }
        let (address, name) = self.address(leader)?;
        let dial = self.link_to(address.clone(), name);
        let dialled = if needs_leader {
            // On a slow link, a connected node forwards the request sooner than the dial completes.
            timeout(LEADER_DIAL_TIMEOUT, dial).await.ok()
        } else {
            self.within(DIAL_TIMEOUT, DIAL_ROUND_TRIPS, dial).await
        };
        let result = dialled.unwrap_or_else(|| Err(DialError::silent(&address)));
        if let Ok(link) = &result
            && (self.is_pinned || leader == Some(link.node_id()))
        {
            let mut state = self.state.lock();
            state.leader_link = (!state.closed).then(|| Arc::clone(link));
        }
        if let (Err(_), Some(leader)) = (&result, leader) {
            self.forget_leader(leader);
        }
        result
    }

    /// Notes that an endpoint has responded. A node that is still joining has no data to read.
    pub(in crate::client) fn on_response(&self, link: &Arc<Link>) {
        if self.takes_nearest && link.hello.applied_index > 0 {
            self.state.lock().leader_link.get_or_insert_with(|| Arc::clone(link));
        }
    }

    /// Whether the client is still waiting for an endpoint that can serve its local reads.
    pub(in crate::client) fn lacks_nearest(&self) -> bool {
        self.takes_nearest && self.state.lock().leader_link.is_none()
    }

    /// Returns, for one read, a connection to a follower if there is none to the leader yet.
    /// The follower serves a read in less time than a second handshake takes.
    pub(in crate::client) fn take_shortcut(&self) -> Option<Arc<Link>> {
        if !self.has_shortcut.load(Ordering::Relaxed) {
            return None;
        }
        self.has_shortcut.store(false, Ordering::Relaxed);
        let leader = (*self.leader.borrow())?;
        if self.known_link(Some(leader)).is_some() {
            return None;
        }
        self.links().into_iter().find(|link| link.hello.leader == Some(leader))
    }

    /// The member with this ID, which may have joined recently.
    pub(super) async fn member(self: &Arc<Self>, node: u64) -> Result<MemberInfo, DialError> {
        let known = || self.state.lock().members.get(&node).cloned();
        if known().is_none() {
            self.refresh_members(&|| known().is_some()).await;
        }
        known().ok_or_else(|| DialError::no_member(node))
    }

    /// Returns a connection to the member with this ID, which may have moved recently.
    async fn link_to_node(self: &Arc<Self>, node: u64) -> Result<Arc<Link>, DialError> {
        let known = || self.state.lock().members.get(&node).cloned();
        let member = self.member(node).await?;
        let address = &member.client_address;
        if self.uses_etcd_port() {
            self.dial_endpoints(node).await;
        }
        let linked =
            self.within(DIAL_TIMEOUT, DIAL_ROUND_TRIPS, self.link_to_member(&member)).await;
        match linked.unwrap_or_else(|| Err(DialError::silent(address))) {
            // Another node has this address now, which is final unless the member has moved.
            Err(error) if error.is_permanent() => {
                let has_moved = || known().is_some_and(|now| now.client_address != *address);
                self.refresh_members(&has_moved).await;
                Err(if has_moved() { DialError::unreachable(address, error.reason) } else { error })
            }
            linked => linked,
        }
    }

    /// Dials all endpoints until there is a connection to this member, whose endpoint is unknown.
    async fn dial_endpoints(self: &Arc<Self>, node: u64) {
        let is_connected = || self.state.lock().usable_links().any(|link| link.node_id() == node);
        if is_connected() {
            return;
        }
        let mut dials = JoinSet::new();
        for endpoint in self.endpoints() {
            let routes = Arc::clone(self);
            dials.spawn(async move { routes.link_to(endpoint, None).await });
        }
        let connected = async { while dials.join_next().await.is_some() && !is_connected() {} };
        self.within(DIAL_TIMEOUT, DIAL_ROUND_TRIPS, connected).await;
    }

    /// Returns any open connection to the leader, whose advertised address may be unreachable from
    /// here. A client pinned to its endpoints gets its most recently used connection instead.
    fn known_link(&self, leader: Option<u64>) -> Option<Arc<Link>> {
        let mut state = self.state.lock();
        if self.is_pinned {
            return state.leader_link.as_ref().filter(|link| link.is_usable()).cloned();
        }
        let leader = leader?;
        let leads = |link: &&Arc<Link>| link.node_id() == leader && link.is_usable();
        if let Some(link) = state.leader_link.as_ref().filter(leads) {
            return Some(Arc::clone(link));
        }
        let found = state.usable_links().find(leads).cloned();
        state.leader_link.clone_from(&found);
        found
    }

    /// Returns a connection to this member. Fails if a different node is at its address.
    pub(in crate::client) async fn link_to_member(
        self: &Arc<Self>,
        member: &MemberInfo,
    ) -> Result<Arc<Link>, DialError> {
        let address = member.client_address.clone();
        if self.uses_etcd_port() {
            let open = self.links().into_iter().find(|link| link.node_id() == member.id);
            return open.ok_or_else(|| DialError::unreachable(address, "not connected"));
        }
        let name = Some(member.name.clone());
        let link = self.link_to(address, name).await?;
        link.verify_member(member).map(|()| link)
    }

    /// Returns the shared connection to this address, dialing if necessary.
    pub(in crate::client) async fn link_to(
        self: &Arc<Self>,
        address: String,
        name: Option<String>,
    ) -> Result<Arc<Link>, DialError> {
        let mut dialled = {
            let mut state = self.state.lock();
            if state.closed {
                return Err(DialError::unreachable(address, CLOSED));
            }
            match state.slots.get(&address) {
                Some(Slot::Up(link)) if link.is_usable() => return Ok(Arc::clone(link)),
                Some(Slot::Up(link)) if link.is_open() => {
                    return Err(DialError::new(&address, SILENT, Cause::TimedOut));
                }
                Some(Slot::Dialling { done, .. }) => done.subscribe(),
                Some(Slot::Down { until, error, .. }) if Instant::now() < *until => {
                    return Err(error.clone());
                }
                Some(Slot::Up(_) | Slot::Down { .. }) | None => {
                    self.start_dial(&mut state, address.clone(), name)
                }
            }
        };
        let result = match dialled.wait_for(Option::is_some).await {
            Ok(result) => result.clone(),
            Err(_) => None,
        };
        result.unwrap_or_else(|| Err(DialError::unreachable(address, "the dial was canceled")))
    }

    /// Starts to dial the endpoints that no request has needed so far.
    fn dial_unused_endpoints(self: &Arc<Self>) {
        let mut state = self.state.lock();
        for endpoint in state.endpoints.clone() {
            if !state.closed && !state.slots.contains_key(&endpoint) {
                self.start_dial(&mut state, endpoint, None);
            }
        }
    }

    fn start_dial(
        self: &Arc<Self>,
        state: &mut State,
        address: String,
        name: Option<String>,
    ) -> watch::Receiver<Dialled> {
        let (done, dialled) = watch::channel(None);
        let slot =
            Slot::Dialling { since: Instant::now(), rtt: Duration::ZERO, done: done.clone() };
        let timeouts = match state.slots.insert(address.clone(), slot) {
            Some(Slot::Down { timeouts, .. }) => timeouts,
            _ => 0,
        };
        task::spawn(Arc::clone(self).dial(address, name, timeouts, done));
        dialled
    }

    /// Dials a node. Runs as its own task, so that canceling one caller does not affect the others.
    async fn dial(
        self: Arc<Self>,
        address: String,
        name: Option<String>,
        timeouts: u32,
        done: watch::Sender<Dialled>,
    ) {
        let on_handshake = |measured| {
            if let Some(Slot::Dialling { rtt, .. }) = self.state.lock().slots.get_mut(&address) {
                *rtt = measured;
            }
        };
        let result = tokio::select! {
            result = self.transport.dial(&address, name.as_deref(), &on_handshake) => result,
            () = self.abandoned(&address, &done, timeouts) => Err(DialError::silent(&address)),
        };
        let result = self.finish_dial(self.state.lock(), address, result, timeouts);
        done.send_replace(Some(result));
    }

    /// Dials the address of a silent connection, which stays open until the dial has succeeded or
    /// has been rejected.
    async fn replace(self: &Arc<Self>, old: &Arc<Link>) {
        let result = self.transport.dial(&old.address, None, &|_| ()).await;
        if result.as_ref().is_err_and(|error| !error.is_permanent()) {
            return;
        }

        let state = self.state.lock();
        if !matches!(state.slots.get(&old.address), Some(Slot::Up(link)) if Arc::ptr_eq(link, old))
        {
            return result.iter().for_each(|link| link.close(CLOSED));
        }
        old.close(SILENT);
        // The requests find the result in its slot.
        let _ = self.finish_dial(state, old.address.clone(), result, 0);
    }

    /// Records the result of a dial, after this many consecutive timeouts of its address.
    fn finish_dial(
        self: &Arc<Self>,
        mut state: MutexGuard<'_, State>,
        address: String,
        result: Result<Arc<Link>, DialError>,
        timeouts: u32,
    ) -> Result<Arc<Link>, DialError> {
        if state.closed {
            result.iter().for_each(|link| link.close(CLOSED));
            return Err(DialError::unreachable(address, CLOSED));
        }
        let mut foreign_links = Vec::new();
        let result = result.and_then(|link| {
            let learnt = state.learn(&address, &link.hello);
            foreign_links = learnt.inspect_err(|_| link.close(FOREIGN_CLUSTER))?;
            state.identify(&link, &link.hello);
            Ok(link)
        });
        match &result {
            Ok(link) => {
                task::spawn(watchdog::watch(Arc::downgrade(self), Arc::clone(link)));
                state.slots.insert(address, Slot::Up(Arc::clone(link)));
            }
            Err(error) => {
                if error.is_foreign_cluster() {
                    tracing::warn!("ignoring node at {error}");
                }
                let until = Instant::now() + error.backoff();
                let is_timeout = error.cause == Cause::TimedOut;
                let timeouts = if is_timeout { timeouts.saturating_add(1) } else { 0 };
                state.slots.insert(address, Slot::Down { until, error: error.clone(), timeouts });
            }
        }
        drop(state);
        self.close_foreign(foreign_links);
        if let Ok(link) = &result
            && let Some(leader) = link.hello.leader
            && self.leader.borrow().is_none()
        {
            self.set_leader(leader);
        }
        result
    }

    /// Completes once no task has been waiting for the dial for [`ABANDONED_DIAL_TIMEOUT`].
    async fn abandoned(&self, address: &str, dial: &watch::Sender<Dialled>, mut timeouts: u32) {
        loop {
            dial.closed().await;
            let limit = ABANDONED_DIAL_TIMEOUT * (1 << timeouts.min(ABANDONED_DIAL_DOUBLINGS_MAX));
            self.within(limit, DIAL_ROUND_TRIPS, pending::<()>()).await;
            // A node that has completed the handshake gets the longest time for its `Hello`.
            if timeouts < ABANDONED_DIAL_DOUBLINGS_MAX && self.state.lock().is_greeting(address) {
                timeouts = ABANDONED_DIAL_DOUBLINGS_MAX;
            } else if dial.is_closed() {
                return;
            }
        }
    }

    /// Closes connections to nodes that belong to another cluster.
    fn close_foreign(&self, foreign_links: Vec<Arc<Link>>) {
        for foreign in foreign_links {
            tracing::warn!("disconnecting from {}: it belongs to another cluster", foreign.address);
            self.forget_leader(foreign.node_id());
            foreign.close(FOREIGN_CLUSTER);
        }
    }

    /// Pings the node while the returned guard exists, so that its failure is detected.
    pub(in crate::client) fn guard(link: &Arc<Link>) -> Arc<TaskGuard> {
        link.pinger.hold(|| watchdog::guard(Arc::clone(link)))
    }

    /// Records the leader. Returns false for a stale hint: the node is down or is not a member.
    pub(in crate::client) fn set_leader(&self, leader: u64) -> bool {
        {
            let state = self.state.lock();
            let Some(member) = state.members.get(&leader) else { return false };
            if state.is_down(&member.client_address) {
                return false;
            }
        }
        self.leader.send_if_modified(|known| known.replace(leader) != Some(leader));
        true
    }

    /// Forgets the leader, unless a different leader has been recorded since.
    pub(in crate::client) fn forget_leader(&self, leader: u64) {
        self.leader.send_if_modified(|known| known.take_if(|known| *known == leader).is_some());
    }

    /// Merges a node's view of the cluster. Returns true if that node is an up-to-date leader.
    pub(in crate::client) fn on_hello(&self, hello: &HelloReply) -> bool {
        let learnt = self.state.lock().learn("", hello);
        let Ok(foreign_links) = learnt else { return false };
        self.close_foreign(foreign_links);
        match hello.leader {
            Some(leader) => self.set_leader(leader),
            None => {
                self.forget_leader(hello.node_id);
                false
            }
        };
        hello.leader == Some(hello.node_id) && hello.applied_index == self.applied_index()
    }

    /// All members, as last reported by the nodes.
    pub(in crate::client) fn members(&self) -> Vec<MemberInfo> {
        self.state.lock().members.values().cloned().collect()
    }

    /// The endpoints configured by the user.
    pub(in crate::client) fn endpoints(&self) -> Vec<String> {
        self.state.lock().endpoints.clone()
    }

    /// Whether every endpoint is known to belong to the connected cluster.
    pub(in crate::client) fn has_all_endpoints(&self) -> bool {
        self.state.lock().covers_endpoints()
    }

    /// The fingerprint of the cluster, as reported by its nodes.
    #[cfg(feature = "server")]
    pub(in crate::client) fn fingerprint(&self) -> ClusterFingerprint {
        self.state.lock().fingerprint.clone()
    }

    /// The error of the last dial of an address, if it failed.
    #[cfg(feature = "server")]
    pub(in crate::client) fn dial_error(&self, address: &str) -> Option<DialError> {
        match self.state.lock().slots.get(address)? {
            Slot::Down { error, .. } => Some(error.clone()),
            Slot::Up(_) | Slot::Dialling { .. } => None,
        }
    }

    /// The maximum value size that the cluster accepts.
    pub(in crate::client) fn value_bytes_max(&self) -> Option<u64> {
        self.state.lock().value_bytes_max
    }

    /// The highest applied log index that a node has reported.
    pub(in crate::client) fn applied_index(&self) -> u64 {
        self.state.lock().applied_index
    }

    pub(in crate::client) fn is_closed(&self) -> bool {
        self.state.lock().closed
    }

    /// Closes all connections and prevents new ones.
    pub(in crate::client) async fn close(&self) {
        let Transport::Native(port) = &self.transport else { return self.close_links() };
        self.within(RENEWAL_TIMEOUT, 2, port.renewed()).await;
        transport::close_and_drain(&self.links(), || self.close_links()).await;
    }

    /// Whether the client connects through the etcd port. It then dials only its endpoints, because
    /// only they are known to be safe destinations for its password.
    pub(in crate::client) fn uses_etcd_port(&self) -> bool {
        matches!(self.transport, Transport::Etcd(_))
    }

    /// An open connection. After a failed request, it is another one.
    pub(super) fn any_link(&self) -> Option<Arc<Link>> {
        let state = self.state.lock();
        state.usable_links().nth(state.next.checked_rem(state.usable_links().count())?).cloned()
    }

    /// An open connection to a member through an endpoint that the member does not advertise, such
    /// as a tunnel or a load balancer.
    pub(super) fn proxy_link(&self) -> Option<Arc<Link>> {
        let state = self.state.lock();
        let is_proxy = |link: &&Arc<Link>| {
            let member = state.members.get(&link.node_id());
            state.endpoints.contains(&link.address)
                && member.is_some_and(|member| member.client_address != link.address)
        };
        state.usable_links().find(is_proxy).cloned()
    }

    /// Describes a node for which requests are waiting although it has been silent for too long.
    pub(super) fn silence(&self) -> Option<String> {
        let links = self.links();
        let silent = links.iter().find(|link| link.is_silent())?;
        Some(format!("{}: {SILENT}", silent.address))
    }

    /// The addresses of the nodes that could serve the requests of this connection instead.
    fn alternatives(&self, link: &Link) -> Vec<Candidate> {
        let state = self.state.lock();
        let own = state.members.get(&link.node_id()).map(|member| &member.client_address);
        let mut others = state.candidates(self.is_pinned);
        others.retain(|(address, _)| {
            *address != link.address && (self.is_pinned || Some(address) != own)
        });
        others
    }

    /// Whether the client's only endpoint may be a load balancer, which could pass another
    /// connection to another node.
    fn is_balanced(&self, link: &Link) -> bool {
        let state = self.state.lock();
        let is_advertised =
            |member: &MemberInfo| member.client_address.split(',').any(|it| it == link.address);
        state.endpoints == [link.address.as_str()]
            && state.members.len() > 1
            && !state.members.values().any(is_advertised)
    }

    /// The usable connections.
    pub(in crate::client) fn links(&self) -> Vec<Arc<Link>> {
        self.state.lock().usable_links().cloned().collect()
    }

    fn close_links(&self) {
        self.refresher.abort();
        let slots = {
            let mut state = self.state.lock();
            state.closed = true;
            state.leader_link = None;
            std::mem::take(&mut state.slots)
        };
        for slot in slots.into_values() {
            if let Slot::Up(link) = slot {
                link.close(CLOSED);
            }
        }
    }

    fn address(&self, leader: Option<u64>) -> Result<Candidate, DialError> {
        let state = self.state.lock();
        if let Some(member) = leader.and_then(|leader| state.members.get(&leader)) {
            return Ok((member.client_address.clone(), Some(member.name.clone())));
        }
        let mut choices = state.candidates(self.is_pinned);
        if choices.is_empty() {
            return Err(DialError::unreachable(String::new(), "no known endpoints"));
        }
        if choices.iter().any(|(address, _)| !state.is_down(address)) {
            choices.retain(|(address, _)| !state.is_down(address));
        } else if let Some(error) = state.version_mismatch(&choices) {
            return Err(DialError { is_cluster_wide: true, ..error });
        }
        // All requests stick to one working node; `retry` rotates to the next after a failure.
        Ok(choices.swap_remove(state.next % choices.len()))
    }

    /// Switches to the next candidate node for requests that are sent while no leader is known.
    pub(in crate::client) fn rotate(&self) {
        let mut state = self.state.lock();
        state.next = state.next.wrapping_add(1);
        state.leader_link = None;
        state.has_leader = false;
    }
}

impl Drop for Routes {
    fn drop(&mut self) {
        self.close_links();
    }
}

/// A restore or forced recovery starts the log at about the Unix time in microseconds, which is
/// above this index. No other cluster reaches it.
const SUCCESSOR_INDEX_MIN: u64 = 1 << 50;

/// An address to dial, with the name of its node if that is known.
type Candidate = (String, Option<String>);
type Dialled = Option<Result<Arc<Link>, DialError>>;

#[derive(Debug)]
enum Slot {
    /// `rtt` is zero until the handshake has completed.
    Dialling {
        since: Instant,
        rtt: Duration,
        done: watch::Sender<Dialled>,
    },
    Up(Arc<Link>),
    Down {
        until: Instant,
        error: DialError,
        /// The number of consecutive dials that have timed out.
        timeouts: u32,
    },
}

#[derive(Debug, Default)]
struct State {
    endpoints: Vec<String>,
    members: BTreeMap<u64, MemberInfo>,
    slots: HashMap<String, Slot>,
    /// The cached connection to the leader (or, for a client pinned to its endpoints, to the
    /// current endpoint). This is the fast path for almost every request.
    leader_link: Option<Arc<Link>>,
    value_bytes_max: Option<u64>,
    applied_index: u64,
    /// Whether the last node that responded knew a leader, and no request has failed since.
    has_leader: bool,
    /// The fingerprint of the cluster, as reported by its nodes.
    fingerprint: ClusterFingerprint,
    /// Changes together with the cluster.
    timeline: Timeline,
    next: usize,
    closed: bool,
}

impl State {
    /// The addresses to which requests may be sent. They include the endpoints, because the
    /// members' advertised addresses may be unreachable from here.
    fn candidates(&self, is_pinned: bool) -> Vec<Candidate> {
        let mut candidates = Vec::new();
        if !is_pinned {
            let members = self.members.values();
            candidates.extend(members.map(|it| (it.client_address.clone(), Some(it.name.clone()))));
        }
        for endpoint in &self.endpoints {
            if candidates.iter().all(|(address, _)| address != endpoint) {
                candidates.push((endpoint.clone(), None));
            }
        }
        candidates
    }

    /// Whether a dial to this address has completed its handshake.
    fn is_greeting(&self, address: &str) -> bool {
        matches!(self.slots.get(address), Some(Slot::Dialling { rtt, .. }) if !rtt.is_zero())
    }

    /// Whether a dial to this address failed recently or has been pending for too long, or its
    /// connection is bypassed.
    fn is_down(&self, address: &str) -> bool {
        match self.slots.get(address) {
            Some(Slot::Down { until, .. }) => Instant::now() < *until,
            Some(Slot::Dialling { since, .. }) => {
                since.elapsed() >= DIAL_TIMEOUT + DIAL_ROUND_TRIPS * self.rtt()
            }
            Some(Slot::Up(link)) => link.is_open() && !link.is_usable(),
            None => false,
        }
    }

    fn rtt(&self) -> Duration {
        let each = self.slots.values().filter_map(|slot| match slot {
            Slot::Up(link) if link.is_usable() => Some(link.rtt()),
            Slot::Dialling { rtt, .. } => Some(*rtt),
            Slot::Up(_) | Slot::Down { .. } => None,
        });
        each.max().unwrap_or_default()
    }

    /// Returns the version mismatch error if all these nodes have incompatible protocol versions.
    fn version_mismatch(&self, nodes: &[Candidate]) -> Option<DialError> {
        let errors = nodes.iter().map(|(address, _)| match self.slots.get(address)? {
            Slot::Down { error, .. } if matches!(error.cause, Cause::Versions(_)) => {
                Some(error.clone())
            }
            _ => None,
        });
        errors.collect::<Option<Vec<_>>>()?.pop()
    }

    /// Merges the cluster view of the node at `address`. If this shows that the client was
    /// connected to the wrong cluster, returns the connections that must be closed.
    ///
    /// # Errors
    /// If the node belongs to a different cluster than the nodes that responded earlier.
    fn learn(&mut self, address: &str, hello: &HelloReply) -> Result<Vec<Arc<Link>>, DialError> {
        let HelloReply { members, tail: TailWith(fingerprint), .. } = hello;
        let has_leader = hello.leader.is_some();
        let mut foreign_links = Vec::new();
        if self.fingerprint.conflicts_with(fingerprint) {
            let is_successor = self.applied_index >= SUCCESSOR_INDEX_MIN;
            if is_successor && hello.applied_index < self.applied_index && !has_leader {
                return Err(DialError::unreachable(address, "its cluster has been replaced"));
            }
            if !self.is_replaced_by(address, hello) {
                let found = names(members);
                let known = names(self.members.values());
                let foreign = ForeignCluster { mark: fingerprint.clone(), found, known };
                return Err(DialError::foreign_cluster(address, foreign));
            }
            for slot in std::mem::take(&mut self.slots).into_values() {
                if let Slot::Up(link) = slot
                    && link.is_open()
                {
                    foreign_links.push(link);
                }
            }
            (self.fingerprint, self.members) = (ClusterFingerprint::default(), BTreeMap::new());
            (self.leader_link, self.applied_index) = (None, 0);
            self.timeline = self.timeline.next(hello.applied_index >= SUCCESSOR_INDEX_MIN);
        }
        if fingerprint.bootstrap != 0 {
            self.fingerprint.bootstrap = fingerprint.bootstrap;
            self.fingerprint.bindings.extend(&fingerprint.bindings);
        }
        // A lagging node may not know the newest members.
        if !members.is_empty() && hello.applied_index >= self.applied_index {
            self.members = members.iter().map(|member| (member.id, member.clone())).collect();
        }
        self.has_leader = has_leader;
        self.value_bytes_max = Some(hello.value_bytes_max);
        self.applied_index = self.applied_index.max(hello.applied_index);
        Ok(foreign_links)
    }

    /// Returns the timeline of a node whose `hello` has just been learned, if that is known.
    ///
    /// A node without a fingerprint may be about to bootstrap another cluster, so it is asked again
    /// for the next request.
    fn identify(&self, link: &Link, hello: &HelloReply) -> Option<Timeline> {
        if hello.tail.0.bootstrap != 0 {
            return Some(*link.timeline.get_or_init(|| self.timeline));
        }
        // The earliest versions have no fingerprint, but a new node has not applied this much.
        let is_current = (self.applied_index..SUCCESSOR_INDEX_MIN).contains(&hello.applied_index);
        (self.fingerprint.bootstrap == 0 || is_current).then_some(self.timeline)
    }

    /// Whether to switch to the other cluster whose node at `address` sent `hello`.
    fn is_replaced_by(&self, address: &str, hello: &HelloReply) -> bool {
        if hello.applied_index.max(self.applied_index) < SUCCESSOR_INDEX_MIN {
            return !self.covers_endpoints() && self.covers_known_addresses(address, hello);
        }
        // The cluster that was restored later wins, unless the older one is still serving.
        let is_serving = self.leader_link.as_ref().is_some_and(|link| link.is_usable())
            || self.has_leader && self.usable_links().next().is_some();
        !is_serving
            && (hello.applied_index > self.applied_index || self.has_lost_addresses(address, hello))
    }

    /// Whether the cluster of the node that sent `hello` has responded at the addresses of a
    /// majority of the members, as it does after a rebuild. Its member list is not enough, because
    /// the remains of the cluster from before a restore list the same addresses.
    fn has_lost_addresses(&self, address: &str, hello: &HelloReply) -> bool {
        let members = self.members.values().map(|member| &member.client_address);
        let taken = members.filter(|known| *known == address || self.has_found(known, hello));
        taken.count() > self.members.len() / 2
    }

    /// Whether the last dial of an address has found the foreign cluster that sent `hello`.
    fn has_found(&self, address: &str, hello: &HelloReply) -> bool {
        let TailWith(fingerprint) = &hello.tail;
        match self.slots.get(address) {
            Some(Slot::Down { error: DialError { cause: Cause::Cluster(found), .. }, .. }) => {
                !found.mark.conflicts_with(fingerprint)
            }
            _ => false,
        }
    }

    /// Whether a node is connected, and every endpoint belongs to its cluster.
    fn covers_endpoints(&self) -> bool {
        let has = |endpoint: &String| {
            let is_up = |slot: &Slot| matches!(slot, Slot::Up(link) if link.is_usable());
            let mut members = self.members.values();
            members.any(|member| member.client_address == *endpoint)
                || self.slots.get(endpoint).is_some_and(is_up)
        };
        self.usable_links().next().is_some() && self.endpoints.iter().all(has)
    }

    /// Whether every address that this client knows belongs to the cluster of the node that sent
    /// `hello`. If so, that cluster is the one that the user intended, or its replacement.
    fn covers_known_addresses(&self, address: &str, hello: &HelloReply) -> bool {
        let has = |known: &String| {
            known == address
                || hello.members.iter().any(|member| member.client_address == *known)
                || self.has_found(known, hello)
        };
        let members = self.members.values().map(|member| &member.client_address);
        self.endpoints.iter().chain(members).all(has)
    }

    fn usable_links(&self) -> impl Iterator<Item = &Arc<Link>> {
        self.slots.values().filter_map(|slot| match slot {
            Slot::Up(link) if link.is_usable() => Some(link),
            Slot::Up(_) | Slot::Down { .. } | Slot::Dialling { .. } => None,
        })
    }
}

fn names<'a>(members: impl IntoIterator<Item = &'a MemberInfo>) -> String {
    let names = members.into_iter().map(|member| text::sanitize_fragment(&member.name));
    names.collect::<Vec<_>>().join(", ")
}
