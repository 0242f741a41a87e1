//! Mixed-version clusters: logs and snapshots from a newer version, and raising the feature level.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use quicraft::disk::MemDisk;
use quicraft::node::{self, Opening};
use quicraft::proto::client::Refusal;
use quicraft::proto::command::{Command, Level, Op, Outcome};
use quicraft::proto::level::{self, Levels};
use quicraft::raft::{EntryKind, HardState};
use quicraft::wal::{self, BatchBuilder};

use crate::cluster::{Cluster, disk};
use crate::responses::Response;

#[test]
fn a_node_stops_before_a_command_that_it_does_not_know() {
    let mut cluster = Cluster::new(1);
    let leader = cluster.elect();
    let session = cluster.open_session(leader);
    let op = Op::Put { key: b"key", value: b"value" };
    cluster.write(leader, &Command::Write { session, seq: 1, acked_below: 1, op });
    cluster.crash(leader);
    let unknown = append_unknown(&cluster);
    for _ in 0..2 {
        cluster.start(leader);
        cluster.elect();
        cluster.run(20);
        assert_eq!(cluster.unknown, Some(unknown), "also after a restart");
        let (node, _) = cluster.cells[leader].running.as_ref().unwrap();
        assert_eq!(node.applied().0.next(), unknown, "all before it is applied, and nothing more");
        cluster.crash(leader);
    }
}

/// Appends a log entry with an unknown command tag.
fn append_unknown(cluster: &Cluster) -> quicraft::raft::Index {
    let options = cluster.options(0);
    let dir = options.dir.join("wal");
    let identity = wal::identity(&*options.disk, &dir).unwrap();
    let opened = wal::open(disk(&cluster.cells[0].disk), &dir, identity, options.log).unwrap();
    let wal::OpenOutcome::Intact(opened) = opened else { panic!("the WAL is corrupt") };
    let mut log = opened.log;
    let mut writer = opened.writer;
    let hard = opened.recovered.hard_state;
    let index = log.last_index().next();
    let mut batch = BatchBuilder::new(index);
    batch.push(hard.term, EntryKind::Command, &[&[0; 8][..], &[99, 1, 2, 3]].concat());
    log.append(batch.finish());
    log.save_hard_state(HardState { commit_index: index, ..hard });
    writer.write_and_sync(log.take_pending()).unwrap();
    index
}

/// The older version reaches its highest level without waiting for the other members.
const OLD: Levels = Levels { floor: Levels::OWN.highest, needed, ..Levels::OWN };
const NEW: Levels = Levels { highest: Level(OLD.highest.0 + 1), ..OLD };

/// In these tests, the newer version has added sessionless writes.
fn needed(command: &Command<'_>) -> Level {
    match command {
        Command::WriteOnce { .. } => NEW.highest,
        other => level::needed(other),
    }
}

fn once(id: u64) -> Command<'static> {
    Command::WriteOnce { id, since_index: 0, op: Op::Put { key: b"key", value: b"value" } }
}

/// Three nodes of the newer version, after the level has been raised.
fn raised(snapshot_log_bytes: u64) -> (Cluster, usize) {
    let mut cluster = Cluster::with_snapshots_every(3, snapshot_log_bytes);
    let leader = cluster.restart_as(&[NEW; 3]);
    (0..3).for_each(|node| cluster.announce(node));
    cluster.run(20);
    assert_eq!(cluster.level(leader), NEW.highest);
    (cluster, leader)
}

#[test]
fn the_level_rises_once_all_members_advertise_support() {
    let mut cluster = Cluster::new(3);
    let leader = cluster.restart_as(&[NEW; 3]);
    let others = [(leader + 1) % 3, (leader + 2) % 3];
    cluster.announce(others[0]);
    cluster.run(50);
    assert_eq!(cluster.level(leader), OLD.highest, "one member has not advertised");
    let request = cluster.send_write(leader, &once(1));
    let refusal = Refusal::LevelTooLow { needed: NEW.highest, level: OLD.highest };
    assert_eq!(cluster.wait(leader, request), Response::Refused(refusal));
    cluster.crash(others[1]);
    cluster.run(20);
    cluster.announce(others[1]);
    cluster.run(50);
    assert_eq!(cluster.level(leader), OLD.highest, "it is down and may come back as an older one");
    cluster.start(others[1]);
    cluster.run(50);
    let written = cluster.write(leader, &once(2));
    assert!(matches!(written, Outcome::Written { .. }), "{written:?}");
    cluster.expect_equal_states();
    assert!((0..3).all(|node| cluster.level(node) == NEW.highest));
    let last = cluster.status(leader).last_log_index;
    cluster.run(200);
    assert_eq!(cluster.status(leader).last_log_index, last, "it is raised once");
}

