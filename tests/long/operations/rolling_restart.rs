//! `quicraft status --check` alone can drive a rolling restart.

use std::time::Duration;

use harness::values::incompressible;
use harness::{Bootstrap, Cluster, test_native_and_etcd};
use tokio::time::sleep;

test_native_and_etcd! {
    no_write_waits_for_a_lagging_member,
}

const LINK_BYTES_PER_SECOND: u32 = 500_000;
/// The number of values of 200 kB that a stopped member misses. They need longer than the client's
/// timeout to cross its link.
const BACKLOG: usize = 20;

async fn no_write_waits_for_a_lagging_member(mode: Bootstrap) {
    let settings = "election_timeout = '2s'";
    let mut cluster =
        Cluster::builder().mode(mode).size(3).settings(settings).relay().start().await;
    let client = cluster.client().await.with_timeout(Duration::from_secs(5));
    let writer = client.with_timeout(Duration::from_secs(30));
    let load = tokio::spawn(async move {
        loop {
            writer.put("load", incompressible(8000)).await.unwrap();
            sleep(Duration::from_millis(100)).await;
        }
    });

    for node in [0, 1, 2, 0] {
        cluster.term(node).await;
        // This write needs the member that was restarted last, whose link is still narrow.
        client.put("probe", "1").await.unwrap();

        let relay = cluster.relay.as_ref().unwrap();
        (0..3).for_each(|other| relay.set_rate(other, None));
        let mut revision = 0;
        for number in 0..BACKLOG {
            revision = client.put(format!("bulk/{number}"), incompressible(200_000)).await.unwrap();
        }
        relay.set_rate(node, Some(LINK_BYTES_PER_SECOND));
        cluster.spawn(node);

        let flags = ["--check", "-o", "json"];
        let status = cluster.until_status(&flags, |it| it.code == Some(0)).await.stdout;
        let status: serde_json::Value = serde_json::from_str(&status).unwrap();
        for member in status["nodes"].as_array().unwrap() {
            assert!(member["revision"].as_u64() >= Some(revision), "{status}");
        }
    }
    assert!(!load.is_finished(), "a write of the load has failed");
    load.abort();
}
