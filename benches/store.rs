//! Benchmarks the store: `cargo bench --bench store`.
//!
//! - `restart`: time to load a snapshot, and from a node's start to its first read. If
//!   `redis-server` is installed, also the time for Redis to load the same keys from an RDB file.
//! - `checkpoint`: put latency, reads and memory during a 1 GB checkpoint, with values of 100 B to
//!   100 kB.
//! - `overwrite`: memory usage of ten million overwrites of 1,000 keys, and of one key's history.
//!
//! Pass these names as arguments to run a subset. `STORE_BENCH_KEYS` (1000000) and
//! `STORE_BENCH_MANY_KEYS` (10000000) set the key counts, and `STORE_BENCH_GB` (1) the checkpoint
//! size. `STORE_BENCH_LEVEL` sets the feature level; below level 4, compaction also copies large
//! values.

#![allow(clippy::unwrap_used, reason = "a benchmark panics on failure")]

mod store {
    pub(crate) mod checkpoint;
    pub(crate) mod load;
    pub(crate) mod restart;
}

use store::{checkpoint, restart};

fn main() {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    if arguments.iter().any(|argument| argument == "--test") {
        return;
    }
    let setting = |name: &str, default: usize| {
        std::env::var(name).map_or(default, |value| value.parse().unwrap())
    };
    let chosen: Vec<&str> =
        arguments.iter().map(String::as_str).filter(|name| !name.starts_with("--")).collect();
    let is_chosen = |name: &str| chosen.is_empty() || chosen.contains(&name);
    let keys = setting("STORE_BENCH_KEYS", 1_000_000);
    if is_chosen("restart") {
        restart::run(keys);
        restart::run(setting("STORE_BENCH_MANY_KEYS", 10 * keys));
    }
    if is_chosen("checkpoint") {
        for value_bytes in [100, 1000, 10_000, 100_000] {
            checkpoint::under_load(setting("STORE_BENCH_GB", 1) << 30, value_bytes);
        }
    }
    if is_chosen("overwrite") {
        checkpoint::overwrites();
        [64, 1000, 100_000].into_iter().for_each(checkpoint::history);
    }
}
