//! Connection limits for the TCP listeners. For QUIC, see `gate`.
//!
//! A connection is either *admitted*, or in a small *overflow* set in which new connections evict
//! old ones, so that no client can lock out a health probe. The HTTP ports have only that set.
//!
//! The etcd port admits connections while it has file descriptors and memory. A new connection
//! never evicts an admitted one, because a gRPC client would redial immediately and evict the next.
//! An overflow connection that sends a request trades places with the longest idle admitted
//! connection, which stays open. If none is idle, it serves only monitoring and backups.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use socket2::SockRef;
use tokio::net::TcpStream;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout_at};

use super::budget::Account;
use super::client_memory::{CONNECTION_BYTES, ClientMemory};
use super::responses::UnreadResponses;
use crate::lock::Mutex;
use crate::quic::{Descriptor, DescriptorBudget, Meter};

/// Limits the connections on one TCP port.
pub struct TcpLimiter {
    connections: Mutex<Connections>,
    /// `None` on the HTTP ports.
    memory: Option<Arc<ClientMemory>>,
    /// Notified when an overflow connection is closed or sends a request.
    overflow_changed: Notify,
}

/// The open connections, by their IDs in the order of arrival.
#[derive(Default)]
struct Connections {
    admitted: BTreeMap<u64, Arc<State>>,
    overflow: BTreeMap<u64, Arc<State>>,
    next_id: u64,
    /// The overflow connections that each address has opened since `window_start`.
    dials: BTreeMap<Option<IpAddr>, usize>,
    window_start: Option<Instant>,
}

/// The permit for one TCP connection, released on drop. It must outlive the socket.
pub struct TcpPermit {
    limiter: Arc<TcpLimiter>,
    id: u64,
    state: Arc<State>,
    /// Whether admission has failed, after which the client is asked to disconnect.
    is_refused: AtomicBool,
    is_http2: AtomicBool,
    _descriptor: Descriptor,
}

struct State {
    usage: Mutex<Usage>,
    is_admitted: AtomicBool,
    evicted: Notify,
    closed: Notify,
    /// The memory that is charged for the connection and its input buffers.
    bytes: AtomicUsize,
    watches: OnceLock<Arc<Meter>>,
    responses: OnceLock<Arc<UnreadResponses>>,
    /// The client's account, once it has presented a certificate.
    account: OnceLock<Arc<Account>>,
}

#[derive(Clone, Copy)]
struct Usage {
    /// Number of requests in progress.
    open: usize,
    /// When the connection last became idle.
    since: Instant,
    has_completed_request: bool,
}

/// Guard that marks a request as in progress until dropped.
pub struct RequestGuard(Arc<State>);

impl TcpLimiter {
    /// The limiter for the HTTP port.
    pub fn for_http() -> Arc<TcpLimiter> {
        TcpLimiter::new(None)
    }

    /// The limiter for the etcd port.
    pub fn for_etcd(memory: Arc<ClientMemory>) -> Arc<TcpLimiter> {
        TcpLimiter::new(Some(memory))
    }

    fn new(memory: Option<Arc<ClientMemory>>) -> Arc<TcpLimiter> {
        let (connections, overflow_changed) = Default::default();
        Arc::new(TcpLimiter { connections, memory, overflow_changed })
    }

    /// Acquires a permit for a new connection. If another connection must be evicted, waits until
    /// its socket is closed.
    pub async fn acquire(self: &Arc<TcpLimiter>) -> TcpPermit {
        loop {
            let evicted = {
                let mut connections = self.connections.lock();
                let is_admitted = self.has_capacity(&connections, None);
                if is_admitted || connections.overflow.len() < self.overflow_max() {
                    return self.permit(&mut connections, is_admitted);
                }
                connections.evict(Instant::now())
            };
            match evicted {
                Ok(state) => {
                    self.on_rejection();
                    state.closed.notified().await;
                }
                Err(due) => _ = timeout_at(due, self.overflow_changed.notified()).await,
            }
        }
    }

