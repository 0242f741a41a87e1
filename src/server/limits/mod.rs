//! Limits on what clients and peers may consume: connections, handshakes, memory and CPU time.
//!
//! | resource | module | when the limit is reached |
//! |---|---|---|
//! | memory, pending requests and watches, per principal and in total, across all frontends | `budget` | requests are rejected, streams are paused |
//! | working memory of reads that cannot be streamed | `working` | requests wait, or are rejected if they can never fit |
//! | QUIC handshakes, per address and in total | `gate` | the sender must validate its address, or is ignored |
//! | QUIC connections, per principal and in total | `gate` | new connections are refused (a client needs only one) |
//! | memory of etcd connections, streams and watches | `client_memory` | new ones wait or are rejected, starting with heavy users |
//! | unread etcd responses, within that memory | `responses`, `response_queue` | large responses wait, and clients that read nothing are disconnected |
//! | TCP connections, by memory and file descriptors | `tcp` | new connections serve only monitoring and backups |
//! | threads for slow work, per class | `slow_work` | requests wait |
//! | CPU time for watch responses | `pace` | watch responses are delayed |
//!
//! `ports` binds the two QUIC ports, and `handshakes` counts failed handshakes. Frontends limit
//! per-connection memory themselves: `api/quic/streams.rs`, `api/etcd/wire/open_requests.rs`.

pub(super) mod budget;
pub(super) mod client_memory;
pub(super) mod gate;
pub(super) mod handshakes;
pub(super) mod pace;
pub(super) mod ports;
mod response_queue;
pub(super) mod responses;
pub(super) mod slow_work;
pub(super) mod tcp;
pub(super) mod working;

use std::sync::Arc;

use crate::proto::size::PlainBytes;
use crate::quic::Meter;
use budget::Accounts;
use ports::Gates;
use slow_work::SlowWork;
use working::WorkingMemory;

/// The limits that a node enforces.
pub struct Limits {
    /// Per-principal resource quotas.
    pub accounts: Accounts,
    pub working: WorkingMemory,
    pub slow_work: SlowWork,
    /// The memory for segments of the backup archive.
    pub archive_bytes: usize,
    /// Connection limits of the ports.
    pub gates: Gates,
    pub value_bytes_max: usize,
    pub txn_operations_max: usize,
    /// Store size above which writes that add data are rejected.
    pub store_bytes_max: u64,
    /// The limit on the size that the store would have without compression.
    pub quota_bytes: Option<PlainBytes>,
    /// The size of the snapshots that are being received, and will be loaded next to the store.
    pub incoming_snapshots: Arc<Meter>,
}

impl Limits {
    /// The part of the store's share of the memory that nothing uses or is about to use, while the
    /// store uses this much.
    pub(crate) fn unused_store_bytes(&self, store_bytes: u64) -> u64 {
        let share = self.store_bytes_max.min(self.accounts.etcd.budget.store_bytes());
        let others = self.accounts.etcd.borrowed_bytes() + self.incoming_snapshots.bytes();
        share.saturating_sub(store_bytes + others as u64)
    }
}
