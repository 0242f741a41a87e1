//! Compares the responses to random requests with a running etcd 3.5: `tests/compat/run random`.

use harness::etcd_server::Server;
use harness::random_requests::{REQUESTS, large_revisions, run};

/// The environment variable `SEED` reproduces a sequence, and `REQUESTS` sets the total count.
/// The seed selects the size of the node's batches: 1 to 8 items, or the full size.
#[tokio::test]
async fn random_requests_get_the_responses_of_a_running_etcd() {
    let number = |name| std::env::var(name).ok().map(|text| text.parse::<u64>().unwrap());
    let program = harness::etcd_binary();
    let first = number("SEED").unwrap_or(1000);
    let all = number("REQUESTS").unwrap_or(100_000) as usize;
    for (seed, sent) in (first..).zip((0..all).step_by(REQUESTS)) {
        let requests = REQUESTS.min(all - sent);
        let node = Server::start_node_with_batches_of((seed % 9) as usize).await;
        let etcd = Server::start_etcd(program.as_ref()).await;
        let (ours, theirs) = tokio::join!(run(&node, seed, requests), run(&etcd, seed, requests));
        if let Some(at) = (0..ours.len()).find(|&at| ours[at] != theirs[at]) {
            let before = ours[at.saturating_sub(5)..at].join("\n");
            panic!("SEED={seed}\n{before}\nquicraft:\n{}\netcd:\n{}", ours[at], theirs[at]);
        }
        println!("SEED={seed}: {} exchanges are equal", ours.len());
    }
}

#[tokio::test]
async fn large_revisions_have_the_events_of_a_running_etcd() {
    let program = harness::etcd_binary();
    let shrunk = (1..=8).map(|items| (items, 400));
    let full = [9_000, 20_000, 45_000, 100_000].map(|keys| (0, keys));
    for (seed, (items, keys)) in (1000..).zip(shrunk.chain(full)) {
        large_revisions::run(&Server::start_etcd(program.as_ref()).await, seed, keys).await;
        large_revisions::run(&Server::start_node_with_batches_of(items).await, seed, keys).await;
        println!("seed {seed}: the events of {keys} keys are equal");
    }
}
