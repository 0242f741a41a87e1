//! Observes from outside how a node appends to its WAL.

use std::fs;

use crate::until;

/// Calls `put` until each process has stored into a writable map of a WAL segment.
///
/// A page of such a map becomes resident only when the process accesses it, and a node reads its
/// recent entries from a cache, so appends with `write` leave the map empty.
pub async fn assert_appends_are_mapped(pids: &[u32], mut put: impl AsyncFnMut()) {
    assert!(!pids.is_empty());
    until("an append through the map", async || {
        put().await;
        pids.iter().all(|pid| mapped_kib(*pid) > 0).then_some(())
    })
    .await;
}

/// The resident size of a process's writable maps of WAL segments.
pub fn mapped_kib(pid: u32) -> u64 {
    let maps = fs::read_to_string(format!("/proc/{pid}/smaps")).unwrap();
    let mut lines = maps.lines();
    let mut kib = 0;
    while lines.any(|line| line.contains(" rw-s ") && line.contains("/wal/")) {
        let resident = lines.find_map(|line| line.strip_prefix("Rss:")).unwrap();
        kib += resident.trim_end_matches("kB").trim().parse::<u64>().unwrap();
    }
    kib
}
