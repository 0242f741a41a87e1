//! The sizes that divide a client's read, watch, list or response into parts.
//!
//! No result may depend on where a batch, page, slice, chunk or fragment ends. At their real sizes,
//! small test data never reaches such a boundary, so a test can shrink all of them at once: to `n`
//! items, or to `n` × [`BYTES_PER_ITEM`] bytes. It calls [`shrink`] for its own thread, or sets
//! [`VARIABLE`] for a process.

use std::cell::Cell;
use std::num::NonZeroUsize;
use std::sync::LazyLock;

/// The most changes that one read of a watch or of a key's history examines, which takes less than
/// a millisecond.
pub const CHANGE_STEPS: BatchSize = BatchSize::items(8192);
/// Once a batch of watch events reaches this size, it ends at the next revision boundary.
pub const WATCH_BATCH_BYTES: BatchSize = BatchSize::bytes(64 << 10);
/// The size at which a batch of watch events ends even in the middle of a revision.
pub const WATCH_FRAGMENT_BYTES: BatchSize = BatchSize::bytes(1 << 20);
/// The number of a revision's changes from which watches search it instead of visiting each change.
pub const WATCH_SEARCH_CHANGES: BatchSize = BatchSize::items(64);
/// The lag, in revisions, from which a watch looks up its keys instead of scanning all changes.
pub const WATCH_SEARCH_LAG: BatchSize = BatchSize::items(256);
/// The most keys and versions that a lagging watch visits to find the revisions of its keys.
pub const WATCH_SEARCH_STEPS: BatchSize = BatchSize::items(4096);
/// The most revisions that a scan of the change log lists for lagging watches.
pub const WATCH_SCAN_REVISIONS: BatchSize = BatchSize::items(256);
/// The most changes that one event-loop iteration matches against the waiting watches.
pub const WATCH_MATCH_CHANGES: BatchSize = BatchSize::items(1 << 16);

/// The most changes in a page of a key's history.
pub const HISTORY_PAGE_CHANGES: BatchSize = BatchSize::items(1000);
/// The most revisions in such a page. Each may need another chunk of stamps to be decoded.
pub const HISTORY_PAGE_REVISIONS: BatchSize = BatchSize::items(64);
/// The size of keys and values at which such a page is complete.
pub const HISTORY_PAGE_BYTES: BatchSize = BatchSize::bytes(64 << 10);
/// The most keys and versions that a history visits to avoid a search of the change log.
pub const HISTORY_SEARCH_STEPS: BatchSize = BatchSize::items(1024);

/// The most rows in a page of a native scan.
pub const SCAN_PAGE_ROWS: BatchSize = BatchSize::items(1000);
/// The size at which a page of rows or keys is complete. Its last item may exceed it.
pub const SCAN_PAGE_BYTES: BatchSize = BatchSize::bytes(32 << 10);
/// The most keys that such a page visits, including deleted keys, so that a long run of deleted
/// keys cannot stall the node.
pub const SCAN_PAGE_STEPS: BatchSize = BatchSize::items(4000);
/// The most keys that a read visits on its frontend's thread, which takes less than a millisecond.
pub const INLINE_READ_KEYS: BatchSize = BatchSize::items(4096);
/// The most rows whose values are read from their files together.
pub const READ_AHEAD_ROWS: BatchSize = BatchSize::items(512);
/// The most leases, or keys of a lease, in a page.
pub const LEASE_PAGE_ITEMS: BatchSize = BatchSize::items(1000);
/// The most records in a page of the audit log.
pub const AUDIT_PAGE_RECORDS: BatchSize = BatchSize::items(256);
/// The most keys and versions that a step of `du` visits, which takes about a millisecond.
pub const DU_STEPS: BatchSize = BatchSize::items(8192);
/// The most keys that the status page visits for a page of a listing, including deleted keys.
pub const STATUS_PAGE_STEPS: BatchSize = BatchSize::items(20_000);
/// The most keys that a page of `/kv` visits, including deleted keys.
pub const KV_PAGE_STEPS: BatchSize = BatchSize::items(20_000);
/// The size of the keys and values at which such a page is complete.
pub const KV_PAGE_BYTES: BatchSize = BatchSize::bytes(1 << 20);
/// The most keys that one event-loop iteration writes or visits for a command.
pub const COMMAND_SLICE_KEYS: BatchSize = BatchSize::items(8192);

/// The most keys that the client library requests at a time to list a folder.
pub const LIST_PAGE_KEYS: BatchSize = BatchSize::items(4096);
/// The fewest rows that the client library buffers before it sorts them and applies a limit.
pub const SORT_BUFFER_ROWS: BatchSize = BatchSize::items(4096);
/// The most keys in a transaction of `import`: the default `txn_max`.
pub const IMPORT_BATCH_KEYS: BatchSize = BatchSize::items(128);
/// The largest size of such a transaction, which even a slow link delivers in time.
pub const IMPORT_BATCH_BYTES: BatchSize = BatchSize::bytes(16 << 10);
/// The most keys in a transaction of `undelete`: the default `txn_max`.
pub const UNDELETE_PAGE_KEYS: BatchSize = BatchSize::items(128);
/// The size at which such a transaction is complete. Its last key and value may exceed it.
pub const UNDELETE_PAGE_BYTES: BatchSize = BatchSize::bytes(256 << 10);

/// An etcd response up to this size is encoded whole. A larger one is streamed from the store.
pub const WHOLE_RESPONSE_BYTES: BatchSize = BatchSize::bytes(256 << 10);
/// The size at which a chunk of a streamed etcd response is sent.
pub const RESPONSE_CHUNK_BYTES: BatchSize = BatchSize::bytes(56 << 10);
/// The size at which a message of etcd's `RangeStream` is complete. Its last row may exceed it.
pub const RANGE_STREAM_BYTES: BatchSize = BatchSize::bytes(256 << 10);
/// The memory of the requests on an etcd stream that are handled together: 10,000 keep-alives.
pub const STREAM_BATCH_BYTES: BatchSize = BatchSize::bytes(9 << 19);

/// The environment variable that shrinks the batches of a process to this many items.
pub const VARIABLE: &str = "QUICRAFT_TEST_BATCH_SIZE";
/// The bytes that a shrunk batch has for each item, which is about the size of a short row.
pub const BYTES_PER_ITEM: usize = 24;

/// A limit on the items or bytes of a batch.
#[derive(Clone, Copy, Debug)]
pub struct BatchSize {
    full: usize,
    per_item: usize,
}

impl BatchSize {
    const fn items(full: usize) -> BatchSize {
        BatchSize { full, per_item: 1 }
    }

    const fn bytes(full: usize) -> BatchSize {
        BatchSize { full, per_item: BYTES_PER_ITEM }
    }

    /// The limit outside tests.
    pub const fn full(self) -> usize {
        self.full
    }

    /// The current limit, which is at least 1.
    #[inline]
    pub fn get(self) -> usize {
        match SHRUNK_ITEMS.get() {
            Some(items) => items.get().saturating_mul(self.per_item).min(self.full),
            None => self.full,
        }
    }
}

/// Shrinks the batches of the current thread to this many items. 0 restores their full sizes.
pub fn shrink(items: usize) {
    SHRUNK_ITEMS.set(NonZeroUsize::new(items));
}

static PROCESS_ITEMS: LazyLock<Option<NonZeroUsize>> =
    LazyLock::new(|| std::env::var(VARIABLE).ok()?.parse().ok());

thread_local! {
    static SHRUNK_ITEMS: Cell<Option<NonZeroUsize>> = Cell::new(*PROCESS_ITEMS);
}
