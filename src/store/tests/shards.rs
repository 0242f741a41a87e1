//! Tests that a sharded store behaves exactly like a store with a single shard.

use std::collections::BTreeSet;
use std::ops::Bound;

use super::history::{compact, compact_round, compacted, dir, save};
use super::{Client, OPTIONS, Random, newest};
use crate::proto::command::{Op, Outcome, Revision};
use crate::proto::range::KeyRange;
use crate::proto::txn::{NewLease, NewValue, Step, Txn};
use crate::store::{Change, Options, Range, Reader, Store};
use crate::test_size::test_size;

/// A sharded and an unsharded store that receive the same writes.
pub(super) struct StorePair {
    pub(super) sharded: Client,
    pub(super) unsharded: Client,
}

impl StorePair {
    pub(super) fn new() -> StorePair {
        let options = Options { shard_bytes: u64::MAX, ..OPTIONS };
        StorePair { sharded: Client::new(), unsharded: Client::of(newest(options)) }
    }

    fn write(&mut self, op: &Op<'_>) {
        let outcomes = [&mut self.sharded, &mut self.unsharded].map(|it| it.write(op.clone()));
        assert_eq!(outcomes[0], outcomes[1]);
        assert!(!matches!(outcomes[0], Outcome::TxnInvalid));
    }

    pub(super) fn transact(&mut self, random: &mut Random) {
        transact(&mut self.sharded, &mut Random(random.0));
        transact(&mut self.unsharded, random);
        assert_eq!(self.sharded.store.state_hash(), self.unsharded.store.state_hash());
    }

    pub(super) fn compare(&self, random: &mut Random) {
        let readers = [&self.sharded, &self.unsharded].map(|it| it.store.reader());
        let oldest = readers[0].oldest();
        let latest = readers[0].revision();
        assert_eq!((readers[1].oldest(), readers[1].revision()), (oldest, latest));
        for _ in 0..test_size(1, 2) {
            let at = oldest.plus(random.below(latest.0 - oldest.0 + 1));
            let from = key(random);
            let to = key(random);
            for range in ranges(&from, &to) {
                let [ours, theirs] = readers.each_ref().map(|it| it.scan(range, at));
                assert!(ours.eq(theirs), "{range:?} at {at}");
                let [ours, theirs] = readers.each_ref().map(|it| it.scan(range, at).count());
                assert_eq!(ours, theirs, "{range:?} at {at}");
            }
            assert_eq!(readers[0].get(&from, at), readers[1].get(&from, at));
            let keys = KeyRange::between(&from, Some(&to));
            let [ours, theirs] =
                readers.each_ref().map(|it| it.revisions_of(&keys, at, latest, 1 << 20));
            assert_eq!(ours, theirs);
            compare_changes(&readers, at, random);
        }
    }
}

/// Applies a transaction that writes random keys, and occasionally one that deletes a range.
pub(super) fn transact(client: &mut Client, random: &mut Random) {
    let mut write = |steps| {
        let outcome = client.write(Op::Transact(Txn { steps }));
        assert!(!matches!(outcome, Outcome::TxnInvalid));
    };
    let keys: Vec<Vec<u8>> = (0..1 + random.below(30)).map(|_| key(random)).collect();
    let removed = (random.below(10) == 0).then(|| (key(random), key(random)));
    let first = keys.iter().enumerate().filter(|(number, key)| !keys[..*number].contains(key));
    let lease = NewLease::None;
    let previous = false;
    write(
        first
            .map(|(_, key)| Step::Put { key, value: NewValue::Set(key), lease, previous })
            .collect(),
    );
    if let Some((from, to)) = &removed {
        write(vec![Step::Delete { keys: KeyRange::between(from, Some(to)), previous: false }]);
    }
}

/// Compares the changes since revision `at`, in full and after skipping some of them.
fn compare_changes(readers: &[Reader; 2], at: Revision, random: &mut Random) {
    let describe = |change: Change<'_>| {
        let value = |it: crate::store::Versioned<'_>| it.value.to_vec();
        let now = change.value().map(value);
        let before = change.prev_value().map(value);
        (change.revision(), change.key().to_vec(), now, before)
    };
    let [ours, theirs] =
        readers.each_ref().map(|it| it.changes(at).expect("the revision is readable"));
    let all: Vec<_> = theirs.map(describe).collect();
    assert!(ours.clone().map(describe).eq(all.iter().cloned()), "from {at} on");
    let of_first = all.iter().take_while(|it| it.0 == all[0].0).count();
    let passed = random.below(of_first as u64 + 1) as usize;
    let rest = ours.clone().after(passed).map(describe);
    assert!(rest.eq(all[passed..].iter().cloned()), "{passed} of {of_first} after {at}");
    if let Some(first) = all.get(random.below(all.len() as u64 + 1) as usize) {
        let mut skipping = ours;
        skipping.next();
        skipping.skip_to(first.0);
        let rest = all.iter().enumerate().filter(|(number, it)| *number > 0 && it.0 >= first.0);
        assert!(skipping.map(describe).eq(rest.map(|(_, it)| it.clone())), "{at} to {}", first.0);
    }
}

fn ranges<'k>(from: &'k [u8], to: &'k [u8]) -> Vec<Range<'k>> {
    let ends = |key| [Bound::Included(key), Bound::Excluded(key), Bound::Unbounded];
    let mut ranges = Vec::new();
    for (from, to) in ends(from).into_iter().flat_map(|from| ends(to).map(|to| (from, to))) {
        ranges.extend([false, true].map(|reverse| Range { from, to, reverse }));
    }
    ranges
}

