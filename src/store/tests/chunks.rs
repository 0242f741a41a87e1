//! Tests that snapshots with chunked arenas write only what changed and load identical bytes.

use super::history::{compact, compact_round, save};
use super::shared_files::{Fixture, dir_on};
use super::{Client, OPTIONS, Random, newest};
use crate::disk::MemDisk;
use crate::proto::command::Op;
use crate::store::image::snapshot::SnapshotInfo;
use crate::store::{Options, Store};
use crate::test_size::test_size;

const KEYS: u64 = 40_000;

/// A fixture with many keys whose values are short enough to be stored in the arenas.
fn short_values() -> Fixture {
    let mut fixture = Fixture::of(Client::new());
    (0..KEYS).for_each(|key| put(&mut fixture, key));
    let now = fixture.client.store.revision();
    compact(&mut fixture.client.store, now);
    (0..8).for_each(|_| compact_round(&mut fixture.client.store));
    assert!(fixture.client.store.shards() > 4);
    fixture
}

fn put(fixture: &mut Fixture, key: u64) {
    let value = fixture.random.bytes(8);
    fixture.set(&key.to_be_bytes(), &value);
}

/// Asserts that the arenas loaded from a snapshot equal the store's arenas byte for byte.
fn assert_same_bytes(store: &Store, fixture: &Fixture, info: &SnapshotInfo) {
    let (loaded, _) = Store::load(&fixture.dir, &info.path, OPTIONS).unwrap();
    let ours = store.space.writers().iter().filter(|writer| writer.counts().nodes > 0);
    assert!(ours.map(|it| it.image()).eq(loaded.space.writers().iter().map(|it| it.image())));
}

#[test]
fn a_snapshot_writes_only_what_has_changed() {
    let mut fixture = short_values();
    let (first, ..) = fixture.save();
    assert!(first.new_bytes >= first.bytes - 100);
    fixture.client.write(Op::Delete { key: b"none" });
    fixture.save();
    fixture.client.write(Op::Delete { key: b"none" });
    let (unchanged, new) = fixture.save();
    assert!(new.is_empty() && unchanged.new_bytes < first.bytes / 100, "{new:?}");
    for _ in 0..KEYS / 100 {
        let key = fixture.random.below(KEYS);
        put(&mut fixture, key);
    }
    let (changed, ..) = fixture.save();
    assert!(changed.new_bytes < first.bytes / 10, "{} of {}", changed.new_bytes, first.bytes);
    assert_same_bytes(&fixture.client.store, &fixture, &changed);
    // After a restart, snapshots keep reusing the same files.
    let loaded = fixture.assert_loads(&fixture.dir, &changed.path);
    fixture.client.store.replace(loaded);
    put(&mut fixture, 7);
    let (later, ..) = fixture.save();
    assert!(later.new_bytes < first.bytes / 10, "{} of {}", later.new_bytes, first.bytes);
    assert_same_bytes(&fixture.client.store, &fixture, &later);
}

#[test]
fn no_change_is_missed_whatever_happens_between_two_snapshots() {
    let mut fixture = short_values();
    let mut random = Random(9);
    let one_file = super::history::dir();
    for round in 0..test_size(12, 60) {
        for _ in 0..[0, 3, 100, 3000][random.below(4) as usize] {
            match (random.below(4), random.below(2 * KEYS)) {
                (0, key) => fixture.remove(&key.to_be_bytes()),
                (_, key) => put(&mut fixture, key),
            }
        }
        put(&mut fixture, round);
        match random.below(8) {
            0 => drop(fixture.client.store.checkpoint()),
            1 => _ = save(&mut fixture.client.store, &one_file),
            2 => _ = save(&mut fixture.client.store, &dir_on(&MemDisk::new())),
            3 => compact_round(&mut fixture.client.store),
            _ => {
                let (info, ..) = fixture.save();
                assert_same_bytes(&fixture.client.store, &fixture, &info);
                let whole = fixture.client.store.bytes();
                assert!(info.bytes < whole + whole / 6, "{} for {whole}", info.bytes);
                if random.below(4) == 0 {
                    let loaded = fixture.assert_loads(&fixture.dir, &info.path);
                    fixture.client.store.replace(loaded);
                }
            }
        }
    }
}

#[test]
fn writes_during_a_snapshot_appear_in_the_next_one() {
    let mut fixture = short_values();
    for round in 0..4 {
        put(&mut fixture, round);
        let dir = fixture.dir.clone();
        let store = &mut fixture.client.store;
        let meta = super::history::meta(store.applied_index());
        let checkpoint = store.checkpoint();
        let before: Vec<Vec<u8>> =
            store.space.writers().iter().map(|it| it.image().into()).collect();
        let mut on_progress = || {
            let key = fixture.random.below(2 * KEYS);
            put(&mut fixture, key);
        };
        let info = checkpoint.write(&dir, &meta, &Default::default(), &mut on_progress).unwrap();
        let (loaded, _) = Store::load(&dir, &info.path, OPTIONS).unwrap();
        assert!(loaded.space.writers().iter().map(|it| it.image()).eq(&before), "round {round}");
    }
}

#[test]
fn chunks_of_another_size_are_loaded_and_rewritten() {
    let options = Options { chunk_bytes: 4 << 10, ..OPTIONS };
    let mut fixture = Fixture::of(Client::of(newest(options)));
    (0..2000).for_each(|key| put(&mut fixture, key));
    let (info, ..) = fixture.save();
    let loaded = fixture.assert_loads(&fixture.dir, &info.path);
    fixture.client.store.replace(loaded);
    put(&mut fixture, 1);
    let (info, ..) = fixture.save();
    assert_same_bytes(&fixture.client.store, &fixture, &info);
}
