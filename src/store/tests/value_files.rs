//! Tests of stores whose values exceed the cache, and are read from files.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::history::{compact, compact_round, compacted, rows};
use super::shared_files::{Fixture, dir_on};
use super::{Client, OPTIONS, newest};
use crate::disk::MemDisk;
use crate::node::run::{Checkpointer, Positions};
use crate::proto::command::{Op, Revision};
use crate::proto::txn::Sort;
use crate::store::keys::extents::EXTENT_BYTES;
use crate::store::{Adoption, Options, Pace, Range, ReadAhead, Row, Scratch, Store, Unreadable};

const CACHED: Options = Options { cache_bytes: EXTENT_BYTES as u64, ..OPTIONS };
const KEYS: u64 = 1000;

/// A store with one snapshot, in which every extent has keys from the whole range.
pub(super) fn saved() -> Fixture {
    let mut fixture = Fixture::of(Client::of(newest(CACHED)));
    (0..KEYS).for_each(|key| fixture.put(key * 37 % KEYS));
    assert!(fixture.client.store.unevicted_bytes() > 0);
    save(&mut fixture);
    fixture
}

fn save(fixture: &mut Fixture) -> u64 {
    fixture.set(b"short", b"");
    let (info, _) = fixture.save();
    fixture.client.store.on_checkpoint();
    assert_eq!(fixture.client.store.unevicted_bytes(), 0);
    info.bytes
}

fn restart(fixture: &mut Fixture) {
    fixture.disk.crash();
    let (store, _) = fixture.dir.load_newest(CACHED).unwrap().loaded.unwrap();
    fixture.client.store = store;
}

pub(super) fn assert_intact(fixture: &Fixture) {
    let store = &fixture.client.store;
    assert!(rows(&store.reader(), store.revision()) == fixture.model);
}

/// The name of an evicted extent's file.
pub(super) fn file_name(fixture: &Fixture, number: usize, set: &str) -> String {
    let extent =
        fixture.client.store.space.writers()[0].arena().extents().iter().nth(number).unwrap();
    assert!(extent.is_evicted());
    format!("{}.{set}.values", blake3::Hash::from(extent.hash(extent.len()).unwrap()))
}

#[test]
fn splits_share_files_and_compactions_free_them() {
    let mut fixture = saved();
    let (old_reader, old_model) = (fixture.client.store.reader(), fixture.model.clone());
    let (revision, bytes) = (old_reader.revision(), save(&mut fixture));
    compact_round(&mut fixture.client.store);
    assert!(fixture.client.store.shards() > 2);
    assert_eq!(fixture.client.store.unevicted_bytes(), 0, "the split has copied values");
    assert!(save(&mut fixture) < bytes / 8 * 9, "a file is listed several times");
    for _ in 0..12 {
        restart(&mut fixture);
        assert_intact(&fixture);
        for _ in 0..KEYS / 2 {
            let key = fixture.random.below(KEYS);
            fixture.put(key);
        }
        compact(&mut fixture.client.store, Revision(u64::MAX));
        compact_round(&mut fixture.client.store);
        assert!(save(&mut fixture) < 3 * bytes);
        assert!(fixture.client.store.memory_bytes() < bytes / 3);
    }
    assert!(rows(&old_reader, revision) == old_model);
    let path = &fixture.dir.list().unwrap()[0].1;
    fixture.assert_loads(&fixture.dir, path);
    let target = dir_on(&MemDisk::new());
    let restored = target.restore_from(&fixture.dir, path, None, |meta| meta).unwrap();
    let (store, _) = Store::load(&target, &restored.path, CACHED).unwrap();
    assert!(store.evicted_bytes() >= KEYS * 900);
    assert!(rows(&store.reader(), store.revision()) == fixture.model);
}

#[test]
fn a_read_repairs_a_file_from_its_parity_or_its_second_copy() {
    let mut fixture = saved();
    save(&mut fixture);
    let [path, other] = [0, 1].map(|it| fixture.dir.path().join(file_name(&fixture, it, "b")));
    let [good, other] = [&path, &other].map(|it| fixture.disk.dump(it).unwrap());
    let flipped = |at: usize| [&good[..at], &[!good[at]], &good[at + 1..]].concat();
    let first_checksum = EXTENT_BYTES / 900 * 900;
    for bad in [flipped(5000), flipped(first_checksum), vec![0; good.len()], other] {
        fixture.disk.tamper(&path, |bytes| bytes.clone_from(&bad));
        restart(&mut fixture);
        assert!(fixture.disk.dump(&path).unwrap() == bad, "the restart has read the values");
        assert_intact(&fixture);
        assert!(fixture.disk.dump(&path).unwrap() == good);
    }
}

#[test]
fn loaded_values_are_not_read_again() {
    let fixture = saved();
    let reader = fixture.client.store.reader();
    let all = ReadAhead::rows(|| reader.scan(Range::ALL, reader.revision()));
    let all: Vec<_> = all.map(Result::unwrap).collect();
    assert_eq!(all.len(), fixture.model.len());
    let loaded = ReadAhead::start(all.iter().map(|(row, _)| row.value)).finish();
    let path = fixture.dir.path().join(file_name(&fixture, 0, "a"));
    fixture.disk.tamper(&path, Vec::clear);
    assert_eq!(fixture.dir.missing_files(), [path]);
    for (row, value) in all {
        assert!(*loaded.try_read(row.value).unwrap().unwrap() == *value);
    }
}