    /// Whether another connection can be admitted. A client that leaks connections must leave some
    /// for other clients.
    fn has_capacity(&self, connections: &Connections, account: Option<&Arc<Account>>) -> bool {
        let Some(memory) = &self.memory else { return false };
        let descriptors = DescriptorBudget::current();
        let overflow = connections.overflow.len();
        connections.admitted.len() < DescriptorBudget::CONNECTIONS_MIN
            || descriptors.open < descriptors.shared_max() + overflow
                && memory.meter.bytes() < memory.meter.bytes_max() + overflow * CONNECTION_BYTES
                && account.is_none_or(|it| !self.is_over_share(it))
    }

    fn is_over_share(&self, account: &Account) -> bool {
        let max = DescriptorBudget::current().shared_max();
        account.connections() >= max - max / 16
            || self
                .memory
                .as_ref()
                .is_some_and(|memory| memory.is_over_share(account.client_bytes()))
    }

    /// Closes connections whenever they hold memory that the store or other clients need, and
    /// passes the memory to waiting responses.
    pub async fn reclaim_memory(self: Arc<TcpLimiter>) {
        let Some(memory) = &self.memory else { return };
        let close = async {
            loop {
                memory.overcommitted.notified().await;
                self.close_for_memory(memory);
                sleep(RECLAIM_INTERVAL).await;
                memory.check_commitment();
            }
        };
        tokio::select! {
            () = close => {}
            () = memory.serve_queue() => {}
        }
    }

    /// Closes connections that have stopped reading, and others only for the store. The largest go
    /// first, and among similar ones the newest, whose memory is contiguous.
    fn close_for_memory(&self, memory: &ClientMemory) {
        let mut states: Vec<_> = self.connections.lock().admitted.values().cloned().collect();
        states.sort_by_cached_key(|state| {
            (state.is_stalled(), state.estimated_bytes().checked_ilog2())
        });
        let (mut excess, mut missing) = (memory.excess_bytes(), memory.missing_response_bytes());
        for state in states.into_iter().rev() {
            if missing > 0 && state.is_stalled() {
                memory.stalled_connections.fetch_add(1, Ordering::Relaxed);
            } else if excess > 0 {
                memory.on_memory_rejection();
            } else {
                break;
            }
            excess = excess.saturating_sub(state.estimated_bytes());
            missing = missing.saturating_sub(state.response_bytes());
            state.evicted.notify_one();
        }
    }

    fn on_rejection(&self) {
        self.memory.iter().for_each(|memory| memory.on_connection_rejection());
    }

    fn overflow_max(&self) -> usize {
        let descriptors = DescriptorBudget::current();
        match self.memory {
            Some(_) => descriptors.overflow_max(),
            None if descriptors.is_exhausted() => DescriptorBudget::CONNECTIONS_MIN,
            None => HTTP_MAX.min(descriptors.unauthenticated_max()),
        }
    }

    fn permit(
        self: &Arc<TcpLimiter>,
        connections: &mut Connections,
        is_admitted: bool,
    ) -> TcpPermit {
        let state = Arc::new(State {
            usage: Mutex::new(Usage {
                open: 0,
                since: Instant::now(),
                has_completed_request: false,
            }),
            is_admitted: is_admitted.into(),
            evicted: Notify::new(),
            closed: Notify::new(),
            bytes: CONNECTION_BYTES.into(),
            watches: OnceLock::new(),
            responses: OnceLock::new(),
            account: OnceLock::new(),
        });
        self.memory.iter().for_each(|memory| memory.meter.add(CONNECTION_BYTES));
        let id = connections.next_id;
        connections.next_id += 1;
        connections.set(is_admitted).insert(id, Arc::clone(&state));
        TcpPermit {
            limiter: Arc::clone(self),
            id,
            state,
            is_refused: false.into(),
            is_http2: false.into(),
            _descriptor: Descriptor::track(),
        }
    }
}

