//! Connection limits for the TCP listeners: the HTTP port and the etcd port. For QUIC, see `gate`.
//!
//! At the limit, the connection that has been idle the longest is evicted, so clients that hold
//! idle connections cannot lock out a health probe. If all connections to the etcd port are busy, a
//! few more are accepted that serve only health probes.

use std::collections::VecDeque;
use std::sync::{Arc, OnceLock};

use socket2::SockRef;
use tokio::net::TcpStream;
use tokio::sync::Notify;
use tokio::time::Instant;

use super::budget::Account;
use crate::lock::Mutex;
use crate::server::MemoryBudget;

/// Limits the number of connections on one TCP port.
pub struct TcpLimiter {
    connections: Mutex<Vec<Arc<State>>>,
    /// The connections beyond the limit, oldest first.
    for_probes: Mutex<VecDeque<Arc<State>>>,
    max: usize,
    /// The receive buffer of the first connection.
    socket_bytes: usize,
}

/// The permit for one TCP connection, released on drop.
pub struct TcpPermit {
    limiter: Arc<TcpLimiter>,
    state: Arc<State>,
}

struct State {
    usage: Mutex<Usage>,
    evicted: Notify,
    /// The client's account, once it has presented a certificate.
    account: OnceLock<Arc<Account>>,
}

struct Usage {
    /// Number of requests in progress.
    open: usize,
    /// When the connection last became idle.
    since: Instant,
}

/// Guard that marks a request as in progress until dropped.
pub struct RequestGuard(Arc<State>);

impl TcpLimiter {
    /// The limiter for the HTTP port.
    pub fn for_http() -> Arc<TcpLimiter> {
        TcpLimiter::new(HTTP_MAX, RECEIVE_BYTES_MIN)
    }

    /// The limiter for the etcd port.
    pub fn for_etcd(memory: MemoryBudget) -> Arc<TcpLimiter> {
        TcpLimiter::new(memory.connections(), memory.socket_bytes())
    }

    fn new(max: usize, socket_bytes: usize) -> Arc<TcpLimiter> {
        Arc::new(TcpLimiter {
            connections: Mutex::default(),
            for_probes: Mutex::default(),
            max,
            socket_bytes,
        })
    }

    /// Acquires a permit for a new connection. Returns `None` at the limit if none can be evicted.
    pub fn acquire(self: &Arc<TcpLimiter>) -> Option<TcpPermit> {
        let mut connections = self.connections.lock();
        if connections.len() >= self.max && !evict_longest_idle(&mut connections, |_| true) {
            return None;
        }
        let permit = self.permit();
        connections.push(Arc::clone(&permit.state));
        Some(permit)
    }

    /// Like `acquire`, but at the limit returns a permit that is restricted to health probes.
    pub fn acquire_or_restrict(self: &Arc<TcpLimiter>) -> TcpPermit {
        self.acquire().unwrap_or_else(|| {
            let permit = self.permit();
            permit.restrict_to_probes();
            permit
        })
    }

    fn permit(self: &Arc<TcpLimiter>) -> TcpPermit {
        let usage = Mutex::new(Usage { open: 0, since: Instant::now() });
        let state = Arc::new(State { usage, evicted: Notify::new(), account: OnceLock::new() });
        TcpPermit { limiter: Arc::clone(self), state }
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
        let share = self.limiter.socket_bytes / self.limiter.connections.lock().len().max(1);
        let socket = SockRef::from(stream);
        // Ignore errors: a Unix socket has fixed buffers, and some sandboxes lack the options.
        let _ = socket.set_tcp_notsent_lowat(UNSENT_BYTES_MAX);
        if share < AUTOTUNED_BYTES {
            // The kernel doubles the value.
            let _ = socket.set_recv_buffer_size(share.max(RECEIVE_BYTES_MIN) / 2);
        }
    }

    /// Marks the connection as busy with a request.
    pub fn start_request(&self) -> RequestGuard {
        self.state.usage.lock().open += 1;
        RequestGuard(Arc::clone(&self.state))
    }

    /// Assigns the connection to a client. If the client is at its limit, evicts its longest idle
    /// connection. Returns false if none is idle.
    #[must_use]
    pub fn assign_to(&self, account: &Arc<Account>) -> bool {
        // A connection has only one certificate, so the account never changes.
        let _ = self.state.account.set(Arc::clone(account));
        // A client that leaks connections must leave some for others. Three Kubernetes API servers
        // can share an identity and open 1,000 each.
        account.connections() < self.limiter.max / 8 * 7 || self.replace_idle()
    }

    /// Evicts the same client's longest idle connection, other than this one. Returns whether there
    /// was one.
    fn replace_idle(&self) -> bool {
        let _busy = self.start_request();
        let own = self.state.account.get();
        let is_own = |other: &State| {
            own.zip(other.account.get()).is_some_and(|(own, other)| Arc::ptr_eq(own, other))
        };
        evict_longest_idle(&mut self.limiter.connections.lock(), is_own)
    }

    /// Moves the connection beyond the limit, where the oldest is evicted even if it is busy.
    pub fn restrict_to_probes(&self) {
        self.release();
        let mut for_probes = self.limiter.for_probes.lock();
        if for_probes.len() >= FOR_PROBES_MAX
            && let Some(oldest) = for_probes.pop_front()
        {
            oldest.evicted.notify_one();
        }
        for_probes.push_back(Arc::clone(&self.state));
    }

