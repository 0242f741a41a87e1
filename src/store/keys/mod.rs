//! The in-memory keys and versions, stored in arenas that any thread can read without locks.
//!
//! The key space is divided into shards, each with its own arena. From the bottom up: `extents`
//! (memory for long values) and `arena` (all other memory) contain the `unsafe` code; `records` and
//! `versions` define the layout; `skiplist` orders the keys; `index` and `bucket` form the hash
//! table; `change_log` records the order of changes; and `shard_writer` writes to one shard.
//!
//! Above these, `shards` and `changes` present all shards as one, `reader` and `count` read them,
//! and `keyspace` writes them. `prefetch` speeds up scans and `count_index` counts, `frozen` reads
//! a point-in-time image during concurrent writes, and `baseline` tracks what has changed since the
//! last snapshot.
//! `stamps` holds the author and time of each revision, and `key_history` lists past changes.
//! `sizes` measures the data and history of each key. `value` decompresses a value with one of the
//! `dictionaries`. `read_ahead` reads many values together, and `read_cache` keeps evicted values
//! that are read repeatedly.

#[cfg(not(model_check))]
pub(super) mod arena;
#[cfg(model_check)]
#[path = "arena_model.rs"]
pub(super) mod arena;
pub(super) mod baseline;
mod bucket;
pub(super) mod change_log;
pub(super) mod changes;
pub(super) mod count;
pub(super) mod count_index;
pub(super) mod dictionaries;
pub(crate) mod divided;
pub(super) mod extents;
pub(super) mod frozen;
pub(super) mod hash;
mod index;
pub(super) mod key_history;
pub(super) mod keyspace;
mod offset;
mod overwritten;
pub(super) mod prefetch;
pub(super) mod read_ahead;
pub(super) mod read_cache;
pub(super) mod reader;
pub(super) mod records;
pub(super) mod scratch;
pub(super) mod shard_writer;
pub(super) mod shards;
pub(super) mod sizes;
pub(super) mod skiplist;
pub(super) mod stamps;
pub(super) mod value;
pub(super) mod versions;