impl State {
    fn estimated_bytes(&self) -> usize {
        let watches = self.watches.get().map_or(0, |meter| meter.bytes());
        let requests = self.usage.lock().open * REQUEST_BYTES;
        self.bytes.load(Ordering::Relaxed) + watches + requests + self.response_bytes()
    }

    fn response_bytes(&self) -> usize {
        self.responses.get().map_or(0, |responses| responses.bytes())
    }

    fn is_stalled(&self) -> bool {
        self.responses.get().is_some_and(|responses| responses.is_stalled())
    }
}

impl Connections {
    fn set(&mut self, is_admitted: bool) -> &mut BTreeMap<u64, Arc<State>> {
        if is_admitted { &mut self.admitted } else { &mut self.overflow }
    }

    fn set_admitted(&mut self, id: u64, is_admitted: bool) {
        if let Some(state) = self.set(!is_admitted).remove(&id) {
            state.is_admitted.store(is_admitted, Ordering::Relaxed);
            self.set(is_admitted).insert(id, state);
        }
    }

    /// Evicts an overflow connection, or returns when one will be old enough. The oldest busy
    /// connections may keep half of the set, so that a backup can finish.
    fn evict(&mut self, now: Instant) -> Result<Arc<State>, Instant> {
        let usages = self.overflow.iter().map(|(id, state)| (*id, *state.usage.lock()));
        let (busy, idle): (Vec<_>, Vec<_>) = usages.partition(|(_, usage)| usage.open > 0);
        let candidates = busy.into_iter().skip(self.overflow.len() / 2).chain(idle);
        let (id, usage) = candidates.min_by_key(|(_, usage)| usage.since).ok_or(now)?;
        let due = usage.since + AGE_BEFORE_EVICTION;
        if now < due && (usage.open > 0 || !usage.has_completed_request) {
            return Err(due);
        }
        self.overflow.remove(&id).inspect(|state| state.evicted.notify_one()).ok_or(now)
    }

    /// The admitted connection that has been idle the longest, of one client or of any.
    fn longest_idle(&self, owner: Option<&Arc<Account>>) -> Option<u64> {
        let idle = self.admitted.iter().filter_map(|(id, state)| {
            let usage = state.usage.lock();
            let is_owned_by = |owner| state.account.get().is_some_and(|it| Arc::ptr_eq(it, owner));
            (usage.open == 0 && owner.is_none_or(is_owned_by)).then_some((usage.since, *id))
        });
        idle.min().map(|(_, id)| id)
    }
}

impl TcpPermit {
    /// Limits the kernel's buffers, which count against a container's memory limit, and would
    /// otherwise grow to several MiB for each client that does not read.
    ///
    /// Limiting only the unsent bytes costs no throughput. The receive buffer does limit uploads on
    /// long links, so the nth open connection gets 1/n of the first one's. Above the minimum size,
    /// the sum is less than 9 times the first buffer.
    pub fn limit_buffers(&self, stream: &TcpStream) {
        let first = self.limiter.memory.as_ref().map_or(0, |memory| memory.budget.socket_bytes());
        let share = first / self.limiter.connections.lock().admitted.len().max(1);
        let socket = SockRef::from(stream);
        // Ignore errors: a Unix socket has fixed buffers, and some sandboxes lack the options.
        let _ = socket.set_tcp_notsent_lowat(UNSENT_BYTES_MAX);
        if share < AUTOTUNED_BYTES {
            // The kernel doubles the value.
            let _ = socket.set_recv_buffer_size(share.max(RECEIVE_BYTES_MIN) / 2);
        }
    }

    /// Charges the buffers for this much input.
    pub fn charge_input(&self, input_bytes: usize) {
        // HTTP/2 accounts for its own input, so only a TLS record remains.
        let is_http2 = self.is_http2.load(Ordering::Relaxed);
        let input_max = if is_http2 { TLS_RECORD_BYTES } else { BUFFER_BYTES_MAX };
        // Buffers grow by doubling.
        let input = (2 * input_bytes.saturating_sub(SHORT_INPUT_BYTES)).min(input_max);
        self.set_charge(CONNECTION_BYTES + input);
    }

