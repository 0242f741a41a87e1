//! Tests of stores that have more value files than descriptors for them.

use std::io;
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};

use super::history::{compact, compact_round, rows};
use super::shared_files::Fixture;
use super::{Client, OPTIONS, newest};
use crate::disk::{Disk, Error, File, Lock, MemDisk, Result, Space};
use crate::lock::Mutex;
use crate::proto::command::Revision;
use crate::store::snapshot::Dir;
use crate::store::{Options, Range, Reader, VALUE_DESCRIPTORS_MAX};

const UNCACHED: Options = Options { cache_bytes: 0, ..OPTIONS };
const KEYS: u64 = 30;

/// A disk with a limit on open files.
#[derive(Debug)]
struct LimitedDisk {
    disk: MemDisk,
    files: Mutex<Vec<Weak<dyn File>>>,
    limit: AtomicUsize,
    /// The most files that have been open at the same time.
    peak: AtomicUsize,
}

impl LimitedDisk {
    fn open_files(&self) -> usize {
        self.files.lock().iter().filter(|file| file.strong_count() > 0).count()
    }
}

macro_rules! delegate {
    ($($name:ident($($path:ident),*) -> $result:ty;)*) => {
        $(fn $name(&self, $($path: &Path),*) -> Result<$result> { self.disk.$name($($path),*) })*
    };
}

impl Disk for LimitedDisk {
    fn open(&self, path: &Path) -> Result<Arc<dyn File>> {
        if self.open_files() >= self.limit.load(Ordering::Relaxed) {
            return Err(Error::from_io("open", path, io::Error::from_raw_os_error(libc::EMFILE)));
        }
        let file = self.disk.open(path)?;
        self.files.lock().push(Arc::downgrade(&file));
        self.peak.fetch_max(self.open_files(), Ordering::Relaxed);
        Ok(file)
    }

    delegate! {
        create_dir(path) -> ();
        list(path) -> Vec<String>;
        create(path) -> Arc<dyn File>;
        list_dirs(path) -> Vec<String>;
        rename(from, to) -> ();
        remove(path) -> ();
        remove_dir(path) -> ();
        sync_dir(path) -> ();
        lock(path) -> Box<dyn Lock>;
        space(path) -> Space;
    }
}

/// Gives every key a new value, and takes two snapshots without the old values.
fn overwrite(fixture: &mut Fixture, round: u8) {
    (0..KEYS).for_each(|key| fixture.set(&[key as u8], &[round, key as u8].repeat(15_000)));
    compact(&mut fixture.client.store, Revision(u64::MAX));
    compact_round(&mut fixture.client.store);
    for _ in 0..2 {
        fixture.set(b"short", b"");
        fixture.save();
        fixture.client.store.on_checkpoint();
    }
}

/// Loads the store through another handle of the directory, as a starting node does.
fn restarted() -> (Fixture, Arc<LimitedDisk>) {
    let mut fixture = Fixture::of(Client::of(newest(UNCACHED)));
    let disk = Arc::new(LimitedDisk {
        disk: fixture.disk.clone(),
        files: Mutex::default(),
        limit: AtomicUsize::new(usize::MAX),
        peak: AtomicUsize::new(0),
    });
    let dir = || Dir::new(Arc::clone(&disk) as _, "/snapshots".into()).sharing_files();
    fixture.dir = dir();
    overwrite(&mut fixture, 0);
    fixture.client.store = dir().load_newest(UNCACHED).unwrap().loaded.unwrap().0;
    (fixture, disk)
}

fn unreadable(reader: &Reader) -> usize {
    reader.scan(Range::ALL, reader.revision()).filter(|row| row.value.read().is_err()).count()
}

/// Reads every value on each of `threads` threads. Returns the most files that were open at once.
fn peak_of_open_files(threads: usize) -> usize {
    let (fixture, disk) = restarted();
    let value_files = fixture.names().iter().filter(|name| name.ends_with(".b.values")).count();
    assert!(value_files > 2 * VALUE_DESCRIPTORS_MAX, "only {value_files} value files");

    let (reader, model) = (fixture.client.store.reader(), &fixture.model);
    disk.peak.store(0, Ordering::Relaxed);
    std::thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(|| assert!(rows(&reader, reader.revision()) == *model));
        }
    });
    assert_eq!(disk.open_files(), VALUE_DESCRIPTORS_MAX);
    disk.peak.load(Ordering::Relaxed)
}

#[test]
fn a_reader_needs_one_descriptor_to_replace_a_file() {
    assert_eq!(peak_of_open_files(1), VALUE_DESCRIPTORS_MAX + 1);
}

#[test]
fn concurrent_readers_need_at_most_two_descriptors_per_slot() {
    let peak = peak_of_open_files(4 * VALUE_DESCRIPTORS_MAX);
    assert!(peak <= 2 * VALUE_DESCRIPTORS_MAX, "{peak} files were open");
}

#[test]
fn a_removed_file_lasts_exactly_as_long_as_its_readers() {
    let (mut fixture, disk) = restarted();
    let (reader, model) = (fixture.client.store.reader(), fixture.model.clone());
    let revision = reader.revision();
    overwrite(&mut fixture, 1);
    let removed = |dir: &Dir| dir.names().unwrap().iter().filter(|it| it.ends_with(".tmp")).count();
    assert!(removed(&fixture.dir) > VALUE_DESCRIPTORS_MAX);
    assert!(rows(&reader, revision) == model);
    drop(reader);
    fixture.client.store.take_unused();
    assert_eq!(removed(&fixture.dir), 0);
    drop(fixture);
    assert_eq!(disk.open_files(), 0);
}

#[test]
fn a_lack_of_descriptors_is_not_corruption() {
    let (fixture, disk) = restarted();
    let (reader, names, mut scrub) =
        (fixture.client.store.reader(), fixture.names(), fixture.dir.scrub());
    disk.limit.store(1, Ordering::Relaxed);
    assert_eq!(unreadable(&reader), 0);
    disk.limit.store(0, Ordering::Relaxed);
    assert!(unreadable(&reader) > 0 && !reader.has_corrupt_files());
    assert!(scrub.all(|step| !step.needs_snapshot) && fixture.names() == names);
    disk.limit.store(usize::MAX, Ordering::Relaxed);
    assert_eq!(unreadable(&reader), 0);
}

#[test]
fn a_closed_file_that_was_deleted_is_restored_from_its_second_copy() {
    let (fixture, _) = restarted();
    for name in fixture.names().iter().filter(|name| name.ends_with(".b.values")) {
        fixture.disk.remove(&fixture.dir.path().join(name)).unwrap();
    }
    let (reader, left) = (fixture.client.store.reader(), fixture.names().len());
    assert!(rows(&reader, reader.revision()) == fixture.model);
    assert!(fixture.names().len() > left + VALUE_DESCRIPTORS_MAX);
}
