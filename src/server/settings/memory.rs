//! The memory budget of a node's process, from which all other memory limits are derived.
//!
//! The budget is divided into fixed overhead, buffers, connections and the index of the Raft log.
//! The store and its memory compaction get the remainder. `docs/limits.md` has the resulting sizes.
//! etcd clients borrow what the store does not use (`ClientMemory`).
//!
//! # Invariants
//!
//! - The shares add up to at most the budget, even if all of them are used at once. The exception
//!   is a budget below [`MemoryBudget::required_bytes`], which is 160 MiB by default.
//! - A single request or response with a value of the maximum size always fits.

use super::threads::ThreadLayout;

/// The memory that a node may use, and the limits that follow from it. All sizes are in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemoryBudget {
    total: u64,
    value_bytes_max: usize,
    threads: ThreadLayout,
}

impl MemoryBudget {
    /// A budget in which all buffers and connection limits have their maximum sizes.
    pub const AMPLE: MemoryBudget = MemoryBudget::new(16 << 30, 4 << 20);

    pub const fn new(total: u64, value_bytes_max: usize) -> MemoryBudget {
        MemoryBudget { total, value_bytes_max, threads: ThreadLayout::MINIMAL }
    }

    /// Sets memory aside for the heaps of these threads.
    pub fn with_threads(self, threads: ThreadLayout) -> MemoryBudget {
        MemoryBudget { threads, ..self }
    }

    pub fn total(&self) -> u64 {
        self.total
    }

    /// The default `store_max`: 80% of what the other shares leave. The other 20% is for memory
    /// compactions and snapshots.
    pub fn store_bytes(&self) -> u64 {
        (self.remaining_bytes() / 5 * 4).max(self.store_bytes_min())
    }

    /// The smallest sufficient budget, if the shares of this one add up to more than its total.
    pub fn required_bytes(&self) -> Option<u64> {
        let suffices = |it: &MemoryBudget| it.remaining_bytes() / 5 * 4 >= it.store_bytes_min();
        if suffices(self) {
            return None;
        }
        let budgets = (1..).map(|steps| MemoryBudget { total: steps * (32 << 20), ..*self });
        budgets.filter(|it| it.total > self.total).find(suffices).map(|it| it.total)
    }

    /// What the other shares leave for the store and its compaction.
    fn remaining_bytes(&self) -> u64 {
        let connections = 2 * self.connections() as u64 * CONNECTION_BYTES;
        let buffers = self.buffer_bytes() + self.value_allowance_bytes();
        let fixed = FIXED_BYTES + self.threads.additional() as u64 * THREAD_BYTES;
        self.total.saturating_sub(fixed + buffers + connections + self.log_index_bytes())
    }

    fn store_bytes_min(&self) -> u64 {
        self.total / 8
    }

    /// The limit on a store with this `store_max` plus the copy that a memory compaction builds.
    pub fn compacting_store_bytes(&self, store_bytes: u64) -> u64 {
        (self.store_bytes().max(store_bytes) / 4 * 5).min(store_bytes + store_bytes / 2)
    }

    /// The size to which tombstones may grow a store that was filled with a higher `store_max`.
    pub fn deleting_store_bytes(&self, store_bytes: u64) -> u64 {
        (self.total / 5 * 4).max(store_bytes + store_bytes / 16)
    }

    /// Unread responses, and the connections, streams and watches of etcd clients, while the store
    /// uses this much memory.
    pub fn client_bytes(&self, used_store_bytes: u64) -> usize {
        let unused = self.store_bytes().saturating_sub(used_store_bytes);
        let buffers = self.stream_bytes() + 8 * self.response_bytes();
        buffers + (self.connections() as u64 * CONNECTION_BYTES + unused) as usize
    }

    /// Connections on the native port. etcd clients are guaranteed the same amount of memory.
    pub fn connections(&self) -> usize {
        (self.total >> 20).clamp(128, 4096) as usize
    }

    /// The kernel's receive buffer for a port's first TCP connection. Later ones get less.
    pub fn socket_bytes(&self) -> usize {
        (self.total / 256) as usize
    }

