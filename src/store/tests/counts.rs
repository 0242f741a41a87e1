//! Tests that the count index agrees with a plain scan, and that it bounds the cost of a count.

use std::ops::Bound;
use std::thread::JoinHandle;

use super::history::{compact, compact_round, dir, save};
use super::{Client, OPTIONS, Random, newest};
use crate::proto::command::{Op, Outcome, Revision};
use crate::proto::range::KeyRange;
use crate::proto::txn::{NewLease, NewValue, Step, Txn};
use crate::store::keys::count::VISITS;
use crate::store::keys::count_index::TABLES_MAX;
use crate::store::{Import, Options, Range, Reader, Row, Store};
use crate::test_size::test_size;

fn key(number: u64) -> Vec<u8> {
    format!("{number:08}").into_bytes()
}

fn transact(client: &mut Client, steps: Vec<Step<'_>>) {
    let outcome = client.write(Op::Transact(Txn { steps }));
    assert!(!matches!(outcome, Outcome::TxnInvalid));
}

/// Writes distinct keys, 100 per revision.
fn put_all(client: &mut Client, numbers: impl Iterator<Item = u64>) {
    let keys: Vec<Vec<u8>> = numbers.map(key).collect();
    for keys in keys.chunks(100) {
        let (value, lease) = (NewValue::Set(b"v"), NewLease::None);
        let steps = keys.iter().map(|key| Step::Put { key, value, lease, previous: false });
        transact(client, steps.collect());
    }
}

fn delete_all(client: &mut Client, numbers: std::ops::Range<u64>) {
    let (from, to) = (key(numbers.start), key(numbers.end));
    let keys = KeyRange::between(&from, Some(&to));
    transact(client, vec![Step::Delete { keys, previous: false }]);
}

/// Creates, updates or deletes keys below about `keys`.
fn write_randomly(client: &mut Client, random: &mut Random, keys: u64) {
    let from = random.below(keys);
    match random.below(40) {
        0 => put_all(client, from..from + random.below(1500)),
        1 => delete_all(client, from..from + random.below(1000)),
        2 => delete_all(client, 0..random.below(300)),
        3 => put_all(client, 0..random.below(300)),
        4..20 => _ = client.write(Op::Delete { key: &key(from) }),
        _ => _ = client.put(&key(from), b"w"),
    }
}

/// Compares the count of a random, mostly long range with the number of rows that a scan returns.
fn compare(reader: &Reader, at: Revision, random: &mut Random, keys: u64) {
    let (from, to) = (key(random.below(keys / 2)), key(keys / 2 + random.below(keys)));
    let mut bound = |key| match random.below(4) {
        0 => Bound::Unbounded,
        1 => Bound::Excluded(key),
        _ => Bound::Included(key),
    };
    let (from, to) = (bound(&from[..]), bound(&to[..]));
    let range = Range { from, to, reverse: random.below(4) == 0 };
    let walked: usize = reader.scan(range, at).map(|row| usize::from(!row.key.is_empty())).sum();
    assert_eq!(reader.scan(range, at).count(), walked, "{range:?} at {at}");
}

fn tables(store: &Store) -> usize {
    store.space.shards().all().iter().map(|shard| shard.count_index.tables()).max().unwrap()
}

#[test]
fn counts_match_a_scan_across_writes_compactions_and_restarts() {
    const KEYS: u64 = 20_000;
    for seed in 1..=test_size(2_u64, 4) {
        let shard_bytes = if seed.is_multiple_of(2) { u64::MAX } else { 512 << 10 };
        let options = Options { shard_bytes, ..OPTIONS };
        let mut client = Client::of(newest(options));
        let mut random = Random(seed);
        put_all(&mut client, (0..KEYS).step_by(2));
        let dir = dir();
        let mut old_reader = client.store.reader();
        let (mut most_tables, mut most_shards) = (0, 0);
        for round in 0..test_size(30, 60) {
            for _ in 0..random.below(40) {
                write_randomly(&mut client, &mut random, KEYS);
            }
            let store = &mut client.store;
            let history = store.revision().0 - store.oldest().0;
            match round % 15 {
                3 | 9 => compact(store, store.oldest().plus(random.below(history + 1))),
                5 => compact_round(store),
                7 => old_reader = store.reader(),
                11 if round % 2 == 0 => store.compact_now().unwrap(),
                14 if round % 2 == 0 => {
                    let info = save(store, &dir);
                    store.replace(Store::load(&dir, &info.path, options).unwrap().0);
                }
                _ => {}
            }
            let reader = store.reader();
            compare(&reader, reader.revision(), &mut random, KEYS);
            for reader in [&reader, &reader, &old_reader] {
                // Sometimes the revision is compacted, and only partly in memory.
                let oldest = if random.below(8) == 0 { 1 } else { reader.oldest().0 };
                let at = Revision(oldest + random.below(reader.revision().0 - oldest + 1));
                compare(reader, at, &mut random, KEYS);
            }
            most_tables = most_tables.max(tables(store));
            most_shards = most_shards.max(store.shards());
        }
        assert!(most_tables > 2, "seed {seed}: {most_tables} tables");
        assert_eq!(most_shards > 1, shard_bytes != u64::MAX, "seed {seed}");
    }
}