    fn set_charge(&self, bytes: usize) {
        let Some(memory) = &self.limiter.memory else { return };
        memory.meter.remove(self.state.bytes.swap(bytes, Ordering::Relaxed));
        memory.meter.add(bytes);
        memory.check_commitment();
    }

    /// The meter for the connection's watches, which count toward this account.
    pub fn watch_memory(&self, account: &Account) -> Arc<Meter> {
        let new = || Meter::child_of(&account.etcd_watches, usize::MAX);
        Arc::clone(self.state.watches.get_or_init(new))
    }

    /// The unread responses of a connection on the etcd port.
    pub fn responses(&self) -> &Arc<UnreadResponses> {
        let memory = self.limiter.memory.as_ref().expect("the etcd port has a memory limit");
        self.state.responses.get_or_init(|| UnreadResponses::new(memory))
    }

    /// Marks the connection as busy with a request.
    pub fn start_request(&self) -> RequestGuard {
        self.state.usage.lock().open += 1;
        RequestGuard(Arc::clone(&self.state))
    }

    /// Assigns the connection to a client, and moves it to the overflow set if that client has used
    /// up its share.
    pub fn assign_to(&self, account: &Arc<Account>) {
        // A connection has only one certificate, so the account never changes.
        let _ = self.state.account.set(Arc::clone(account));
        if self.is_admitted() && self.limiter.is_over_share(account) {
            let mut connections = self.limiter.connections.lock();
            if connections.overflow.len() >= self.limiter.overflow_max() {
                let _ = connections.evict(Instant::now() + 2 * AGE_BEFORE_EVICTION);
            }
            connections.set_admitted(self.id, false);
        }
    }

    fn is_admitted(&self) -> bool {
        self.state.is_admitted.load(Ordering::Relaxed)
    }

    /// Tries to admit a connection that has received a request. If this fails, the connection may
    /// serve only monitoring and backups.
    pub fn admit(&self) -> bool {
        if self.is_admitted() {
            return true;
        }
        let (limiter, account) = (&self.limiter, self.state.account.get());
        let mut connections = limiter.connections.lock();
        if self.is_refused.load(Ordering::Relaxed) || !connections.overflow.contains_key(&self.id) {
            return false;
        }
        limiter.overflow_changed.notify_one();
        if !limiter.has_capacity(&connections, account) {
            let owner = account.filter(|account| limiter.is_over_share(account));
            let Some(idle) = connections.longest_idle(owner) else {
                self.is_refused.store(true, Ordering::Relaxed);
                limiter.on_rejection();
                return false;
            };
            connections.set_admitted(idle, false);
        }
        self.state.usage.lock().since = Instant::now();
        connections.set_admitted(self.id, true);
        true
    }

    /// Marks the connection as HTTP/2. Returns false if it must be closed instead, because its
    /// address opens many overflow connections: a gRPC client backs off only if a handshake fails.
    pub fn start_http2(&self, address: Option<IpAddr>) -> bool {
        self.is_http2.store(true, Ordering::Relaxed);
        if self.is_admitted() {
            return true;
        }
        let mut connections = self.limiter.connections.lock();
        if connections.window_start.is_none_or(|start| start.elapsed() >= Duration::from_secs(1)) {
            connections.window_start = Some(Instant::now());
            connections.dials.clear();
        }
        let dials = connections.dials.entry(address).or_default();
        *dials += 1;
        *dials <= DIALS_PER_S_MAX
    }

    /// Completes when this connection is evicted.
    pub async fn evicted(&self) {
        self.state.evicted.notified().await;
    }
}

