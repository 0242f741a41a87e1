//! Tests of repairing a snapshot's corrupt shards from a store that is sharded differently.

use std::path::{Path, PathBuf};

use super::history::{compact, compact_round, compacted, merge_all, save};
use super::shards::{StorePair, transact};
use super::shared_files::Fixture;
use super::{Client, OPTIONS, Random};
use crate::proto::command::Revision;
use crate::proto::peer::{FetchedKeys, KeyVersion};
use crate::proto::{self, Malformed};
use crate::store::{Export, SnapshotRepair, Store};
use crate::test_size::test_size;

/// Returns two stores with the same history, and the only snapshot of the sharded store.
pub(super) fn setup(random: &mut Random) -> (StorePair, Fixture, PathBuf) {
    let mut pair = StorePair::new();
    let fixture = Fixture::of(Client::new());
    for round in 0..6 {
        (0..200).for_each(|_| pair.transact(random));
        if round == 2 {
            let below = Revision(pair.unsharded.store.revision().0 - 50);
            compact(&mut pair.sharded.store, below);
            compact(&mut pair.unsharded.store, below);
        }
        compact_round(&mut pair.sharded.store);
    }
    let path = save(&mut pair.sharded.store, &fixture.dir).path;
    (pair, fixture, path)
}

/// The encoded response of `store` to the request for the first corrupt shard.
fn export(store: &Store, repair: &SnapshotRepair) -> Vec<Vec<u8>> {
    encoded(store.reader().export(&repair.wanted().unwrap().keys).unwrap())
}

pub(super) fn encoded(export: Export) -> Vec<Vec<u8>> {
    let mut messages = Vec::new();
    export.send(|message| {
        messages.push(Vec::new());
        proto::encode(message, messages.last_mut().unwrap());
        true
    });
    messages
}

fn supply(repair: &mut SnapshotRepair, response: &[Vec<u8>]) -> Result<(), Malformed> {
    response.iter().try_for_each(|message| repair.supply(&proto::decode(message, "keys")?))
}

/// Corrupts some shared files, repairs the snapshot from `other`, and loads it.
pub(super) fn corrupt_and_repair(
    fixture: &Fixture,
    path: &Path,
    other: &Store,
    random: &mut Random,
) -> Store {
    let names = fixture.key_files();
    let mut corrupt: Vec<_> = (0..3).map(|_| random.below(names.len() as u64) as usize).collect();
    corrupt.sort_unstable();
    corrupt.dedup();
    corrupt.iter().for_each(|&number| fixture.corrupt(&names[number]));
    assert!(Store::load(&fixture.dir, path, OPTIONS).is_err());
    let mut repair = SnapshotRepair::open(&fixture.dir, path, OPTIONS).unwrap();
    let (lost, all) = repair.shards();
    assert!((1..=3).contains(&lost) && all > 4, "{lost} of {all}");
    for _ in 0..lost {
        let response = export(other, &repair);
        supply(&mut repair, &response).unwrap();
    }
    assert_eq!(repair.wanted(), None);
    repair.write(&fixture.dir).unwrap();
    fixture.dir.remove_unused().unwrap();
    let stayed = names.iter().filter(|name| fixture.names().contains(name)).count();
    assert!(stayed > names.len() / 4, "{stayed} of {} files", names.len());
    Store::load(&fixture.dir, path, OPTIONS).unwrap().0
}

#[test]
fn a_repaired_store_reads_the_same_at_every_revision() {
    for seed in 1..=test_size(1, 8) {
        let mut random = Random(seed);
        let (mut pair, fixture, path) = setup(&mut random);
        // The peer is ahead of the snapshot.
        let mut replay = Random(random.0);
        (0..50).for_each(|_| transact(&mut pair.unsharded, &mut random));
        let repaired = corrupt_and_repair(&fixture, &path, &pair.unsharded.store, &mut random);
        pair.sharded.store.replace(repaired);
        (0..50).for_each(|_| transact(&mut pair.sharded, &mut replay));
        assert_eq!(pair.sharded.store.state_hash(), pair.unsharded.store.state_hash());
        pair.compare(&mut random);
    }
}

#[test]
fn shards_whose_keys_exceed_64_kib_are_compacted_saved_and_repaired() {
    let (mut pair, fixture) = (StorePair::new(), Fixture::of(Client::new()));
    let mut random = Random(1);
    let keys = Vec::from_iter((0..12).map(|number| random.bytes(65_535 + number * 7000)));
    for key in &keys {
        pair.sharded.put(key, b"v");
        pair.unsharded.put(key, b"v");
        compact_round(&mut pair.sharded.store);
    }
    let path = save(&mut pair.sharded.store, &fixture.dir).path;
    let repaired = corrupt_and_repair(&fixture, &path, &pair.unsharded.store, &mut random);
    assert!(keys.iter().all(|key| repaired.reader().get(key, repaired.revision()).is_some()));
    pair.sharded.store.replace(repaired);
    pair.compare(&mut random);
}

