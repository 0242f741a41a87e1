//! Stores that fill their own disks: deleting or overwriting values must always free space.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::collections::BTreeMap;
use std::path::PathBuf;

use harness::test_size;
use quicraft::node::{Node, ReaderEviction, RequestBody};
use quicraft::proto::client::Refusal;
use quicraft::proto::command::{Command, Op};
use quicraft::proto::range::KeyRange;
use quicraft::proto::txn::{NewLease, NewValue, Step, Txn};
use quicraft::store::snapshot::Copies;

use crate::cluster::Cluster;
use crate::footprint::restart;
use crate::responses::Response;
use crate::snapshots::Lost;

const DISK_BYTES: u64 = 40 << 20;
const VALUE_BYTES: u64 = 15 << 10;

/// A cluster with small disks, and the number of the last write to each of its keys.
struct Model {
    cluster: Cluster,
    keys: BTreeMap<u64, u64>,
    writes: u64,
}

fn value(write: u64) -> Vec<u8> {
    write.to_le_bytes().repeat(VALUE_BYTES as usize / 8)
}

/// Scatters consecutive numbers, so that every file has keys of every range.
fn name(key: u64) -> String {
    format!("{:016x}", key.wrapping_mul(0x9e37_79b9_7f4a_7c15))
}

impl Model {
    fn start(configure: impl FnOnce(&mut Cluster)) -> Model {
        Model::with_nodes(1, configure)
    }

    fn with_nodes(size: usize, configure: impl FnOnce(&mut Cluster)) -> Model {
        let mut cluster = Cluster::with_snapshots_every(size, DISK_BYTES / 32);
        cluster.store.cache_bytes = 1 << 20;
        cluster.retention.revisions = u64::MAX;
        cluster.cells.iter().for_each(|cell| cell.disk.set_capacity(Some(DISK_BYTES)));
        configure(&mut cluster);
        (0..size).for_each(|node| restart(&mut cluster, node));
        let leader = cluster.elect();
        cluster.connect_to(leader);
        Model { cluster, keys: BTreeMap::new(), writes: 0 }
    }

    fn try_apply(&mut self, op: Op<'_>) -> Response {
        self.writes += 1;
        let leader = self.cluster.elect();
        let since_index = self.cluster.status(leader).applied_index;
        let command = Command::WriteOnce { id: self.writes, since_index, op };
        let request = self.cluster.send_write(leader, &command);
        self.cluster.wait(leader, request)
    }

    /// Returns false if the disk is full.
    fn put(&mut self, key: u64) -> bool {
        for _ in 0..50 {
            let (name, value) = (name(key), value(self.writes + 1));
            match self.try_apply(Op::Put { key: name.as_bytes(), value: &value }) {
                Response::Outcome(_) => {
                    self.keys.insert(key, self.writes);
                    return true;
                }
                Response::Refused(Refusal::NoSpace) => return false,
                _ => self.pass_second(),
            }
        }
        panic!("a put is neither accepted nor rejected");
    }

    /// Adds keys until the disk is full, but at most `bytes_max`. Returns the size of their values.
    fn add(&mut self, bytes_max: u64) -> u64 {
        let new = (self.writes..).take((bytes_max / VALUE_BYTES) as usize);
        new.take_while(|key| self.put(*key)).count() as u64 * VALUE_BYTES
    }

    /// Adds keys without long values until the disk is full, and returns their number.
    fn fill_with_keys(&mut self) -> u64 {
        let (value, lease) = (NewValue::Set(b"v"), NewLease::None);
        let mut added = 0;
        for _ in 0..2000 {
            let keys = Vec::from_iter((0..16).map(|key| name(self.writes * 16 + key).repeat(32)));
            let keys = keys.iter().map(String::as_bytes);
            let steps = keys.map(|key| Step::Put { key, value, lease, previous: false });
            match self.try_apply(Op::Transact(Txn { steps: steps.collect() })) {
                Response::Outcome(_) => added += 16,
                Response::Refused(Refusal::NoSpace) => return added,
                _ => self.pass_second(),
            }
        }
        panic!("the disk does not become full");
    }

    /// Deletes every `step`-th key and compacts. No request may have to be repeated.
    fn delete(&mut self, step: usize) {
        for key in Vec::from_iter(self.keys.keys().copied().step_by(step)) {
            let response = self.try_apply(Op::Delete { key: name(key).as_bytes() });
            assert!(matches!(response, Response::Outcome(_)), "{response:?}");
            self.keys.remove(&key);
        }
        self.compact();
    }

