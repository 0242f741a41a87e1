//! Nodes with corrupt files: what they know about the members, and what they supply to each other.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::path::{Path, PathBuf};

use quicraft::disk::Disk;
use quicraft::node::{self, Opening, Repair, RepairRequest, RepairStatus};
use quicraft::proto::command::{Command, Op};
use quicraft::proto::peer::FetchEntries;
use quicraft::raft::{Bootstrap, Contact, Index, NodeId, Term};
use quicraft::store::{self, Range};

use crate::cluster::{Cluster, STORE, disk};
use crate::put;

const KEYS: u64 = 900;

fn key(number: u64) -> String {
    format!("key{number:04}")
}

/// Three nodes with several shards, whose WALs no longer reach back to the start.
fn sharded() -> Cluster {
    let mut cluster = Cluster::with_snapshots_every(3, 20_000);
    cluster.store = store::Options { shard_bytes: 32 << 10, chunk_bytes: 4 << 10, ..STORE };
    for node in 0..3 {
        cluster.crash(node);
        cluster.start(node);
    }
    let leader = cluster.elect();
    cluster.raise_level(leader);
    let session = cluster.open_session(leader);
    for seq in 1..=KEYS {
        let (key, value) = (key(seq * 7 % KEYS), "v".repeat(200));
        let op = Op::Put { key: key.as_bytes(), value: value.as_bytes() };
        cluster.write(leader, &Command::Write { session, seq, acked_below: seq, op });
    }
    cluster.write(leader, &put(session, KEYS + 1, "last", "v"));
    cluster.expect_equal_states();
    cluster.run(5);
    cluster.cells.iter_mut().for_each(|cell| drop(cell.running.as_mut().unwrap().1.idle()));
    (0..3).for_each(|node| cluster.crash(node));
    cluster
}

fn files(cluster: &Cluster, node: usize, extension: &str) -> Vec<PathBuf> {
    let mut all = cluster.cells[node].disk.files();
    all.retain(|path| path.extension().is_some_and(|it| it == extension));
    all
}

/// Corrupts every shared snapshot file that contains this key or one of its nine neighbors.
fn lose_shard_of(cluster: &Cluster, node: usize, key: &str) {
    let key = &key[..key.len() - 1];
    for path in files(cluster, node, "values") {
        cluster.cells[node].disk.tamper(&path, |bytes| {
            if bytes.windows(key.len()).any(|window| window == key.as_bytes()) {
                bytes.fill(0xA5);
            }
        });
    }
}

fn repairing(cluster: &Cluster, node: usize) -> Box<Repair> {
    let mut options = cluster.options(node);
    for name in ["n1", "n2", "n3"].map(str::to_owned) {
        let [peer_address, client_address] = [1, 2].map(|port| format!("{name}:{port}"));
        let contact = Contact { name: name.clone(), peer_address, client_address };
        options.settings.configured.insert(name, contact);
    }
    match node::open(options).unwrap() {
        Opening::Repair(repair) => repair,
        Opening::Ready(_) => panic!("node {node} needs no repair"),
    }
}

#[test]
fn three_nodes_that_each_lost_another_shard_repair_each_other() {
    let mut cluster = sharded();
    for node in 0..3 {
        lose_shard_of(&cluster, node, &key(20 + 430 * node as u64));
    }
    let mut repairs: Vec<_> = (0..3).map(|node| Some(repairing(&cluster, node))).collect();
    for node in (0..3).cycle().take(60) {
        let Some(mut repair) = repairs[node].take() else { continue };
        if let Some((to, RepairRequest::Keys(want))) = repair.next_request() {
            let peer = to.0 as usize - 1;
            let running = cluster.cells[peer].running.as_ref().map(|(node, _)| node.reader());
            let reader = running.or_else(|| repairs[peer].as_ref()?.intact_shards().reader(&want));
            reader.into_iter().for_each(|it| it.export(&want, |keys| repair.on_keys(to, keys)));
        }
        if repair.outcome() == RepairStatus::Repairable {
            drop(repair.finish().unwrap());
            cluster.start(node);
            cluster.turns();
        } else {
            repairs[node] = Some(repair);
        }
    }
    assert!(repairs.iter().all(Option::is_none));
    cluster.elect();
    cluster.expect_equal_states();
    assert!((0..3).all(|node| cluster.status(node).keys == KEYS + 1));
}

#[test]
fn a_node_that_repairs_its_snapshot_supplies_entries() {
    let mut cluster = sharded();
    cluster.start(0);
    let last = Index(cluster.status(0).last_log_index);
    let anchor = (last, Term(cluster.status(0).term));
    lose_shard_of(&cluster, 1, &key(20));
    let fetched = repairing(&cluster, 1).fetch(&FetchEntries { first: last, last, anchor });
    assert_eq!(fetched.unwrap().last_index(), last);
}

#[test]
fn a_repair_on_a_full_disk_can_be_repeated() {
    let mut cluster = sharded();
    lose_shard_of(&cluster, 1, &key(20));
    cluster.start(0);
    cluster.turns();
    for is_full in [true, false] {
        let mut repair = repairing(&cluster, 1);
        while let Some((to, RepairRequest::Keys(want))) = repair.next_request() {
            let reader = cluster.cells[0].running.as_ref().unwrap().0.reader();
            reader.export(&want, |keys| repair.on_keys(to, keys));
        }
        let disk = &cluster.cells[1].disk;
        disk.set_capacity(is_full.then_some(0));
        match repair.finish() {
            Err(node::Error::RepairNeedsSpace(_)) => assert!(is_full),
            finished => assert!(matches!(finished.unwrap(), Opening::Ready(_)) && !is_full),
        }
        disk.set_capacity(None);
    }
}

#[test]
fn salvage_recovers_the_intact_shards_and_later_writes() {
    let cluster = sharded();
    lose_shard_of(&cluster, 0, &key(20));
    let (disk, dir) = (disk(&cluster.cells[0].disk), &cluster.cells[0].dir);
    assert!(matches!(node::salvage(&disk, dir), Err(node::Error::Gap { .. })));
    let found = node::salvage_intact(&disk, dir).unwrap();
    assert!(found.loss.unwrap().contains("shards of the snapshot"));
    let reader = found.store.reader();
    let keys: Vec<_> = reader.scan(Range::ALL, reader.latest()).map(|row| row.key).collect();
    assert!((KEYS / 2..KEYS).all(|number| keys.contains(&key(number).as_bytes())));
    assert!(keys.contains(&&b"last"[..]) && keys.len() <= KEYS as usize, "{}", keys.len());
}

/// The test cluster's options list no peers, like those of the first node of a token-built cluster.
#[test]
fn the_members_are_known_when_the_wal_and_all_snapshots_are_corrupt() {
    let cluster = sharded();
    let disk = &cluster.cells[0].disk;
    for path in ["wal", "snap", "values", "mark"].iter().flat_map(|it| files(&cluster, 0, it)) {
        disk.tamper(&path, |bytes| bytes.fill(0xA5));
    }
    disk.tamper(Path::new("n1/membership"), |bytes| bytes[50] ^= 1);
    assert!(matches!(repairing(&cluster, 0).outcome(), RepairStatus::Lost(_)));
    for path in files(&cluster, 0, "wal") {
        disk.remove(&path).unwrap();
    }
    let alone = Bootstrap::of([(NodeId(1), "n1".to_owned())]);
    let error = node::init(&cluster.options(0), alone).unwrap_err().to_string();
    assert!(error.contains("(n1, n2, n3)") && error.contains("--rejoin"), "{error}");
}
