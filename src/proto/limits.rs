//! Every limit of the protocol, with its reason.

/// Maximum key size, which exceeds the size of a request that etcd accepts by default.
pub const KEY_BYTES_MAX: usize = 2 << 20;
/// A longer key needs feature level 13, and counts toward the size limit of its value.
pub const SHORT_KEY_BYTES_MAX: usize = 4096;
/// Default maximum value size.
pub const VALUE_BYTES_MAX_DEFAULT: usize = 4 << 20;
/// Upper bound on the configurable value size. Every node's store accepts appends up to this size,
/// since a replicated result must not depend on one node's configuration.
pub const VALUE_BYTES_CEILING: usize = 64 << 20;
/// Space in a frame for everything other than one value.
pub const FRAME_OVERHEAD_BYTES_MAX: usize = 64 << 10;
/// Maximum frame size that a node or client accepts.
pub const FRAME_BYTES_MAX: usize = VALUE_BYTES_CEILING + FRAME_OVERHEAD_BYTES_MAX;
/// Requests and values above this size use a connection's bulk streams, so that small ones do not
/// wait behind them.
pub const SMALL_BYTES: usize = 1 << 10;
/// Requests and replies above this size each use a dedicated stream.
pub const LARGE_BYTES: usize = 64 << 10;
/// Maximum total size of a connection's pending large requests. The client sends a larger request
/// alone, and a node can always receive this much from one connection at a time.
pub const PENDING_LARGE_BYTES_MAX: usize = 4 << 20;
/// Maximum number of pending keep-alives that a connection carries in QUIC datagrams.
pub const PENDING_KEEP_ALIVES_MAX: usize = 256;
/// Maximum number of outstanding writes per session. The client queues further writes.
pub const SESSION_IN_FLIGHT_MAX: usize = 4096;
/// Maximum number of open sessions (at most 40 MiB). Opening another evicts a session of the
/// principal that has the most.
pub const SESSIONS_MAX: usize = 65_536;
/// Maximum number of open sessions per principal. Opening another evicts its longest-idle session.
/// At 25% of the total this leaves capacity for other principals, and it is 4 × the number of
/// client connections that a node accepts.
pub const SESSIONS_PER_PRINCIPAL_MAX: usize = SESSIONS_MAX / 4;
/// Maximum number of unacknowledged outcomes (25 to 100 MiB). Above it, only principals that have
/// used their share get [`Outcome::SessionFull`]. The share is this limit divided by the number of
/// principals with sessions.
///
/// [`Outcome::SessionFull`]: super::command::Outcome::SessionFull
pub const OUTCOMES_MAX: usize = 1 << 20;
/// Maximum number of write outcomes kept for a principal until it acknowledges them. Further writes
/// get `SessionFull`. Enough for 1,024 clients with 256 writes in flight each.
pub const OUTCOMES_PER_PRINCIPAL_MAX: usize = OUTCOMES_MAX / 4;
/// Maximum number of retained outcomes of sessionless writes (12 MiB). Above it, principals that
/// have used their share get [`Outcome::SessionFull`].
///
/// [`Outcome::SessionFull`]: super::command::Outcome::SessionFull
pub const ONCE_MAX: usize = 65_536;
/// The per-principal share of [`ONCE_MAX`], which allows a sustained 270 sessionless writes per
/// second. A client that writes more often opens a session.
pub const ONCE_PER_PRINCIPAL_MAX: usize = ONCE_MAX / 4;
/// How long the outcome of a sessionless write is kept to deduplicate retries, by the replicated
/// clock: 10 × the default client timeout.
pub const ONCE_RETENTION_MS: u64 = 60_000;
/// A session expires after being idle for this long, by the cluster's replicated clock.
pub const SESSION_IDLE_MS_MAX: u64 = 3_600_000;
/// Default maximum number of steps per transaction branch, and of comparisons per step.
pub const TXN_OPERATIONS_MAX_DEFAULT: usize = 128;
/// Upper bound on the configurable number of operations. Every node's store accepts this many.
pub const TXN_OPERATIONS_CEILING: usize = 32_768;
/// Maximum total steps and comparisons of a transaction, including nested ones, as a multiple of
/// the per-branch limit. Bounds the memory of a decoded request.
pub const TXN_TOTAL_FACTOR: usize = 64;
/// Maximum total steps and comparisons under any configuration (16 MiB when decoded).
pub const TXN_OPERATIONS_TOTAL_MAX: usize = 4 * TXN_OPERATIONS_CEILING;
/// Maximum nesting depth of transactions.
pub const TXN_DEPTH_MAX: usize = 32;
/// Maximum number of leases below feature level 13. Since that level, only memory limits them.
pub const LEASES_MAX: usize = 1 << 20;
/// Minimum lease TTL in seconds. Shorter TTLs are rounded up, because they would not survive a
/// leader election.
pub const LEASE_TTL_S_MIN: u64 = 2;
/// Maximum lease TTL in seconds, about 285 years.
pub const LEASE_TTL_S_MAX: u64 = 9_000_000_000;
/// Maximum TTL that a command or a URL may specify: 100 years.
pub const USER_TTL_S_MAX: u64 = 100 * 31_557_600;
/// How often the remaining TTL of a lease without keep-alives is checkpointed. A leader change
/// extends a lease by at most this much.
pub const LEASE_CHECKPOINT_MS: u64 = 60_000;
/// Maximum size of a batch of a live migration, and so of one revision of its source.
pub const MIGRATION_BATCH_BYTES_MAX: u64 = 256 << 20;
/// Maximum number of etcd users.
pub const USERS_MAX: usize = 65_536;
/// Maximum number of etcd roles.
pub const ROLES_MAX: usize = 16_384;
/// Maximum number of permissions per role.
pub const PERMISSIONS_MAX: usize = 4096;
/// Maximum number of alarms raised by clients.
pub const ALARMS_MAX: usize = 1024;
/// Maximum number of advertised etcd client URLs. URLs of former members are removed promptly.
pub const URLS_MAX: usize = 1024;
/// Maximum length of a member's URL: `https://` followed by its address.
pub const URL_BYTES_MAX: usize = CONTACT_BYTES_MAX + 8;
/// Maximum number of token IDs (see `MetadataOp::AddToken`). New IDs evict old ones.
pub const TOKENS_MAX: usize = 65_536;
/// Maximum number of clients and nodes with revoked certificates (2 MiB).
pub const REVOCATIONS_MAX: usize = 16_384;
/// Maximum number of join tokens.
pub const JOIN_TOKENS_MAX: usize = 1024;
/// The lifetime of a join token.
pub const JOIN_TOKEN_TTL_MS: u64 = 3_600_000;
/// Maximum length of a member's name or address.
pub const CONTACT_BYTES_MAX: usize = 255;
pub use crate::raft::MEMBERS_MAX;

const _: () = assert!(VALUE_BYTES_MAX_DEFAULT <= VALUE_BYTES_CEILING);
const _: () = assert!(SESSION_IN_FLIGHT_MAX <= OUTCOMES_PER_PRINCIPAL_MAX);
const _: () = assert!(SHORT_KEY_BYTES_MAX < FRAME_OVERHEAD_BYTES_MAX);
const _: () = assert!(FRAME_BYTES_MAX < u32::MAX as usize);
/// Upper bound on all timeouts. A month fits into 32 bits of milliseconds, and can be added to any
/// instant without overflow.
pub const WAIT_MAX: std::time::Duration = std::time::Duration::from_secs(30 * 86_400);

/// Whether the length of `key` is within the allowed range.
pub fn key_is_valid(key: &[u8]) -> bool {
    (1..=KEY_BYTES_MAX).contains(&key.len())
}

/// The size of a put that counts against `value_max`. A long key shares a frame with its value.
pub fn limited_bytes(key: &[u8], value_bytes: usize) -> usize {
    if key.len() > SHORT_KEY_BYTES_MAX { key.len() + value_bytes } else { value_bytes }
}