    fn compact(&mut self) {
        let leader = self.cluster.elect();
        let revision = self.cluster.status(leader).revision;
        let response = self.try_apply(Op::Compact { revision });
        assert!(matches!(response, Response::Outcome(_)), "{response:?}");
    }

    fn pass_second(&mut self) {
        self.cluster.now_ms += 1000;
        self.cluster.idle();
    }

    fn node(&self) -> &Node {
        &self.cluster.cells[0].running.as_ref().unwrap().0
    }

    fn live_bytes(&self) -> u64 {
        self.keys.len() as u64 * VALUE_BYTES
    }

    fn used_bytes(&self) -> u64 {
        self.cluster.cells[0].disk.used_bytes()
    }

    fn wal_segments(&self) -> usize {
        let files = self.cluster.cells[0].disk.files();
        files.iter().filter(|path| path.extension().is_some_and(|it| it == "wal")).count()
    }

    fn crash_and_verify(&mut self) {
        restart(&mut self.cluster, 0);
        self.cluster.elect();
        while self.cluster.status(0).applied_index < self.cluster.status(0).commit_index {
            self.pass_second();
        }
        for (&key, &write) in &self.keys {
            let is_equal = self.cluster.get(0, &name(key)) == Response::Value(value(write));
            assert!(is_equal, "key {key}");
        }
    }
}

#[test]
fn deleting_a_fifth_of_every_file_frees_a_full_disk() {
    let cases: [fn(&mut Cluster); 4] = [
        |_| (),
        |cluster| cluster.store.cache_bytes = u64::MAX,
        |cluster| cluster.snapshot_copies = Some(Copies::Two),
        // Shards that are split late share their files.
        |cluster| cluster.store.shard_bytes = 1,
    ];
    for (case, configure) in cases.into_iter().enumerate().take(test_size(1, cases.len())) {
        let mut model = Model::start(configure);
        let capacity = model.add(DISK_BYTES);
        let copies = if model.cluster.snapshot_copies.is_some() { 2 } else { 1 };
        assert!(copies * capacity > DISK_BYTES / 10 * 6, "case {case}: {capacity}");
        model.delete(5);
        let added = model.add(DISK_BYTES);
        assert!(added > capacity / 6, "case {case}: {added} of {capacity}");
        assert!(model.wal_segments() <= 2, "case {case}: a snapshot would free the WAL");
        model.crash_and_verify();
    }
}

#[test]
fn updates_are_never_rejected_while_live_data_takes_60_percent_of_the_disk() {
    let mut model = Model::start(|_| ());
    model.add(DISK_BYTES / 10 * 6);
    let keys = Vec::from_iter(model.keys.keys().copied());
    for update in 0..keys.len() {
        assert!(model.put(keys[update * 7919 % keys.len()]), "update {update}");
        if update % 100 == 0 {
            model.compact();
        }
    }
    model.crash_and_verify();
}

#[test]
fn a_reader_that_holds_replaced_files_is_interrupted_before_the_disk_is_full() {
    let mut model = Model::start(|_| ());
    model.add(DISK_BYTES / 2);
    let mut reader = Some(model.node().reader());
    let keys = Vec::from_iter(model.keys.keys().copied());
    for (update, &key) in keys.iter().enumerate() {
        if reader.is_some() && update % 10 == 0 {
            model.cluster.run(10);
            reader.take_if(|_| model.node().stats().reader_eviction == ReaderEviction::Stalled);
        }
        assert!(model.put(key), "update {update}");
        if update % 100 == 0 {
            model.compact();
        }
    }
    assert!(reader.is_none());
}

#[test]
fn compacted_values_do_not_count_against_the_quota() {
    let mut model = Model::start(|cluster| cluster.quota_bytes = Some(6 << 20));
    let capacity = model.add(DISK_BYTES);
    // The files stay too full to be rewritten.
    model.delete(10);
    model.pass_second();
    assert!(!model.node().stats().is_store_full);
    let added = model.add(DISK_BYTES);
    assert!((capacity / 12..capacity / 8).contains(&added), "{added} of {capacity}");
    model.delete(50);
    model.crash_and_verify();
    assert!(model.put(0));
}