#[test]
fn counts_match_a_scan_during_concurrent_writes() {
    const KEYS: u64 = 20_000;
    let mut client = Client::of(newest(Options::new(1 << 30, 7)));
    put_all(&mut client, (0..KEYS).step_by(4));
    let reader = client.store.reader();
    let threads = [1, 2].map(|seed| {
        let reader = reader.clone();
        std::thread::spawn(move || {
            let mut random = Random(seed);
            for _ in 0..test_size(20, 100) {
                let at = Revision(reader.revision().0 - random.below(2) * random.below(40));
                compare(&reader, at, &mut random, KEYS);
            }
        })
    });
    let mut random = Random(3);
    for _ in (0..50_000).take_while(|_| !threads.iter().all(JoinHandle::is_finished)) {
        write_randomly(&mut client, &mut random, KEYS);
    }
    threads.into_iter().for_each(|thread| thread.join().unwrap());
}

#[test]
fn counts_of_imported_history_are_exact() {
    let mut import = Import::new(OPTIONS).unwrap();
    let mut revision = Revision(1);
    // Unlike native history, a key's first change can be an update or a deletion.
    for number in (0..10_000).chain((0..20_000).step_by(500)) {
        revision = revision.next();
        let key = &key(number)[..];
        if number % 3 == 0 {
            import.delete(key, revision).unwrap();
        } else {
            let create_revision = Revision(1);
            let value = crate::store::Value::plain(b"v");
            let row = Row { key, value, revision, create_revision, version: 2, lease: 0 };
            import.put(&row).unwrap();
        }
    }
    let reader = import.finish(Revision(9000)).reader();
    let mut random = Random(1);
    for at in (revision.0 - 100..=revision.0).rev().step_by(5) {
        compare(&reader, Revision(at), &mut random, 10_000);
    }
}

/// The number of keys in the tests of cost. Only even numbers are keys at first.
fn listed_keys() -> u64 {
    test_size(40_000, 100_000)
}

/// A store that has been counted once.
fn listed_store() -> Client {
    let mut client = Client::of(newest(Options::new(1 << 30, 7)));
    put_all(&mut client, (0..listed_keys()).map(|number| 2 * number));
    client.put(b"z", b"after the list");
    let (count, visits) = page(&client.store, 0, client.store.revision());
    assert!(count == listed_keys() && visits > count as usize, "{count} keys, {visits} visits");
    client
}

/// Returns the count of the page that starts at the key `from`, and the nodes visited for it.
fn page(store: &Store, from: u64, at: Revision) -> (u64, usize) {
    let (reader, from) = (store.reader(), key(from));
    VISITS.set(0);
    let count = reader.range(KeyRange::between(&from, Some(b"y")), at).count();
    (count, VISITS.get())
}

/// The most visits for a page of a list, whatever its length. Short ranges are walked.
const PAGE_VISITS_MAX: usize = 6000;

#[test]
fn a_page_costs_the_same_wherever_it_starts() {
    let store = listed_store().store;
    let mut random = Random(1);
    let consecutive = (0..listed_keys()).step_by(500);
    for number in consecutive.chain((0..100).map(|_| random.below(listed_keys()))) {
        let (count, visits) = page(&store, 2 * number, store.revision());
        assert_eq!(count, listed_keys() - number);
        assert!(visits < PAGE_VISITS_MAX, "{visits} visits from key {number}");
    }
}

#[test]
fn lists_at_several_revisions_stay_cheap_while_writes_continue() {
    let mut client = listed_store();
    let mut random = Random(2);
    let mut lists = Vec::new();
    let mut created = 0;
    for round in 0..100 {
        put_all(&mut client, (0..300).map(|number| 2 * number));
        for _ in 0..5 {
            client.put(&key(listed_keys() + 2 * created + 1), b"new");
            created += 1;
        }
        if round % 20 == 0 {
            lists.push((client.store.revision(), created));
        }
        for &(at, created) in [(client.store.revision(), created)].iter().chain(&lists) {
            let number = random.below(listed_keys() / 2);
            let (count, visits) = page(&client.store, 2 * number, at);
            assert_eq!(count, listed_keys() - number + created);
            assert!(visits < PAGE_VISITS_MAX, "{visits} visits at {at} in round {round}");
        }
    }
}

#[test]
fn a_list_stays_cheap_after_many_keys_are_added_in_one_place() {
    let mut client = listed_store();
    let end = 2 * listed_keys();
    for batch in 0..40 {
        put_all(&mut client, end + batch * 500..end + (batch + 1) * 500);
        page(&client.store, 0, client.store.revision());
    }
    let (count, visits) = page(&client.store, end + 5000, client.store.revision());
    assert!(count == 15_000 && visits < PAGE_VISITS_MAX, "{count} keys, {visits} visits");
}

#[test]
fn the_number_of_tables_is_limited() {
    let mut client = listed_store();
    let mut revisions = Vec::new();
    for _ in 0..2 * TABLES_MAX {
        put_all(&mut client, (0..300).map(|number| 2 * number));
        revisions.push(client.store.revision());
    }
    for &at in revisions.iter().rev() {
        assert_eq!(page(&client.store, 0, at).0, listed_keys());
    }
    assert_eq!(tables(&client.store), TABLES_MAX);
}
