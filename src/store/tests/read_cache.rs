//! Tests of merged reads of evicted values, and of the cache for those that are read repeatedly.

use std::sync::Arc;

use super::history::{compact, compact_round};
use super::shared_files::Fixture;
use super::value_files::{assert_intact, file_name, saved};
use super::{Client, OPTIONS, newest};
use crate::proto::command::Revision;
use crate::store::{Options, Range, ReadAhead, ReadCache};

const KEYS: u64 = 1000;
const AMPLE_BYTES: u64 = 64 << 20;
/// Enough for the record of reads of all extents, but not for their values.
const SMALL_BYTES: u64 = 128 << 10;

/// A store whose values were written in key order, and are all in files.
fn evicted(has_page_cache: bool, cache_bytes: u64) -> (Fixture, Arc<ReadCache>) {
    let mut fixture = Fixture::of(Client::of(newest(Options { cache_bytes: 0, ..OPTIONS })));
    (0..KEYS).for_each(|key| fixture.put(key));
    fixture.save();
    fixture.client.store.on_checkpoint();
    fixture.disk.set_page_cache(has_page_cache);

    let cache = Arc::clone(fixture.client.store.read_cache());
    cache.set_bytes_max(cache_bytes);
    (fixture, cache)
}

/// Gets these keys, and returns the number of reads from the disk.
fn get(fixture: &Fixture, keys: std::ops::Range<u64>) -> u64 {
    let before = fixture.disk.reads();
    let reader = fixture.client.store.reader();
    for key in keys.map(u64::to_be_bytes) {
        let found = reader.get(&key, reader.revision()).unwrap();
        assert!(found.value == fixture.model[&key[..]]);
    }
    fixture.disk.reads() - before
}

/// Scans all keys in pages, and returns the number of reads from the disk.
fn scan(fixture: &Fixture) -> u64 {
    let before = fixture.disk.reads();
    let reader = fixture.client.store.reader();
    let rows: Vec<_> = reader.scan(Range::ALL, reader.revision()).collect();
    for page in rows.chunks(50) {
        let loaded = ReadAhead::start(page.iter().map(|row| row.value)).finish();
        for row in page {
            assert!(*loaded.try_read(row.value).unwrap().unwrap() == fixture.model[row.key]);
        }
    }
    fixture.disk.reads() - before
}

#[test]
fn adjacent_values_share_a_read() {
    for has_page_cache in [false, true] {
        let (fixture, _) = evicted(has_page_cache, 0);
        assert!(scan(&fixture) < KEYS / 10);

        let before = fixture.disk.reads();
        let reader = fixture.client.store.reader();
        for read in ReadAhead::rows(|| reader.scan(Range::ALL, reader.revision())) {
            let (row, value) = read.unwrap();
            assert!(*value == fixture.model[row.key]);
        }
        assert!(fixture.disk.reads() - before < KEYS / 5);
    }
}

#[test]
fn a_paused_list_keeps_no_evicted_extent_in_memory() {
    let (mut fixture, _) = evicted(true, 0);
    (0..KEYS).step_by(2).for_each(|key| fixture.put(key));
    let extents = fixture.client.store.space.writers()[0].arena().extents();
    let memory: Vec<_> = extents.iter().filter_map(|extent| extent.memory()).collect();
    assert!(!memory.is_empty());

    let reader = fixture.client.store.reader();
    let mut rows = ReadAhead::rows(|| reader.scan(Range::ALL, reader.revision()));
    // The last of these values is in a file, and the next ones are read with it.
    assert_eq!(rows.by_ref().take(2).count(), 2);
    fixture.save();
    fixture.client.store.on_checkpoint();

    assert!(memory.iter().all(|map| map.strong_count() == 0));
    assert!(rows.map(Result::unwrap).all(|(row, value)| *value == fixture.model[row.key]));
}

#[test]
fn a_planned_read_keeps_no_extent_that_the_store_has_dropped() {
    let fixture = Fixture::new();
    let extents = fixture.client.store.space.writers()[0].arena().extents();
    let first = Arc::downgrade(extents.iter().next().unwrap());
    let reader = fixture.client.store.reader();
    let reads = ReadAhead::plan(reader.scan(Range::ALL, reader.revision()).map(|row| row.value));

    drop((reader, fixture));
    assert_eq!(first.strong_count(), 0);
    reads.finish();
}

#[test]
fn values_are_kept_once_they_are_read_again() {
    for has_page_cache in [false, true] {
        let (fixture, cache) = evicted(has_page_cache, AMPLE_BYTES);
        scan(&fixture);
        assert!(cache.bytes() < fixture.client.store.evicted_bytes() / 20, "a scan is not kept");

        assert!(get(&fixture, 0..KEYS) > 0);
        assert_eq!(get(&fixture, 0..KEYS) + scan(&fixture), 0);
    }
}

#[test]
fn a_file_that_is_read_often_needs_one_read_per_value() {
    let (fixture, _) = evicted(true, AMPLE_BYTES);
    get(&fixture, 0..30);
    assert_eq!(get(&fixture, 30..60), 30);
}

