//! Tests of checkpoints whose store is modified while the snapshot is being written.

use std::sync::atomic::{AtomicBool, Ordering};

use super::history::{Model, compact, compact_round, dir, meta, newest_file, rows, save};
use super::{Client, OPTIONS, Random};
use crate::proto::command::Op;
use crate::store::image::snapshot::Dir;
use crate::store::{Checkpoint, Error, Pace, Store};
use crate::test_size::test_size;

/// Returns a multi-shard store of a few megabytes, its model, a checkpoint, and the snapshot bytes
/// that the checkpoint must produce.
fn setup(random: &mut Random) -> (Client, Model, Checkpoint, Vec<u8>) {
    let dir = dir();
    let mut client = Client::new();
    let mut model = Model::new();
    for number in (0..keys()).chain(0..keys() / 2) {
        let key = number.to_be_bytes().to_vec();
        let len = random.below(900);
        let value = random.bytes(len);
        client.put(&key, &value);
        model.insert(key, value);
    }
    (0..3).for_each(|_| compact_round(&mut client.store));
    assert!(client.store.shards() > 3);
    mutate(&mut client, &mut model, random, 2000);
    save(&mut client.store, &dir);
    let checkpoint = client.store.checkpoint();
    (client, model, checkpoint, newest_file(&dir))
}

fn write(checkpoint: Checkpoint, dir: &Dir, on_progress: &mut dyn FnMut()) -> Result<(), Error> {
    let meta = meta(checkpoint.index());
    checkpoint.write(dir, &meta, &Pace::default(), on_progress).map(drop)
}

/// Overwrites, deletes and adds random keys throughout the key space.
fn mutate(client: &mut Client, model: &mut Model, random: &mut Random, count: usize) {
    for _ in 0..count {
        let mut key = random.below(keys()).to_be_bytes().to_vec();
        match random.below(4) {
            0 => {
                client.write(Op::Delete { key: &key });
                model.remove(&key);
                continue;
            }
            1 => key.extend(random.bytes(2)),
            _ => {}
        }
        let value = random.bytes(20);
        client.put(&key, &value);
        model.insert(key, value);
    }
}

#[test]
fn a_snapshot_is_unaffected_by_concurrent_writes_and_compactions() {
    for seed in 1..=test_size(1, 5) {
        let mut random = Random(seed);
        let dir = dir();
        let (mut client, mut model, checkpoint, expected) = setup(&mut random);
        let then = model.clone();
        mutate(&mut client, &mut model, &mut random, 3000);
        let mut blocks = 0;
        let mut on_progress = || {
            mutate(&mut client, &mut model, &mut random, 1000);
            if blocks == 2 {
                compact_round(&mut client.store);
            }
            blocks += 1;
        };
        write(checkpoint, &dir, &mut on_progress).unwrap();
        assert!(blocks > 3, "{blocks} blocks");
        assert!(newest_file(&dir) == expected, "seed {seed}");
        let (loaded, _) = Store::load(&dir, &dir.list().unwrap()[0].1, OPTIONS).unwrap();
        assert_eq!(rows(&loaded.reader(), loaded.revision()), then);
        assert_eq!(rows(&client.store.reader(), client.store.revision()), model);
        mutate(&mut client, &mut model, &mut random, 1000);
        assert_eq!(rows(&client.store.reader(), client.store.revision()), model);
    }
}

#[test]
fn a_file_is_written_while_another_thread_writes_to_the_store() {
    let mut random = Random(9);
    let dir = dir();
    let (mut client, mut model, checkpoint, expected) = setup(&mut random);
    let done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            write(checkpoint, &dir, &mut std::thread::yield_now).unwrap();
            done.store(true, Ordering::Relaxed);
        });
        while !done.load(Ordering::Relaxed) {
            mutate(&mut client, &mut model, &mut random, 10);
        }
    });
    assert!(newest_file(&dir) == expected);
    assert_eq!(rows(&client.store.reader(), client.store.revision()), model);
}

#[test]
fn a_file_that_cannot_be_written_leaves_the_store_as_it_is() {
    let mut random = Random(4);
    let (mut client, mut model, checkpoint, _) = setup(&mut random);
    let dir = dir();
    let pace = Pace::default();
    let meta = meta(checkpoint.index());
    let mut on_progress = || {
        mutate(&mut client, &mut model, &mut random, 100);
        pace.cancel.store(true, Ordering::Relaxed);
    };
    let written = checkpoint.write(&dir, &meta, &pace, &mut on_progress);
    assert!(matches!(written, Err(Error::Cancelled)));
    assert_eq!(dir.list().unwrap(), []);
    mutate(&mut client, &mut model, &mut random, 1000);
    assert_eq!(rows(&client.store.reader(), client.store.revision()), model);
    save(&mut client.store, &dir);
}

#[test]
fn dead_byte_estimates_survive_a_restart() {
    let dir = dir();
    let mut random = Random(6);
    let mut client = Client::new();
    let mut model = Model::new();
    for number in 0..keys() {
        let key = number.to_be_bytes().to_vec();
        let value = random.bytes(900);
        client.put(&key, &value);
        model.insert(key, value);
    }
    (0..3).for_each(|_| compact_round(&mut client.store));
    let mut rounds = 0;
    loop {
        let is_worth_compacting = client.store.is_worth_compacting();
        let info = save(&mut client.store, &dir);
        let (loaded, _) = Store::load(&dir, &info.path, OPTIONS).unwrap();
        assert_eq!(loaded.shards(), client.store.shards());
        assert_eq!(loaded.is_worth_compacting(), is_worth_compacting);
        if is_worth_compacting {
            break;
        }
        rounds += 1;
        mutate(&mut client, &mut model, &mut random, 60);
    }
    assert!(rounds > 3, "{rounds} rounds");
    mutate(&mut client, &mut model, &mut random, 2000);
    let now = client.store.revision();
    let bytes = client.store.bytes();
    compact(&mut client.store, now);
    compact_round(&mut client.store);
    assert!(client.store.bytes() < bytes - bytes / 64, "{} of {bytes}", client.store.bytes());
    assert_eq!(rows(&client.store.reader(), now), model);
}

/// Enough keys for a snapshot of several blocks.
fn keys() -> u64 {
    test_size(5000, 10_000)
}