impl Drop for TcpPermit {
    fn drop(&mut self) {
        let mut connections = self.limiter.connections.lock();
        connections.admitted.remove(&self.id);
        if connections.overflow.remove(&self.id).is_some() {
            self.limiter.overflow_changed.notify_one();
        }
        self.set_charge(0);
        self.state.closed.notify_one();
    }
}

impl Drop for RequestGuard {
    fn drop(&mut self) {
        let mut usage = self.0.usage.lock();
        usage.open -= 1;
        usage.has_completed_request = true;
        if usage.open == 0 {
            usage.since = Instant::now();
        }
    }
}

/// The input for which every connection has buffers.
const SHORT_INPUT_BYTES: usize = 4 << 10;
const TLS_RECORD_BYTES: usize = 16 << 10;
/// The size of a connection's full input buffers.
const BUFFER_BYTES_MAX: usize = 128 << 10;
/// The typical memory of an open request.
const REQUEST_BYTES: usize = 8 << 10;
/// How long closed connections have to release their memory, before more are closed.
const RECLAIM_INTERVAL: Duration = Duration::from_millis(100);
/// The unsent bytes from which a socket accepts no further packet.
const UNSENT_BYTES_MAX: u32 = 16 << 10;
/// Linux's initial receive buffer, whose window the handshake has already advertised.
const RECEIVE_BYTES_MIN: usize = 128 << 10;
/// The usual limit of the kernel's autotuning, which a connection with a larger share keeps.
const AUTOTUNED_BYTES: usize = 6 << 20;
/// Lets a new connection send its request, and limits the rate at which clients evict each other.
const AGE_BEFORE_EVICTION: Duration = Duration::from_millis(100);
/// The overflow connections per second from which the gRPC clients at one address must back off.
const DIALS_PER_S_MAX: usize = 16;
/// Maximum connections on the HTTP port. A browser opens up to six per page.
const HTTP_MAX: usize = 64;

#[cfg(test)]
mod tests {
    use tokio::time::timeout;

    use super::*;
    use crate::server::{Accounts, ConnectionGuard, MemoryBudget, ResponseKind};