    /// Raft log entries after which a snapshot is taken, because each entry has an index in memory.
    pub fn log_entries(&self) -> u64 {
        self.log_index_bytes() / LOG_ENTRY_BYTES
    }

    /// Unread responses of native clients. Those with few may continue up to 8 times this limit.
    pub fn response_bytes(&self) -> usize {
        self.scaled(64 << 20)
    }

    /// Working memory of reads that cannot be streamed, such as sorted ranges.
    pub fn working_bytes(&self) -> usize {
        self.scaled(WORKING_BYTES_MAX).max(4 * self.value_bytes_max)
    }

    /// Partially received requests.
    pub fn partial_request_bytes(&self) -> usize {
        self.scaled(PARTIAL_BYTES_MAX).max(self.value_bytes_max)
    }

    /// HTTP/2 streams of the etcd port, with their headers, short bodies and output buffers.
    fn stream_bytes(&self) -> usize {
        self.scaled(256 << 20)
    }

    /// Requests that are waiting for the event loop.
    pub fn queued_request_bytes(&self) -> usize {
        self.scaled(128 << 20)
    }

    /// Reads that are waiting for their read index, or for space for their responses.
    pub fn deferred_read_bytes(&self) -> usize {
        self.scaled(32 << 20)
    }

    /// Flow-control windows of native clients.
    pub fn window_bytes(&self) -> usize {
        self.scaled(32 << 20)
    }

    /// Requests that are awaiting a response. Each uses a few hundred bytes.
    pub fn requests(&self) -> usize {
        self.scaled(262_144)
    }

    /// Open watches of native clients and of the status page.
    pub fn native_watch_bytes(&self) -> usize {
        self.scaled(128 << 20)
    }

    /// Writes that are not yet committed, not yet fsynced, or not yet forwarded to the leader.
    pub fn pending_write_bytes(&self) -> usize {
        self.scaled(64 << 20)
    }

    /// The cache of recent WAL entries, and the entries in flight to one follower.
    pub fn log_cache_bytes(&self) -> usize {
        self.scaled(16 << 20)
    }

    /// Segments of the backup archive that are being uploaded, verified or merged.
    pub fn archive_bytes(&self) -> usize {
        self.scaled(64 << 20)
    }

    /// The memory for all buffers together.
    fn buffer_bytes(&self) -> u64 {
        (BUFFER_BYTES_MIN + self.total / 8).min(BUFFER_BYTES_MAX)
    }

    /// The memory by which buffers exceed their share, so that the largest value fits. Decompressed
    /// requests may use 4 times the limit on partial requests.
    fn value_allowance_bytes(&self) -> u64 {
        let working = self.working_bytes() - self.scaled(WORKING_BYTES_MAX);
        let partial = self.partial_request_bytes() - self.scaled(PARTIAL_BYTES_MAX);
        (working + 4 * partial) as u64
    }

    fn log_index_bytes(&self) -> u64 {
        self.total / 32
    }

    /// Scales a buffer limit from its maximum to this budget.
    fn scaled(&self, max: u64) -> usize {
        (max * self.buffer_bytes() / BUFFER_BYTES_MAX) as usize
    }
}

/// The program, its threads, the allocator, sockets, and transfers of snapshots and backups.
const FIXED_BYTES: u64 = 32 << 20;
/// The stack of an additional thread, and the partly used pages of its heap.
const THREAD_BYTES: u64 = 4 << 20;
const BUFFER_BYTES_MIN: u64 = 48 << 20;
/// The memory of all buffers at their maximum sizes: 512 MiB of responses, 384 MiB of working
/// memory, 768 MiB of requests, 256 MiB of WAL entries and 128 MiB of watches.
const BUFFER_BYTES_MAX: u64 = 2048 << 20;
const WORKING_BYTES_MAX: u64 = 384 << 20;
const PARTIAL_BYTES_MAX: u64 = 32 << 20;
/// The memory of an idle connection.
const CONNECTION_BYTES: u64 = 32 << 10;
/// The memory per entry of a snapshot interval: the log covers two intervals, and each entry takes
/// 16 bytes in tables that grow by doubling.
const LOG_ENTRY_BYTES: u64 = 64;

