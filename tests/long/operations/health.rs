//! Health probes of real nodes that are without quorum, starting, repairing, full, hung or
//! stopping. `src/api/http/tests.rs` covers the full table of states.

use std::net::{SocketAddr, TcpStream};

use harness::joiner::Joiner;
use harness::suspend::SuspendedThread;
use harness::values::incompressible;
use harness::web::{free_address, get};
use harness::{Bootstrap, Cluster, test_native_and_etcd, until};
use quicraft::client::Error;
use rustix::process::Signal;

use super::status_page::Page;

test_native_and_etcd! {
    a_node_without_quorum_is_live_but_not_ready,
    a_node_with_a_full_store_is_ready_for_reads,
    a_node_that_cannot_join_yet_is_live,
    a_learner_is_not_ready,
    a_node_that_repairs_its_wal_is_live,
    a_stopping_node_reports_not_ready_before_it_exits,
    probes_and_the_status_page_respond_while_the_event_loop_hangs,
    idle_connections_do_not_block_probes,
}

/// Returns the HTTP status codes of `/livez`, `/readyz`, `/health` and `/startupz`.
fn codes(address: SocketAddr) -> Option<[u16; 4]> {
    let mut codes = [0; 4];
    for (code, path) in codes.iter_mut().zip(["/livez", "/readyz", "/health", "/startupz"]) {
        *code = get(address, path)?.code;
    }
    Some(codes)
}

/// Waits until the four probe endpoints return the expected status codes.
async fn wait_for(address: SocketAddr, expected: [u16; 4]) {
    until(&format!("{expected:?}"), async || (codes(address)? == expected).then_some(())).await;
}

fn http_listen(address: SocketAddr) -> String {
    format!("http_listen = '{address}'")
}

/// Starts a cluster with the HTTP port enabled, and returns the HTTP address of each node.
async fn start(mode: Bootstrap, n: usize, extra: &str) -> (Cluster, Vec<SocketAddr>) {
    let mut cluster = Cluster::builder().mode(mode).size(n).settings(extra).prepare();
    let addresses: Vec<_> = (0..n).map(|_| free_address()).collect();
    for (i, address) in addresses.iter().enumerate() {
        cluster.spawn_with_settings(i, &http_listen(*address));
    }
    cluster.leader().await;
    (cluster, addresses)
}

// Modes: native only, because the sample and the node certificate are native.
#[tokio::test]
async fn the_manual_shows_the_checks_of_a_healthy_node() {
    let (cluster, addresses) = start(Bootstrap::Configuration, 1, "").await;
    wait_for(addresses[0], [200; 4]).await;
    let checks = get(addresses[0], "/readyz?verbose").unwrap().body;
    assert!(include_str!("../../../docs/monitor.md").contains(&checks), "{checks}");
    let output = cluster.cli(&["health"]);
    let line = format!("{} is ready\n", cluster.endpoint(0));
    assert_eq!((output.status.code(), &output.stdout[..]), (Some(0), line.as_bytes()));
    // A node certificate is sufficient, so the command works inside the node's container.
    assert!(cluster.cli(&["health", "--name", "n1"]).status.success());
}

async fn a_node_without_quorum_is_live_but_not_ready(mode: Bootstrap) {
    let (mut cluster, addresses) = start(mode, 3, "").await;
    wait_for(addresses[0], [200; 4]).await;
    cluster.kill9(1);
    cluster.kill9(2);
    wait_for(addresses[0], [200, 503, 503, 200]).await;
    let checks = get(addresses[0], "/readyz").unwrap().body;
    let last = "[+]serializable_read ok\n[-]linearizable_read failed: quorum read timed out\n";
    assert!(checks.ends_with(last), "{checks}");
    assert_eq!(get(addresses[0], "/health?serializable=true").unwrap().code, 200);
    let endpoint = cluster.endpoint(0);
    let exit_code = |more: &[&str]| {
        let args = [&["health", "--endpoints", &endpoint], more].concat();
        cluster.cli(&args).status.code()
    };
    assert_eq!((exit_code(&[]), exit_code(&["--local"])), (Some(4), Some(0)));
    // Two of the three endpoints are unreachable.
    assert_eq!(cluster.cli(&["health"]).status.code(), Some(3));
}

async fn a_node_with_a_full_store_is_ready_for_reads(mode: Bootstrap) {
    let (cluster, addresses) = start(mode, 1, "store_max = \"1MiB\"").await;
    let client = cluster.client().await;
    for bytes in [64 << 10, 1 << 10, 0] {
        for key in 0.. {
            match client.put(format!("{bytes}/{key}"), incompressible(bytes)).await {
                Ok(_) => {}
                Err(Error::NoSpace) => break,
                Err(error) => panic!("{error}"),
            }
        }
    }
    wait_for(addresses[0], [200, 200, 503, 200]).await;
    let health = get(addresses[0], "/health").unwrap().body;
    assert_eq!(health, "{\"health\":\"false\",\"reason\":\"ALARM NOSPACE\"}");
    assert_eq!(get(addresses[0], "/health?exclude=NOSPACE").unwrap().code, 200);
}

