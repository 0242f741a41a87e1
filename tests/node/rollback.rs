//! A follower whose disk is restored from an older image.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use quicraft::disk::MemDisk;
use quicraft::node;
use quicraft::proto::command::SessionId;
use quicraft::raft::{Body, Index, Message, NodeId};

use crate::cluster::Cluster;
use crate::put;

/// Rolls a follower back by 20 acknowledged writes. Returns the leader, the follower, a session and
/// the follower's former disk.
fn roll_back(cluster: &mut Cluster) -> (usize, usize, SessionId, MemDisk) {
    let leader = cluster.elect();
    cluster.connect_to(leader);
    let follower = (leader + 1) % cluster.cells.len();
    let session = cluster.open_session(leader);
    cluster.expect_equal_states();
    let image = cluster.cells[follower].disk.fork();
    for seq in 1..=20 {
        cluster.write(leader, &put(session, seq, "key", "value"));
    }
    cluster.expect_equal_states();
    cluster.crash(follower);
    let current = std::mem::replace(&mut cluster.cells[follower].disk, image);
    cluster.start(follower);
    (leader, follower, session, current)
}

#[test]
fn a_rolled_back_voter_must_rejoin_and_no_longer_counts() {
    let mut cluster = Cluster::new(3);
    let (leader, follower, ..) = roll_back(&mut cluster);
    cluster.run(5);
    assert_eq!(cluster.outdated, [follower].into(), "detected without a write");
    let status = cluster.status(leader);
    let peer = status.peers.iter().find(|peer| peer.id == follower as u64 + 1).unwrap();
    assert_eq!((peer.match_index, peer.alive), (0, false));
    cluster.crash(3 - leader - follower);
    for _ in 0..25 {
        cluster.run(1);
        if cluster.status(leader).leader.is_none() {
            return;
        }
    }
    panic!("the rolled-back voter keeps the leader in office");
}

#[test]
fn the_current_directory_counts_again_after_an_old_copy_was_started_by_mistake() {
    let mut cluster = Cluster::new(3);
    let (leader, follower, session, current) = roll_back(&mut cluster);
    cluster.run(5);
    assert_eq!(std::mem::take(&mut cluster.outdated), [follower].into());
    cluster.crash(follower);
    cluster.cells[follower].disk = current;
    cluster.start(follower);
    cluster.run(5);
    cluster.crash(3 - leader - follower);
    cluster.write(leader, &put(session, 21, "key", "value"));
    assert!(cluster.outdated.is_empty());
}

#[test]
fn a_marked_directory_does_not_open_under_any_leader() {
    let mut cluster = Cluster::new(3);
    cluster.elect();
    cluster.crash(2);
    let options = cluster.options(2);
    let data = node::data_id(&options).unwrap();
    quicraft::datadir::mark_outdated(&*options.disk, &options.dir, data, "").unwrap();
    cluster.cells[2].disk.crash();
    let error = node::open(cluster.options(2)).err().unwrap().to_string();
    assert!(error.contains("quicraft node --rejoin"), "{error}");
    assert!(node::is_superseded(options).unwrap());
}

#[test]
fn one_of_two_voters_catches_up_because_it_could_not_be_replaced() {
    let mut cluster = Cluster::new(2);
    let (leader, _, session, _) = roll_back(&mut cluster);
    cluster.write(leader, &put(session, 21, "key", "value"));
    cluster.expect_equal_states();
    assert!(cluster.outdated.is_empty());
}

#[test]
fn a_new_leader_brings_a_rolled_back_follower_up_to_date() {
    let mut cluster = Cluster::new(3);
    let (leader, ..) = roll_back(&mut cluster);
    cluster.crash(leader);
    cluster.start(leader);
    cluster.elect();
    cluster.expect_equal_states();
    assert!(cluster.outdated.is_empty());
}

#[test]
fn delayed_rejections_are_not_proof_of_a_loss() {
    let mut cluster = Cluster::new(3);
    let leader = cluster.elect();
    cluster.connect_to(leader);
    cluster.open_session(leader);
    cluster.expect_equal_states();
    let follower = cluster.cells[(leader + 1) % 3].running.as_ref().unwrap().0.core();
    let (from, data, term) = (follower.id(), follower.data(), follower.hard_state().term);
    let prev_log_index = follower.last_index();
    let body = Body::AppendRejected { prev_log_index, hint_index: Index(1), hint_term: term };
    let message = Message { from, data, to: NodeId(leader as u64 + 1), term, body };
    for _ in 0..5 {
        // A broken connection makes the leader probe at exactly the rejected index.
        cluster.cells[leader].input.unreachable.push(from);
        cluster.cells[leader].input.messages.push((message.clone(), None));
        cluster.run(1);
    }
    assert!(cluster.outdated.is_empty());
    assert!(cluster.status(leader).peers.iter().all(|peer| peer.match_index == prev_log_index.0));
}
