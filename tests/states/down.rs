//! Health findings for nodes that are down or paused, and after a leader change.

use crate::site::Site;
use crate::table::{NO_RESERVE, State, WELL};

#[tokio::test]
async fn a_node_is_frozen_or_down() {
    let mut site = Site::start(3, "").await;
    site.is(WELL).await;
    let moved = ["healthy: All 3 nodes answer, and n2 leads. Writes go on if one fails"];
    assert!(site.type_in(&site.cluster.path(""), "quicraft transfer n2").status.success());
    site.is(State { name: "leadership has moved", findings: &moved, ..WELL }).await;
    site.settle().await;

    site.halt(2).await;
    let silent = ["voter_down: 1 of 3 voters does not answer (n3): writes go on", NO_RESERVE];
    site.is(State { name: "a follower is frozen", findings: &silent, ..WELL }).await;
    site.resume(2);
    site.halt(0).await;
    let silent = ["voter_down: 1 of 3 voters does not answer (n1): writes go on", NO_RESERVE];
    site.is(State { name: "the leader is frozen", findings: &silent, ..WELL }).await;
    site.resume(0);
    site.settle().await;

    site.cluster.kill9(2);
    let down = ["voter_down: 1 of 3 voters is down (n3): writes go on", NO_RESERVE];
    let found = site.is(State { name: "one node is down", findings: &down, ..WELL }).await;
    site.start_as_told(&found);
    site.settle().await;
    site.is(State { name: "restarted with the suggested command", ..WELL }).await;
    site.end();
}

#[tokio::test]
async fn a_majority_is_down() {
    let mut site = Site::start(3, "").await;
    let waits = State { put: "wait", ..WELL };
    site.cluster.kill9(2);
    site.cluster.kill9(1);
    let down = ["majority_down: 2 of 3 voters are down (n2, n3): writes wait"];
    site.is(State { name: "two nodes are down", findings: &down, ..waits }).await;
    let asked = State { name: "only the survivor is queried", findings: &down, ..waits };
    let found = site.is_for(&[0], asked).await;
    site.cluster.kill9(0);
    // No node is left to report the membership, so there are no findings.
    site.is(State { name: "all nodes are down", findings: &[], ..waits }).await;
    site.run(0);
    site.start_as_told(&found);
    let down = ["voter_down: 1 of 3 voters is down (n3): writes go on", NO_RESERVE];
    site.settle().await;
    let found = site.is(State { name: "a majority is back", findings: &down, ..WELL }).await;
    site.start_as_told(&found);
    site.settle().await;
    site.is(State { name: "all nodes are back", ..WELL }).await;
    site.end();
}