#[test]
fn scans_do_not_displace_the_working_set() {
    let (fixture, cache) = evicted(true, SMALL_BYTES);
    for _ in 0..5 {
        (0..10).for_each(|_| _ = get(&fixture, 500..520));
        scan(&fixture);
        assert!(cache.bytes() <= SMALL_BYTES);
        cache.age();
        assert_eq!(get(&fixture, 500..520), 0);
    }
}

#[test]
fn a_full_cache_makes_space_for_a_new_working_set() {
    let (fixture, cache) = evicted(true, SMALL_BYTES);
    for _ in 0..3 {
        get(&fixture, 0..500);
    }
    get(&fixture, 900..905);
    assert!(get(&fixture, 900..905) > 0, "the cache is full");

    cache.age();
    get(&fixture, 900..905);
    get(&fixture, 900..905);
    assert_eq!(get(&fixture, 900..905), 0);
}

#[test]
fn memory_is_returned_when_the_limit_falls_and_when_reads_stop() {
    let (fixture, cache) = evicted(true, AMPLE_BYTES);
    scan(&fixture);
    scan(&fixture);
    assert!(cache.set_bytes_max(SMALL_BYTES));
    cache.trim();
    assert!((1..=SMALL_BYTES).contains(&cache.bytes()));

    (0..10).for_each(|_| cache.age());
    assert_eq!(cache.bytes(), 0);
    assert_intact(&fixture);
}

#[test]
fn snapshots_and_compactions_add_nothing_and_free_the_copies_of_their_old_files() {
    let (mut fixture, cache) = evicted(true, AMPLE_BYTES);
    let rewrite = |fixture: &mut Fixture, step| {
        (0..KEYS).step_by(step).for_each(|key| fixture.put(key));
        compact(&mut fixture.client.store, Revision(u64::MAX));
        compact_round(&mut fixture.client.store);
        fixture.save_after_corruption(true);
        fixture.client.store.on_checkpoint();
        fixture.client.store.take_unused();
    };
    rewrite(&mut fixture, 2);
    assert_eq!(cache.bytes(), 0);

    scan(&fixture);
    scan(&fixture);
    let full = cache.bytes();
    rewrite(&mut fixture, 1);
    assert!(cache.bytes() < full / 4, "{} of {full} bytes", cache.bytes());
}

#[test]
fn a_bad_sector_is_repaired_and_never_cached() {
    for has_page_cache in [false, true] {
        let fixture = saved();
        fixture.disk.set_page_cache(has_page_cache);
        fixture.client.store.read_cache().set_bytes_max(AMPLE_BYTES);
        // The first pass leaves the checksums in the cache.
        assert_intact(&fixture);

        let path = fixture.dir.path().join(file_name(&fixture, 0, "a"));
        let good = fixture.disk.dump(&path).unwrap();
        fixture.disk.tamper(&path, |bytes| bytes[5000] ^= 1);
        for _ in 0..3 {
            scan(&fixture);
        }
        assert!(fixture.disk.dump(&path).unwrap() == good);
    }
}

#[test]
fn corrupt_checksums_in_the_cache_do_not_outlast_the_repair() {
    let (fixture, _) = evicted(true, AMPLE_BYTES);
    let extents = fixture.client.store.space.writers()[0].arena().extents();
    // The checksums follow the values. This one covers a part of key 45.
    let offset = extents.iter().next().unwrap().len() + 4 * 80;
    let path = fixture.dir.path().join(file_name(&fixture, 0, "a"));
    fixture.disk.tamper(&path, |bytes| bytes[offset] ^= 1);
    get(&fixture, 0..30);
    fixture.disk.tamper(&path, |bytes| bytes[offset] ^= 1);

    let reader = fixture.client.store.reader();
    for row in reader.scan(Range::ALL, reader.revision()).skip(30).take(30) {
        assert!(*row.value.read_cached().unwrap() == fixture.model[row.key]);
    }
}

#[test]
fn a_lost_value_does_not_make_its_neighbors_unreadable() {
    let (fixture, _) = evicted(true, AMPLE_BYTES);
    for set in ["a", "b"] {
        let path = fixture.dir.path().join(file_name(&fixture, 0, set));
        fixture.disk.tamper(&path, |bytes| bytes[..16 << 10].fill(0));
    }

    let reader = fixture.client.store.reader();
    let rows: Vec<_> = reader.scan(Range::ALL, reader.revision()).take(40).collect();
    for _ in 0..3 {
        let loaded = ReadAhead::start(rows.iter().map(|row| row.value)).finish();
        let readable = rows.iter().filter_map(|row| Some((row.key, loaded.read(row.value).ok()?)));
        let count =
            readable.inspect(|(key, value)| assert!(**value == fixture.model[*key])).count();
        assert_eq!(count, rows.len() - (16_usize << 10).div_ceil(900));
    }
}