    #[tokio::test]
    async fn the_kernel_buffers_little_for_a_client_that_does_not_read() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let limiter = TcpLimiter::for_etcd(ClientMemory::new(MemoryBudget::new(96 << 20, 1), 0));
        let mut permits = Vec::new();
        for receive_kib in [384, 192, 128, 128] {
            let client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
            let (stream, _) = listener.accept().await.unwrap();
            let permit = limiter.acquire().await;
            permit.limit_buffers(&stream);
            permits.push(permit);
            let socket = SockRef::from(&stream);
            assert_eq!(socket.recv_buffer_size().unwrap(), receive_kib << 10);
            let sent: usize = std::iter::from_fn(|| socket.send(&[0; 16 << 10]).ok()).sum();
            let received = SockRef::from(&client).recv_buffer_size().unwrap();
            assert!(sent < received + (128 << 10), "{sent} bytes");
        }
    }

    /// A limiter with a full store, and eight idle connections of the client `ann`.
    async fn connected() -> (Accounts, Arc<TcpLimiter>, Vec<(TcpPermit, ConnectionGuard)>) {
        let accounts = Accounts::new();
        let (limiter, ann) = (TcpLimiter::for_etcd(Arc::clone(&accounts.etcd)), accounts.of("ann"));
        let mut permits = Vec::new();
        for _ in 0..8 {
            let permit = limiter.acquire().await;
            permit.assign_to(&ann);
            permits.push((permit, ConnectionGuard::new(&ann)));
        }
        (accounts, limiter, permits)
    }

    #[tokio::test(start_paused = true)]
    async fn at_the_limit_only_a_request_displaces_an_idle_connection_which_stays_open() {
        let (accounts, limiter, permits) = connected().await;
        let _full = accounts.etcd.meter.track(accounts.etcd.guaranteed_bytes());
        let _busy: Vec<_> = permits[1..].iter().map(|it| it.0.start_request()).collect();
        let (idle, new) = (&permits[0].0, limiter.acquire().await);
        assert!(idle.is_admitted() && !new.is_admitted());
        assert_eq!((0..100).filter(|_| new.start_http2(None)).count(), DIALS_PER_S_MAX);
        assert!(new.admit() && !idle.is_admitted() && !is_evicted(idle).await);
        let _request = new.start_request();
        assert!(!idle.admit());
        assert_eq!(accounts.etcd.rejections().client_memory, 1);
    }

    #[tokio::test(start_paused = true)]
    async fn a_heavy_client_leaves_the_last_memory_and_idle_connections_to_other_clients() {
        let (accounts, limiter, permits) = connected().await;
        let _busy: Vec<_> = permits.iter().map(|it| it.0.start_request()).collect();
        let _used = accounts.of("ann").streams.track(accounts.etcd.guaranteed_bytes() / 100 * 95);
        let (light, heavy) = (limiter.acquire().await, limiter.acquire().await);
        light.assign_to(&accounts.of("bob"));
        heavy.assign_to(&accounts.of("ann"));
        assert!(!heavy.admit() && light.is_admitted());
    }

    #[tokio::test(start_paused = true)]
    async fn a_growing_store_takes_its_memory_back_from_the_largest_connection() {
        let (accounts, limiter, mut permits) = connected().await;
        tokio::spawn(limiter.reclaim_memory());
        let (largest, _) = permits.remove(3);
        let watches = largest.watch_memory(&accounts.of("ann")).track(4 << 30);
        accounts.etcd.set_store_bytes(1 << 30);
        assert!(timeout(Duration::from_secs(60), largest.evicted()).await.is_err());
        accounts.etcd.set_store_bytes(9 << 30);
        largest.evicted().await;
        drop((largest, watches));
        for (permit, _) in permits {
            permit.charge_input(1 << 20);
            assert!(timeout(Duration::from_secs(60), permit.evicted()).await.is_err());
        }
        assert_eq!(accounts.etcd.meter.bytes(), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn a_stalled_connection_is_closed_only_for_a_response_that_needs_its_memory() {
        let (accounts, limiter, permits) = connected().await;
        tokio::spawn(limiter.reclaim_memory());
        let [stalled, slow, other] = [0, 1, 2].map(|index| &permits[index].0);
        let half = accounts.etcd.response_bytes_max() / 2 + 1;
        let unread = stalled.responses().track(ResponseKind::Stream, half);
        assert!(other.responses().has_capacity(ResponseKind::Unary));
        let _in_progress = slow.responses().track(ResponseKind::Unary, half);
        assert!(timeout(Duration::from_secs(60), stalled.evicted()).await.is_err());
        slow.responses().on_sent(half / 16);
        stalled.responses().on_sent(100);
        tokio::join!(other.responses().wait_for_capacity(ResponseKind::Stream), async {
            stalled.evicted().await;
            drop(unread);
        });
        assert!(!is_evicted(slow).await && !is_evicted(other).await);
    }

    async fn is_evicted(permit: &TcpPermit) -> bool {
        timeout(Duration::ZERO, permit.evicted()).await.is_ok()
    }

    #[tokio::test(start_paused = true)]
    async fn a_new_connection_waits_until_the_evicted_one_is_closed_and_old_busy_ones_stay() {
        let limiter = TcpLimiter::for_http();
        let mut permits = Vec::new();
        for _ in 0..limiter.overflow_max() {
            permits.push(limiter.acquire().await);
        }
        let _busy: Vec<RequestGuard> = permits.iter().map(TcpPermit::start_request).collect();
        let mut newest = std::pin::pin!(limiter.acquire());
        assert!(timeout(Duration::from_secs(60), &mut newest).await.is_err());
        assert!(is_evicted(&permits.remove(permits.len() / 2)).await);
        drop(newest.await);
        for permit in permits {
            assert!(!is_evicted(&permit).await);
        }
        assert!(limiter.connections.lock().overflow.is_empty());
    }
}
