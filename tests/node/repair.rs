//! Nodes with corrupt files: what they know about the members, and what they supply to each other.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use harness::test_size;
use quicraft::disk::{Disk, MemDisk};
use quicraft::node::{self, Opening, Repair, RepairRequest, RepairStatus, RequestBody, Transfer};
use quicraft::proto::command::{Command, Op, Outcome, SessionId};
use quicraft::proto::lease::LeaseId;
use quicraft::proto::peer::{FetchEntries, FetchSnapshot, FetchedKeys, SnapshotHeader};
use quicraft::proto::range::KeyRange;
use quicraft::proto::txn::{Compare, NewLease, NewValue, Operand, Relation, Step, Txn};
use quicraft::raft::{Contact, Index, Term};
use quicraft::store::{self, Outgoing, Range};

use crate::cluster::{CLUSTER, Cluster, STORE, disk};
use crate::put;

const SHARDED: store::Options =
    store::Options { shard_bytes: 32 << 10, chunk_bytes: 4 << 10, ..STORE };
const KEYS: u64 = 900;

fn key(number: u64) -> String {
    format!("key{number:04}")
}

/// Three nodes with several shards, whose WALs no longer reach back to the start.
fn sharded() -> Cluster {
    static DISKS: LazyLock<Vec<MemDisk>> = LazyLock::new(sharded_disks);
    let mut cluster = with_small_shards();
    for (node, disk) in DISKS.iter().enumerate() {
        cluster.crash(node);
        cluster.cells[node].disk = disk.fork();
    }
    cluster
}

fn with_small_shards() -> Cluster {
    let mut cluster = Cluster::with_snapshots_every(3, 20_000);
    cluster.store = SHARDED;
    for node in 0..3 {
        cluster.crash(node);
        cluster.start(node);
    }
    cluster
}