fn key(random: &mut Random) -> Vec<u8> {
    // Skew the distribution, so that some key ranges are much hotter than others.
    let number = random.below(3000).min(random.below(3000));
    format!("{number:05}").into_bytes()
}

#[test]
fn sharding_is_invisible_across_splits_restarts_and_compactions() {
    let mut pair = StorePair::new();
    let mut random = Random(5);
    let dir = dir().sharing_files();
    let mut most = 0;
    for round in 0..60 {
        for _ in 0..test_size(50, 200) {
            pair.transact(&mut random);
        }
        // In the last rounds, delete most keys so that shards are merged again.
        if round > 40 {
            let from = format!("{:05}", random.below(2500)).into_bytes();
            let to = format!("{:05}", random.below(3000)).into_bytes();
            let keys = KeyRange::between(&from, Some(&to));
            let steps = vec![Step::Delete { keys, previous: false }];
            pair.write(&Op::Transact(Txn { steps }));
        }
        if round % 3 == 0 {
            let newest = pair.unsharded.store.revision().0;
            let below = Revision(newest - random.below(100).min(newest - 1));
            compact(&mut pair.sharded.store, below);
            compact(&mut pair.unsharded.store, below);
        }
        compact_round(&mut pair.sharded.store);
        most = most.max(pair.sharded.store.shards());
        if round % 5 == 0 {
            let info = save(&mut pair.sharded.store, &dir);
            let (loaded, _) = Store::load(&dir, &info.path, OPTIONS).unwrap();
            pair.sharded.store.replace(loaded);
        }
        if round % test_size(19, 1) == 0 {
            pair.compare(&mut random);
        }
    }
    assert!(most > 4, "{most} shards");
}

#[test]
fn an_unsplittable_shard_is_not_copied_repeatedly() {
    let mut client = Client::new();
    // Neither one key with many versions nor a key with a long value can be split.
    for number in 0..3000_u32 {
        client.put(b"m", &number.to_be_bytes());
    }
    for key in 0..5_u8 {
        client.put(&[key], &vec![key; 1 << 20]);
    }
    let mut splits = 0;
    while client.store.needs_resharding() {
        let split = client.store.next_compaction(false, false, u64::MAX).unwrap();
        client.store.adopt(compacted(split));
        // A compaction in between must not make the store forget that the split failed.
        if let Some(other) = client.store.next_compaction(true, false, u64::MAX) {
            client.store.adopt(compacted(other));
        }
        splits += 1;
        assert!(splits < 20, "{} shards", client.store.shards());
    }
    assert!(client.store.shards() >= 5, "{} shards", client.store.shards());
    for key in 0..5_u8 {
        let reader = client.store.reader();
        assert!(reader.get(&[key], reader.revision()).unwrap().value == vec![key; 1 << 20]);
    }
}

#[test]
fn a_large_shard_is_split_rather_than_copied_when_memory_is_low() {
    let mut client = Client::of(newest(Options { split_bytes_max: 0, ..OPTIONS }));
    for number in 0..20_000_u32 {
        client.put(&(number % 10_000).to_be_bytes(), b"short");
    }
    assert!(!client.store.needs_resharding());
    let now = client.store.revision();
    compact(&mut client.store, now);
    compact_round(&mut client.store);
    assert!(client.store.shards() > 4, "{} shards", client.store.shards());
}

#[test]
fn small_adjacent_shards_are_merged() {
    let options = Options { shard_bytes: 1 << 20, ..OPTIONS };
    let mut client = Client::of(newest(options));
    let value = [7; 100];
    for number in 0..50_000_u32 {
        client.put(&number.to_be_bytes(), &value);
    }
    (0..5).for_each(|_| compact_round(&mut client.store));
    let most = client.store.shards();
    assert!(most > 4 && !client.store.needs_resharding(), "{most} shards");
    let steps = vec![Step::Delete { keys: KeyRange::ALL, previous: false }];
    client.write(Op::Transact(Txn { steps }));
    // Write once more: compacting at the delete's own revision would keep its tombstones.
    client.put(b"one", b"more");
    let now = client.store.revision();
    compact(&mut client.store, now);
    (0..5).for_each(|_| compact_round(&mut client.store));
    assert_eq!(client.store.shards(), 1);
    let dir = dir();
    let reader = client.store.reader();
    assert_eq!(reader.scan(Range::ALL, reader.revision()).count(), 1);
    let info = save(&mut client.store, &dir);
    assert_eq!(Store::load(&dir, &info.path, OPTIONS).unwrap().0.shards(), 1);
}

#[test]
fn long_transactions_insert_their_keys_in_order() {
    let mut client = Client::new();
    let mut expected = BTreeSet::new();
    // Scattered keys, runs in both directions within one gap, and a mix of old and new keys.
    for (first, stride) in [(0_i32, 1000_i32), (5001, 1), (7999, -1), (0, 500)] {
        let keys: Vec<_> = (0..100_i32).map(|it| (first + it * stride).to_be_bytes()).collect();
        let (value, lease) = (NewValue::Set(b"v"), NewLease::None);
        let steps = keys.iter().map(|key| Step::Put { key, value, lease, previous: false });
        client.write(Op::Transact(Txn { steps: steps.collect() }));
        expected.extend(keys.iter().map(|key| key.to_vec()));
    }
    let (reader, all) = (client.store.reader(), KeyRange::ALL);
    let rows = reader.scan(Range::of(&all), reader.revision());
    assert_eq!(rows.map(|row| row.key.to_vec()).collect::<Vec<_>>(), Vec::from_iter(expected));
}
