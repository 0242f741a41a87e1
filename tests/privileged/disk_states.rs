//! Health findings for full disks, and for a follower that has no space to catch up.

use std::time::{Duration, Instant};

use harness::states::expected::{HEALTHY, NO_TOLERANCE, State};
use harness::states::sources::Finding;
use harness::values::incompressible;
use harness::{Bootstrap, Cluster};
use quicraft::client::{Client, Error};
use tokio::time::sleep;

pub(crate) async fn disks_fill_up(bootstrap: Bootstrap) {
    let mut deployment = Cluster::builder()
        .size(3)
        .mode(bootstrap)
        .settings("snapshot_after = \"1MiB\"\n")
        .prepare_deployment(0)
        .await;
    for i in 0..3 {
        deployment.mount_tmpfs(i, 48);
    }
    (0..3).for_each(|i| deployment.start_node(i));
    deployment.make_n1_leader().await;
    let client = deployment.client_with_timeout(Duration::from_secs(5)).await;
    write(&client, 1).await.unwrap();
    deployment.expect_state(State { name: "small disks", ..HEALTHY }).await;

    deployment.fill(2, 0);
    write(&client, 60).await.unwrap();
    let full = [
        "disk_full: 1 disk is full (n3): writes succeed",
        "behind: n3 … behind and is not catching up: writes succeed",
        "?snapshot_fails: n3's snapshots … failing…: its WAL will grow until the disk is full",
        NO_TOLERANCE,
    ];
    deployment
        .expect_state(State { name: "a follower's disk is full", findings: &full, ..HEALTHY })
        .await;

    // Simulate another program that takes any space that the WALs free.
    let filler = deployment.keep_full(&[1, 2]);
    assert_eq!(write_while_history_lasts(&client).await, Err(Error::NoSpace));
    let full = [
        "disk_full: 2 disks are full (n2, n3): new data is rejected",
        "behind: n3 … behind and is not catching up: new data is rejected",
        "?snapshot_fails: n2's snapshots … failing…: its WAL will grow until the disk is full",
        "?snapshot_fails: n3's snapshots … failing…: its WAL will grow until the disk is full",
        NO_TOLERANCE,
    ];
    let state = State { name: "a majority's disks are full", findings: &full, ..HEALTHY };
    deployment.expect_state(State { put: "refused", ..state }).await;
    drop(filler);

    (0..3).for_each(|i| deployment.free(i));
    deployment.make_n1_leader().await;
    deployment.expect_state(State { name: "disk space is available again", ..HEALTHY }).await;

    let filler = deployment.keep_full(&[0, 1, 2]);
    let started = Instant::now();
    let mut rejected = 0;
    while rejected < 3 {
        assert!(started.elapsed() < REJECT_TIMEOUT, "writes were never rejected consistently");
        rejected = match write(&client, 200).await {
            // Writes time out while a majority of the disks is full but the last disk is not. A
            // leader with a full disk steps down, which leaves the outcome of its writes unknown.
            Ok(()) | Err(Error::Timeout { .. } | Error::Unknown) => 0,
            Err(Error::NoSpace) => rejected + 1,
            Err(error) => panic!("{error}"),
        };
        sleep(Duration::from_secs(1)).await;
    }
    let full = [
        // Once writes are rejected, a follower's WAL stops growing, so not every disk reports full.
        "disk_full: … full (…): new data is rejected",
        "?disk_nearly_full: …'s disk has … MiB left: writes block when it is full",
        "?snapshot_fails: …'s snapshots … failing…: its WAL will grow until the disk is full",
        // One follower may lack the last entry while its WAL waits for disk space.
        "?no_reserve: no fault tolerance: one more voter failure blocks writes",
    ];
    let state = State { name: "all disks are full", findings: &full, ..HEALTHY };
    deployment.expect_state(State { put: "refused", ..state }).await;
    drop(filler);
    deployment.finish();
}

pub(crate) async fn a_follower_has_no_space_for_the_snapshot(bootstrap: Bootstrap) {
    let mut deployment = Cluster::builder()
        .size(3)
        .mode(bootstrap)
        .settings("snapshot_after = \"1MiB\"\n")
        .prepare_deployment(0)
        .await;
    deployment.mount_tmpfs(2, 48);
    (0..3).for_each(|i| deployment.start_node(i));
    deployment.make_n1_leader().await;
    let client = deployment.client_with_timeout(Duration::from_secs(20)).await;
    write(&client, 1).await.unwrap();
    deployment.cluster.converge().await;
    deployment.leave_n3_behind(&client, 200).await;
    deployment.fill(2, 10 << 20);
    deployment.start_node(2);
    let stuck = [
        "behind: n3 … behind and is not catching up: writes succeed",
        "?disk_full: 1 disk is full (n3): writes succeed",
        "?snapshot_fails: n3's snapshots … failing…: its WAL will grow until the disk is full",
        NO_TOLERANCE,
    ];
    let findings = deployment
        .expect_state(State { name: "a follower is stuck", findings: &stuck, ..HEALTHY })
        .await;
    let has_reason = |it: &Finding| {
        it.name == "behind" && it.reasons.concat().contains("do not fit on the receiver's disk")
    };
    assert!(findings.iter().any(has_reason), "{findings:?}");
    deployment.cluster.kill9(1);
    let stuck = [
        "voter_down: 1 of 3 voters is down (n2): writes are blocked",
        "?unconfirmed: n1 is the leader, but no quorum acknowledges its entries: \
         writes are blocked",
        "behind: n3 … behind and is not catching up: writes are blocked",
        "?disk_full: 1 disk is full (n3): new data is blocked",
        "?snapshot_fails: n3's snapshots … failing…: its WAL will grow until the disk is full",
    ];
    let state = State { name: "the other follower is down too", findings: &stuck, ..HEALTHY };
    deployment.expect_state(State { put: "wait", ..state }).await;
    deployment.free(2);
    deployment.start_node(1);
    deployment.make_n1_leader().await;
    deployment.expect_state(State { name: "the follower has caught up", ..HEALTHY }).await;
    deployment.finish();
}

/// How long a cluster with three full disks may take to start rejecting all writes.
const REJECT_TIMEOUT: Duration = Duration::from_secs(180);

/// Repeats the writes that time out while the leader discards history for them, step by step.
async fn write_while_history_lasts(client: &Client) -> Result<(), Error> {
    let started = Instant::now();
    loop {
        let result = write(client, 200).await;
        let has_waited = matches!(result, Err(Error::Timeout { .. }));
        if !has_waited || started.elapsed() > REJECT_TIMEOUT {
            return result;
        }
    }
}

/// Overwrites the same three keys `puts` times, stopping at the first error.
async fn write(client: &Client, puts: usize) -> Result<(), Error> {
    for i in 0..puts {
        client.put(format!("k{}", i % 3), incompressible(100_000)).await?;
    }
    Ok(())
}