#[test]
fn a_full_follower_frees_space_before_it_catches_up_with_new_data() {
    let mut model = Model::with_nodes(3, |cluster| cluster.replay_bytes = Some(32 << 20));
    model.add(DISK_BYTES);
    model.delete(8);
    assert!(model.put(0), "the leader waits for the followers to free their space");
    model.pass_second();
    let follower = (model.cluster.elect() + 1) % 3;
    model.cluster.crash(follower);
    model.delete(2);
    (0..3).for_each(|node| _ = model.cluster.send(node, RequestBody::Defragment));
    assert!(model.add(4 << 20) > 3 << 20);
    model.cluster.delayed_compactions = Some((follower, Vec::new()));
    restart(&mut model.cluster, follower);
    let used = model.cluster.cells[follower].disk.used_bytes();
    model.pass_second();
    let grown = model.cluster.cells[follower].disk.used_bytes().saturating_sub(used);
    assert!(grown < 3 << 20, "{grown} bytes: {:?}", model.cluster.status(follower));
    let (_, compacted) = model.cluster.delayed_compactions.take().unwrap();
    model.cluster.cells[follower].input.compacted.extend(compacted);
    model.cluster.expect_equal_states();
    assert_eq!(model.cluster.snapshots_sent, 0);
}

#[test]
fn nodes_with_full_disks_that_each_lose_a_key_file_and_the_main_file_recover_and_can_delete() {
    const SMALL_DISK_BYTES: u64 = 4 << 20;
    let mut model = Model::with_nodes(3, |cluster| {
        cluster.store.chunk_bytes = 64 << 10;
        cluster.snapshot_log_bytes = SMALL_DISK_BYTES / 32;
        cluster.cells.iter().for_each(|cell| cell.disk.set_capacity(Some(SMALL_DISK_BYTES)));
    });
    let mut keys = model.fill_with_keys();
    model.pass_second();
    keys += model.fill_with_keys();
    model.cluster.expect_equal_states();
    let bytes = model.cluster.status(0).store_bytes;
    assert!(bytes > SMALL_DISK_BYTES / 5 * 2, "the copies need no space of their own: {bytes}");
    for node in 0..3 {
        model.cluster.crash(node);
        let disk = &model.cluster.cells[node].disk;
        let is_original = |path: &&PathBuf| path.to_string_lossy().ends_with(".a.values");
        disk.tamper(disk.files().iter().filter(is_original).nth(node).unwrap(), Vec::clear);
        model.cluster.corrupt_newest_snapshot(node);
    }
    (0..3).for_each(|node| restart(&mut model.cluster, node));
    model.cluster.elect();
    model.cluster.expect_equal_states();
    assert_eq!(model.cluster.status(0).keys, keys);

    // A compaction keeps the keys that its own revision has deleted, so a small delete comes last.
    for end in [b"30", b"31"] {
        let delete = Step::Delete { keys: KeyRange::between(b"0", Some(end)), previous: false };
        model.try_apply(Op::Transact(Txn { steps: vec![delete] }));
    }
    model.compact();
    let added = model.fill_with_keys();
    assert!(added > keys / 8, "{added} of {keys}");
}

#[test]
fn a_wal_that_exceeds_the_free_space_is_applied_and_freed_in_steps() {
    let mut model = Model::start(|cluster| {
        cluster.store.cache_bytes = 0;
        cluster.lost = Lost::Failed;
    });
    model.add(6 << 20);
    model.cluster.cells[0].disk.set_capacity(Some(model.used_bytes() + (2 << 20)));
    model.cluster.lost = Lost::Nothing;
    model.crash_and_verify();
    let status = model.cluster.status(0);
    assert!(status.snapshot_index > status.applied_index / 2, "{status:?}");
}

#[test]
fn a_defragmentation_returns_when_the_space_is_free() {
    for (copies, count) in [(Copies::One, 1), (Copies::Two, 2)] {
        let mut model = Model::start(|cluster| cluster.snapshot_copies = Some(copies));
        model.add(4 << 20);
        model.delete(3);
        let request = model.cluster.send(0, RequestBody::Defragment);
        let response = (0..1000).find_map(|_| {
            model.cluster.now_ms += 10;
            model.cluster.run(1);
            model.cluster.response(0, request)
        });
        assert_eq!(response, Some(Response::Other));
        let (used, live) = (model.used_bytes(), count * model.live_bytes());
        assert!(used < live + live / 5, "{copies:?}: {used} bytes for {live}");
        model.crash_and_verify();
    }
}