#[test]
fn a_file_is_repaired_even_if_its_replacement_has_the_same_hash() {
    let mut fixture = Fixture::new();
    fixture.save();
    fixture.put(0);
    let (info, _) = fixture.save();
    fixture.dir.retain(1).unwrap();
    fixture.dir.remove_second_copies().unwrap();
    let key_files = fixture.key_files();
    assert!(!key_files.is_empty());
    for name in key_files {
        if !fixture.names().contains(&name) {
            continue;
        }
        fixture.corrupt(&name);
        let mut repair = SnapshotRepair::open(&fixture.dir, &info.path, OPTIONS).unwrap();
        let response = export(&fixture.client.store, &repair);
        supply(&mut repair, &response).unwrap();
        repair.write(&fixture.dir).unwrap();
        fixture.dir.remove_unused().unwrap();
        fixture.assert_loads(&fixture.dir, &info.path);
        assert!(
            fixture.names().iter().all(|name| name.ends_with(".b.values")),
            "the file set is kept"
        );
    }
}

#[test]
fn history_that_the_peer_lacks_stays_unreadable() {
    let mut random = Random(3);
    let (mut pair, fixture, path) = setup(&mut random);
    let below = Revision(pair.unsharded.store.revision().0 - 20);
    compact(&mut pair.unsharded.store, below);
    pair.unsharded.store.adopt(compacted(merge_all(&pair.unsharded.store)));
    let mut repaired = corrupt_and_repair(&fixture, &path, &pair.unsharded.store, &mut random);
    assert_eq!(repaired.oldest(), pair.sharded.store.oldest(), "the replicated state is unchanged");
    // Revisions lost in the repair stay unreadable after both kinds of compaction and a restart.
    let earlier = repaired.oldest().next();
    compact(&mut repaired, earlier);
    repaired.compact_now().unwrap();
    let path = save(&mut repaired, &fixture.dir).path;
    for store in [Store::load(&fixture.dir, &path, OPTIONS).unwrap().0, repaired] {
        pair.sharded.store.replace(store);
        pair.compare(&mut random);
    }
}

#[test]
fn a_lagging_peer_and_a_compacted_peer_export_nothing() {
    let (mut pair, fixture, path) = setup(&mut Random(4));
    fixture.corrupt(&fixture.key_files()[0]);
    let mut repair = SnapshotRepair::open(&fixture.dir, &path, OPTIONS).unwrap();
    let want = repair.wanted().unwrap().keys;
    assert!(Client::new().store.reader().export(&want).is_none());
    pair.unsharded.put(b"one", b"more");
    let now = pair.unsharded.store.revision();
    compact(&mut pair.unsharded.store, now);
    pair.unsharded.store.compact_now().unwrap();
    assert!(pair.unsharded.store.reader().export(&want).is_none());
    assert!(repair.supply(&FetchedKeys::Unavailable).is_err());
    assert!(repair.write(&fixture.dir).is_err());
}

#[test]
fn an_export_pins_only_the_requested_shard() {
    let (pair, fixture, path) = setup(&mut Random(7));
    fixture.corrupt(&fixture.key_files()[0]);
    let want = SnapshotRepair::open(&fixture.dir, &path, OPTIONS).unwrap().wanted().unwrap();
    let mut store = pair.sharded.store;
    store.take_unused();
    let shards = store.shards();
    let mut freed = 0;
    store.reader().export(&want.keys).unwrap().send(|_| {
        store.replace(Client::new().store);
        freed = store.take_unused().len();
        false
    });
    assert_eq!(freed, shards - 1);
}

#[test]
fn a_response_with_invalid_versions_is_rejected() {
    let (pair, fixture, path) = setup(&mut Random(5));
    fixture.corrupt(&fixture.key_files()[0]);
    let mut repair = SnapshotRepair::open(&fixture.dir, &path, OPTIONS).unwrap();
    let good = export(&pair.unsharded.store, &repair);
    let [begin, page, end] = &good[..] else { panic!("{} messages", good.len()) };
    let Ok(FetchedKeys::Versions(versions)) = proto::decode(page, "keys") else { panic!() };
    let changes: [fn(&mut Vec<KeyVersion<'_>>); 7] = [
        |all| all.clear(),
        |all| all.reverse(),
        |all| all.insert(0, all[0]),
        |all| all.push(all[all.len() - 1]),
        |all| all.push(KeyVersion { count: 1 << 20, ..all[all.len() - 1] }),
        |all| all.push(KeyVersion { revision: u64::MAX, ..all[0] }),
        |all| all[0].key = b"",
    ];
    for (number, change) in changes.into_iter().enumerate() {
        let mut versions = versions.clone();
        let mut page = Vec::new();
        change(&mut versions);
        proto::encode(&FetchedKeys::Versions(versions), &mut page);
        assert!(supply(&mut repair, &[begin.clone(), page, end.clone()]).is_err(), "{number}");
    }
    // Arbitrary bytes may be accepted or rejected, but must not cause a panic.
    let mut random = Random(6);
    for _ in 0..test_size(40, 300) {
        let mut page = page.clone();
        let at = random.below(page.len() as u64) as usize;
        page[at] = random.below(256) as u8;
        let _ = supply(&mut repair, &[begin.clone(), page]);
    }
    assert!(supply(&mut repair, &[page.clone(), page.clone()]).is_err());
    supply(&mut repair, &good).unwrap();
    assert_eq!(repair.shards().0, 0);
}
