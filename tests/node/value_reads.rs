//! Writes that depend on values in files. The simulated disk has no page cache.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use quicraft::disk::Disk;
use quicraft::migration::Snapshot;
use quicraft::proto::client::Refusal;
use quicraft::proto::command::{Command, Op, Outcome, SessionId};
use quicraft::proto::range::KeyRange;
use quicraft::proto::txn::{Compare, NewLease, NewValue, Operand, Relation, Step, Txn};
use quicraft::store::{Unreadable, corruption};

use crate::cluster::{Cluster, disk};
use crate::put;
use crate::responses::Response;

const OLD: &[u8] = &[b'v'; 20_000];

/// Returns a cluster in which `k1` and `k2` are in files, its leader and a session.
fn evicted() -> (Cluster, usize, SessionId) {
    let mut cluster = Cluster::with_snapshots_every(3, 100_000);
    cluster.store.cache_bytes = 0;
    for node in 0..3 {
        cluster.crash(node);
        cluster.start(node);
    }
    let leader = cluster.elect();
    cluster.connect_to(leader);
    let session = cluster.open_session(leader);
    for seq in 1..=6 {
        cluster.write(leader, &put(session, seq, &format!("k{seq}"), str::from_utf8(OLD).unwrap()));
    }
    cluster.expect_equal_states();
    (cluster, leader, session)
}

/// Compares `k1`, appends to it, and keeps the value of `k2`.
fn update(session: SessionId) -> Command<'static> {
    let (keys, operand) = (KeyRange::key(b"k1"), Operand::Value(OLD));
    let compares = vec![Compare { keys, relation: Relation::Equal, operand }];
    let put = |key, value| Step::Put { key, value, lease: NewLease::None, previous: false };
    let steps = vec![
        Step::If { compares, then: 2, otherwise: 0 },
        put(&b"k1"[..], NewValue::Append(b"!")),
        put(&b"k2"[..], NewValue::Keep),
    ];
    Command::Write { session, seq: 100, acked_below: 1, op: Op::Transact(Txn { steps }) }
}

fn finish_read(cluster: &mut Cluster) {
    let (node, jobs) = cluster.delayed_reads.take().unwrap();
    assert_eq!(jobs.len(), 1);
    cluster.cells[node].input.value_reads.extend(jobs.into_iter().map(|job| job.run()));
}

/// Corrupts all value files of a node. A second call restores them.
fn invert_files(cluster: &Cluster, node: usize) {
    let (disk, dir) = (&cluster.cells[node].disk, cluster.cells[node].dir.join("snapshots"));
    for name in disk.list(&dir).unwrap().iter().filter(|name| name.ends_with(".values")) {
        disk.tamper(&dir.join(name), |bytes| bytes.iter_mut().for_each(|byte| *byte = !*byte));
    }
}

#[test]
fn an_export_of_corrupt_values_fails_and_the_corruption_is_counted() {
    let (cluster, leader, _) = evicted();
    let reader = cluster.cells[leader].running.as_ref().unwrap().0.reader();
    let export =
        || Snapshot::new(reader.clone(), reader.revision(), Vec::new(), Default::default());
    let mut file = Vec::new();
    export().write(&mut file).unwrap();
    assert_eq!(export().bytes(), file.len() as u64);

    let before = corruption::count();
    invert_files(&cluster, leader);
    let error = export().write(std::io::sink()).unwrap_err();
    assert!(error.downcast::<Unreadable>().is_ok());
    assert!(corruption::count() > before);
}

#[test]
fn other_writes_overtake_a_slow_read_on_the_leader() {
    let (mut cluster, leader, session) = evicted();
    cluster.delayed_reads = Some((leader, Vec::new()));
    let slow = cluster.send_write(leader, &update(session));
    cluster.write(leader, &put(session, 7, "k1", "new"));
    assert_eq!(cluster.response(leader, slow), None);
    finish_read(&mut cluster);
    let response = cluster.wait(leader, slow);
    assert!(matches!(response, Response::Outcome(Outcome::Transacted { succeeded: false, .. })));
}

#[test]
fn a_leader_whose_read_hangs_transfers_its_leadership() {
    let (mut cluster, leader, session) = evicted();
    cluster.delayed_reads = Some((leader, Vec::new()));
    cluster.send_write(leader, &update(session));
    cluster.run(2);
    finish_read(&mut cluster);
    cluster.delayed_reads = Some((leader, Vec::new()));
    cluster.now_ms += 3000;
    cluster.run(300);
    assert_ne!(cluster.elect(), leader);
    finish_read(&mut cluster);
    cluster.expect_equal_states();
}

