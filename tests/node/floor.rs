//! The floor of the feature level: new clusters, data below the floor, and leaders that do not
//! raise the level without all members.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use quicraft::node::{ClientIdentity, Node, RequestBody};
use quicraft::proto;
use quicraft::proto::client::Refusal;
use quicraft::proto::command::{Command, Level, Op, Outcome, Principal};
use quicraft::proto::level::{FLOOR, Levels};
use quicraft::proto::users::{Alarm, AlarmKind, MetadataOp};
use quicraft::raft::RoleKind;

use crate::cluster::Cluster;
use crate::responses::Response;

/// A version that raises the level only with all members, like release 0.1.4.
const WITHOUT_FLOOR: Levels = Levels { floor: Level::FIRST, highest: FLOOR, needed };
const LEVEL_8: Levels = Levels { highest: Level(8), ..WITHOUT_FLOOR };
const BUSY: Response = Response::Refused(Refusal::BUSY);

fn needed(command: &Command<'_>) -> Level {
    match command {
        Command::RaiseLevel { to } => *to,
        _ => Level::FIRST,
    }
}

fn once(id: u64, op: Op<'_>) -> Command<'_> {
    Command::WriteOnce { id, since_index: 0, op }
}

fn put(id: u64, key: &str) -> Command<'_> {
    once(id, Op::Put { key: key.as_bytes(), value: b"value" })
}

fn node(cluster: &Cluster, at: usize) -> &Node {
    &cluster.cells[at].running.as_ref().unwrap().0
}

/// A running cluster at level 8 that has the key `old`, and its leader.
fn at_level_8(size: usize) -> (Cluster, usize) {
    let mut cluster = Cluster::new(size);
    let leader = cluster.restart_as(&vec![LEVEL_8; size]);
    cluster.connect_to(leader);
    cluster.write(leader, &put(1, "old"));
    cluster.expect_equal_states();
    assert_eq!(cluster.level(leader), Level(8));
    (cluster, leader)
}

fn upgrade(cluster: &mut Cluster, at: usize, levels: Levels) {
    cluster.crash(at);
    cluster.levels[at] = levels;
    cluster.start(at);
}

fn probe(cluster: &mut Cluster, at: usize) -> Response {
    let request = cluster.send(at, RequestBody::Probe);
    cluster.wait(at, request)
}

#[test]
fn the_first_leader_raises_the_level_in_the_turn_of_its_election() {
    let mut cluster = Cluster::new(1);
    let is_elected = (0..500).any(|_| {
        cluster.cells[0].input.ticks += 1;
        cluster.turn(0);
        node(&cluster, 0).role() == RoleKind::Leader
    });
    assert!(is_elected);

    // The entry that binds the member and the entry that raises the level share an fsync.
    assert_eq!(cluster.level(0), Level::FIRST);
    let early = cluster.send_write(0, &put(1, "early"));
    cluster.turn(0);
    assert_eq!(cluster.level(0), Levels::OWN.highest);
    assert_eq!(cluster.response(0, early), Some(BUSY));

    assert!(matches!(cluster.write(0, &put(1, "early")), Outcome::Written { .. }));
    let reader = node(&cluster, 0).reader();
    assert_eq!(reader.stamps([reader.revision()]).len(), 1, "the first write has an author");
}

#[test]
fn a_quorum_raises_the_level_without_the_other_member() {
    let (mut cluster, _) = at_level_8(3);
    cluster.crash(2);
    (0..2).for_each(|at| upgrade(&mut cluster, at, Levels::OWN));
    let leader = cluster.elect();
    cluster.run(2);
    assert_eq!([cluster.level(0), cluster.level(1)], [FLOOR; 2]);
    assert!(matches!(cluster.write(leader, &put(2, "new")), Outcome::Written { .. }));
    assert_eq!(cluster.get(leader, "old"), Response::Value(b"value".to_vec()));

    upgrade(&mut cluster, 2, WITHOUT_FLOOR);
    cluster.expect_equal_states();
    assert_eq!(cluster.level(2), FLOOR);
}

