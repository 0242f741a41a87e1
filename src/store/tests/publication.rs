//! Model-checks what a reader sees while keys and versions are added, and while buckets fill and
//! split. Run by `.ci/model`, with `--cfg model_check`.

use std::sync::Arc;

use loom::sync::Mutex;

use crate::proto::command::Revision;
use crate::proto::txn::{NewLease, NewValue};
use crate::store::keys::keyspace::Keyspace;
use crate::store::{Range, Reader};

const SEED: u64 = 7;

/// A key space, and the lock through which its writer hands readers to another thread.
struct Writer {
    space: Keyspace,
    latest: Arc<Mutex<Reader>>,
}

impl Writer {
    fn new() -> Writer {
        let space = Keyspace::new(1 << 20, SEED, Revision(1)).unwrap();
        Writer { latest: Arc::new(Mutex::new(space.reader())), space }
    }
}

/// Explores every execution of `scenario` that has at most two preemptions.
fn check(scenario: impl Fn() + Send + Sync + 'static) {
    let mut model = loom::model::Builder::new();
    model.preemption_bound = Some(2);
    model.max_branches = 100_000;
    // Loom would report success on reaching either limit.
    model.max_duration = None;
    model.max_permutations = None;
    model.check(scenario);
}

/// Runs `prepare`, then explores the interleavings of a writer (`write`) and a reader (`read`).
fn explore(
    prepare: impl Fn(&mut Writer) + Send + Sync + 'static,
    write: impl Fn(&mut Writer) + Send + Sync + 'static,
    read: impl Fn(&Reader) + Send + Sync + 'static,
) {
    let read = Arc::new(read);
    check(move || {
        let mut writer = Writer::new();
        prepare(&mut writer);
        let latest = Arc::clone(&writer.latest);
        let read = Arc::clone(&read);
        let other = loom::thread::spawn(move || {
            let reader = latest.lock().unwrap().clone();
            read(&reader);
        });
        write(&mut writer);
        other.join().unwrap();
    });
}

fn put(writer: &mut Writer, revision: u64, key: &[u8]) {
    writer.space.put(revision, key, NewValue::Set(&revision.to_le_bytes()), NewLease::None);
    writer.space.publish(Revision(revision));
    *writer.latest.lock().unwrap() = writer.space.reader();
}

fn value(reader: &Reader, key: &[u8], at: Revision) -> Option<u64> {
    let found = reader.get(key, at)?;
    assert_eq!(found.value, found.revision.0.to_le_bytes());
    Some(found.revision.0)
}

#[test]
fn an_overwritten_key_has_the_value_of_the_revision_that_is_read() {
    explore(
        |writer| put(writer, 1, b"key"),
        |writer| {
            put(writer, 2, b"key");
            put(writer, 3, b"key");
        },
        |reader| {
            let at = reader.revision();
            assert_eq!(value(reader, b"key", at), Some(at.0));
            assert_eq!(value(reader, b"key", Revision(1)), Some(1));
        },
    );
}

#[test]
fn a_published_key_is_visible_in_both_scan_directions() {
    explore(
        |writer| {
            put(writer, 1, b"a");
            put(writer, 2, b"c");
        },
        |writer| put(writer, 3, b"b"),
        |reader| {
            let at = reader.revision();
            let expected: &[&[u8]] = if at.0 == 3 { &[b"a", b"b", b"c"] } else { &[b"a", b"c"] };
            let rows: Vec<_> = reader.scan(Range::ALL, at).map(|row| row.key).collect();
            assert_eq!(rows, expected);
            let reverse = Range { reverse: true, ..Range::ALL };
            let rows: Vec<_> = reader.scan(reverse, at).map(|row| row.key).collect();
            assert!(rows.iter().rev().eq(expected));
            assert_eq!(value(reader, b"b", at).is_some(), at.0 == 3);
        },
    );
}

#[test]
fn a_key_is_found_in_a_bucket_that_fills() {
    // Cover a new key that takes the bucket's last entry, and one that starts its overflow chain.
    for before in [ENTRIES - 1, ENTRIES] {
        let numbers: Vec<u64> = of_bucket(0).take(before + 1).collect();
        let first = numbers[0];
        let new = numbers[before];
        explore(
            move |writer| put_all(writer, &numbers[..before]),
            move |writer| put(writer, new, &new.to_be_bytes()),
            move |reader| {
                let at = reader.revision();
                assert_eq!(value(reader, &first.to_be_bytes(), at), Some(first));
                let found = value(reader, &new.to_be_bytes(), at);
                assert_eq!(found, (at.0 == new).then_some(new));
            },
        );
    }
}

#[test]
fn no_key_is_missed_while_its_bucket_is_split() {
    // The index splits bucket 0, which has an overflow chain, once it has more than `KEYS` keys.
    const KEYS: usize = 80;
    let mut numbers: Vec<u64> = of_bucket(0).take(ENTRIES + 2).collect();
    let others = (1..8).flat_map(|bucket| of_bucket(bucket).take(10));
    numbers.extend(others.take(KEYS - numbers.len()));
    let moves = |number: &u64| hash(*number) & 8 != 0;
    let in_first = &numbers[..ENTRIES];
    let stays = in_first.iter().find(|n| !moves(n));
    let moved = in_first.iter().find(|n| moves(n));
    let probes = [*stays.unwrap(), *moved.unwrap(), numbers[ENTRIES]];
    numbers.sort_unstable();
    explore(
        move |writer| put_all(writer, &numbers),
        |writer| put(writer, u64::MAX, b"one more"),
        move |reader| {
            let at = reader.revision();
            for number in probes {
                assert_eq!(value(reader, &number.to_be_bytes(), at), Some(number));
            }
        },
    );
}

#[test]
fn an_image_is_read_as_it_was_while_it_is_written_to() {
    let frozen = |writer: &mut Writer| {
        let mut bytes = Vec::new();
        let read: Result<(), ()> = writer.space.freeze().shards[0].read(4096, |block| {
            bytes.extend_from_slice(block);
            Ok(())
        });
        assert_eq!(read, Ok(()));
        bytes
    };
    let prepared = || {
        let mut writer = Writer::new();
        put(&mut writer, 1, b"a");
        put(&mut writer, 2, b"c");
        writer
    };
    check(move || {
        let expected = frozen(&mut prepared());
        let mut writer = prepared();
        let image = writer.space.freeze();
        let reader = loom::thread::spawn(move || {
            let mut bytes = Vec::new();
            let read: Result<(), ()> = image.shards[0].read(4096, |block| {
                bytes.extend_from_slice(block);
                Ok(())
            });
            assert_eq!(read, Ok(()));
            bytes
        });
        put(&mut writer, 3, b"a");
        put(&mut writer, 4, b"b");
        assert!(reader.join().unwrap() == expected);
    });
}

/// The number of inline entries in a hash bucket.
const ENTRIES: usize = 11;

fn put_all(writer: &mut Writer, numbers: &[u64]) {
    numbers.iter().for_each(|&number| put(writer, number, &number.to_be_bytes()));
}

fn hash(number: u64) -> u64 {
    crate::store::keys::hash::hash64(SEED, &number.to_be_bytes())
}

/// The integers whose keys hash to the given bucket in a table of 8 buckets, ascending.
fn of_bucket(bucket: u64) -> impl Iterator<Item = u64> {
    (1..).filter(move |&number| hash(number) % 8 == bucket)
}
