//! Tests of reads at older revisions, and of switching the store to compacted shards.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::{Client, OPTIONS, Random, apply};
use crate::disk::MemDisk;
use crate::proto::command::{Command, Op, Outcome, Revision};
use crate::raft::{Index, Term};
use crate::store::image::snapshot::{Dir, SnapshotInfo, SnapshotMeta};
use crate::store::{
    Adoption, CatchUp, CompactedShards, Compaction, Options, Pace, Range, Reader, Store,
    UnusedArena,
};
use crate::test_size::test_size;

pub(super) type Model = BTreeMap<Vec<u8>, Vec<u8>>;

pub(super) fn dir() -> Dir {
    let dir = Dir::new(Arc::new(MemDisk::new()), "/snapshots".into());
    dir.create().unwrap();
    dir
}

pub(super) fn meta(index: Index) -> SnapshotMeta {
    SnapshotMeta { cluster: [7; 16], index, term: Term(1), membership: Vec::new() }
}

/// Plans a memory compaction that merges all shards into one.
pub(super) fn merge_all(store: &Store) -> Compaction {
    store.compaction(0..store.shards(), None)
}

pub(super) fn compacted(compaction: Compaction) -> CompactedShards {
    compaction.run(&Pace::default()).unwrap()
}

/// Runs one round of memory compactions, as a node would.
pub(super) fn compact_round(store: &mut Store) {
    let before = store.compactions();
    for _ in 0..store.shards() {
        let Some(compaction) = store.next_compaction(false, false, before) else { break };
        assert!(!matches!(store.adopt(compacted(compaction)), Adoption::Behind(_)));
    }
}

pub(super) fn save(store: &mut Store, dir: &Dir) -> SnapshotInfo {
    let meta = meta(store.applied_index());
    store.checkpoint().write(dir, &meta, &Pace::default(), &mut || ()).unwrap()
}

pub(super) fn compact(store: &mut Store, below: Revision) {
    let command = Command::Compact { below: below.0 };
    assert_eq!(apply(store, &command), Outcome::Done);
}

pub(super) fn rows(reader: &Reader, at: Revision) -> Model {
    reader.scan(Range::ALL, at).map(|row| (row.key.to_vec(), row.value.to_vec())).collect()
}

/// Options under which the store is never split into shards.
const ONE_SHARD: Options = Options::new(64 << 20, 7);

/// The contents of the newest snapshot file.
pub(super) fn newest_file(dir: &Dir) -> Vec<u8> {
    let file = dir.disk.open(&dir.list().unwrap()[0].1).unwrap();
    let mut bytes = vec![0; file.bytes().unwrap() as usize];
    file.read_at(0, &mut bytes).unwrap();
    bytes
}

fn behind(adoption: Adoption) -> CatchUp {
    match adoption {
        Adoption::Behind(catch_up) => *catch_up,
        Adoption::Adopted | Adoption::Declined => panic!("expected the copy to be behind"),
    }
}

/// Applies random writes.
fn work(client: &mut Client, model: &mut Model, random: &mut Random, count: usize) {
    for _ in 0..count {
        let key = vec![b'k', random.below(60) as u8];
        let len = random.below(300);
        let value = random.bytes(len);
        if random.below(4) == 0 {
            client.write(Op::Delete { key: &key });
            model.remove(&key);
        } else {
            client.put(&key, &value);
            model.insert(key, value);
        }
    }
}

/// Applies random writes, and returns the expected state at each revision.
fn work_with_history(
    client: &mut Client,
    model: &mut Model,
    random: &mut Random,
    count: usize,
) -> Vec<(Revision, Model)> {
    let step = |_| {
        work(client, model, random, 1);
        (client.store.revision(), model.clone())
    };
    (0..count).map(step).collect()
}

