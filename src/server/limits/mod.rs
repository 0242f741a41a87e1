//! Limits on what clients and peers may consume: connections, handshakes, memory and CPU time.
//!
//! | resource | module | when the limit is reached |
//! |---|---|---|
//! | memory, pending requests and watches, per principal and in total, across all frontends | `budget` | requests are rejected, streams are paused |
//! | working memory of reads that cannot be streamed | `working` | requests wait, or are rejected if they can never fit |
//! | QUIC handshakes, per address and in total | `gate` | the sender must validate its address, or is ignored |
//! | QUIC connections, per principal and in total | `gate` | new connections are refused (a client needs only one) |
//! | TCP connections, per etcd client and in total | `tcp` | the longest idle connection is evicted (clients pool them) |
//! | CPU time for watch responses | `pace` | watch responses are delayed |
//!
//! `ports` binds the two QUIC ports, and `handshakes` counts failed handshakes. Frontends limit
//! per-connection memory themselves: `api/quic/streams.rs`, `api/etcd/wire/open_requests.rs`.

pub(super) mod budget;
pub(super) mod gate;
pub(super) mod handshakes;
pub(super) mod pace;
pub(super) mod ports;
pub(super) mod tcp;
pub(super) mod working;

use budget::Accounts;
use ports::Gates;
use working::WorkingMemory;

/// The limits that a node enforces.
pub struct Limits {
    /// Per-principal resource quotas.
    pub accounts: Accounts,
    pub working: WorkingMemory,
    /// The memory for segments of the backup archive.
    pub archive_bytes: usize,
    /// Connection limits of the ports.
    pub gates: Gates,
    pub value_bytes_max: usize,
    pub txn_operations_max: usize,
    /// Store size above which writes that add data are rejected.
    pub store_bytes_max: u64,
    /// The limit on the size that the store would have without compression.
    pub quota_bytes: Option<u64>,
}