fn sharded_disks() -> Vec<MemDisk> {
    let mut cluster = with_small_shards();
    let leader = cluster.elect();
    cluster.connect_to(leader);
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
    cluster.cells.into_iter().map(|cell| cell.disk).collect()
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
            if String::from_utf8_lossy(bytes).contains(key) {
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

/// Stores a running node's snapshot on a node under repair, and returns its index.
fn copy_snapshot(cluster: &mut Cluster, from: usize, to: usize, want: FetchSnapshot) -> Index {
    let request = cluster.send(from, RequestBody::FetchSnapshot(want));
    cluster.wait(from, request);
    let index = Index(cluster.status(from).snapshot_index);
    let [source, target] = [from, to].map(|node| &cluster.cells[node]);
    let [source, target] = [source, target].map(|it| node::snapshots_dir(&disk(&it.disk), &it.dir));
    let file = Outgoing::open(&source, index).unwrap().unwrap();
    let header =
        SnapshotHeader { term: Term(0), index, bytes: file.bytes(), digest: file.digest() };
    let mut transfer = Transfer::start(header, None, &target).unwrap();
    while !transfer.is_complete() {
        transfer.add(transfer.offset(), &file.read(transfer.offset(), 1 << 20).unwrap()).unwrap();
    }
    // A failed transfer removes the corrupt local files that it tried to reuse.
    transfer.keep(&CLUSTER, &target).unwrap_or_default()
}

/// Lets the `active` nodes send requests until no repair can make progress. All stopped nodes are
/// under repair, and respond. Returns the recovery notes of the repaired nodes, which are started.
fn repair_nodes(cluster: &mut Cluster, active: &[usize]) -> Vec<String> {
    let is_stopped = |node: usize| cluster.cells[node].running.is_none();
    let mut repairs: Vec<_> =
        (0..3).map(|node| is_stopped(node).then(|| repairing(cluster, node))).collect();
    let mut notes = Vec::new();
    for &node in active.iter().cycle().take(120) {
        let Some(mut repair) = repairs[node].take() else { continue };
        let (to, request) = repair.next_request().unwrap();
        let peer = to.0 as usize - 1;
        match (request, &mut repairs[peer]) {
            (RepairRequest::Range(want), other) => {
                let running = cluster.cells[peer].running.as_ref().map(|(node, _)| node.reader());
                let export = running.and_then(|reader| reader.export(&want.keys));
                match export.or_else(|| other.as_mut()?.export(&want)) {
                    Some(export) => export.send(|keys| {
                        assert!(repair.on_keys(to, keys));
                        true
                    }),
                    None => _ = repair.on_keys(to, &FetchedKeys::Unavailable),
                }
            }
            (RepairRequest::Snapshot(want), None) => {
                repair.on_snapshot(copy_snapshot(cluster, peer, node, want));
            }
            (RepairRequest::Snapshot(_), Some(_)) => {}
            (request, _) => panic!("{request:?}"),
        }
        if repair.outcome() == RepairStatus::Repairable {
            let Opening::Ready(opened) = repair.finish().unwrap() else { panic!("still corrupt") };
            notes.push(opened.notes[0].clone());
            drop(opened);
            cluster.start(node);
            cluster.turns();
        } else {
            repairs[node] = Some(repair);
        }
    }
    notes
}

/// All rows of a node's store, with their revisions and leases.
fn rows(cluster: &Cluster, node: usize) -> Vec<String> {
    let reader = cluster.cells[node].running.as_ref().unwrap().0.reader();
    reader.scan(Range::ALL, reader.revision()).map(|row| format!("{row:?}")).collect()
}

/// A key in the shard that a node loses.
fn lost_key(node: usize) -> String {
    key(20 + 430 * node as u64)
}

#[test]
fn three_nodes_that_each_lost_another_shard_repair_each_other() {
    let mut cluster = sharded();
    (0..3).for_each(|node| lose_shard_of(&cluster, node, &lost_key(node)));
    assert_eq!(repair_nodes(&mut cluster, &[0, 1, 2]).len(), 3);
    cluster.elect();
    cluster.expect_equal_states();
    assert!((0..3).all(|node| cluster.status(node).keys == KEYS + 1));
}

/// A running cluster whose nodes take snapshots only on request.
struct Writer {
    cluster: Cluster,
    leader: usize,
    session: SessionId,
    seq: u64,
}

impl Writer {
    /// Starts nodes with these store options, writes all keys, and takes a snapshot on each node.
    fn new(stores: [store::Options; 3]) -> Writer {
        let mut cluster = Cluster::new(3);
        for (node, store) in stores.into_iter().enumerate() {
            cluster.store = store;
            cluster.crash(node);
            cluster.start(node);
        }
        let leader = cluster.elect();
        cluster.connect_to(leader);
        let session = cluster.open_session(leader);
        let burst: u64 = test_size(10, 1);
        for seq in 1..=KEYS {
            let key = key(seq - 1);
            let op = Op::Put { key: key.as_bytes(), value: &[b'v'; 200] };
            let acked_below = seq - (seq - 1) % burst;
            let request =
                cluster.send_write(leader, &Command::Write { session, seq, acked_below, op });
            if seq.is_multiple_of(burst) {
                cluster.wait(leader, request);
            }
        }
        assert_eq!(cluster.status(leader).keys, KEYS);
        let mut writer = Writer { cluster, leader, session, seq: KEYS };
        (0..3).for_each(|node| writer.snapshot(node));
        writer
    }

    fn write(&mut self, op: Op<'_>) -> Outcome {
        self.seq += 1;
        let Writer { session, seq, .. } = *self;
        self.cluster.write(self.leader, &Command::Write { session, seq, acked_below: seq, op })
    }

    fn transact(&mut self, steps: Vec<Step<'_>>) {
        let outcome = self.write(Op::Transact(Txn { steps }));
        assert!(matches!(outcome, Outcome::Transacted { has_changed: true, .. }), "{outcome:?}");
    }

    /// Compacts the whole history, and takes a snapshot on one node.
    fn snapshot(&mut self, node: usize) {
        self.write(Op::Put { key: b"first", value: b"v" });
        let revision = self.cluster.status(self.leader).revision;
        assert_eq!(self.write(Op::Compact { revision }), Outcome::Done);
        self.cluster.expect_equal_states();
        let at_least = Index(self.cluster.status(node).applied_index);
        let request =
            self.cluster.send(node, RequestBody::FetchSnapshot(FetchSnapshot { at_least }));
        self.cluster.wait(node, request);
        assert!(self.cluster.status(node).snapshot_index >= at_least.0);
    }

    /// Cuts the power of all nodes, which each lose another shard. Returns the rows that they had.
    fn lose_shards(mut self) -> (Cluster, Vec<String>) {
        self.cluster.run(5);
        let rows = rows(&self.cluster, self.leader);
        for node in 0..3 {
            self.cluster.crash(node);
            lose_shard_of(&self.cluster, node, &lost_key(node));
        }
        (self.cluster, rows)
    }
}

/// Calls `writes` before each node's snapshot. No node's history reaches back to another snapshot.
fn compacted_between_snapshots(writes: impl Fn(&mut Writer, u64)) -> (Cluster, Vec<String>) {
    let mut writer = Writer::new([SHARDED; 3]);
    for node in 0..3 {
        writes(&mut writer, node as u64);
        writer.snapshot(node);
    }
    writer.lose_shards()
}

/// Checks that the node with the newest snapshot fetches its shard, and supplies the other nodes.
fn expect_recovery((mut cluster, expected): (Cluster, Vec<String>)) {
    let notes = repair_nodes(&mut cluster, &[0, 1, 2]);
    assert!(notes.len() == 3 && notes[0].contains("fetched from other nodes"), "{notes:?}");
    assert!(notes.iter().any(|note| note.contains("another node's snapshot")), "{notes:?}");
    cluster.elect();
    cluster.expect_equal_states();
    assert!((0..3).all(|node| rows(&cluster, node) == expected));
}

fn put_step(key: &str, lease: NewLease) -> Step<'_> {
    Step::Put { key: key.as_bytes(), value: NewValue::Set(b"new"), lease, previous: false }
}

#[test]
fn puts_and_lease_revocations_are_replayed_on_the_intact_shards() {
    expect_recovery(compacted_between_snapshots(|writer, round| {
        writer.write(Op::RevokeLease { id: LeaseId(round) });
        let id = LeaseId(round + 1);
        writer.write(Op::GrantLease { id, ttl_s: 60 });
        for number in [21, 451, 881] {
            writer.transact(vec![put_step(&key(number + round), NewLease::Attach(id))]);
        }
    }));
}

#[test]
fn deletions_and_transactions_on_lost_keys_are_replayed_if_the_revisions_confirm_them() {
    expect_recovery(compacted_between_snapshots(|writer, round| {
        for number in [21, 451, 881] {
            writer.write(Op::Delete { key: key(number + round).as_bytes() });
            let key = key(number + 4 + round);
            let keys = KeyRange::key(key.as_bytes());
            let compare = Compare { keys, relation: Relation::Equal, operand: Operand::Version(1) };
            let condition = Step::If { compares: vec![compare], then: 1, otherwise: 0 };
            writer.transact(vec![condition, put_step(&key, NewLease::None)]);
        }
    }));
}

/// Deletes absent keys from the shards of the first two nodes, which cannot replay that.
fn delete_absent_keys(writer: &mut Writer) {
    for node in 0..2 {
        writer.write(Op::Delete { key: format!("{}/absent", lost_key(node)).as_bytes() });
        writer.write(Op::Put { key: lost_key(node).as_bytes(), value: b"new" });
    }
}

#[test]
fn a_shard_that_no_entry_writes_is_supplied_although_the_replay_is_uncertain() {
    expect_recovery(compacted_between_snapshots(|writer, _| delete_absent_keys(writer)));
}

#[test]
fn no_shard_is_supplied_if_its_revisions_are_unknown() {
    let (mut cluster, _) = compacted_between_snapshots(|writer, _| {
        delete_absent_keys(writer);
        writer.write(Op::Put { key: lost_key(2).as_bytes(), value: b"new" });
    });
    assert_eq!(repair_nodes(&mut cluster, &[0, 1, 2]), [""; 0]);
}

#[test]
fn a_shard_is_assembled_from_several_peers() {
    let mut writer =
        Writer::new([store::Options { shard_bytes: 1 << 30, ..SHARDED }, SHARDED, SHARDED]);
    writer.snapshot(1);
    writer.snapshot(2);
    // The first node's snapshot has history, which alternates between the peers' ranges.
    for number in [451, 881, 21, 452, 882] {
        writer.write(Op::Put { key: key(number).as_bytes(), value: b"new" });
    }
    writer.cluster.expect_equal_states();
    let at_least = Index(writer.cluster.status(0).applied_index);
    writer.cluster.send(0, RequestBody::FetchSnapshot(FetchSnapshot { at_least }));
    let changes = |cluster: &Cluster| {
        let reader = cluster.cells[0].running.as_ref().unwrap().0.reader();
        let changes = reader.changes(reader.oldest()).unwrap();
        changes.map(|change| (change.revision(), change.key().to_vec())).collect::<Vec<_>>()
    };
    let history = changes(&writer.cluster);
    let (mut cluster, expected) = writer.lose_shards();
    let notes = repair_nodes(&mut cluster, &[0]);
    assert!(notes[0].contains("1 of its 1 shards"), "{notes:?}");
    assert!(rows(&cluster, 0) == expected);
    assert_eq!(changes(&cluster), history);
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
fn a_node_without_main_files_keeps_its_values_although_its_disk_is_low_on_space() {
    let cluster = sharded();
    let (disk, values) = (&cluster.cells[1].disk, files(&cluster, 1, "values"));
    for path in ["snap", "copy"].map(|it| files(&cluster, 1, it)).concat() {
        disk.remove(&path).unwrap();
    }
    disk.set_capacity(Some(disk.used_bytes() / 4 * 5));
    assert!(repairing(&cluster, 1).is_snapshot_repair());
    assert!(!values.is_empty() && files(&cluster, 1, "values") == values);
}

#[test]
fn a_wal_repair_removes_unreferenced_files_only_if_no_main_file_is_lost() {
    for is_main_file_lost in [false, true] {
        let cluster = sharded();
        let (disk, values) = (&cluster.cells[1].disk, files(&cluster, 1, "values"));
        let unreferenced = values[0].with_file_name(format!("{:064}.a.values", 0));
        disk.create(&unreferenced).unwrap();
        if is_main_file_lost {
            for path in ["snap", "copy"].map(|it| files(&cluster, 1, it)).concat() {
                disk.remove(&path).unwrap();
            }
        }
        for path in files(&cluster, 1, "wal").iter().rev().take(3) {
            disk.tamper(path, |bytes| bytes[8000..8500].fill(0xA5));
        }
        lose_shard_of(&cluster, 0, &key(20));
        let peer = repairing(&cluster, 0);
        for capacity in [Some(disk.used_bytes() / 2), None] {
            disk.set_capacity(capacity);
            let mut repair = repairing(&cluster, 1);
            assert!(repair.missing_entries() > 0);
            while let Some((to, RepairRequest::Entries(want))) = repair.next_request() {
                repair.on_entries(to, want, peer.fetch(&want));
            }
            assert_eq!(repair.finish().is_ok(), capacity.is_none());
            let kept = files(&cluster, 1, "values");
            assert_eq!(kept.contains(&unreferenced), is_main_file_lost);
            assert!(!is_main_file_lost || values.iter().all(|path| kept.contains(path)));
        }
    }
}

/// If all segments were corrupt, a crash before the last step of the repair leaves no `*.wal` file.
#[test]
fn a_node_starts_with_only_repaired_segments() {
    let mut cluster = sharded();
    for path in files(&cluster, 1, "wal") {
        cluster.cells[1].disk.rename(&path, &path.with_extension("mend")).unwrap();
    }
    (0..3).for_each(|node| cluster.start(node));
    cluster.elect();
    cluster.expect_equal_states();
    assert_eq!(cluster.status(1).keys, KEYS + 1);
}

#[test]
fn a_repair_on_a_full_disk_can_be_repeated() {
    let mut cluster = sharded();
    lose_shard_of(&cluster, 1, &key(20));
    cluster.start(0);
    cluster.turns();
    for is_full in [true, false] {
        let mut repair = repairing(&cluster, 1);
        while let Some((to, RepairRequest::Range(want))) = repair.next_request() {
            let reader = cluster.cells[0].running.as_ref().unwrap().0.reader();
            reader.export(&want.keys).unwrap().send(|keys| repair.on_keys(to, keys));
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
fn a_discarded_snapshot_is_not_reported_as_corrupt() {
    let cluster = sharded();
    lose_shard_of(&cluster, 0, &key(20));
    let report = repairing(&cluster, 0).corruptions().concat();
    assert!(report.ends_with("are corrupt"), "{report}");

    for path in files(&cluster, 1, "values") {
        cluster.cells[1].disk.remove(&path).unwrap();
    }
    let report = repairing(&cluster, 1).corruptions().concat();
    assert!(report.ends_with("has no usable data files"), "{report}");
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
    let keys: Vec<_> = reader.scan(Range::ALL, reader.revision()).map(|row| row.key).collect();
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
    let options = cluster.options(0);
    let known = node::known_membership(&options.disk, &options.dir, options.identity).unwrap();
    assert_eq!(known.members().len(), 3);
}
