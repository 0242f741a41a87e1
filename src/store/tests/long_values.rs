//! Tests of which long values a memory compaction copies, and which it leaves for later.

use std::sync::Arc;

use super::history::{Model, compact, compacted, dir, merge_all, rows, save};
use super::{Client, Random};
use crate::store::keys::extents::{EXTENT_BYTES, Extent};
use crate::store::{Adoption, Options, Store};
use crate::test_size::test_size;

const KEYS: u64 = 5000;
const VALUE_BYTES: u64 = 900;

/// A client whose store is never split into shards.
fn one_shard() -> Client {
    Client::of(super::newest(Options::new(64 << 20, 7)))
}

fn put(client: &mut Client, model: &mut Model, random: &mut Random, key: u64) {
    let key = key.to_be_bytes().to_vec();
    let value = random.bytes(VALUE_BYTES);
    client.put(&key, &value);
    model.insert(key, value);
}

/// Discards the history and compacts the store. Returns whether the copy was adopted.
fn compact_store(client: &mut Client) -> bool {
    let now = client.store.revision();
    compact(&mut client.store, now);
    let image = compacted(merge_all(&client.store));
    matches!(client.store.adopt(image), Adoption::Adopted)
}

/// Runs an aggressive compaction, as for a full store. Returns whether the copy was adopted.
fn compact_aggressively(client: &mut Client) -> bool {
    let mut image = compacted(client.store.next_compaction(true, true, u64::MAX).unwrap());
    image.force = true;
    matches!(client.store.adopt(image), Adoption::Adopted)
}

fn extents(client: &Client) -> Vec<Arc<Extent>> {
    client.store.space.writers()[0].arena().extents().iter().cloned().collect()
}

#[test]
fn a_compaction_copies_at_most_an_eighth_of_the_long_values() {
    let mut client = one_shard();
    let mut model = Model::new();
    let mut random = Random(1);
    (0..KEYS).for_each(|key| put(&mut client, &mut model, &mut random, key));
    for round in 0..test_size(4, 20) {
        for _ in 0..KEYS / 3 {
            let key = random.below(KEYS);
            put(&mut client, &mut model, &mut random, key);
        }
        let before = extents(&client);
        assert!(compact_store(&mut client), "round {round}");
        let is_new = |extent: &&Arc<Extent>| !before.iter().any(|it| Arc::ptr_eq(it, extent));
        let after = extents(&client);
        let copied: usize = after.iter().filter(is_new).map(|extent| extent.len()).sum();
        let all: usize = before.iter().map(|extent| extent.len()).sum();
        assert!(copied > 0 && copied <= all / 8 + EXTENT_BYTES, "round {round}: {copied} of {all}");
        assert_eq!(rows(&client.store.reader(), client.store.revision()), model);
    }
    let bytes = client.store.bytes();
    let live = client.store.live_bytes();
    assert!(bytes < live * 2, "{bytes} bytes for {live}");
}

#[test]
fn reclaiming_copies_values_only_if_dropping_unused_extents_leaves_much_garbage() {
    // Every `step`th key is overwritten, so a step of 1 leaves only one partly used extent.
    for (step, should_copy) in [(1, false), (2, true)] {
        let mut client = one_shard();
        let mut model = Model::new();
        let mut random = Random(4);
        let per_extent = EXTENT_BYTES as u64 / VALUE_BYTES;
        let updated = (0..30 * per_extent + per_extent / 2).step_by(step);
        for key in (0..60 * per_extent).chain(updated) {
            put(&mut client, &mut model, &mut random, key);
        }
        let before = extents(&client);
        let now = client.store.revision();
        compact(&mut client.store, now);
        let image = compacted(client.store.next_reclaiming_compaction(false, u64::MAX).unwrap());
        assert!(matches!(client.store.adopt(image), Adoption::Adopted));
        let after = extents(&client);
        let is_new = |extent: &Arc<Extent>| !before.iter().any(|it| Arc::ptr_eq(it, extent));
        assert_eq!(after.iter().any(is_new), should_copy, "step {step}");
        assert!(after.len() <= 62, "step {step}: {} extents", after.len());
        assert_eq!(rows(&client.store.reader(), now), model);
    }
}

#[test]
fn long_values_may_exceed_the_arena_capacity() {
    let mut client = one_shard();
    let mut model = Model::new();
    let mut random = Random(3);
    let arena_bytes = client.store.space.writers()[0].arena().capacity_bytes();
    client.store.options.arena_bytes = 4 * arena_bytes;
    assert_eq!(client.store.capacity(), arena_bytes / 16 * 15);
    for key in 0..arena_bytes / 100_000 * 3 / 2 {
        let key = key.to_be_bytes().to_vec();
        let value = random.bytes(1000).repeat(100);
        client.put(&key, &value);
        model.insert(key, value);
    }
    let bytes = client.store.bytes();
    assert!(bytes > arena_bytes && client.store.capacity() - bytes > arena_bytes / 10 * 8);
    let dir = dir();
    save(&mut client.store, &dir);
    let path = &dir.list().unwrap()[0].1;
    let load = |arena_bytes| Store::load(&dir, path, Options::new(arena_bytes, 1));
    assert!(load(arena_bytes).is_err());
    let (loaded, _) = load(2 * arena_bytes).unwrap();
    assert_eq!(rows(&loaded.reader(), loaded.revision()), model);
}

#[test]
fn repeated_compactions_without_writes_converge() {
    let mut client = one_shard();
    let mut model = Model::new();
    let mut random = Random(2);
    (0..2 * KEYS).for_each(|key| put(&mut client, &mut model, &mut random, key % KEYS));
    for key in 0..KEYS {
        if random.below(6) == 0 {
            put(&mut client, &mut model, &mut random, key);
        }
    }
    let mut rounds = 0;
    while client.store.is_worth_compacting() {
        rounds += 1;
        // Even a compaction whose copy is discarded corrects the estimate of reclaimable memory.
        if !compact_store(&mut client) {
            assert!(!client.store.is_worth_compacting(), "round {rounds}");
        }
    }
    assert!((2..30).contains(&rounds), "{rounds} rounds");
    let bytes = client.store.bytes();
    let live = client.store.live_bytes();
    assert!(bytes < live + live / 3, "{bytes} bytes for {live}");
    // Aggressive compactions, as used in a full store, reclaim almost all obsolete values.
    let mut rounds = 0;
    while client.store.superseded_bytes() > bytes / 100 {
        assert!(compact_aggressively(&mut client) && rounds < 50, "round {rounds}");
        rounds += 1;
    }
    let least = client.store.bytes();
    let others = KEYS * 100;
    assert!(rounds > 0 && least < live + live / 50 + others, "{least} bytes for {live}");
    assert_eq!(rows(&client.store.reader(), client.store.revision()), model);
}
