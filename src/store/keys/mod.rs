//! The keys and their versions in memory, in arenas that any thread reads without a lock.
//!
//! The keys are divided into parts, and each part has an arena. From the bottom up: `extents` (the
//! memory of long values) and `arena` (all other memory), which have the `unsafe` code; `records`
//! and `versions` (the content); `skiplist` (the order), and `index` with its `bucket`s (the hash
//! table); `change_log`; `tree` (writes to a part).
//!
//! Above them `parts` and `changes` show all parts as one, `reader` and `count` read them, and
//! `keyspace` writes them. `prefetch` asks for memory early. `frozen` reads one revision while the
//! writer goes on, and `saved` knows what has changed since the last snapshot.

#[cfg(not(model_check))]
pub(super) mod arena;
#[cfg(model_check)]
#[path = "arena_model.rs"]
pub(super) mod arena;
mod bucket;
pub(super) mod change_log;
pub(super) mod changes;
pub(super) mod count;
pub(super) mod extents;
pub(super) mod frozen;
pub(super) mod hash;
mod index;
pub(super) mod keyspace;
mod offset;
mod overwritten;
pub(super) mod parts;
pub(super) mod prefetch;
pub(super) mod reader;
pub(super) mod records;
pub(super) mod saved;
pub(super) mod skiplist;
pub(super) mod tree;
pub(super) mod versions;
