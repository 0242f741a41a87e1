//! Tests that a backup contains every readable value, and no other.

use std::collections::BTreeSet;

use super::history::{compact, compact_round, dir, rows};
use super::shared_files::Fixture;
use super::{Client, OPTIONS, newest};
use crate::proto::command::{Level, Revision};
use crate::proto::level::{self, Levels};
use crate::raft::Index;
use crate::store::snapshot::Dir;
use crate::store::{Error, Options, Outgoing, Pace, Range, Store};

/// The bytes of a backup, which are read in steps that do not match its blocks.
pub(super) fn backup(dir: &Dir, index: Index) -> Result<Vec<u8>, Error> {
    read(dir, Outgoing::open(dir, index)?.unwrap())
}

fn read(dir: &Dir, outgoing: Outgoing) -> Result<Vec<u8>, Error> {
    let outgoing = outgoing.redacted(dir, &Pace::default())?;
    let mut bytes = Vec::new();
    while (bytes.len() as u64) < outgoing.bytes() {
        bytes.extend(outgoing.read(bytes.len() as u64, 1001)?);
    }
    Ok(bytes)
}

pub(super) fn load(backup: &[u8]) -> Store {
    let dir = dir();
    let path = dir.path().join("backup");
    dir.disk.create(&path).unwrap().write_at(0, backup).unwrap();
    Store::load(&dir, &path, OPTIONS).unwrap().0
}

/// Each value repeats one tag of 8 bytes, which no line of a patch can divide.
fn tags(bytes: &[u8]) -> BTreeSet<Vec<u8>> {
    bytes
        .windows(8)
        .filter(|it| matches!(it, [b'<', b'p', b'w', .., b'>']))
        .map(Vec::from)
        .collect()
}

fn write(fixture: &mut Fixture, count: usize, keys: u64) {
    for _ in 0..count {
        let key = fixture.random.below(keys).to_be_bytes();
        let tag = format!("<pw{:04}>", fixture.client.seq);
        match fixture.random.below(5) {
            0 => fixture.remove(&key),
            1 | 2 => fixture.set(&key, tag.as_bytes()),
            _ => fixture.set(&key, tag.repeat(25).as_bytes()),
        }
    }
}

/// A store whose dead values are in arenas, in patches, and in extents that shards share.
fn compacted_store(level: Level, cache_bytes: u64) -> Fixture {
    let mut store = newest(Options { cache_bytes, ..OPTIONS });
    store.level = level;
    let mut fixture = Fixture::of(Client::of(store));
    for (count, keys) in [(2000, 2000), (300, 2000), (0, 1), (12, 2)] {
        write(&mut fixture, count, keys);
        let store = &mut fixture.client.store;
        compact(store, Revision(store.revision().0 - 3));
        if count == 2000 {
            compact_round(store);
        }
        fixture.save();
        fixture.client.store.on_checkpoint();
    }
    fixture
}

#[test]
fn a_backup_has_exactly_the_readable_values_in_every_layout() {
    let levels = [level::EXTENTS, level::SHARDS, Levels::OWN.highest, Levels::OWN.highest];
    for (level, cache_bytes) in levels.into_iter().zip([u64::MAX, u64::MAX, u64::MAX, 0]) {
        let fixture = compacted_store(level, cache_bytes);
        assert_eq!(fixture.client.store.shards() > 1, level >= level::SHARDS);
        let (index, path) = fixture.dir.list().unwrap().remove(0);
        let bytes = backup(&fixture.dir, index).unwrap();
        let (reader, restored) = (fixture.client.store.reader(), load(&bytes).reader());
        let mut readable = BTreeSet::new();
        for at in (reader.oldest().0..=reader.revision().0).map(Revision) {
            assert!(rows(&restored, at) == rows(&reader, at), "{level:?}");
            readable.extend(reader.scan(Range::ALL, at).map(|it| it.value.to_vec()[..8].to_vec()));
        }
        assert_eq!(tags(&bytes).symmetric_difference(&readable).count(), 0, "{level:?}");
        let embedded = dir();
        embedded.restore_from(&fixture.dir, &path, None, |meta| meta).unwrap();
        assert!(backup(&embedded, index).unwrap() == bytes, "{level:?}");
    }
}

#[test]
fn corrupt_data_does_not_get_valid_checksums() {
    let fixture = compacted_store(level::EXTENTS, u64::MAX);
    let (index, path) = fixture.dir.list().unwrap().remove(0);
    fixture.disk.tamper(&path, |bytes| *bytes.iter_mut().nth_back(1000).unwrap() ^= 1);
    assert!(backup(&fixture.dir, index).is_err_and(|error| error.is_lost()));
}

#[test]
fn a_partial_backup_has_no_dead_values_and_still_marks_the_lost_ones() {
    let fixture = compacted_store(Levels::OWN.highest, 0);
    let index = fixture.client.store.applied_index();
    let readable = tags(&backup(&fixture.dir, index).unwrap());
    for path in fixture.names().iter().map(|name| fixture.dir.path().join(name)) {
        let bytes = fixture.disk.dump(&path).unwrap();
        if bytes.len() > 2 * OPTIONS.chunk_bytes as usize {
            fixture.disk.tamper(&path, |bytes| bytes[..16 << 10].fill(1));
        }
    }
    let outgoing = Outgoing::open(&fixture.dir, index).unwrap().unwrap();
    let bytes = read(&fixture.dir, outgoing.with_lost_values()).unwrap();
    assert!(tags(&bytes).is_subset(&readable));
    let path = fixture.dir.path().join("backup");
    fixture.dir.disk.create(&path).unwrap().write_at(0, &bytes).unwrap();
    let [restored, original] = [
        Store::load_with_lost_values(&fixture.dir, &path, OPTIONS).unwrap().0,
        fixture.client.store,
    ]
    .map(|store| {
        let reader = store.reader();
        let rows = reader.scan(Range::ALL, reader.revision());
        Vec::from_iter(rows.map(|row| row.value.read().map(|it| it.to_vec()).ok()))
    });
    assert!(restored == original && restored.contains(&None));
}
