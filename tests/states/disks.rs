//! Health findings for full disks, and for a follower that has no space to catch up.

use std::time::{Duration, Instant};

use quicraft::client::{Client, Error};
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::places::Finding;
use crate::site::Site;
use crate::table::{NO_RESERVE, State, WELL};

#[tokio::test]
#[ignore = "privileged: needs root to mount a file system"]
async fn disks_fill_up() {
    let mut site = Site::prepare(3, 0, "snapshot_after = \"1MiB\"\n");
    for i in 0..3 {
        site.give_disk(i, 48);
    }
    (0..3).for_each(|i| site.run(i));
    site.settle().await;
    let client = site.client_with(Duration::from_secs(5)).await;
    write(&client, 1).await.unwrap();
    site.is(State { name: "small disks", ..WELL }).await;

    site.fill(2, 0);
    write(&client, 60).await.unwrap();
    let full = [
        "disk_full: 1 disk is full (n3): writes go on",
        "behind: n3 … behind and does not catch up: writes go on",
        "?snapshot_fails: n3's snapshots fail…: its log grows until its disk is full",
        NO_RESERVE,
    ];
    site.is(State { name: "a follower's disk is full", findings: &full, ..WELL }).await;

    site.fill(1, 0);
    // Each WAL has some reserved space, so many writes are needed before one blocks.
    assert!(matches!(write(&client, 200).await, Err(Error::Timeout { .. })));
    let full = [
        "disk_full: 2 disks are full (n2, n3): new data waits",
        "unconfirmed: n1 leads, and no majority confirms its entries: writes wait",
        "behind: n2 … behind and does not catch up: writes wait",
        "behind: n3 … behind and does not catch up: writes wait",
        "?snapshot_fails: n2's snapshots fail…: its log grows until its disk is full",
        "?snapshot_fails: n3's snapshots fail…: its log grows until its disk is full",
    ];
    // A failed snapshot releases its disk space. These writes use that space up.
    let mut more = JoinSet::new();
    for _ in 0..4 {
        let client = client.clone();
        more.spawn(async move { write(&client, 1).await });
    }
    more.join_all().await;
    let state = State { name: "a majority's disks are full", findings: &full, ..WELL };
    site.is(State { put: "wait", ..state }).await;

    (0..3).for_each(|i| site.free(i));
    site.settle().await;
    site.is(State { name: "disk space is available again", ..WELL }).await;

    // Simulate another program that takes any space that the WALs free.
    let filler = site.keep_full();
    let (begun, mut refused) = (Instant::now(), 0);
    while refused < 3 {
        assert!(begun.elapsed() < PATIENCE, "writes were never rejected consistently");
        refused = match write(&client, 200).await {
            // Writes time out while a majority of the disks is full but the last disk is not.
            Ok(()) | Err(Error::Timeout { .. }) => 0,
            Err(Error::NoSpace) => refused + 1,
            Err(error) => panic!("{error}"),
        };
        sleep(Duration::from_secs(1)).await;
    }
    let full = [
        // Once writes are rejected, a follower's WAL stops growing, so not every disk reports full.
        "disk_full: … full (…): new data is refused",
        "?disk_nearly_full: …'s disk has … MiB left: without room, writes wait",
        "?snapshot_fails: …'s snapshots fail…: its log grows until its disk is full",
        // One follower may lack the last entry while its WAL waits for disk space.
        "?no_reserve: writes stop if one more voter fails",
    ];
    let state = State { name: "all disks are full", findings: &full, ..WELL };
    site.is(State { put: "refused", ..state }).await;
    drop(filler);
    site.end();
}

#[tokio::test]
#[ignore = "privileged: needs root to mount a file system"]
async fn a_follower_has_no_room_for_the_snapshot() {
    let mut site = Site::prepare(3, 0, "snapshot_after = \"1MiB\"\n");
    site.give_disk(2, 48);
    (0..3).for_each(|i| site.run(i));
    site.settle().await;
    let client = site.client_with(Duration::from_secs(20)).await;
    write(&client, 1).await.unwrap();
    site.cluster.converge().await;
    site.cluster.kill9(2);
    // Write more than the leader retains in its Raft log for a lagging follower.
    for key in 0..200 {
        client.put(format!("key{key}"), vec![b'v'; 100_000]).await.unwrap();
    }
    site.fill(2, 10 << 20);
    site.run(2);
    let never = [
        "behind: n3 … behind and does not catch up: writes go on",
        "?disk_full: 1 disk is full (n3): writes go on",
        "?snapshot_fails: n3's snapshots fail…: its log grows until its disk is full",
        NO_RESERVE,
    ];
    let found = site.is(State { name: "a follower is stuck", findings: &never, ..WELL }).await;
    let says_why = |it: &Finding| {
        it.name == "behind" && it.reasons.concat().contains("do not fit on the disk")
    };
    assert!(found.iter().any(says_why), "{found:?}");
    site.cluster.kill9(1);
    let never = [
        "voter_down: 1 of 3 voters is down (n2): writes wait",
        "?unconfirmed: n1 leads, and no majority confirms its entries: writes wait",
        "behind: n3 … behind and does not catch up: writes wait",
        "?disk_full: 1 disk is full (n3): new data waits",
        "?snapshot_fails: n3's snapshots fail…: its log grows until its disk is full",
    ];
    let state = State { name: "the other follower is down too", findings: &never, ..WELL };
    site.is(State { put: "wait", ..state }).await;
    site.free(2);
    site.run(1);
    site.settle().await;
    site.is(State { name: "the follower has caught up", ..WELL }).await;
    site.end();
}

/// How long a cluster with three full disks may take to start rejecting all writes.
const PATIENCE: Duration = Duration::from_secs(180);

/// Overwrites the same three keys `puts` times, stopping at the first error.
async fn write(client: &Client, puts: usize) -> Result<(), Error> {
    for i in 0..puts {
        client.put(format!("k{}", i % 3), vec![b'v'; 100_000]).await?;
    }
    Ok(())
}
