//! Per-principal and node-wide resource quotas.
//!
//! They cover unread responses, partial requests, deferred reads, pending requests, and
//! flow-control windows.
//!
//! An [`Account`] covers all connections of one principal, and lives as long as any of them. Usage
//! charged to an account is also charged to the node. Accounting costs one addition per batch,
//! never one per request. The sizes come from the [`MemoryBudget`].

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};

use super::client_memory::{CONNECTION_BYTES, ClientMemory, ETCD_WATCH_BYTES};
use crate::lock::Mutex;
use crate::pki::{Identity, IdentityKind};
use crate::proto::command::Principal;
use crate::proto::limits::VALUE_BYTES_CEILING;
use crate::proto::report::Client;
use crate::quic::{Meter, MeterGuard};
use crate::server::{ClientLoads, MemoryBudget};

/// Node-wide counters of how often each limit was hit.
#[derive(Default)]
pub struct LimitCounters {
    /// Reads that were deferred until there was buffer space for their responses.
    pub deferred_reads: AtomicU64,
    /// Streams closed because the client did not read its responses.
    pub unread_streams: AtomicU64,
    /// Streams closed because a request did not arrive completely in time.
    pub frame_timeouts: AtomicU64,
    /// Requests rejected because their principal had too many pending.
    pub busy: AtomicU64,
}

/// The accounts of all principals, and the node-wide totals.
pub struct Accounts {
    /// Counters for `status` and metrics.
    pub counts: LimitCounters,
    /// The load of each client, which outlives its account.
    pub loads: ClientLoads,
    pub(crate) partial_frames: Arc<Meter>,
    pub(crate) deferred: Arc<Meter>,
    pub etcd: Arc<ClientMemory>,
    native_watches: Arc<Meter>,
    memory: MemoryBudget,
    usage: Arc<Usage>,
    by_principal: Mutex<BTreeMap<String, Weak<Account>>>,
}

/// The resource usage of one principal (a client or node identity), across all its connections.
pub struct Account {
    /// Bytes of responses that QUIC has not yet accepted for sending.
    pub replies: Arc<Meter>,
    /// Bytes of partially received requests.
    pub partial_frames: Arc<Meter>,
    /// Bytes of reads that are waiting for their read index, or for response buffer space.
    pub deferred: Arc<Meter>,
    /// Bytes of HTTP/2 streams, with their headers, short bodies and output buffers.
    pub streams: Arc<Meter>,
    pub(super) etcd_watches: Arc<Meter>,
    native_watches: Arc<Meter>,
    connections: AtomicUsize,
    usage: Usage,
    node_usage: Arc<Usage>,
}

/// Resource usage of one principal, or of the whole node.
struct Usage {
    /// Requests awaiting a response.
    requests: AtomicUsize,
    /// Flow-control window bytes granted above each connection's minimum.
    window_bytes: AtomicUsize,
    requests_max: usize,
    window_bytes_max: usize,
}

impl Usage {
    fn with_limits(requests_max: usize, window_bytes_max: usize) -> Usage {
        let [requests, window_bytes] = [0; 2].map(AtomicUsize::new);
        Usage { requests, window_bytes, requests_max, window_bytes_max }
    }
}

impl Accounts {
    /// Accounts with the maximum limits.
    #[cfg(test)]
    pub(crate) fn new() -> Accounts {
        Accounts::within(MemoryBudget::AMPLE)
    }

    pub(crate) fn within(memory: MemoryBudget) -> Accounts {
        let usage = Usage::with_limits(memory.requests(), memory.window_bytes());
        Accounts {
            counts: LimitCounters::default(),
            loads: ClientLoads::default(),
            partial_frames: Meter::new(memory.partial_request_bytes()),
            deferred: Meter::new(memory.deferred_read_bytes()),
            etcd: ClientMemory::new(memory, u64::MAX),
            native_watches: Meter::new(memory.native_watch_bytes()),
            memory,
            usage: Arc::new(usage),
            by_principal: Mutex::default(),
        }
    }

    /// Counts a request rejected because its principal has too many pending.
    pub fn count_busy(&self) {
        self.counts.busy.fetch_add(1, Ordering::Relaxed);
    }

    /// Counts a stream closed because the client did not read its responses.
    pub fn count_unread_stream(&self) {
        self.counts.unread_streams.fetch_add(1, Ordering::Relaxed);
    }

    /// The account of a principal, which may use a part of each node-wide limit.
    pub fn of(&self, principal: &str) -> Arc<Account> {
        let mut all = self.by_principal.lock();
        if let Some(account) = all.get(principal).and_then(Weak::upgrade) {
            return account;
        }
        all.retain(|_, account| account.strong_count() > 0);
        let memory = self.memory;
        let window_bytes = memory.window_bytes() / 2;
        let account = Arc::new(Account {
            replies: Meter::child_of(&self.etcd.native_responses, memory.response_bytes() / 4),
            partial_frames: Meter::child_of(
                &self.partial_frames,
                memory.partial_request_bytes() / 2,
            ),
            deferred: Meter::child_of(&self.deferred, memory.deferred_read_bytes() / 4),
            streams: Meter::child_of(&self.etcd.meter, usize::MAX),
            etcd_watches: Meter::child_of(&self.etcd.meter, usize::MAX),
            native_watches: Meter::child_of(
                &self.native_watches,
                memory.native_watch_bytes() / 8 * 7,
            ),
            connections: AtomicUsize::new(0),
            usage: Usage::with_limits(memory.requests() / 2, window_bytes),
            node_usage: Arc::clone(&self.usage),
        });
        all.insert(principal.to_owned(), Arc::downgrade(&account));
        account
    }

