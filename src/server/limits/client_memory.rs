//! The memory for the connections, streams, watches and unread responses of etcd clients.
//!
//! Clients have a guaranteed share of the budget, and borrow the part of the store's share that the
//! store does not use. The store takes precedence, because committed entries cannot be rejected: as
//! it grows, the limit falls, and `tcp` closes connections if clients are far above it.
//!
//! Any principal may use the memory that is free. The last part is kept for light users, and new
//! watches stop before new streams and connections do, so that leaked watches lock nobody out.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::timeout;

use super::response_queue::ResponseQueue;
use crate::proto::report::LimitRejections;
use crate::quic::{DescriptorBudget, Meter, MeterGuard, RejectionLog};
use crate::server::MemoryBudget;

pub struct ClientMemory {
    pub(super) meter: Arc<Meter>,
    /// The unread responses within `meter`. Its limit is what they may use even if `meter` is full.
    pub(super) responses: Arc<Meter>,
    pub(super) queue: ResponseQueue,
    /// The unread responses of native clients, which reduce the limit of `meter`.
    pub(super) native_responses: Arc<Meter>,
    /// The connections that were closed because their clients did not read.
    pub(crate) stalled_connections: AtomicU64,
    pub(super) budget: MemoryBudget,
    /// Notified when connections must be closed.
    pub(super) overcommitted: Notify,
    for_memory: AtomicU64,
    for_descriptors: AtomicU64,
    log: RejectionLog,
}

impl ClientMemory {
    /// Creates the limit for a node whose store uses this much memory.
    pub fn new(budget: MemoryBudget, store_bytes: u64) -> Arc<ClientMemory> {
        let (overcommitted, for_memory, for_descriptors, log) = Default::default();
        let meter = Meter::new(budget.client_bytes(store_bytes));
        Arc::new(ClientMemory {
            responses: Meter::child_of(&meter, 4 * budget.response_bytes()),
            native_responses: Meter::new(budget.response_bytes()),
            queue: ResponseQueue::default(),
            stalled_connections: AtomicU64::new(0),
            meter,
            budget,
            overcommitted,
            for_memory,
            for_descriptors,
            log,
        })
    }

    /// The lowest limit that admits these connections and watches, in addition to `other_bytes`.
    pub(crate) fn limit_for(connections: usize, watches: usize, other_bytes: usize) -> usize {
        let watch_bytes = watches * (ETCD_WATCH_BYTES + TYPICAL_KEYS_BYTES);
        (connections * CONNECTION_BYTES + watch_bytes + other_bytes) / WATCHES_PERCENT * 100
    }

    /// Adapts the limit to the memory that the store and native responses use.
    pub(crate) fn set_store_bytes(&self, bytes: u64) {
        let native = self.native_responses.bytes().min(8 * self.budget.response_bytes());
        self.meter.set_bytes_max(self.budget.client_bytes(bytes) - native);
        self.check_commitment();
    }

    /// The limit while the store is full.
    pub fn guaranteed_bytes(&self) -> usize {
        self.budget.client_bytes(u64::MAX)
    }

    /// The part of the store's share that clients use.
    pub(crate) fn borrowed_bytes(&self) -> usize {
        self.meter.bytes().saturating_sub(self.guaranteed_bytes())
    }

    /// Whether [`ClientMemory::borrow`] can succeed once other borrowers have finished.
    pub(super) fn can_lend(&self, bytes: usize) -> bool {
        bytes <= self.meter.bytes_max().saturating_sub(self.guaranteed_bytes()) / 2
    }

    /// Lends up to half of the store's unused share to one request.
    pub(super) fn borrow(&self, bytes: usize) -> Option<MeterGuard> {
        let used = self.meter.bytes().max(self.guaranteed_bytes());
        (bytes <= self.meter.bytes_max().saturating_sub(used) / 2).then(|| self.meter.track(bytes))
    }

    /// The unread responses of all clients.
    pub(crate) fn response_bytes(&self) -> usize {
        self.responses.bytes() + self.native_responses.bytes()
    }

    /// Whether the unread native responses are below this percentage of the node's limit.
    pub fn has_native_headroom(&self, percent: usize) -> bool {
        // The node's limit is 8 times the meter's limit.
        !self.native_responses.has_reached(8 * percent)
    }

    /// The size of the unread responses from which large ones wait. It is half of the free memory,
    /// because a response that has started also fills the buffers of its connection.
    pub(super) fn response_bytes_max(&self) -> usize {
        let other = self.meter.bytes().saturating_sub(self.responses.bytes());
        let free = (self.meter.bytes_max() / 100 * WATCHES_PERCENT).saturating_sub(other);
        (free / 2).max(self.responses.bytes_max())
    }