#[test]
fn only_the_first_leader_raises_to_a_required_level_without_the_other_member() {
    for (level, expected) in [(Level(8), Levels::OWN.highest), (FLOOR, FLOOR)] {
        let mut cluster = Cluster::new(3);
        let leader = cluster.restart_as(&[Levels { highest: level, ..WITHOUT_FLOOR }; 3]);
        cluster.connect_to(leader);
        cluster.write(leader, &put(1, "old"));
        cluster.expect_equal_states();
        assert_eq!(cluster.level(leader), level);
        cluster.crash(2);
        for at in 0..2 {
            upgrade(&mut cluster, at, Levels::OWN);
            let node = &mut cluster.cells[at].running.as_mut().unwrap().0;
            node.require_initial_level(Levels::OWN.highest);
        }
        let leader = cluster.elect();
        cluster.run(20);
        assert_eq!(cluster.level(leader), expected);
    }
}

#[test]
fn a_restart_that_replays_the_log_does_not_raise_the_level_again() {
    let mut cluster = Cluster::new(3);
    let leader = cluster.elect();
    let last = cluster.status(leader).last_log_index;
    let leader = cluster.restart_as(&[Levels::OWN; 3]);
    cluster.run(20);
    assert_eq!(cluster.status(leader).last_log_index, last + 1, "only the new leader's no-op");
}

#[test]
fn an_alarm_does_not_hold_back_the_level() {
    for kind in [AlarmKind::NoSpace, AlarmKind::Corrupt] {
        let (mut cluster, _) = at_level_8(1);
        let alarm = Alarm { member: 1, kind };
        let raise = MetadataOp::SetAlarm { alarm, is_on: true };
        assert_eq!(cluster.write(0, &once(2, Op::Users(raise))), Outcome::Done);
        upgrade(&mut cluster, 0, Levels::OWN);
        cluster.elect();
        cluster.run(2);
        assert_eq!(cluster.level(0), Levels::OWN.highest);

        let clear = MetadataOp::SetAlarm { alarm, is_on: false };
        assert_eq!(cluster.write(0, &once(3, Op::Users(clear))), Outcome::Done);
    }
}

#[test]
fn a_full_store_does_not_hold_back_the_level() {
    let (mut cluster, _) = at_level_8(1);
    cluster.write(0, &once(2, Op::Put { key: b"large", value: &vec![7; 1 << 20] }));
    cluster.quota_bytes = Some(64 << 10);
    upgrade(&mut cluster, 0, Levels::OWN);
    cluster.elect();
    cluster.run(20);
    assert_eq!(cluster.level(0), Levels::OWN.highest);

    let request = cluster.send_write(0, &put(3, "new"));
    assert!(matches!(cluster.wait(0, request), Response::Refused(_)), "the store is full");
    let deleted = cluster.write(0, &once(4, Op::Delete { key: b"large" }));
    assert!(matches!(deleted, Outcome::Written { existed: true, .. }), "{deleted:?}");
}

#[test]
fn under_a_leader_without_a_floor_a_follower_serves_reads_but_no_writes() {
    let (mut cluster, _) = at_level_8(3);
    let leader = cluster.restart_as(&[WITHOUT_FLOOR; 3]);
    let [upgraded, absent] = [(leader + 1) % 3, (leader + 2) % 3];
    upgrade(&mut cluster, upgraded, Levels::OWN);
    cluster.announce(upgraded);
    cluster.run(50);
    assert_eq!(cluster.level(upgraded), Level(8));
    assert!(node(&cluster, upgraded).stats().is_held_below_floor);

    let mut command = Vec::new();
    proto::encode(&put(2, "new"), &mut command);
    let (client, command) = (ClientIdentity::unrestricted(Principal(1)), command.into());
    let forwarded = cluster.send(upgraded, RequestBody::WriteAnywhere { client, command });
    assert_eq!(cluster.wait(upgraded, forwarded), BUSY);
    let direct = cluster.send_write(upgraded, &put(2, "new"));
    let redirect = Refusal::NotLeader { leader: Some(leader as u64 + 1) };
    assert_eq!(cluster.wait(upgraded, direct), Response::Refused(redirect));
    assert_eq!(cluster.get(upgraded, "old"), Response::Value(b"value".to_vec()));
    assert_eq!(probe(&mut cluster, upgraded), BUSY);

    cluster.announce(absent);
    cluster.run(10);
    assert_eq!(cluster.level(upgraded), FLOOR);
    assert!(!node(&cluster, upgraded).stats().is_held_below_floor);
    assert_eq!(probe(&mut cluster, upgraded), Response::Other);
}