    /// Looks up the name of a principal that has an account, for log messages.
    pub(crate) fn name_of(&self, owner: Principal) -> Option<String> {
        let all = self.by_principal.lock();
        let identities = all.keys().take(NAMES_MAX).filter_map(|uri| uri.parse::<Identity>().ok());
        let mut identities = identities.filter(|identity| identity.principal() == owner);
        identities.next().map(|identity| identity.name().to_owned())
    }

    /// The clients with the most connections.
    pub(crate) fn clients(&self) -> Vec<Client> {
        let all = self.by_principal.lock();
        let connections = |account: Arc<Account>| account.connections.load(Ordering::Relaxed);
        let counted = all.iter().filter_map(|(uri, it)| Some((connections(it.upgrade()?), uri)));
        let mut counted: Vec<(usize, &String)> = counted.filter(|&(count, _)| count > 0).collect();
        counted.sort_by_key(|&(count, _)| Reverse(count));
        let client = |(count, uri): (usize, &String)| match uri.parse::<Identity>().ok()?.who {
            IdentityKind::Client { name, role } => {
                Some(Client { name, role: role.to_string(), connections: count as u64 })
            }
            IdentityKind::Node { .. } => None,
        };
        counted.into_iter().filter_map(client).take(CLIENTS_MAX).collect()
    }

    /// Wakes all tasks that are waiting for buffer space, so that they check again.
    pub(crate) fn notify_all(&self) {
        let all = self.by_principal.lock();
        for account in all.values().filter_map(Weak::upgrade) {
            for meter in [&account.replies, &account.partial_frames, &account.deferred] {
                meter.notify();
            }
        }
        let ClientMemory { responses, native_responses, .. } = &*self.etcd;
        for meter in [responses, native_responses, &self.partial_frames, &self.deferred] {
            meter.notify();
        }
    }
}

impl Account {
    /// The number of open connections.
    pub(super) fn connections(&self) -> usize {
        self.connections.load(Ordering::Relaxed)
    }

    /// The memory of the principal's connections, etcd streams and etcd watches.
    pub fn client_bytes(&self) -> usize {
        self.connections() * CONNECTION_BYTES + self.streams.bytes() + self.etcd_watches.bytes()
    }

    /// Charges a watch, or returns `None` if it does not fit. A watch of an etcd connection is
    /// charged to `connection`, after the frontend has waited for the memory.
    pub(crate) fn charge_watch(
        &self,
        connection: Option<&Arc<Meter>>,
        key_bytes: usize,
    ) -> Option<MeterGuard> {
        match connection {
            Some(meter) => Some(meter.track(ETCD_WATCH_BYTES + key_bytes)),
            None if self.native_watches.has_reached(100) => None,
            None => Some(self.native_watches.track(NATIVE_WATCH_BYTES + key_bytes)),
        }
    }

    /// How many more pending requests the per-principal and node-wide limits allow.
    pub fn request_capacity(&self) -> usize {
        let left = |usage: &Usage| {
            usage.requests_max.saturating_sub(usage.requests.load(Ordering::Relaxed))
        };
        left(&self.usage).min(left(&self.node_usage))
    }

    /// Counts newly received requests against the principal's and the node's pending limits.
    pub fn charge_requests(&self, requests: usize) {
        for usage in self.usage() {
            usage.requests.fetch_add(requests, Ordering::Relaxed);
        }
    }

    /// Subtracts completed requests from the principal's and the node's pending counts.
    pub fn release_requests(&self, requests: usize) {
        for usage in self.usage() {
            usage.requests.fetch_sub(requests, Ordering::Relaxed);
        }
    }

    /// The usage of this principal, and the node-wide usage.
    fn usage(&self) -> [&Usage; 2] {
        [&self.usage, &self.node_usage]
    }
}

/// Guard that includes a connection in its principal's connection count until dropped.
pub struct ConnectionGuard(Arc<Account>);

impl ConnectionGuard {
    pub fn new(account: &Arc<Account>) -> ConnectionGuard {
        account.connections.fetch_add(1, Ordering::Relaxed);
        ConnectionGuard(Arc::clone(account))
    }
}