#[test]
fn a_follower_replicates_during_a_read_and_applies_what_it_has_read() {
    let (mut cluster, leader, session) = evicted();
    let follower = (leader + 1) % 3;
    cluster.crash((leader + 2) % 3);
    cluster.delayed_reads = Some((follower, Vec::new()));
    let revision = cluster.status(follower).revision;
    cluster.write(leader, &update(session));
    cluster.write(leader, &put(session, 7, "other", "v"));
    cluster.run(30);
    assert_eq!(cluster.status(follower).revision, revision);
    finish_read(&mut cluster);
    invert_files(&cluster, follower);
    cluster.expect_equal_states();
    assert!(cluster.get(follower, "k1") == Response::Value([OLD, b"!"].concat()));
    assert!(cluster.get(follower, "k2") == Response::Value(OLD.to_vec()));
}

#[test]
fn an_unreadable_value_is_an_error_on_the_leader_and_is_retried_on_a_follower() {
    let (mut cluster, leader, session) = evicted();
    let follower = (leader + 1) % 3;
    invert_files(&cluster, leader);
    let request = cluster.send_write(leader, &update(session));
    assert!(matches!(cluster.wait(leader, request), Response::Refused(Refusal::Invalid { .. })));
    invert_files(&cluster, leader);
    invert_files(&cluster, follower);
    cluster.write(leader, &update(session));
    cluster.run(30);
    assert!(cluster.status(follower).revision < cluster.status(leader).revision);
    invert_files(&cluster, follower);
    cluster.expect_equal_states();
}

#[test]
fn a_restart_and_a_salvage_stop_at_the_entry_that_needs_a_lost_value() {
    let (mut cluster, leader, session) = evicted();
    let follower = (leader + 1) % 3;
    // The WAL must no longer have the first values.
    for seq in 7..=21 {
        cluster.write(leader, &put(session, seq, "later", &"w".repeat(OLD.len())));
    }
    cluster.write(leader, &update(session));
    let entry = cluster.status(leader).applied_index;
    cluster.expect_equal_states();
    cluster.crash(follower);
    let cell = &cluster.cells[follower];
    for path in cell.disk.files() {
        if cell.disk.dump(&path).unwrap().starts_with(OLD) {
            cell.disk.remove(&path).unwrap();
        }
    }
    let found = quicraft::node::salvage_intact(&disk(&cell.disk), &cell.dir).unwrap();
    assert_eq!(found.loss.unwrap(), format!("entry {entry} depends on lost data"));
    assert!(
        found.store.reader().get(b"later", found.store.revision()).unwrap().value.read().is_ok()
    );
    cluster.start(follower);
    cluster.run(30);
    let (node, _) = cluster.cells[follower].running.as_ref().unwrap();
    assert_eq!(node.blocked_entry().unwrap().0, entry);
}

#[test]
fn the_files_of_deleted_values_are_removed_without_much_new_data() {
    let mut cluster = Cluster::with_snapshots_every(1, 1 << 30);
    cluster.elect();
    cluster.connect_to(0);
    let session = cluster.open_session(0);
    let file_bytes = |cluster: &Cluster| -> u64 {
        let (disk, dir) = (&cluster.cells[0].disk, cluster.cells[0].dir.join("snapshots"));
        let bytes = |name| disk.open(&dir.join(name)).unwrap().bytes().unwrap();
        disk.list(&dir).unwrap().into_iter().map(bytes).sum()
    };
    for seq in 1..=400 {
        cluster.write(0, &put(session, seq, "key", &format!("{seq:05}").repeat(10_000)));
    }
    cluster.run(400);
    assert!(file_bytes(&cluster) > 16 << 20);
    let op = Op::Compact { revision: cluster.status(0).revision };
    cluster.write(0, &Command::Write { session, seq: 401, acked_below: 401, op });
    cluster.run(3100);
    cluster.write(0, &put(session, 402, "other", "v"));
    cluster.run(30);
    assert!(file_bytes(&cluster) < 1 << 20);
}

#[test]
fn a_long_compaction_round_evicts_values_between_its_shards() {
    let mut cluster = Cluster::with_limits(1, 1 << 30, 16 << 20);
    cluster.store.cache_bytes = 0;
    cluster.store.shard_bytes = 1 << 20;
    cluster.crash(0);
    cluster.start(0);
    cluster.elect();
    cluster.connect_to(0);
    let session = cluster.open_session(0);
    let write = |cluster: &mut Cluster, seq: u64| {
        // Long keys split the store into several shards.
        let key = format!("{:04}", seq % 400).repeat(1000);
        cluster.write(0, &put(session, seq, &key, str::from_utf8(OLD).unwrap()));
    };
    (1..=800).for_each(|seq| write(&mut cluster, seq));
    cluster.delayed_compactions = Some((0, Vec::new()));
    let op = Op::Compact { revision: cluster.status(0).revision };
    cluster.write(0, &Command::Write { session, seq: 801, acked_below: 801, op });
    (802..1000).for_each(|seq| write(&mut cluster, seq));

    let before = cluster.status(0).snapshot_index;
    let (_, first) = cluster.delayed_compactions.replace((0, Vec::new())).unwrap();
    cluster.cells[0].input.compacted.extend(first);
    cluster.run(30);
    assert!(cluster.status(0).snapshot_index > before);
    assert_eq!(cluster.delayed_compactions.unwrap().1.len(), 1, "the round has ended");
}
