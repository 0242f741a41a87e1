//! Tests that snapshots with chunked arenas write only what changed and load identical bytes.

use super::history::{compact, save, tidy};
use super::shared_files::{Place, dir_on};
use super::{Client, OPTIONS, Random, newest};
use crate::disk::MemDisk;
use crate::proto::command::Op;
use crate::store::image::snapshot::SnapshotInfo;
use crate::store::{Options, Store};

const KEYS: u64 = 40_000;

/// A fixture with many keys whose values are short enough to be stored in the arenas.
fn short_values() -> Place {
    let mut place = Place::of(Client::new());
    (0..KEYS).for_each(|key| put(&mut place, key));
    let now = place.client.store.revision();
    compact(&mut place.client.store, now);
    (0..8).for_each(|_| tidy(&mut place.client.store));
    assert!(place.client.store.parts() > 4);
    place
}

fn put(place: &mut Place, key: u64) {
    let value = place.random.bytes(8);
    place.set(&key.to_be_bytes(), &value);
}

/// Asserts that the arenas loaded from a snapshot equal the store's arenas byte for byte.
fn assert_same_bytes(store: &Store, place: &Place, info: &SnapshotInfo) {
    let (loaded, _) = Store::load(&place.dir, &info.path, OPTIONS).unwrap();
    let ours = store.space.trees().iter().filter(|tree| tree.counts().nodes > 0);
    assert!(ours.map(|it| it.image()).eq(loaded.space.trees().iter().map(|it| it.image())));
}

#[test]
fn a_snapshot_costs_what_has_changed_wherever_that_is() {
    let mut place = short_values();
    let (first, ..) = place.save();
    assert!(first.new_bytes >= first.bytes - 100);
    place.client.write(Op::Delete { key: b"none" });
    place.save();
    place.client.write(Op::Delete { key: b"none" });
    let (unchanged, new) = place.save();
    assert!(new.is_empty() && unchanged.new_bytes < first.bytes / 100, "{new:?}");
    for _ in 0..KEYS / 100 {
        let key = place.random.below(KEYS);
        put(&mut place, key);
    }
    let (changed, ..) = place.save();
    assert!(changed.new_bytes < first.bytes / 10, "{} of {}", changed.new_bytes, first.bytes);
    assert_same_bytes(&place.client.store, &place, &changed);
    // After a restart, snapshots keep reusing the same files.
    let loaded = place.assert_loads(&place.dir, &changed.path);
    place.client.store.replace(loaded);
    put(&mut place, 7);
    let (later, ..) = place.save();
    assert!(later.new_bytes < first.bytes / 10, "{} of {}", later.new_bytes, first.bytes);
    assert_same_bytes(&place.client.store, &place, &later);
}

#[test]
fn no_change_is_missed_whatever_happens_between_two_snapshots() {
    let (mut place, mut random) = (short_values(), Random(9));
    let one_file = super::history::dir();
    for round in 0..60 {
        for _ in 0..[0, 3, 100, 3000][random.below(4) as usize] {
            match (random.below(4), random.below(2 * KEYS)) {
                (0, key) => place.remove(&key.to_be_bytes()),
                (_, key) => put(&mut place, key),
            }
        }
        put(&mut place, round);
        match random.below(8) {
            0 => drop(place.client.store.checkpoint()),
            1 => _ = save(&mut place.client.store, &one_file),
            2 => _ = save(&mut place.client.store, &dir_on(&MemDisk::new())),
            3 => tidy(&mut place.client.store),
            _ => {
                let (info, ..) = place.save();
                assert_same_bytes(&place.client.store, &place, &info);
                let whole = place.client.store.bytes();
                assert!(info.bytes < whole + whole / 6, "{} for {whole}", info.bytes);
                if random.below(4) == 0 {
                    let loaded = place.assert_loads(&place.dir, &info.path);
                    place.client.store.replace(loaded);
                }
            }
        }
    }
}

#[test]
fn writes_during_a_snapshot_come_into_the_next_one() {
    let mut place = short_values();
    for round in 0..4 {
        put(&mut place, round);
        let (dir, store) = (place.dir.clone(), &mut place.client.store);
        let (meta, checkpoint) = (super::history::meta(store.applied_index()), store.checkpoint());
        let before: Vec<Vec<u8>> = store.space.trees().iter().map(|it| it.image().into()).collect();
        let mut meanwhile = || {
            let key = place.random.below(2 * KEYS);
            put(&mut place, key);
        };
        let info = checkpoint.write(&dir, &meta, &Default::default(), &mut meanwhile).unwrap();
        let (loaded, _) = Store::load(&dir, &info.path, OPTIONS).unwrap();
        assert!(loaded.space.trees().iter().map(|it| it.image()).eq(&before), "round {round}");
    }
}

#[test]
fn pieces_of_another_length_are_loaded_and_cut_anew() {
    let options = Options { piece_bytes: 4 << 10, ..OPTIONS };
    let mut place = Place::of(Client::of(newest(options)));
    (0..2000).for_each(|key| put(&mut place, key));
    let (info, ..) = place.save();
    let loaded = place.assert_loads(&place.dir, &info.path);
    place.client.store.replace(loaded);
    put(&mut place, 1);
    let (info, ..) = place.save();
    assert_same_bytes(&place.client.store, &place, &info);
}
