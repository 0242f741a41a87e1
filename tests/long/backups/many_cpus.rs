//! A node with a small memory budget on a host with 128 CPUs.

use std::fs;
use std::time::Duration;

use harness::floods::memory;
use harness::preload::{dynamic_binary, many_cpus};
use harness::s3::FakeS3;
use harness::values::seeded;
use harness::{Bootstrap, Cluster, test_native_and_etcd};

test_native_and_etcd! {
    threads_and_memory_follow_the_budget,
}

const BUDGET_MIB: u64 = 256;
const VALUES: usize = 160;
/// The node's permanent threads, and those of a full backup.
const THREADS_MAX: usize = 40;

async fn threads_and_memory_follow_the_budget(mode: Bootstrap) {
    let s3 = FakeS3::start();
    let settings = format!("memory_max = '{BUDGET_MIB}MiB'\nsegment = '16MiB'");
    let builder = Cluster::builder().binary(dynamic_binary());
    let mut cluster = builder.mode(mode).settings(&settings).prepare();
    let library = many_cpus(&cluster.path(""));
    cluster.spawn_command(0, cluster.node_command(0).envs(s3.env()).env("LD_PRELOAD", library));
    cluster.leader().await;
    let client = cluster.client().await;
    for key in 0..VALUES {
        client.put(format!("key{key}"), seeded(key, 1_000_000)).await.unwrap();
    }

    let before = memory(&cluster, 0);
    cluster.backup(&["enable", &s3.url("prod")]).await;
    let mut backup = cluster.command().args(["backup", "now"]).spawn().unwrap();
    let mut peak = before;
    while backup.try_wait().unwrap().is_none() {
        let threads = fs::read_dir(format!("/proc/{}/task", cluster.pid(0))).unwrap().count();
        assert!(threads <= THREADS_MAX, "the node has {threads} threads");
        peak = peak.max(memory(&cluster, 0));
        tokio::time::sleep(Duration::from_millis(5)).await;
    }

    assert!(backup.wait().unwrap().success());
    let growth_mib = (peak - before) >> 20;
    assert!(growth_mib <= BUDGET_MIB / 4, "a full backup needs {growth_mib} MiB");
}
