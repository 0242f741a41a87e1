//! Compares random operations with a `BTreeMap`, with concurrent readers and memory compactions.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, LazyLock, Mutex};

use super::{Client, Random, apply};
use crate::disk::MemDisk;
use crate::proto::command::{Command, Op, Outcome, Revision};
use crate::raft::Term;
use crate::store::Value;
use crate::store::image::snapshot::{Dir, SnapshotMeta};
use crate::store::{Adoption, Options, Pace, Range, Reader};
use crate::test_size::test_size;

/// Maps each key to its expected value and revision.
type Model = BTreeMap<Vec<u8>, (Vec<u8>, u64)>;

static KEYS: LazyLock<u64> = LazyLock::new(|| test_size(4000, 20_000));

fn key(random: &mut Random) -> Vec<u8> {
    // Some keys are much hotter than others.
    let number = random.below(*KEYS).min(random.below(*KEYS));
    format!("{:x}", number.wrapping_mul(0x9e37_79b9)).into_bytes()
}

fn step(client: &mut Client, model: &mut Model, random: &mut Random) {
    let key = key(random);
    let existed = model.contains_key(&key);
    let newest = client.store.revision();
    let revision = newest.next().0;
    let value = [&key[..], b" at ", &revision.to_le_bytes()].concat();
    let (op, new) = match random.below(8) {
        0 | 1 => (Op::Delete { key: &key }, None),
        _ => (Op::Put { key: &key, value: &value }, Some(value.clone())),
    };
    let revision = if new.is_none() && !existed { newest.0 } else { revision };
    assert_eq!(client.write(op), Outcome::Written { revision, existed });
    match new {
        Some(value) => drop(model.insert(key, (value, revision))),
        None => drop(model.remove(&key)),
    }
}

/// Panics if a reader sees a value from another key or revision, rows out of order, or a read that
/// is not repeatable.
fn check_reads(reader: &Reader, random: &mut Random) {
    let at = reader.revision();
    let fits = |key: &[u8], value: &[u8], revision: Revision| {
        assert_eq!(value, [key, b" at ", &revision.0.to_le_bytes()].concat());
        assert!(revision <= at);
    };
    for _ in 0..100 {
        let key = key(random);
        if let Some(found) = reader.get(&key, at) {
            fits(&key, &found.value.to_vec(), found.revision);
        }
    }
    let from = key(random);
    let range = Range { from: std::ops::Bound::Included(&from), ..Range::ALL };
    let rows: Vec<_> = reader.scan(range, at).take(200).collect();
    assert!(rows.windows(2).all(|pair| pair[0].key < pair[1].key));
    for row in &rows {
        fits(row.key, &row.value.to_vec(), row.revision);
        let found = reader.get(row.key, at).expect("the scan returned this key");
        assert_eq!((found.value, found.revision), (row.value, row.revision));
    }
    assert!(reader.scan(range, at).take(200).eq(rows));
}

/// Reads the changes since revision `next`, and checks that none is missing or duplicated.
fn follow(reader: &Reader, next: &mut Revision) -> u64 {
    let Some(changes) = reader.changes(*next) else {
        *next = reader.oldest();
        return 0;
    };
    let first = *next;
    for change in changes {
        assert_eq!(change.revision(), *next);
        if let Some(now) = change.value() {
            assert_eq!(now.value, [change.key(), b" at ", &next.0.to_le_bytes()].concat());
        }
        *next = next.next();
    }
    next.0 - first.0
}

/// A guard that stops the reader threads when dropped, even after a failed assertion.
struct StopGuard<'a>(&'a AtomicBool);

impl Drop for StopGuard<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

fn compact_store(client: &mut Client, dir: &Dir) {
    let below = client.store.revision().0 - 1000;
    apply(&mut client.store, &Command::Compact { below });
    for _ in 0..client.store.shards() {
        let Some(mut compaction) = client.store.next_compaction(false, false, u64::MAX) else {
            break;
        };
        client.store.take_unused().pop().into_iter().for_each(|spare| compaction.reuse(spare));
        let compacted = compaction.run(&Pace::default()).unwrap();
        assert!(matches!(client.store.adopt(compacted), Adoption::Adopted));
    }
    let checkpoint = client.store.checkpoint();
    let meta = SnapshotMeta {
        cluster: [7; 16],
        index: checkpoint.index(),
        term: Term(1),
        membership: Vec::new(),
    };
    checkpoint.write(dir, &meta, &Pace::default(), &mut || ()).unwrap();
    dir.retain(1).unwrap();
}

#[test]
fn random_operations_match_a_sorted_map_with_concurrent_readers() {
    let operations = test_size(45_000, 1_000_000_u64);
    let compaction_interval = test_size(20_000, 150_000);
    let options =
        Options { shard_bytes: test_size(128 << 10, 1 << 20), ..Options::new(128 << 20, 4) };
    let mut client = Client::of(super::newest(options));
    let dir = Dir::new(Arc::new(MemDisk::new()), "/snapshots".into());
    dir.create().unwrap();
    let mut model = Model::new();
    let mut random = Random(21);
    let done = AtomicBool::new(false);
    let current = Mutex::new(client.store.reader());
    let followed = AtomicU64::new(0);
    let mut shards = 0;
    std::thread::scope(|scope| {
        for seed in [1, 2] {
            let done = &done;
            let current = &current;
            let followed = &followed;
            scope.spawn(move || {
                let mut random = Random(seed);
                let mut next = Revision(2);
                while !done.load(Ordering::Relaxed) {
                    let reader = current.lock().unwrap().clone();
                    (0..20).for_each(|_| check_reads(&reader, &mut random));
                    followed.fetch_add(follow(&reader, &mut next), Ordering::Relaxed);
                }
            });
        }
        let _stop = StopGuard(&done);
        for count in 1..=operations {
            step(&mut client, &mut model, &mut random);
            if count.is_multiple_of(compaction_interval) {
                compact_store(&mut client, &dir);
                shards = shards.max(client.store.shards());
                *current.lock().unwrap() = client.store.reader();
                let reader = client.store.reader();
                let rows = reader.scan(Range::ALL, reader.revision());
                let rows = rows.map(|row| (row.key, (row.value, row.revision.0)));
                assert!(
                    rows.eq(model
                        .iter()
                        .map(|(key, row)| (&key[..], (Value::plain(&row.0), row.1))))
                );
            }
        }
    });
    assert!(shards > 4, "{shards} shards");
    assert_eq!(client.store.keys(), model.len() as u64);
    assert!(followed.into_inner() > operations / 100);
}