#[test]
fn a_member_of_the_older_version_keeps_the_level_low() {
    let mut cluster = Cluster::new(3);
    let leader = cluster.restart_as(&[NEW, NEW, OLD]);
    (0..3).for_each(|node| cluster.announce(node));
    cluster.run(100);
    let request = cluster.send_write(leader, &Command::RaiseLevel { to: NEW.highest });
    let response = cluster.wait(leader, request);
    assert!(
        matches!(response, Response::Refused(Refusal::Invalid { .. })),
        "clients: {response:?}"
    );
    assert_eq!(cluster.level(leader), OLD.highest);
    assert_eq!((cluster.level, cluster.unknown), (None, None));
}

#[test]
fn an_older_node_stops_where_the_log_raises_the_level() {
    let (mut cluster, leader) = raised(u64::MAX);
    cluster.write(leader, &once(1));
    let follower = (leader + 1) % 3;
    cluster.crash(follower);
    cluster.levels[follower] = OLD;
    for _ in 0..2 {
        cluster.level = None;
        cluster.start(follower);
        cluster.run(50);
        assert_eq!(cluster.level, Some(NEW.highest));
        assert_eq!(cluster.unknown, None, "it stops before any unknown command");
        assert_eq!(cluster.level(follower), OLD.highest);
        cluster.crash(follower);
    }
    cluster.levels[follower] = NEW;
    cluster.start(follower);
    cluster.expect_equal_states();
}

#[test]
fn a_snapshot_keeps_the_level_and_an_older_node_does_not_start_from_it() {
    let (mut cluster, leader) = raised(100);
    let session = cluster.open_session(leader);
    for seq in 1..50 {
        let op = Op::Put { key: b"key", value: b"value" };
        cluster.write(leader, &Command::Write { session, seq, acked_below: seq, op });
    }
    cluster.expect_equal_states();
    let leader = cluster.restart_as(&[NEW; 3]);
    assert!(cluster.status(leader).snapshot_index > 0);
    assert!((0..3).all(|node| cluster.level(node) == NEW.highest));
    cluster.crash(leader);
    cluster.levels[leader] = OLD;
    assert!(node::check(&cluster.options(leader)).is_err_and(|error| error.needs_newer()));
    let refused = match node::open(cluster.options(leader)) {
        Ok(Opening::Ready(_) | Opening::Repair(_)) => panic!("the node started"),
        Err(error) => error,
    };
    assert!(refused.needs_newer());
    let text = refused.to_string();
    let (new, old) = (NEW.highest, OLD.highest);
    let line = format!("requires feature level {new}, but this version supports only up to {old}");
    assert!(text.contains(&line), "{text}");
}

#[test]
fn an_older_node_does_not_install_a_snapshot_of_a_higher_level() {
    let (mut cluster, leader) = raised(100);
    let behind = (leader + 1) % 3;
    cluster.crash(behind);
    let session = cluster.open_session(leader);
    for seq in 1..50 {
        let op = Op::Put { key: b"key", value: &[7; 4000] };
        cluster.write(leader, &Command::Write { session, seq, acked_below: seq, op });
    }
    // The node has no log, and the next leader has no progress for it, so it gets the snapshot.
    cluster.levels[behind] = OLD;
    let data = node::data_id(&cluster.options(behind)).unwrap();
    cluster.cells[behind].disk = MemDisk::new();
    let mut options = cluster.options(behind);
    options.identity.data = data;
    node::init_learner(&options).unwrap();
    cluster.start(behind);
    cluster.crash(leader);
    cluster.start(leader);
    let leader = cluster.elect();
    // Without a log, the node follows a leader only once the membership is reported to it.
    let core = cluster.cells[leader].running.as_ref().unwrap().0.core();
    let members = core.membership_at(core.hard_state().commit_index).clone();
    cluster.cells[behind].input.reported.push(members);
    cluster.run(50);
    assert_eq!((cluster.level, cluster.unknown), (Some(NEW.highest), None));
    assert!(cluster.snapshots_sent > 0);
    assert_eq!(cluster.level(behind), Level::FIRST);
}
