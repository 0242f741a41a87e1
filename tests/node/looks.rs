//! A node that runs out of file descriptors reports that, and does not treat any file as lost.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::sync::Arc;

use quicraft::node::{self, OpenOptions, Opening};

use crate::cluster::Cluster;
use crate::put;

#[test]
fn a_node_without_descriptors_says_so_and_takes_nothing_for_lost() {
    let mut cluster = Cluster::with_snapshots_every(1, 20_000);
    cluster.elect();
    let session = cluster.open_session(0);
    for seq in 1..=150 {
        cluster.write(0, &put(session, seq, &format!("key{}", seq % 20), &"v".repeat(500)));
    }
    assert!(cluster.status(0).snapshot_index > 0);
    let last = cluster.status(0).last_log_index;
    cluster.crash(0);
    for looks in 0.. {
        let disk = cluster.cells[0].disk.fork();
        let open = || {
            let disk = Arc::new(disk.clone());
            // With peers, it could wrongly start a repair if it took unreadable files for lost.
            node::open(OpenOptions { disk, has_others: true, ..cluster.options(0) })
        };
        disk.fail_reads_after(Some(looks));
        let is_enough = match open() {
            Ok(Opening::Ready(_)) => true,
            Ok(Opening::Repair(repair)) => panic!("{looks} looks: {:?}", repair.corruptions()),
            Err(error) => {
                let error = error.to_string();
                assert!(error.contains("Too many open files"), "{looks} looks: {error}");
                false
            }
        };
        disk.fail_reads_after(None);
        disk.kill();
        let Ok(Opening::Ready(opened)) = open() else { panic!("{looks} looks left something") };
        assert!(opened.node.core().last_index().0 >= last, "after {looks} looks");
        if is_enough {
            assert!(looks > 10, "{looks} looks are enough");
            return;
        }
    }
}
