//! Checks that every operation of a reader equals a sequential reference at its revision, however
//! it is interleaved with the writer and the background jobs (see `interleave`).

mod reference;
mod writer;

use std::sync::Arc;

pub(crate) use self::reference::Event;
use self::writer::{ALL_KEYS, PREFIXES};
pub(crate) use self::writer::{Shared, Writer, random_range};
use crate::interleave::{self, explore, random};
use crate::proto::command::Revision;
use crate::proto::range::KeyRange;
use crate::store::{HistoryCursor, Range, ReadAhead, Reader, SizeCursor};
use crate::test_size::test_size;

/// The shard size at which a small store is split.
pub(crate) const SMALL_SHARD_BYTES: u64 = 12 << 10;

/// Runs `writer` for this many steps, next to two threads that repeat `check`.
fn run(writer: Writer, steps: u64, check: fn(&Shared, &Reader)) {
    let readers = [(); 2].map(|()| {
        let shared = Arc::clone(&writer.shared);
        interleave::spawn(move || {
            while !shared.is_finished() {
                // A reader outlives some writes, compactions and evictions.
                let reader = shared.reader();
                for _ in 0..=random(8) {
                    check(&shared, &reader);
                }
            }
        })
    });
    writer.run(steps, |_| ());
    for reader in readers {
        reader.join().unwrap();
    }
}

/// Starts with a hash index that is about to split its first buckets.
fn run_small(check: fn(&Shared, &Reader)) {
    run(Writer::new(40 + random(80), SMALL_SHARD_BYTES), 100, check);
}

/// A readable revision, and often the newest.
fn random_revision(reader: &Reader) -> Revision {
    let older = random(2) * random(reader.revision().0 - reader.oldest().0 + 1);
    Revision(reader.revision().0 - older)
}

/// A range that starts or ends where the writer inserts keys, and may include those keys.
fn random_wide_range() -> KeyRange<'static> {
    let bound = |number: u64| <[&str; 2]>::from(PREFIXES[number as usize / 2])[number as usize % 2];
    let first = random(5);
    let end = first + 1 + random(5 - first);
    KeyRange::between(bound(first).as_bytes(), Some(bound(end).as_bytes()))
}

#[test]
fn searches_find_a_range_while_keys_are_inserted_directly_below_it() {
    explore(test_size(40, 1000), || run_small(check_searches));
}

fn check_searches(shared: &Shared, reader: &Reader) {
    let keys = random_range();
    let at = random_revision(reader);
    let events = shared.reference().events(&keys, reader.oldest()..=at);
    match random(4) {
        0 => {
            let mut expected: Vec<Revision> = events.iter().map(|event| event.revision).collect();
            expected.dedup();
            assert_eq!(reader.revisions_of(&keys, reader.oldest(), at, usize::MAX), Some(expected));
        }
        1 => {
            let page = HistoryCursor::new(at).page(reader, &keys, 1);
            let newest = page.first().map(|change| change.revision());
            assert_eq!(newest, events.last().map(|event| event.revision));
        }
        2 => {
            let mut count = 0;
            let from = SizeCursor::at(keys.from);
            reader.measure(keys.from, &from, at, usize::MAX, 1000, |_, size| count += size.keys);
            assert_eq!(count, shared.reference().rows(&keys, at).len() as u64);
        }
        _ => {
            let count = shared.reference().rows(&keys, at).len();
            assert!(count == 0 || reader.has_many([keys], count));
        }
    }
}

#[test]
fn gets_match_while_buckets_are_split_and_values_are_evicted() {
    explore(test_size(40, 1000), || run_small(check_get));
}

fn check_get(shared: &Shared, reader: &Reader) {
    let key = shared.reference().key(random(u64::MAX));
    let at = random_revision(reader);
    let found = reader.row(key.as_bytes(), at).map(|row| Event::of_row(&row));
    assert_eq!(found, shared.reference().get(&key, at), "{key} at {at}");
}

#[test]
fn scans_and_counts_match_in_both_directions() {
    explore(test_size(30, 1000), || run_small(check_scan));
}

fn check_scan(shared: &Shared, reader: &Reader) {
    let keys = if random(4) == 0 { random_wide_range() } else { random_range() };
    let range = Range { reverse: random(2) == 0, ..Range::of(&keys) };
    let at = random_revision(reader);
    let mut expected: Vec<Event> =
        shared.reference().rows(&keys, at).into_iter().cloned().collect();
    if range.reverse {
        expected.reverse();
    }

    if random(2) == 0 {
        assert_eq!(reader.scan(range, at).count(), expected.len(), "{range:?} at {at}");
    } else {
        let rows: Vec<Event> = reader.scan(range, at).map(|row| Event::of_row(&row)).collect();
        assert_eq!(rows, expected, "{range:?} at {at}");
    }
}

#[test]
fn merged_reads_match_while_values_are_evicted_cached_and_dropped() {
    explore(test_size(30, 1000), || run_small(check_read_ahead));
}

fn check_read_ahead(shared: &Shared, reader: &Reader) {
    let keys = random_wide_range();
    let at = random_revision(reader);
    let rows = || reader.scan(Range::of(&keys), at);
    let values: Vec<Vec<u8>> = if random(2) == 0 {
        ReadAhead::rows(rows).map(|read| read.unwrap().1.to_vec()).collect()
    } else {
        let loaded = ReadAhead::start(rows().map(|row| row.value)).finish();
        rows().map(|row| loaded.try_read(row.value).unwrap().unwrap().to_vec()).collect()
    };
    let reference = shared.reference();
    assert!(values.iter().eq(reference.rows(&keys, at).iter().flat_map(|event| &event.value)));
}

#[test]
fn indexed_counts_match_across_shards() {
    explore(test_size(2, 40), || {
        let writer = Writer::new(7000, 400 << 10);
        assert!(writer.shards() > 1);
        let shared = Arc::clone(&writer.shared);
        let first = shared.reader();
        run(writer, 2000, |shared, reader| {
            let keys = if random(2) == 0 { ALL_KEYS } else { random_wide_range() };
            let range = Range { reverse: random(2) == 0, ..Range::of(&keys) };
            let at = random_revision(reader);
            let count = reader.scan(range, at).count();
            assert_eq!(count, shared.reference().rows(&keys, at).len(), "{range:?} at {at}");
        });
        assert!(first.shards().all().iter().any(|shard| shard.count_index.tables() > 0));
    });
}

#[test]
fn changes_match_while_the_change_log_grows_and_is_frozen() {
    explore(test_size(30, 1000), || run_small(check_changes));
}

fn check_changes(shared: &Shared, reader: &Reader) {
    let last = random_revision(reader);
    let first = Revision(last.0.saturating_sub(random(6))).max(reader.oldest());
    let mut changes = reader.changes_until(first, last).unwrap();

    let from = first.plus(random(last.0 - first.0 + 1));
    changes.skip_to(from);
    let expected = shared.reference().events(&ALL_KEYS, from..=last);
    let skipped = random(1 + expected.iter().filter(|it| it.revision == from).count() as u64);
    let changes: Vec<_> = changes.after(skipped as usize).collect();
    let events: Vec<Event> = changes.iter().map(Event::of_change).collect();
    assert_eq!(events, expected[skipped as usize..], "{from} to {last}");

    for (change, event) in changes.iter().zip(events) {
        let previous = change.prev_value().map(|found| found.value.to_vec());
        let before = shared.reference().get(&event.key, Revision(event.revision.0 - 1));
        let readable = before.filter(|_| event.revision > reader.oldest());
        assert_eq!(previous, readable.and_then(|before| before.value), "{event:?}");
    }
}