#[test]
fn readable_revisions_survive_compactions_and_restarts() {
    let dir = dir();
    let mut client = Client::new();
    let mut random = Random(3);
    let mut model = Model::new();
    let mut history = Vec::new();
    let mut adopted = 0;
    let rounds = test_size(4, 8);
    for round in 0..rounds {
        history.extend(work_with_history(&mut client, &mut model, &mut random, 700));
        let oldest = history[history.len() - 300].0;
        compact(&mut client.store, oldest);
        let compaction = merge_all(&client.store);
        let old_reader = client.store.reader();
        let count = if round % 2 == 0 { 200 } else { 3000 };
        let later = work_with_history(&mut client, &mut model, &mut random, count);
        let image = compacted(compaction);
        let adoption = match client.store.adopt(image) {
            Adoption::Behind(catch_up) => {
                assert!(round % 2 == 1, "a small backlog is replayed inline");
                history.extend(work_with_history(&mut client, &mut model, &mut random, 5));
                client.store.adopt(catch_up.run())
            }
            adoption => adoption,
        };
        adopted += usize::from(matches!(adoption, Adoption::Adopted));
        history.extend(later);
        history.sort_by_key(|(at, _)| *at);
        history.retain(|(at, _)| *at >= oldest);
        let reader = client.store.reader();
        assert_eq!((reader.oldest(), client.store.oldest()), (oldest, oldest));
        let info = save(&mut client.store, &dir);
        let (loaded, _) = Store::load(&dir, &info.path, OPTIONS).unwrap();
        assert_eq!(loaded.oldest(), oldest);
        for (at, model) in history.iter().step_by(test_size(23, 1)) {
            assert_eq!(rows(&reader, *at), *model, "at {at}");
            assert_eq!(rows(&loaded.reader(), *at), *model, "loaded, at {at}");
        }
        assert_eq!(rows(&old_reader, old_reader.revision()), rows(&reader, old_reader.revision()));
        compact_round(&mut client.store);
    }
    assert!(4 * adopted >= 3 * rounds, "{adopted} swaps");
}

#[test]
fn a_lagging_copy_catches_up_in_the_background() {
    let mut client = Client::new();
    let mut random = Random(5);
    let mut model = Model::new();
    work(&mut client, &mut model, &mut random, 5000);
    let now = client.store.revision();
    compact(&mut client.store, now);
    let image = compacted(merge_all(&client.store));
    // The copy already contains every change, so it needs no catch-up.
    let Adoption::Adopted = client.store.adopt(image) else { panic!("no catch-up is needed") };
    work(&mut client, &mut model, &mut random, 5000);
    let now = client.store.revision();
    compact(&mut client.store, now);
    let compaction = merge_all(&client.store);
    work(&mut client, &mut model, &mut random, 5000);
    let image = compacted(compaction);
    let catch_up = behind(client.store.adopt(image));
    work(&mut client, &mut model, &mut random, 4000);
    let again = behind(client.store.adopt(catch_up.run()));
    work(&mut client, &mut model, &mut random, 100);
    assert!(matches!(client.store.adopt(again.run()), Adoption::Adopted));
    assert_eq!(rows(&client.store.reader(), client.store.revision()), model);
}

#[test]
fn a_copy_catches_up_under_continuous_writes() {
    let mut client = Client::new();
    let mut random = Random(8);
    let mut model = Model::new();
    work(&mut client, &mut model, &mut random, 10_000);
    let now = client.store.revision();
    compact(&mut client.store, now);
    let mut image = compacted(merge_all(&client.store));
    let mut rounds = 0;
    loop {
        work(&mut client, &mut model, &mut random, 5000);
        match client.store.adopt(image) {
            Adoption::Behind(catch_up) => image = catch_up.run(),
            Adoption::Adopted => break,
            Adoption::Declined => panic!("declined after {rounds} rounds"),
        }
        rounds += 1;
    }
    assert_eq!(rounds, 3, "the inline replay limit doubles with each round");
    assert_eq!(rows(&client.store.reader(), client.store.revision()), model);
}

#[test]
fn stale_copies_and_copies_that_free_nothing_are_declined() {
    let dir = dir();
    let mut client = Client::new();
    let mut random = Random(6);
    let mut model = Model::new();
    client.put(b"key", b"value");
    let image = compacted(merge_all(&client.store));
    assert!(matches!(client.store.adopt(image), Adoption::Declined));
    work(&mut client, &mut model, &mut random, 2000);
    let now = client.store.revision();
    compact(&mut client.store, now);
    let image = compacted(merge_all(&client.store));
    let info = save(&mut client.store, &dir);
    let (loaded, _) = Store::load(&dir, &info.path, OPTIONS).unwrap();
    client.store.replace(loaded);
    let before = client.store.bytes();
    assert!(matches!(client.store.adopt(image), Adoption::Declined));
    assert_eq!(client.store.bytes(), before);
}

#[test]
fn only_the_first_of_two_overlapping_compactions_is_adopted() {
    let mut client = Client::new();
    let mut random = Random(7);
    let mut model = Model::new();
    work(&mut client, &mut model, &mut random, 3000);
    let now = client.store.revision();
    compact(&mut client.store, now);
    let earlier = merge_all(&client.store);
    work(&mut client, &mut model, &mut random, 100);
    let later = merge_all(&client.store);
    work(&mut client, &mut model, &mut random, 100);
    let earlier = compacted(earlier);
    assert!(matches!(client.store.adopt(earlier), Adoption::Adopted));
    let later = compacted(later);
    assert!(matches!(client.store.adopt(later), Adoption::Declined));
    assert_eq!(rows(&client.store.reader(), client.store.revision()), model);
}

