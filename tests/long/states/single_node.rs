//! Health findings for a single node: failing snapshots and a full store.

use std::fs;

use harness::states::expected::{HEALTHY, State};
use harness::values::incompressible;
use harness::{Bootstrap, Cluster, test_each_mode, until};
use quicraft::client::{Client, Error};

test_each_mode! {
    one_node_fills_up,
}

const ONE: &[&str] = &["healthy: Healthy: single node n1 up. Tolerates no failures"];

async fn one_node_fills_up(bootstrap: Bootstrap) {
    let extra = "store_max = \"1MiB\"\nsnapshot_after = \"64KiB\"\n";
    let mut deployment = Cluster::builder().mode(bootstrap).settings(extra).deploy().await;
    let one = State { name: "one node", findings: ONE, ..HEALTHY };
    deployment.expect_state(one).await;
    let client = deployment.cluster.client().await;

    // Make snapshots fail by replacing their directory with a file.
    let snapshots = deployment.data_path(0, "snapshots");
    let aside = snapshots.with_extension("aside");
    trigger_snapshot(&client, 200).await;
    until("a snapshot", async || fs::read_dir(&snapshots).ok()?.next().map(|_| ())).await;
    fs::rename(&snapshots, &aside).unwrap();
    fs::write(&snapshots, "").unwrap();
    trigger_snapshot(&client, 270).await;
    let fails =
        ["snapshot_fails: n1's snapshots … failing…: its WAL will grow until the disk is full"];
    deployment.expect_state(State { name: "snapshots fail", findings: &fails, ..HEALTHY }).await;
    fs::remove_file(&snapshots).unwrap();
    fs::rename(&aside, &snapshots).unwrap();
    trigger_snapshot(&client, 200).await;
    deployment.expect_state(State { name: "snapshots succeed again", ..one }).await;

    for bytes in [64 << 10, 1 << 10, 0] {
        for key in 0.. {
            match client.put(format!("{bytes}/{key}"), incompressible(bytes)).await {
                Ok(_) => {}
                Err(Error::NoSpace) => break,
                Err(error) => panic!("{error}"),
            }
        }
    }
    let full = ["store_full: n1's store is full: only deletes and reads succeed. \
         Delete keys…, or raise …"];
    deployment
        .expect_state(State {
            name: "the store is full",
            put: "refused",
            findings: &full,
            overrides: &[],
        })
        .await;
    deployment.finish();
}

/// Writes to the Raft log to trigger a snapshot. The interval grows with the store, up to 256 KiB.
async fn trigger_snapshot(client: &Client, kilobytes: usize) {
    for _ in 0..kilobytes {
        client.put("same", incompressible(1000)).await.unwrap();
    }
}