async fn a_node_that_cannot_join_yet_is_live(mode: Bootstrap) {
    let cluster = Cluster::builder().mode(mode).configure();
    let address = free_address();
    let mut joiner = Joiner::prepare(&cluster, "n2");
    joiner.spawn_joining(&http_listen(address));
    // Before the join starts, the probes return the same codes with another reason.
    until("the node reports that it is joining", async || {
        get(address, "/startupz").filter(|it| it.body == "the node is joining the cluster\n")
    })
    .await;
    wait_for(address, [200, 503, 503, 503]).await;
}

async fn a_learner_is_not_ready(mode: Bootstrap) {
    let (cluster, _) = start(mode, 1, "").await;
    let address = free_address();
    let mut joiner = Joiner::prepare(&cluster, "n2");
    joiner.add(&["--learner"]).await;
    joiner.spawn_joining(&http_listen(address));
    wait_for(address, [200, 503, 200, 200]).await;
    assert_eq!(
        get(address, "/readyz/non_learner").unwrap().body,
        "[-]non_learner failed: the node is a learner\n"
    );
}

async fn a_node_that_repairs_its_wal_is_live(mode: Bootstrap) {
    let (mut cluster, addresses) = start(mode, 2, "segment = \"64KiB\"").await;
    let client = cluster.client().await;
    for key in 0..100 {
        client.put(format!("{key}"), incompressible(4096)).await.unwrap();
    }
    cluster.converge().await;
    cluster.kill9(0);
    cluster.kill9(1);
    let log = std::fs::read_dir(cluster.node_path(0, "wal")).unwrap();
    let mut segments: Vec<_> = log.map(|entry| entry.unwrap().path()).collect();
    segments.retain(|path| path.extension().is_some_and(|it| it == "wal"));
    segments.sort();
    std::fs::remove_file(&segments[segments.len() / 2]).unwrap();
    cluster.spawn_with_settings(0, &http_listen(addresses[0]));
    wait_for(addresses[0], [200, 503, 503, 200]).await;
    assert_eq!(get(addresses[0], "/readyz/not_repairing").unwrap().code, 503);
}

async fn a_stopping_node_reports_not_ready_before_it_exits(mode: Bootstrap) {
    // With its followers paused, the leader's shutdown blocks on the leadership transfer.
    let (mut cluster, addresses) = start(mode, 3, "election_timeout = \"1s\"").await;
    // Leadership is only transferred to a follower that has caught up.
    cluster.client().await.put("key", "value").await.unwrap();
    cluster.converge().await;
    let leader = cluster.leader().await;
    for i in (0..3).filter(|i| *i != leader) {
        cluster.pause(i).await;
    }
    cluster.signal(leader, Signal::TERM);
    let is_stopping = async || {
        let response =
            get(addresses[leader], "/readyz/not_stopping").expect("the node exited early");
        (response.code == 503).then_some(())
    };
    until("the node reports that it is stopping", is_stopping).await;
    assert_eq!(cluster.exit(leader).await, mode.exit_status(0));
}

async fn probes_and_the_status_page_respond_while_the_event_loop_hangs(mode: Bootstrap) {
    let (cluster, addresses) = start(mode, 1, "").await;
    wait_for(addresses[0], [200; 4]).await;
    let page = Page::new(&cluster, 0);
    let suspended = SuspendedThread::new(cluster.pid(0), "quicraft");
    // A short stall does not fail liveness, but linearizable reads fail immediately.
    wait_for(addresses[0], [200, 503, 503, 200]).await;
    // With etcd's flags, `quicraft ui` serves the page, and its requests need the event loop.
    let paths = ["status", "history", "keys", "settings"];
    for path in paths.into_iter().filter(|_| mode != Bootstrap::EtcdFlags) {
        assert_eq!(page.get(path).0, 200, "{path}");
    }
    drop(suspended);
    wait_for(addresses[0], [200; 4]).await;
}

async fn idle_connections_do_not_block_probes(mode: Bootstrap) {
    let (_cluster, addresses) = start(mode, 1, "").await;
    let idle: Vec<_> = (0..200).map(|_| TcpStream::connect(addresses[0]).unwrap()).collect();
    until("healthy probes", async || (codes(addresses[0])? == [200; 4]).then_some(())).await;
    drop(idle);
}
