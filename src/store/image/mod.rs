//! Operations on the whole store: memory compaction and snapshots.
//!
//! | submodule, lowest layer first | job |
//! |---|---|
//! | `files` | paced, durable file I/O |
//! | `format` | the encoding of a snapshot's main file |
//! | `shared` | the content-addressed files that successive snapshots reuse |
//! | `cache` | how much of the store counts as memory |
//! | `compaction` | frees the memory of unreadable versions |
//! | `measures` | the sizes on which the node bases its maintenance |
//! | `snapshot` | writes, loads, restores and removes snapshots |
//! | `transfer` | sends and receives a snapshot |
//! | `repair` | fetches corrupt shards and values from peers |
//!
//! # Life of a value
//!
//! 1. A write stores the key and a short value in the shard's *arena*, and appends a long value to
//!    an *extent*. Until the next snapshot, the only durable copy is in the WAL.
//! 2. A snapshot writes the extent as a shared file. If the long values exceed the cache, it
//!    *evicts* the oldest extents, whose values are then read from their files.
//! 3. Once the value is replaced and its revision is compacted, it is *dead*. A memory compaction
//!    copies the arena and the sparsest extents without their dead values.
//! 4. The extent's file is removed with the last snapshot that lists it.
//!
//! # Life of a snapshot
//!
//! 1. A *checkpoint* freezes the store at one log index, while writes continue.
//! 2. Another thread writes the missing shared files, and the main file that lists all of them.
//!    Renaming the main file publishes the snapshot.
//! 3. A restart loads it. A transfer or a backup reads it as one stream, from which a backup erases
//!    the dead values.
//! 4. A corrupt shared file is recovered from its parity, its second copy or a peer, in that order.
//!
//! # Invariants
//!
//! - Neither a memory compaction nor an eviction changes a readable revision.
//! - Shared files are durable before their snapshot is published, and are removed after it.
//! - The store uses no key or value from a file without verifying its checksum or hash.

mod cache;
pub(super) mod compaction;
pub(crate) mod disk_usage;
pub(super) mod files;
pub(super) mod format;
pub(super) mod measures;
pub(super) mod repair;
mod shared;
pub mod snapshot;
pub(super) mod transfer;