    /// Whether the connection may serve only health probes.
    pub fn is_for_probes(&self) -> bool {
        self.limiter.for_probes.lock().iter().any(|state| Arc::ptr_eq(state, &self.state))
    }

    fn release(&self) {
        let is_other = |state: &Arc<State>| !Arc::ptr_eq(state, &self.state);
        self.limiter.connections.lock().retain(is_other);
        self.limiter.for_probes.lock().retain(is_other);
    }

    /// Completes when this connection is evicted.
    pub async fn evicted(&self) {
        self.state.evicted.notified().await;
    }
}

impl Drop for TcpPermit {
    fn drop(&mut self) {
        self.release();
    }
}

impl Drop for RequestGuard {
    fn drop(&mut self) {
        let mut usage = self.0.usage.lock();
        usage.open -= 1;
        if usage.open == 0 {
            usage.since = Instant::now();
        }
    }
}

/// Evicts the longest idle connection that matches the predicate. Returns whether there was one.
fn evict_longest_idle(
    connections: &mut Vec<Arc<State>>,
    may_evict: impl Fn(&State) -> bool,
) -> bool {
    let idle = connections.iter().enumerate().filter_map(|(index, state)| {
        let usage = state.usage.lock();
        (usage.open == 0 && may_evict(state)).then_some((usage.since, index))
    });
    let Some((_, longest)) = idle.min() else { return false };
    connections.swap_remove(longest).evicted.notify_one();
    true
}

/// The unsent bytes from which a socket accepts no further packet.
const UNSENT_BYTES_MAX: u32 = 16 << 10;
/// Linux's initial receive buffer, whose window the handshake has already advertised.
const RECEIVE_BYTES_MIN: usize = 128 << 10;
/// The usual limit of the kernel's autotuning, which a connection with a larger share keeps.
const AUTOTUNED_BYTES: usize = 6 << 20;
/// Maximum connections beyond the limit, which serve only health probes.
const FOR_PROBES_MAX: usize = 32;
/// Maximum connections on the HTTP port. A browser opens up to six per page.
const HTTP_MAX: usize = 64;

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::time::timeout;

    use super::*;
    use crate::server::limits::budget::Accounts;

    #[tokio::test]
    async fn the_kernel_buffers_little_for_a_client_that_does_not_read() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let limiter = TcpLimiter::for_etcd(MemoryBudget::new(96 << 20, 1));
        let mut permits = Vec::new();
        for receive_kib in [384, 192, 128, 128] {
            let client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
            let (stream, _) = listener.accept().await.unwrap();
            permits.extend(limiter.acquire().inspect(|permit| permit.limit_buffers(&stream)));
            let socket = SockRef::from(&stream);
            assert_eq!(socket.recv_buffer_size().unwrap(), receive_kib << 10);
            let sent: usize = std::iter::from_fn(|| socket.send(&[0; 16 << 10]).ok()).sum();
            let received = SockRef::from(&client).recv_buffer_size().unwrap();
            assert!(sent < received + (128 << 10), "{sent} bytes");
        }
    }

    #[tokio::test]
    async fn the_longest_idle_connection_is_evicted_and_a_busy_one_stays() {
        let limiter = TcpLimiter::for_http();
        let permits: Vec<TcpPermit> = (0..HTTP_MAX).map(|_| limiter.acquire().unwrap()).collect();
        let mut busy: Vec<RequestGuard> = permits.iter().map(TcpPermit::start_request).collect();
        // One connection has two concurrent requests.
        let second = permits[9].start_request();
        assert!(limiter.acquire().is_none());
        drop(second);
        assert!(limiter.acquire().is_none());
        busy.remove(7);
        busy.remove(3);
        let newest = limiter.acquire().unwrap();
        permits[7].evicted().await;
        assert!(timeout(Duration::ZERO, permits[3].evicted()).await.is_err());
        drop((permits, newest));
        assert!(limiter.connections.lock().is_empty());
    }

    #[tokio::test]
    async fn a_bounded_number_of_probes_is_accepted_beyond_the_limit() {
        let limiter = TcpLimiter::new(1, 0);
        let first = limiter.acquire_or_restrict();
        let _busy = first.start_request();
        let more: Vec<_> = (0..=FOR_PROBES_MAX).map(|_| limiter.acquire_or_restrict()).collect();
        assert!(!first.is_for_probes() && more[1..].iter().all(TcpPermit::is_for_probes));
        more[0].evicted().await;
        drop(more);
        assert!(limiter.for_probes.lock().is_empty());
    }

    #[tokio::test]
    async fn a_client_cannot_evict_another_clients_connection() {
        let limiter = TcpLimiter::for_etcd(MemoryBudget::AMPLE);
        let accounts = Accounts::new();
        let ann = accounts.of("ann");
        let bob = accounts.of("bob");
        let [own, other, newest] = [&ann, &bob, &ann].map(|account| {
            let permit = limiter.acquire().unwrap();
            assert!(permit.assign_to(account));
            permit
        });
        assert!(newest.replace_idle());
        own.evicted().await;
        assert!(!newest.replace_idle());
        assert!(timeout(Duration::ZERO, other.evicted()).await.is_err());
    }
}
