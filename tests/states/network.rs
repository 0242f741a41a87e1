//! Health findings for partitions between the nodes. Clients can still reach every node.

use crate::site::Site;
use crate::table::{NO_RESERVE, State, WELL};

#[tokio::test]
async fn the_network_is_cut() {
    let mut site = Site::start_behind_relay(3, "").await;
    // A client learns from n3 itself that n3 is partitioned. The other nodes only see that n3 is
    // unreachable, and n3 knows nothing about them.
    let told = ["cut_off: n3 reaches no other member: writes go on without n3", NO_RESERVE];
    let silent = ["voter_down: 1 of 3 voters does not answer (n3): writes go on", NO_RESERVE];
    let alone = ["cut_off: n3 reaches no other member: writes wait, or go on without n3"];
    let except: [(usize, &str, &[&str]); 3] =
        [(0, "succeed", &silent), (1, "succeed", &silent), (2, "wait", &alone)];
    let cut_off = State { findings: &told, except: &except, ..WELL };

    site.relay().isolate(2, true);
    site.is(State { name: "a follower is partitioned", ..cut_off }).await;
    site.is_for(&[2], State { name: "only the partitioned node is queried", ..cut_off }).await;
    site.relay().isolate(2, false);
    site.settle().await;

    (0..2).for_each(|other| site.relay().cut(other, 2, true));
    site.is(State { name: "a follower cannot receive", ..cut_off }).await;
    (0..2).for_each(|other| site.relay().cut(other, 2, false));
    site.settle().await;

    (0..2).for_each(|other| site.relay().cut(2, other, true));
    site.is(State { name: "a follower cannot send", ..cut_off }).await;
    (0..2).for_each(|other| site.relay().cut(2, other, false));
    site.settle().await;

    (0..3).for_each(|i| site.relay().isolate(i, true));
    let none = ["no_leader: no leader is followed by a majority of the voters: writes wait"];
    let alone = [1, 2, 3].map(|i| {
        format!("cut_off: n{i} reaches no other member: writes wait, or go on without n{i}")
    });
    let alone = alone.each_ref().map(|line| [&**line]);
    let except: [(usize, &str, &[&str]); 3] = [0, 1, 2].map(|i| (i, "wait", &alone[i][..]));
    let state =
        State { name: "all nodes are isolated", put: "wait", findings: &none, except: &except };
    site.is(state).await;
    (0..3).for_each(|i| site.relay().isolate(i, false));
    site.settle().await;
    site.is(State { name: "the partition is healed", ..WELL }).await;
    site.end();
}