#[cfg(test)]
mod tests {
    use super::*;

    fn of_mib(mib: u64) -> MemoryBudget {
        MemoryBudget::new(mib << 20, 4 << 20)
    }

    #[test]
    fn the_limits_add_up_to_at_most_the_budget() {
        for budget in [160, 256, 512, 1024, 4096, 10_240, 65_536].map(of_mib) {
            let responses = 8 * budget.response_bytes() + budget.working_bytes();
            let requests = 4 * budget.partial_request_bytes()
                + budget.stream_bytes()
                + budget.queued_request_bytes()
                + budget.deferred_read_bytes()
                + budget.window_bytes()
                + 256 * budget.requests();
            let log = 2 * budget.pending_write_bytes()
                + 4 * budget.log_cache_bytes()
                + budget.archive_bytes();
            let buffers = (responses + requests + log + budget.native_watch_bytes()) as u64;
            let sum = FIXED_BYTES
                + buffers
                + 2 * budget.connections() as u64 * CONNECTION_BYTES
                + budget.log_entries() * LOG_ENTRY_BYTES
                + budget.compacting_store_bytes(budget.store_bytes());
            assert!(sum <= budget.total(), "{} MiB in {budget:?}", sum >> 20);
        }
    }

    #[test]
    fn additional_threads_take_their_memory_from_the_store() {
        let threaded = of_mib(1024).with_threads(ThreadLayout { api: 4 });
        assert_eq!(of_mib(1024).remaining_bytes() - threaded.remaining_bytes(), 5 * THREAD_BYTES);
        assert!(of_mib(160).with_threads(ThreadLayout { api: 16 }).required_bytes().is_some());
    }

    #[test]
    fn the_required_budget_follows_the_largest_value() {
        let required = |mib: u64, value_mib: usize| {
            MemoryBudget::new(mib << 20, value_mib << 20).required_bytes().map(|it| it >> 20)
        };
        assert_eq!([1, 128, 160].map(|mib| required(mib, 4)), [Some(160), Some(160), None]);
        let large = required(256, 64).unwrap();
        assert!(large > 512 && required(large, 64).is_none(), "{large} MiB");
    }

    #[test]
    fn the_manual_has_the_limits_of_typical_budgets() {
        let manual = concat!(
            include_str!("../../../docs/limits.md"),
            include_str!("../../../internals/resources.md")
        );
        let row = |name: &str, of: fn(&MemoryBudget) -> u64| {
            let line = manual.lines().find(|line| line.starts_with(&format!("| {name} |")));
            let cells = line.unwrap().replace(',', "");
            let limits = [256, 1024, 4096, 16_384].map(|mib| of(&of_mib(mib)).to_string());
            assert!(cells.contains(&format!("| {} |", limits.join(" | "))), "{name}: {limits:?}");
        };
        row("Store (default `store_max`), MiB", |budget| budget.store_bytes() >> 20);
        row("Unread native responses, MiB", |budget| (8 * budget.response_bytes() as u64) >> 20);
        row("Working memory, MiB", |budget| budget.working_bytes() as u64 >> 20);
        row("Incomplete requests, MiB", |budget| budget.partial_request_bytes() as u64 >> 20);
        row("Memory for etcd clients while the store is full, MiB", |it| {
            it.client_bytes(u64::MAX) as u64 >> 20
        });
        row("Memory for etcd clients while the store is empty, MiB", |it| {
            it.client_bytes(0) as u64 >> 20
        });
        row("Queued requests, MiB", |budget| budget.queued_request_bytes() as u64 >> 20);
        row("Pending writes, MiB", |budget| budget.pending_write_bytes() as u64 >> 20);
        row("WAL cache, KiB", |budget| budget.log_cache_bytes() as u64 >> 10);
        row("Pending native requests", |budget| budget.requests() as u64);
        row("Native watches", |budget| budget.native_watch_bytes() as u64 / 2048);
        row("Native connections", |budget| budget.connections() as u64);
        row("Log entries per snapshot", MemoryBudget::log_entries);
    }
}