#[test]
fn unloaded_values_are_loaded_again() {
    let fixture = saved();
    let reader = fixture.client.store.reader();
    let rows: Vec<_> = reader.scan(Range::ALL, reader.revision()).collect();
    let expected: Vec<_> = rows.iter().map(|row| row.value.read().unwrap().to_vec()).collect();
    let mut reads = ReadAhead::start(rows.iter().map(|row| row.value));
    reads.unload();
    assert!(!reads.is_complete());

    let loaded = reads.finish();
    fixture.disk.tamper(&fixture.dir.path().join(file_name(&fixture, 0, "a")), Vec::clear);
    for (row, value) in rows.iter().zip(expected) {
        assert!(*loaded.try_read(row.value).unwrap().unwrap() == *value);
    }
}

#[test]
fn lost_values_are_errors_until_a_peer_supplies_them() {
    let (mut fixture, mut peer) = (saved(), saved());
    for set in ["a", "b"] {
        let path = fixture.dir.path().join(file_name(&fixture, 0, set));
        fixture.disk.tamper(&path, |bytes| bytes[..16 << 10].fill(0));
    }
    assert!(fixture.dir.scrub().any(|step| step.needs_snapshot));
    for node in [&mut fixture, &mut peer] {
        node.put(37);
        for _ in 0..3 {
            save(node);
        }
        restart(node);
    }
    let store = &mut fixture.client.store;
    let reader = store.reader();
    let mut all: Vec<_> = reader.scan(Range::ALL, reader.revision()).collect();
    assert_eq!(all.iter().filter(|row| row.value.read().is_err()).count(), 18);
    assert_eq!(Row::sort(&mut all, Sort::Value, false), Err(Unreadable));
    let append = Op::Append { key: &[0; 8], value: b"" };
    assert_eq!(store.check_values(&append), Err(Unreadable));
    let compact = |store: &mut Store| {
        let compaction = store.next_repair_compaction(u64::MAX).unwrap();
        assert!(matches!(store.adopt(compacted(compaction)), Adoption::Adopted));
    };
    compact(store);
    let lost: Vec<_> = store.reader().lost_values().collect();
    assert_eq!(lost.len(), 19, "one of the values is in the history");
    for value in lost {
        peer.client.store.reader().export(&value.want).unwrap().send(|it| !value.supply(it));
    }
    assert_eq!(store.check_values(&append), Ok(()));
    compact(store);
    assert!(!store.reader().has_corrupt_files());
    fixture.save_after_corruption(true);
    restart(&mut fixture);
    assert_intact(&fixture);
}

#[test]
fn an_urgent_snapshot_evicts_as_it_writes_and_keeps_those_files_if_it_fails() {
    let mut fixture = Fixture::of(Client::of(newest(CACHED)));
    (0..KEYS).for_each(|key| fixture.put(key));
    let store = &mut fixture.client.store;
    let first = Arc::clone(store.space.writers()[0].arena().extents().iter().next().unwrap());
    let (meta, unevicted) = (store.describe([0; 16]).meta, store.unevicted_bytes());
    let pace = Pace { urgent: Arc::new(true.into()), ..Pace::default() };
    let mut cancel = || pace.cancel.store(first.is_evicted(), Ordering::Relaxed);
    assert!(store.checkpoint().write(&fixture.dir, &meta, &pace, &mut cancel).is_err());
    store.on_eviction();
    assert!(store.unevicted_bytes() < unevicted);
    assert_eq!(fixture.dir.names().unwrap(), [file_name(&fixture, 0, "a")]);
    save(&mut fixture);
    restart(&mut fixture);
    assert_intact(&fixture);
}

#[test]
fn a_snapshot_frees_each_temporary_copy_before_it_writes_the_next_file() {
    let mut fixture = Fixture::of(Client::of(newest(CACHED)));
    (0..KEYS).for_each(|key| fixture.put(key));
    let store = &mut fixture.client.store;
    store.maybe_spill(&Scratch::Files(std::env::temp_dir())).unwrap();
    let arena = Arc::clone(store.space.writers()[0].arena());
    let (meta, mut counts) = (store.describe([0; 16]).meta, Vec::new());
    let mut count = || counts.push(arena.extents().iter().filter(|it| it.is_in_scratch()).count());
    store.checkpoint().write(&fixture.dir, &meta, &Pace::default(), &mut count).unwrap();
    counts.dedup();
    assert_eq!(counts, Vec::from_iter((0..=arena.extents().iter().count()).rev()));
    assert_intact(&fixture);
}

#[test]
fn files_that_a_transfer_has_pinned_are_removed_when_it_ends() {
    let mut fixture = saved();
    let index = fixture.client.store.applied_index();
    let outgoing = crate::store::Outgoing::open(&fixture.dir, index).unwrap();
    save(&mut fixture);
    fixture.dir.retain(1).unwrap();
    let mut checkpointer = Checkpointer::new(fixture.dir.clone(), [0; 16], Pace::default(), 0);
    while checkpointer.step(Positions::default(), 0).is_some() {}
    let used = fixture.disk.used_bytes();
    assert!(checkpointer.remainder().unwrap().is_pinned && fixture.disk.used_bytes() == used);
    assert!(checkpointer.due_in(0).as_millis() < 1000);
    drop(outgoing);
    assert!(!checkpointer.remainder().unwrap().is_pinned && fixture.disk.used_bytes() < used);
    assert!(checkpointer.due_in(0).as_millis() >= 1000);
}