impl Drop for ConnectionGuard {
    fn drop(&mut self) {
        self.0.connections.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Memory reserved for a connection's flow-control window in each direction, which QUIC may fill
/// regardless of other limits. The reservation is released on drop.
pub struct WindowReservation {
    account: Arc<Account>,
    extra: usize,
}

impl WindowReservation {
    /// Creates a reservation for the minimum flow-control window.
    pub fn new(account: Arc<Account>) -> WindowReservation {
        WindowReservation { account, extra: 0 }
    }

    /// Grows the flow-control window by a fraction of the unreserved window memory, leaving some
    /// for later connections. Returns whether the window grew.
    pub fn grow(&mut self) -> bool {
        let windows = self.account.usage().map(|usage| &usage.window_bytes);
        let [own, all] = windows.map(|bytes| bytes.load(Ordering::Relaxed));
        let left = self.account.node_usage.window_bytes_max.saturating_sub(all);
        // Both the principal's and the node's remaining budget apply.
        let own_left = self.account.usage.window_bytes_max.min(left).saturating_sub(own);
        let allowed = (own_left / 8).min(left / 8);
        let most = CONNECTION_WINDOW_BYTES_MAX - CONNECTION_WINDOW_BYTES_MIN;
        let more = most.saturating_sub(self.extra).min(allowed);
        if more < CONNECTION_WINDOW_BYTES_MIN {
            return false;
        }
        self.extra += more;
        for bytes in windows {
            bytes.fetch_add(more, Ordering::Relaxed);
        }
        true
    }

    pub fn bytes(&self) -> u32 {
        u32::try_from(CONNECTION_WINDOW_BYTES_MIN + self.extra).expect("window is at most 2 MiB")
    }
}

impl Drop for WindowReservation {
    fn drop(&mut self) {
        for usage in self.account.usage() {
            usage.window_bytes.fetch_sub(self.extra, Ordering::Relaxed);
        }
    }
}

/// Maximum number of clients listed on the status page.
const CLIENTS_MAX: usize = 32;
/// Maximum number of accounts searched to find a client name for a log message.
const NAMES_MAX: usize = 1024;
/// The memory of a native watch without its keys. It has a task and a QUIC stream.
const NATIVE_WATCH_BYTES: usize = 2 << 10;
/// Maximum flow-control window of one QUIC connection.
const CONNECTION_WINDOW_BYTES_MAX: usize = 2 << 20;
/// Minimum flow-control window of one QUIC connection, enough for a few large datagrams. It also
/// applies before the remote side has authenticated.
const CONNECTION_WINDOW_BYTES_MIN: usize = crate::quic::CLIENT_WINDOW_BYTES_MIN as usize;

// The memory limits can be exceeded by one value and one request, so bound the value size.
const _: () = assert!(VALUE_BYTES_CEILING <= 64 << 20);

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pki::Role;

    const REQUESTS_MAX: usize = 131_072;
    const WINDOW_BYTES_MAX: usize = 16 << 20;
    const NODE_WINDOW_BYTES_MAX: usize = 32 << 20;

    #[test]
    fn later_windows_are_smaller_and_the_total_stays_in_budget() {
        let accounts = Accounts::new();
        let mut windows = Vec::new();
        for principal in ["a", "b", "c", "d", "e"] {
            for _ in 0..300 {
                let mut window = WindowReservation::new(accounts.of(principal));
                window.grow();
                windows.push(window);
            }
        }
        assert_eq!(windows[0].bytes(), 2 << 20, "the first connection gets the maximum window");
        assert!(windows[1].bytes() > 1 << 20);
        let granted = accounts.usage.window_bytes.load(Ordering::Relaxed);
        assert!(granted <= NODE_WINDOW_BYTES_MAX, "{granted}");
        let of_one: usize = windows[..300].iter().map(|window| window.extra).sum();
        assert!(of_one <= WINDOW_BYTES_MAX, "{of_one}");
        let mut modest = WindowReservation::new(accounts.of("modest"));
        assert!(modest.grow(), "budget remains for another principal");
        windows.clear();
        drop(modest);
        assert_eq!(accounts.usage.window_bytes.load(Ordering::Relaxed), 0);
    }

    #[test]
    fn an_account_is_per_principal_and_dropped_with_its_last_connection() {
        let accounts = Accounts::new();
        let first = accounts.of("a");
        let second = accounts.of("a");
        first.charge_requests(REQUESTS_MAX - 1);
        assert_eq!(second.request_capacity(), 1);
        assert_eq!(accounts.of("b").request_capacity(), REQUESTS_MAX);
        first.release_requests(REQUESTS_MAX - 1);
        drop((first, second));
        accounts.of("c");
        assert_eq!(accounts.by_principal.lock().len(), 1);
    }

    #[test]
    fn the_clients_with_the_most_connections_come_first() {
        let accounts = Accounts::new();
        let account =
            |name| accounts.of(&Identity::client("demo-00c0ffee", name, Role::Admin).to_string());
        let ann = ConnectionGuard::new(&account("ann"));
        let bobs = [(); 2].map(|()| ConnectionGuard::new(&account("bob")));
        let names = || -> Vec<(String, u64)> {
            accounts.clients().into_iter().map(|it| (it.name, it.connections)).collect()
        };
        assert_eq!(names(), [("bob".to_owned(), 2), ("ann".to_owned(), 1)]);
        drop((ann, bobs));
        assert_eq!(names(), []);
    }
}
