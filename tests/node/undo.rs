//! History is kept until writes need its space, and never causes a write to be rejected.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::collections::BTreeMap;

use harness::rng::Rng;
use harness::test_size;
use quicraft::node::{Node, RequestBody, Retention};
use quicraft::proto::client::Refusal;
use quicraft::proto::command::{Command, Op, Outcome, Revision};
use quicraft::proto::lease::{LeaseFate, LeaseId, LeaseRequest};
use quicraft::proto::limits::ONCE_RETENTION_MS;
use quicraft::proto::range::KeyRange;
use quicraft::proto::report::UndoObstacle;
use quicraft::proto::txn::{NewLease, NewValue, Step, Txn};
use quicraft::store::Range;

use crate::cluster::Cluster;
use crate::footprint::restart;
use crate::responses::Response;

const STORE_MAX: u64 = 2 << 20;
const GROUPS: usize = 8;
const RETENTION: Retention =
    Retention { revisions: 1_000_000, age_ms: 604_800_000, interval_ms: 0 };

type Rows = BTreeMap<Vec<u8>, Vec<u8>>;

struct Model {
    cluster: Cluster,
    rng: Rng,
    value_bytes: usize,
    rows: Rows,
    writes: u64,
    /// The sum of all increases of the store's size.
    growth_bytes: u64,
}

/// A range delete for which an undo was offered.
struct Delete {
    revision: Revision,
    rows: Rows,
    /// The size of the store without its history before the delete.
    live_bytes: u64,
    growth_bytes: u64,
}

impl Model {
    fn start(mut cluster: Cluster, seed: u64, value_bytes: usize) -> Model {
        cluster.retention = RETENTION;
        (0..cluster.cells.len()).for_each(|node| restart(&mut cluster, node));
        let leader = cluster.elect();
        cluster.connect_to(leader);
        let rng = Rng::new(seed);
        Model { cluster, rng, value_bytes, rows: Rows::new(), writes: 0, growth_bytes: 0 }
    }

    fn leader(&mut self) -> &Node {
        let leader = self.cluster.elect();
        &self.cluster.cells[leader].running.as_ref().unwrap().0
    }

    fn live_bytes(&mut self) -> u64 {
        let leader = self.leader();
        leader.status().store_bytes - leader.stats().discardable_bytes
    }

    /// Applies a transaction, and retries for a simulated minute while the leader is busy.
    fn transact(&mut self, steps: Vec<Step<'_>>) -> Result<Revision, Refusal> {
        let op = Op::Transact(Txn { steps });
        for _ in 0..600 {
            self.writes += 1;
            let leader = self.cluster.elect();
            let before = self.cluster.status(leader);
            let since_index = before.applied_index;
            let command = Command::WriteOnce { id: self.writes, since_index, op: op.clone() };
            let request = self.cluster.send_write(leader, &command);
            match self.cluster.wait(leader, request) {
                Response::Outcome(Outcome::Transacted { revision, .. }) => {
                    let after = self.cluster.status(leader).store_bytes;
                    self.growth_bytes += after.saturating_sub(before.store_bytes);
                    return Ok(Revision(revision));
                }
                Response::Refused(Refusal::NoSpace) => return Err(Refusal::NoSpace),
                Response::Refused(Refusal::Busy { .. } | Refusal::NotLeader { .. }) => {}
                other => panic!("{other:?}"),
            }
            self.cluster.now_ms += 100;
            self.cluster.idle_briefly();
        }
        panic!("the leader stays busy");
    }

    fn page_keys(&self) -> usize {
        (8000 / (self.value_bytes + 100)).max(1)
    }

    fn put(&mut self, rows: Rows) -> Result<(), Refusal> {
        for page in Vec::from_iter(rows).chunks(self.page_keys()) {
            self.transact(
                page.iter().map(|(key, value)| put(key, value, NewLease::None)).collect(),
            )?;
            self.rows.extend(page.iter().cloned());
        }
        Ok(())
    }

