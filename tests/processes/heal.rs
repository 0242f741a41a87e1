//! Links between nodes across cuts: a follower hears the leader soon after the network is healed.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod harness;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use harness::Cluster;
use quicraft::client::Client;
use tokio::sync::Mutex;

/// Within this time the isolated node follows the leader again. Without load it also has every
/// entry written meanwhile.
const HEARD_WITHIN: Duration = Duration::from_millis(500);
/// A machine that is busy with other tests may be late in some rounds.
const LATE_MAX: usize = 1;
/// A step of the wait counts for no longer than this. It takes longer only if this process or the
/// node was held up.
const STEP_MAX: Duration = Duration::from_millis(25);
/// Both tests measure time, so one runs after the other.
static TURN: Mutex<()> = Mutex::const_new(());

/// How long a healed node takes to follow, and to apply the entries of the others unless there are
/// too many.
async fn healed(cluster: &Cluster, client: &Client, node: usize, all: bool) -> Duration {
    let id = node as u64 + 1;
    let other = client.status(if node == 0 { 2 } else { 1 }).await.unwrap();
    let (term, target) = (other.term, if all { other.applied_index } else { 0 });
    cluster.relay.as_ref().unwrap().isolate(node, false);
    let begun = Instant::now();
    let (mut last, mut took) = (begun, Duration::ZERO);
    loop {
        let status = client.status(id).await.unwrap();
        let now = Instant::now();
        took += (now - last).min(STEP_MAX);
        last = now;
        if status.leader.is_some() && status.term >= term && status.applied_index >= target {
            return took;
        }
        assert!(begun.elapsed() < harness::PATIENCE, "n{id} does not follow");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

/// Cuts a follower off again and again. Returns how long it took each time to follow after the cut
/// was healed.
async fn rounds(cluster: &mut Cluster, client: &Client, cuts: &[u64], all: bool) -> Vec<Duration> {
    let node = (cluster.leader().await + 1) % 3;
    let mut took = Vec::new();
    for &cut_ms in cuts {
        cluster.relay.as_ref().unwrap().isolate(node, true);
        let end = Instant::now() + Duration::from_millis(cut_ms);
        while Instant::now() < end {
            client.put("key", vec![7; 20_000]).await.unwrap();
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        took.push(healed(cluster, client, node, all).await);
        tokio::time::sleep(Duration::from_millis(1500)).await;
    }
    took
}

fn assert_soon(took: &[Duration]) {
    let late = took.iter().filter(|&&took| took > HEARD_WITHIN).count();
    println!("took {took:?}");
    assert!(late <= LATE_MAX, "{late} of {} heals were late: {took:?}", took.len());
}

#[tokio::test]
async fn a_follower_follows_soon_after_each_heal() {
    let _turn = TURN.lock().await;
    let mut cluster = Cluster::start_behind_relay(3, "", Duration::ZERO).await;
    let client = cluster.client().await;
    let took = rounds(&mut cluster, &client, &[2500, 2500, 2500, 1500, 3500, 2500], true).await;
    assert_soon(&took);
}

#[tokio::test]
async fn a_follower_follows_soon_after_a_heal_under_load() {
    let _turn = TURN.lock().await;
    let mut cluster = Cluster::start_behind_relay(3, "", Duration::ZERO).await;
    let client = cluster.client().await;
    let stop = Arc::new(AtomicBool::new(false));
    let load = {
        let (client, stop) = (client.clone(), Arc::clone(&stop));
        tokio::spawn(async move {
            while !stop.load(Ordering::Relaxed) {
                client.put("load", vec![1; 100_000]).await.unwrap();
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        })
    };
    let took = rounds(&mut cluster, &client, &[1000, 2500, 2000], false).await;
    stop.store(true, Ordering::Relaxed);
    load.await.unwrap();
    assert_soon(&took);
}
