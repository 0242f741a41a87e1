//! Clusters behind a firewall that blocks UDP. Each test has its own network namespace.

use std::process::Command;
use std::time::Instant;

use harness::joiner::Joiner;
use harness::mounts::run;
use harness::values::incompressible;
use harness::workload::{self, Workload};
use harness::{Bootstrap, Cluster, Printed, WAIT_TIMEOUT, until};
use libtest_mimic::{Completion, Trial};

pub(crate) fn trials() -> [Trial; 2] {
    [trial("under_load", under_load), trial("from_the_start", from_the_start)]
}

fn trial(name: &str, test: impl AsyncFnOnce() + Send + 'static) -> Trial {
    let in_namespace = move || {
        // SAFETY: the call takes no pointer. It moves only this thread, and those that it starts.
        let is_isolated = unsafe { libc::unshare(libc::CLONE_NEWNET) } == 0;
        let nft = || Command::new("nft").arg("add table inet test").output();
        if !is_isolated || !nft().is_ok_and(|output| output.status.success()) {
            return Completion::ignored_with("requires a network namespace and nftables");
        }
        run(Command::new("nft")
            .arg("add chain inet test in { type filter hook input priority 0; }"));
        set_mtu("1500");
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(test());
        Completion::Completed
    };
    Trial::ignorable_test(format!("blocked_udp::{name}"), move || {
        std::thread::spawn(in_namespace).join().map_err(|_| "the test panicked".into())
    })
}

fn set_mtu(bytes: &str) {
    run(Command::new("ip").args(["link", "set", "lo", "up", "mtu", bytes]));
}

/// Replaces the firewall's only rule.
fn set_rule(rule: &str) {
    run(Command::new("nft").arg(format!("flush chain inet test in; add rule inet test in {rule}")));
}

/// Waits until `quicraft status` reports TCP links from this many members.
async fn until_on_tcp(cluster: &Cluster, members: usize) {
    let has_links = |status: &Printed| {
        let links = status.finding("tcp_fallback").and_then(|it| it["reasons"].as_array().cloned());
        status.finding("healthy").is_some() && links.unwrap_or_default().len() == members
    };
    cluster.until_status(&["-o", "json"], has_links).await;
}

async fn under_load() {
    let mut cluster = Cluster::start(3).await;
    let load = Workload::start(&cluster, 2, 1 << 30, WAIT_TIMEOUT).await;
    let client = cluster.client().await;
    for is_one_way in [false, true] {
        let leader = cluster.leader().await;
        let ports = [cluster.endpoint(leader), cluster.peer_endpoint(leader)];
        let ports = ports.map(|address| address.replace("127.0.0.1:", "")).join(", ");
        let one_way = format!("udp dport {{ {ports} }} drop");
        load.wait_for_more(20).await;
        set_rule(if is_one_way { &one_way } else { "meta l4proto udp drop" });
        let blocked = Instant::now();
        load.wait_for_more(20).await;
        println!("one way: {is_one_way}; writes resumed after {:?}", blocked.elapsed());
        until_on_tcp(&cluster, 3).await;
        client.put("large", incompressible(500_000)).await.unwrap();
        set_rule("accept");
        until_on_tcp(&cluster, 0).await;
        // Datagrams have grown beyond the MTU while they used TCP.
        let returned = Instant::now();
        client.put("large", incompressible(500_000)).await.unwrap();
        println!("a large put after the return to UDP took {:?}", returned.elapsed());
    }
    client.delete("large").await.unwrap();
    load.stop();
    workload::check(&mut cluster, &load.finish().await).await;
}

/// Nodes join while UDP is rejected, and then while the MTU is too small for QUIC.
async fn from_the_start() {
    set_rule("meta l4proto udp reject");
    let settings = "segment = \"256KiB\"\nsnapshot_after = \"1MiB\"\nelection_timeout = \"2s\"\n";
    let mut cluster =
        Cluster::builder().size(2).mode(Bootstrap::Tokens).settings(settings).start().await;
    let client = cluster.client().await;
    for key in 0..60 {
        client.put(format!("key{}", key % 20), incompressible(100_000)).await.unwrap();
    }
    let term = cluster.converge().await.term;
    set_mtu("1200");
    set_rule("accept");
    let mut joiner = Joiner::prepare(&cluster, "n3");
    joiner.spawn(&["--join", &cluster.endpoint(0)]);
    until("the snapshot", async || cluster.log(0).contains("sent the snapshot").then_some(()))
        .await;
    until_on_tcp(&cluster, 3).await;
    assert_eq!(client.status(1).await.unwrap().term, term);
}