    fn put_random(&mut self, keys: Vec<Vec<u8>>) -> Result<(), Refusal> {
        let rows = keys.into_iter().map(|key| (key, self.rng.bytes(self.value_bytes))).collect();
        self.put(rows)
    }

    fn add_page(&mut self) -> Result<(), Refusal> {
        let numbers = self.rows.len()..self.rows.len() + self.page_keys();
        self.put_random(numbers.map(|it| format!("{}/{it:06}", it % GROUPS).into()).collect())
    }

    fn overwrite_page(&mut self) {
        let first = self.rng.index(self.rows.len());
        let keys = Vec::from_iter(self.rows.keys().skip(first).take(self.page_keys()).cloned());
        if self.put_random(keys.clone()).is_ok() {
            return;
        }
        // The cached outcomes of recent writes can fill the rest of a store, until they expire.
        assert_eq!(self.leader().stats().discardable_bytes, 0, "the history can make room");
        self.cluster.now_ms += 2 * ONCE_RETENTION_MS;
        self.cluster.run(50);
        self.put_random(keys).expect("the expired outcomes have made room");
    }

    fn delete_group(&mut self, group: usize) -> Option<Delete> {
        let (from, to) = (format!("{group}/").into_bytes(), format!("{group}0").into_bytes());
        let (live_bytes, obstacle) = (self.live_bytes(), self.leader().stats().undo_obstacle);
        let keys = KeyRange::between(&from, Some(&to));
        let revision = self.transact(vec![Step::Delete { keys, previous: false }]).unwrap();
        let rows = self.rows.extract_if(from.clone()..to.clone(), |_, _| true).collect();
        let delete = Delete { revision, rows, live_bytes, growth_bytes: self.growth_bytes };
        assert!(obstacle.is_none() || live_bytes > STORE_MAX / 32 * 31, "{live_bytes} bytes");
        obstacle.is_none().then_some(delete)
    }

    /// Restores the keys from the history, or from the model if writes have needed their space.
    fn undo(&mut self, delete: Delete) {
        let (reader, at) = (self.leader().reader(), Revision(delete.revision.0 - 1));
        if reader.oldest() <= at {
            let old = reader.scan(Range::ALL, at).filter(|row| delete.rows.contains_key(row.key));
            let old = old.map(|row| (row.key.to_vec(), row.value.read().unwrap().to_vec()));
            assert!(Rows::from_iter(old) == delete.rows);
        } else {
            let later = self.growth_bytes - delete.growth_bytes;
            let needed = delete.live_bytes + later;
            // A store that keeps growing frees 1/8 of its size once it is almost full.
            let is_growing = later >= STORE_MAX / 40 && needed >= STORE_MAX / 10 * 8;
            assert!(is_growing || needed >= STORE_MAX / 32 * 31, "{needed}, {later} bytes later");
        }
        drop(reader);
        self.put(delete.rows).expect("the keys have fitted before the delete");
    }
}

impl Cluster {
    fn idle_briefly(&mut self) {
        for cell in &mut self.cells {
            let Some((_, writer)) = &mut cell.running else { continue };
            cell.input.persisted.extend(writer.idle().unwrap());
        }
        self.run(10);
    }
}

fn put<'a>(key: &'a [u8], value: &'a [u8], lease: NewLease) -> Step<'a> {
    Step::Put { key, value: NewValue::Set(value), lease, previous: false }
}

fn with_small_store(size: usize, seed: u64, value_bytes: usize) -> Model {
    Model::start(Cluster::with_limits(size, u64::MAX, STORE_MAX), seed, value_bytes)
}