    /// The limit for unary responses, which is higher because reads have deadlines and must not
    /// queue behind one event for thousands of watchers.
    pub(super) fn unary_bytes_max(&self) -> usize {
        let max = self.response_bytes_max();
        max + max / 4
    }

    pub(super) fn has_unary_capacity(&self) -> bool {
        self.responses.bytes() < self.unary_bytes_max()
    }

    /// Passes freed memory to the waiting unary responses. Never returns.
    pub(super) async fn serve_queue(&self) {
        let has_memory = || async {
            if self.has_unary_capacity() {
                return true;
            }
            self.overcommitted.notify_one();
            let freed = self.responses.wait_until(|| self.has_unary_capacity());
            let _ = timeout(POLL_INTERVAL, freed).await;
            false
        };
        self.queue.serve(has_memory).await;
    }

    /// The unread responses that must be freed before large ones can continue, with a margin.
    pub(super) fn missing_response_bytes(&self) -> usize {
        let max = self.response_bytes_max();
        self.responses.bytes().saturating_sub(max - max / 8)
    }

    /// The memory that closing connections must free. A store that leaves its share unused also
    /// leaves 25% more that is meant for its compaction, which covers the tolerance.
    pub(super) fn excess_bytes(&self) -> usize {
        let max = self.meter.bytes_max();
        self.meter.bytes().saturating_sub(max + (max / 8).max(self.guaranteed_bytes() / 2))
    }

    pub(super) fn check_commitment(&self) {
        if self.excess_bytes() > 0 {
            self.overcommitted.notify_one();
        }
    }

    /// Whether a principal must leave the remaining memory to the connections of other principals.
    pub(super) fn is_over_share(&self, principal_bytes: usize) -> bool {
        self.meter.has_reached(CONNECTIONS_PERCENT) && self.is_heavy(principal_bytes)
    }

    /// Whether a connection whose watches are charged to `own` can create another watch.
    pub fn has_capacity_for_watch(&self, principal_bytes: usize, own: &Meter) -> bool {
        !self.meter.has_reached(WATCHES_PERCENT)
            || !self.meter.has_reached(100)
                && (own.bytes() < FEW_WATCHES_BYTES || !self.is_heavy(principal_bytes))
    }

    fn is_heavy(&self, principal_bytes: usize) -> bool {
        principal_bytes > self.meter.bytes_max() / 16
    }

    /// Records that a connection or a watch was rejected or closed for lack of memory.
    pub fn on_memory_rejection(&self) {
        self.for_memory.fetch_add(1, Ordering::Relaxed);
        let text = format!(
            "rejecting etcd connections or watches: clients use {} of the {} MiB that the store \
             leaves for them. Add memory, or reduce the number of clients or watches",
            self.meter.bytes() >> 20,
            self.meter.bytes_max() >> 20
        );
        self.log.warn("memory", text);
    }

    /// Records that a connection was not admitted, with the limit that is reached.
    pub(super) fn on_connection_rejection(&self) {
        if self.meter.has_reached(CONNECTIONS_PERCENT) {
            return self.on_memory_rejection();
        }
        self.for_descriptors.fetch_add(1, Ordering::Relaxed);
        let DescriptorBudget { limit, open } = DescriptorBudget::current();
        let text = format!(
            "rejecting etcd connections: {open} connections are open, and the limit on open files \
             is {limit}. Raise ulimit -n (LimitNOFILE=)"
        );
        self.log.warn("descriptors", text);
    }

    pub(crate) fn rejections(&self) -> LimitRejections {
        LimitRejections {
            client_memory: self.for_memory.load(Ordering::Relaxed),
            open_files: self.for_descriptors.load(Ordering::Relaxed),
        }
    }
}

/// The memory of a TLS connection with two streams, including its socket in the kernel.
pub(super) const CONNECTION_BYTES: usize = 40 << 10;
/// The memory of a watch without its keys.
pub(super) const ETCD_WATCH_BYTES: usize = 384;
const TYPICAL_KEYS_BYTES: usize = 128;
/// The usage from which heavy users create no watches, and open no connections.
const WATCHES_PERCENT: usize = 80;
const CONNECTIONS_PERCENT: usize = 93;
/// About ten watches, which is enough for a client's locks and elections.
const FEW_WATCHES_BYTES: usize = 4 << 10;
/// How often waiting responses check for stalled connections and for a higher limit.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