#[test]
fn an_arena_is_released_when_its_last_reader_is_dropped() {
    let mut client = Client::new();
    let mut random = Random(8);
    let mut model = Model::new();
    work(&mut client, &mut model, &mut random, 3000);
    let now = client.store.revision();
    compact(&mut client.store, now);
    let reader = client.store.reader();
    let image = compacted(merge_all(&client.store));
    assert!(matches!(client.store.adopt(image), Adoption::Adopted));
    assert_eq!(client.store.take_unused().len(), 0);
    assert_eq!(rows(&reader, reader.revision()), model);
    drop(reader);
    assert_eq!(client.store.take_unused().len(), 1);
    assert_eq!(client.store.take_unused().len(), 0);
}

#[test]
fn a_copy_in_a_recycled_arena_is_byte_identical() {
    let mut client = Client::of(super::newest(ONE_SHARD));
    let mut random = Random(9);
    let mut model = Model::new();
    let mut spare = None::<(UnusedArena, *const u8)>;
    for round in 0..6_u64 {
        let history = work_with_history(&mut client, &mut model, &mut random, 1500);
        compact(&mut client.store, history[1000].0);
        let fresh = compacted(merge_all(&client.store));
        let mut compaction = merge_all(&client.store);
        let mut expected = None;
        if let Some((mut memory, address)) = spare.take() {
            memory.shrink([u64::MAX, 0, 10_001][round as usize % 3]);
            compaction.reuse(memory);
            expected = Some(address);
        }
        let image = compacted(compaction);
        assert!(fresh.image() == image.image(), "round {round}");
        drop(fresh);
        let address = client.store.space.writers()[0].image().as_ptr();
        assert!(matches!(client.store.adopt(image), Adoption::Adopted));
        let memory = client.store.take_unused().pop().unwrap();
        spare = Some((memory, address));
        let address = client.store.space.writers()[0].image().as_ptr();
        assert!(expected.is_none_or(|expected| expected == address), "round {round}");
        // The store behaves the same in a recycled arena.
        for (at, model) in &history[1000..] {
            assert_eq!(rows(&client.store.reader(), *at), *model, "round {round}, at {at}");
        }
    }
}

#[test]
fn repeatedly_overwriting_few_keys_keeps_memory_bounded() {
    let divisor = test_size(16, 1);
    let keys = 1000 / divisor;
    let options = Options::new((48 << 20) / divisor, 1);
    let mut client = Client::of(super::newest(options));
    for count in 0..1_000_000 / divisor {
        client.put(&((count % keys) as u32).to_be_bytes(), &[count as u8; 64]);
        if client.store.bytes() > (16 << 20) / divisor {
            let keep = Revision(client.store.revision().0 - 10_000 / divisor);
            compact(&mut client.store, keep);
            let image = compacted(merge_all(&client.store));
            assert!(matches!(client.store.adopt(image), Adoption::Adopted));
            assert!(client.store.bytes() < (2 << 20) / divisor, "{} bytes", client.store.bytes());
        }
    }
    assert_eq!(client.store.keys(), keys);
}

#[test]
fn a_key_with_many_versions_is_read_at_each_of_them_in_few_steps() {
    let versions = test_size(30_000, 1_000_000_u32);
    let options = Options::new(256 << 20, 1);
    let mut client = Client::of(super::newest(options));
    client.put(b"a", b"first");
    let first = client.store.revision().0;
    for count in 0..versions {
        client.put(b"hot", &count.to_le_bytes());
    }
    client.put(b"z", b"last");
    let reader = client.store.reader();
    // Without jump pointers, each read would walk half of the versions, and the test would take
    // minutes at its full size.
    for count in (0..versions).step_by(37) {
        let at = Revision(first + 1 + u64::from(count));
        assert_eq!(reader.get(b"hot", at).unwrap().value, count.to_le_bytes());
    }
    assert_eq!(reader.get(b"hot", Revision(first)), None);
    for count in (0..u64::from(versions)).step_by(97) {
        let rows = reader.scan(Range::ALL, Revision(first + 1 + count)).count();
        assert_eq!(rows, 2);
    }
    assert_eq!(reader.scan(Range::ALL, reader.revision()).count(), 3);
}

#[test]
fn clock_commands_map_times_to_revisions() {
    let mut client = Client::new();
    for second in 1..=10 {
        let command = Command::Clock { now_ms: second * 1000 };
        apply(&mut client.store, &command);
        client.put(b"k", b"v");
    }
    let at_five = client.store.revision_at(5999);
    assert_eq!(at_five, client.store.revision_at(5000));
    let dir = dir();
    let info = save(&mut client.store, &dir);
    let (loaded, _) = Store::load(&dir, &info.path, OPTIONS).unwrap();
    assert_eq!(loaded.revision_at(5000), at_five);
}