#[test]
fn an_undo_that_was_offered_succeeds_unless_later_writes_have_needed_its_space() {
    let percents = test_size(vec![50, 81, 93, 99], vec![50, 70, 76, 81, 88, 93, 96, 98, 99]);
    for (seed, percent) in (0..test_size(4, 108)).zip(percents.into_iter().cycle()) {
        let value_bytes = [3000, 300, 60, 1000][seed as usize % 4];
        println!("seed {seed}: {percent}% with values of {value_bytes} bytes");
        let mut model = with_small_store(if seed % 5 == 1 { 3 } else { 1 }, seed, value_bytes);
        while model.leader().status().store_bytes < STORE_MAX * percent / 100 {
            model.add_page().unwrap();
        }

        for round in 0..test_size(4, GROUPS - 1) {
            let pages = *model.rng.pick(&[0, 3, 30, 150]);
            (0..pages).for_each(|_| model.overwrite_page());
            let Some(delete) = model.delete_group(round) else { continue };
            let pages = *model.rng.pick(&[0, 1, 3, 10, 100]);
            (0..pages).for_each(|_| model.overwrite_page());
            model.cluster.now_ms += 36_000_000;
            model.cluster.run(50);
            model.undo(delete);
        }
        model.cluster.expect_equal_states();
        assert!(model.cluster.store_bytes_peak <= STORE_MAX / 8 * 9);
    }
}

#[test]
fn a_store_rejects_new_keys_only_when_no_history_is_left() {
    for value_bytes in [60, 3000] {
        let mut model = with_small_store(1, 1, value_bytes);
        while model.add_page().is_ok() {
            if model.live_bytes() < STORE_MAX / 10 * 9 {
                model.overwrite_page();
            }
        }
        let stats = model.leader().stats();
        assert!(stats.discardable_bytes < STORE_MAX / 64, "{stats:?}");
        assert!(stats.is_store_full && stats.undo_obstacle == Some(UndoObstacle::StoreFull));
    }
}

#[test]
fn history_gives_way_to_writes_on_a_small_disk() {
    const DISK_BYTES: u64 = 40 << 20;
    for size in test_size(vec![1], vec![1, 3]) {
        let mut cluster = Cluster::with_snapshots_every(size, DISK_BYTES / 32);
        cluster.store.cache_bytes = 1 << 20;
        cluster.cells.iter().for_each(|cell| cell.disk.set_capacity(Some(DISK_BYTES)));
        let mut model = Model::start(cluster, 1, 30_000);
        (0..200).for_each(|_| model.add_page().unwrap());
        (0..100).for_each(|_| model.overwrite_page());
        assert_eq!(model.leader().status().oldest_revision, 1, "the disk has space");

        (0..test_size(1500, 6000)).for_each(|_| model.overwrite_page());
        let status = model.leader().status();
        assert!((100..status.revision - 100).contains(&status.oldest_revision), "{status:?}");
    }
}

#[test]
fn the_expiry_of_a_deleted_key_is_kept_as_long_as_its_history() {
    let mut model = with_small_store(1, 1, 10);
    let id = LeaseId(7);
    model.transact(vec![put(b"0/a", b"v", NewLease::Own { id, ttl_s: 3600 })]).unwrap();
    let delete = model.delete_group(0).unwrap();
    let leader = model.cluster.elect();
    let request = model.cluster.send(leader, RequestBody::Snapshot);
    model.cluster.wait(leader, request);
    restart(&mut model.cluster, leader);

    let cluster = &mut model.cluster;
    let leader = cluster.elect();
    let fate = |cluster: &mut Cluster| {
        let request = LeaseRequest::Fates { ids: vec![id] };
        let request = cluster.send(leader, RequestBody::Lease { request, client: None });
        cluster.wait(leader, request)
    };
    cluster.now_ms += 600_000;
    assert_eq!(fate(cluster), Response::Fates(vec![LeaseFate::Deleted { left_ms: 3_000_000 }]));
    cluster.once(leader, Op::Compact { revision: delete.revision.0 });
    assert_eq!(fate(cluster), Response::Fates(vec![LeaseFate::Ended]));
}
