//! A node that runs out of file descriptors reports that, and does not treat any file as lost.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::sync::Arc;

use quicraft::node::{self, OpenOptions, Opening};

use crate::cluster::Cluster;
use crate::put;

#[test]
fn running_out_of_descriptors_is_reported_and_loses_nothing() {
    let mut cluster = Cluster::with_snapshots_every(1, 20_000);
    cluster.elect();
    let session = cluster.open_session(0);
    for seq in 1..=150 {
        cluster.write(0, &put(session, seq, &format!("key{}", seq % 20), &"v".repeat(500)));
    }
    assert!(cluster.status(0).snapshot_index > 0);
    let last = cluster.status(0).last_log_index;
    cluster.crash(0);
    for opens in 0.. {
        let disk = cluster.cells[0].disk.fork();
        let open = || {
            let disk = Arc::new(disk.clone());
            // With peers, it could wrongly start a repair if it took unreadable files for lost.
            node::open(OpenOptions { disk, has_peers: true, ..cluster.options(0) })
        };
        disk.fail_reads_after(Some(opens));
        let is_enough = match open() {
            Ok(Opening::Ready(_)) => true,
            Ok(Opening::Repair(repair)) => {
                panic!("after {opens} opens: {:?}", repair.corruptions())
            }
            Err(error) => {
                let error = error.to_string();
                assert!(error.contains("Too many open files"), "after {opens} opens: {error}");
                false
            }
        };
        disk.fail_reads_after(None);
        disk.kill();
        let Ok(Opening::Ready(opened)) = open() else {
            panic!("the failure after {opens} opens was not transient")
        };
        assert!(opened.node.core().last_index().0 >= last, "after {opens} opens");
        if is_enough {
            assert!(opens > 10, "only {opens} opens were needed");
            return;
        }
    }
}
