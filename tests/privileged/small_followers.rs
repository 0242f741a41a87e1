//! Followers whose disks are much smaller than the leader's.

use quicraft::client::{Error, Manage};

use crate::harness::values::seeded;
use crate::harness::{Cluster, until};
use crate::mounts::{Mount, TMPFS};

/// Fills the disks of both followers. Deletes, compaction and a member removal must still succeed.
pub(crate) async fn filled_followers(log_io: &str) {
    let settings = format!("segment = \"1MiB\"\nelection_timeout = \"1s\"\n{log_io}");
    let mut cluster = Cluster::builder().size(3).settings(&settings).prepare();
    let disks = [1, 2].map(|i| Mount::under(&cluster, i, &TMPFS));
    (0..3).for_each(|i| cluster.spawn(i));
    cluster.converge().await;
    until("n1 as the leader", async || {
        cluster.cli(&["transfer", "n1"]);
        (cluster.current_leader().await == Some(0)).then_some(())
    })
    .await;
    let client = cluster.client().await;
    let value = |key: usize| seeded(key, 500_000);
    let mut keys = 0;
    // Each snapshot may free some space after a rejection, so the disks fill up in several steps.
    let mut is_full = false;
    while !is_full {
        assert!(keys < 200, "the followers cannot hold {keys} values");
        is_full = until("a write, or a rejection that names the followers", async || {
            match client.put(format!("key{keys}"), value(keys)).await {
                Ok(_) => return Some(false),
                Err(Error::NoSpace) => {}
                Err(error) => panic!("{error}"),
            }
            let message = String::from_utf8(cluster.cli(&["put", "more", "1"]).stderr).unwrap();
            message.contains("out of space: 2 disks are full (n2, n3)").then_some(true)
        })
        .await;
        keys += usize::from(!is_full);
    }
    let mut revision = 0;
    for key in 0..keys {
        revision = client.delete(format!("key{key}")).await.unwrap().revision;
    }
    client.compact(revision).await.unwrap();
    // The removal is rejected while n3 has regained space and n2 has not.
    until("the removal", async || client.manage(&Manage::Remove { id: 3 }).await.ok()).await;
    until("a successful put", async || client.put("again", value(0)).await.ok()).await;
    for i in 0..3 {
        if cluster.is_running(i) {
            cluster.kill9(i);
        }
    }
    drop(disks);
}
