//! Tests of the key and value files that are shared between snapshots.

use std::path::Path;
use std::sync::Arc;

use super::history::{Model, compact, compact_round, rows};
use super::lost_files::extent_hashes;
use super::{Client, OPTIONS, Random};
use crate::disk::{Disk, MemDisk};
use crate::proto::command::Op;
use crate::raft::{Index, Term};
use crate::store::image::format::Decoder;
use crate::store::image::snapshot::{Dir, SnapshotInfo, SnapshotMeta};
use crate::store::keys::extents::EXTENT_BYTES;
use crate::store::{Error, Incoming, Options, Outgoing, Pace, Store};

pub(super) const CLUSTER: [u8; 16] = [7; 16];
const KEYS: u64 = 1000;

/// A store, its model, and an in-memory snapshot directory.
pub(super) struct Fixture {
    pub(super) disk: MemDisk,
    pub(super) dir: Dir,
    pub(super) client: Client,
    pub(super) model: Model,
    pub(super) random: Random,
}

pub(super) fn dir_on(disk: &MemDisk) -> Dir {
    let dir = Dir::new(Arc::new(disk.clone()), "/snapshots".into()).sharing_files();
    dir.create().unwrap();
    dir
}

impl Fixture {
    /// Creates a fixture whose keys have long values.
    pub(super) fn new() -> Fixture {
        let mut fixture = Fixture::of(Client::new());
        (0..KEYS).for_each(|key| fixture.put(key));
        fixture
    }

    pub(super) fn of(client: Client) -> Fixture {
        let disk = MemDisk::new();
        Fixture { dir: dir_on(&disk), disk, client, model: Model::new(), random: Random(5) }
    }

    pub(super) fn put(&mut self, key: u64) {
        let value = self.random.bytes(900);
        self.set(&key.to_be_bytes(), &value);
    }

    pub(super) fn set(&mut self, key: &[u8], value: &[u8]) {
        self.client.put(key, value);
        self.model.insert(key.to_vec(), value.to_vec());
    }

    pub(super) fn remove(&mut self, key: &[u8]) {
        self.client.write(Op::Delete { key });
        self.model.remove(key);
    }

    /// Takes a snapshot and removes all but the two newest. Also returns the names of the newly
    /// created shared files.
    pub(super) fn save(&mut self) -> (SnapshotInfo, Vec<String>) {
        self.save_after_corruption(false)
    }

    pub(super) fn save_after_corruption(
        &mut self,
        verify_all: bool,
    ) -> (SnapshotInfo, Vec<String>) {
        let before = self.names();
        let index = self.client.store.applied_index();
        let meta = SnapshotMeta { cluster: CLUSTER, index, term: Term(1), membership: vec![1] };
        let mut checkpoint = self.client.store.checkpoint();
        checkpoint.verify_all = verify_all;
        let info = checkpoint.write(&self.dir, &meta, &Pace::default(), &mut || ()).unwrap();
        self.dir.retain(2).unwrap();
        (info, self.names().into_iter().filter(|name| !before.contains(name)).collect())
    }

    /// The names of the shared files on disk.
    pub(super) fn names(&self) -> Vec<String> {
        let names = self.disk.list(Path::new("/snapshots")).unwrap();
        names.into_iter().filter(|name| name.ends_with(".values")).collect()
    }

    /// The names of the shared files that hold the keys of the only snapshot.
    pub(super) fn key_files(&self) -> Vec<String> {
        let extents = extent_hashes(&self.dir.newest(OPTIONS).unwrap().loaded.unwrap().0);
        let has_keys = |name: &String| !extents.iter().any(|hash| name.starts_with(hash));
        self.names().into_iter().filter(has_keys).collect()
    }

    /// Corrupts a file beyond what its parity corrects.
    pub(super) fn corrupt(&self, name: &str) {
        self.disk.tamper(&Path::new("/snapshots").join(name), |bytes| bytes.fill(0xA5));
    }

    pub(super) fn assert_loads(&self, dir: &Dir, path: &Path) -> Store {
        let (store, _) = Store::load(dir, path, OPTIONS).unwrap();
        assert!(rows(&store.reader(), store.revision()) == self.model);
        assert_eq!(store.state_hash(), self.client.store.state_hash());
        store
    }
}

#[test]
fn a_snapshot_writes_only_the_extents_that_its_set_lacks() {
    let mut fixture = Fixture::new();
    let all = (KEYS as usize * 900).div_ceil(EXTENT_BYTES);
    let (first, new) = fixture.save();
    assert!(new.len() >= all, "{new:?}");
    fixture.assert_loads(&fixture.dir, &first.path);
    fixture.put(1);
    // Snapshots alternate between two sets of files, so the second one has no files to reuse.
    let (second, new) = fixture.save();
    assert!(new.len() >= all && new.iter().all(|name| name.ends_with(".b.values")), "{new:?}");
    assert!(second.bytes > KEYS * 900, "the size includes all values");
    // Later snapshots write only the last extent, the last chunk and a few patches.
    let few = (EXTENT_BYTES + 2 * OPTIONS.chunk_bytes as usize) as u64;
    for round in 0..6 {
        fixture.put(round);
        let (info, ..) = fixture.save();
        assert!(info.new_bytes < few, "round {round}: {info:?}");
        fixture.assert_loads(&fixture.dir, &info.path);
    }
    // After a restart, snapshots keep reusing the same files.
    fixture.disk.crash();
    fixture.dir = dir_on(&fixture.disk);
    let (newest, _) = fixture.dir.load_newest(OPTIONS).unwrap().loaded.unwrap();
    fixture.client.store.replace(newest);
    fixture.put(7);
    let (info, ..) = fixture.save();
    assert!(info.new_bytes < few, "{info:?}");
    fixture.assert_loads(&fixture.dir, &info.path);
    // Files that no snapshot references are removed.
    (0..KEYS).for_each(|key| fixture.put(key));
    let now = fixture.client.store.revision();
    compact(&mut fixture.client.store, now);
    (0..5).for_each(|_| compact_round(&mut fixture.client.store));
    fixture.put(8);
    fixture.save();
    fixture.dir.retain(1).unwrap();
    // Allow for a partially filled last extent and last chunk in each shard.
    let keys = fixture.client.store.space.sum(|writer| writer.arena().used_bytes());
    let most =
        all + 2 * fixture.client.store.shards() + (keys / u64::from(OPTIONS.chunk_bytes)) as usize;
    assert!(fixture.names().len() <= most, "{:?}", fixture.names());
}

#[test]
fn a_corrupt_file_falls_back_to_its_second_copy_and_is_rewritten() {
    let mut fixture = Fixture::new();
    fixture.save();
    fixture.put(0);
    let (newest, ..) = fixture.save();
    let names = fixture.names();
    let (a, b): (Vec<_>, Vec<_>) = names.iter().partition(|name| name.ends_with(".a.values"));
    let has_both_copies = |name: &&&String| a.contains(&&name.replace(".b.", ".a."));
    let corrupt = b.iter().filter(has_both_copies).nth(1).unwrap();
    fixture.corrupt(corrupt);
    fixture.assert_loads(&fixture.dir, &newest.path);
    assert!(!fixture.names().contains(corrupt));
    fixture.put(1);
    fixture.save();
    fixture.put(2);
    let (newest, ..) = fixture.save();
    assert!(fixture.names().contains(corrupt));
    // If both copies are corrupt, the error is reported for the snapshot itself.
    fixture.corrupt(corrupt);
    fixture.corrupt(&corrupt.replace(".b.", ".a."));
    let Err(Error::SharedFileLost { path, .. }) = fixture.dir.verify(&newest.path) else {
        panic!()
    };
    assert_eq!(path, newest.path);
    assert!(fixture.dir.load_newest(OPTIONS).unwrap().loaded.is_none());
}

#[test]
fn the_only_intact_copy_of_a_file_is_kept_on_a_full_disk() {
    let mut fixture = Fixture::new();
    fixture.save();
    fixture.put(0);
    let (newest, ..) = fixture.save();
    let names = fixture.names();
    let has_both_copies = |name: &&String| names.contains(&name.replace(".b.", ".a."));
    let corrupt =
        names.iter().filter(|name| name.ends_with(".b.values")).find(has_both_copies).unwrap();
    fixture.corrupt(corrupt);
    fixture.dir.verify(&newest.path).unwrap();
    fixture.dir.retain(1).unwrap();
    fixture.assert_loads(&fixture.dir, &newest.path);
}

#[test]
fn after_corruption_a_snapshot_verifies_all_reused_files() {
    let mut fixture = Fixture::new();
    fixture.save();
    fixture.put(0);
    let (info, ..) = fixture.save();
    fixture.names().iter().for_each(|name| fixture.corrupt(name));
    assert!(fixture.dir.verify(&info.path).is_err());
    fixture.put(1);
    let (info, ..) = fixture.save_after_corruption(true);
    fixture.assert_loads(&fixture.dir, &info.path);
}

#[test]
fn a_file_found_corrupt_at_startup_is_not_reused() {
    for number in 0..4 {
        let mut fixture = Fixture::of(Client::new());
        fixture.put(0);
        fixture.save();
        (1..KEYS).for_each(|key| fixture.put(key));
        let (_, new) = fixture.save();
        fixture.corrupt(&new[number]);
        let corrupt = fixture.dir.load_newest(OPTIONS).unwrap().corrupt;
        assert_eq!(corrupt.len(), 1);
        fixture.dir.quarantine(&corrupt).unwrap();
        fixture.put(1);
        let (info, _) = fixture.save();
        fixture.assert_loads(&fixture.dir, &info.path);
    }
}

#[test]
fn no_changed_shortened_or_lengthened_file_is_loaded() {
    let mut fixture = Fixture::new();
    fixture.client = Client::new();
    fixture.model = Model::new();
    fixture.put(1);
    let (info, ..) = fixture.save();
    let good = fixture.disk.dump(&info.path).unwrap();
    let refused = |change: &dyn Fn(&mut Vec<u8>), what: &str| {
        fixture.disk.tamper(&info.path, |bytes| {
            bytes.clone_from(&good);
            change(bytes);
        });
        let error = fixture.dir.verify(&info.path).unwrap_err();
        assert!(matches!(error, Error::Corrupt { .. }), "{what}: {error}");
    };
    for at in 0..good.len() {
        refused(&|bytes| bytes[at] ^= 1 << (at % 8), &format!("flip at {at}"));
        refused(&|bytes| bytes.truncate(at), &format!("prefix of {at}"));
    }
    refused(&|bytes| bytes.push(0), "longer");
    // A crafted header with a valid checksum is also rejected.
    fixture.disk.tamper(&info.path, |bytes| bytes.clone_from(&good));
    let mut header = Decoder::open(&fixture.dir, &info.path).unwrap().header().unwrap();
    header.sections.last_mut().unwrap().bytes = u64::MAX;
    fixture.disk.tamper(&info.path, |bytes| *bytes = header.encode());
    assert!(matches!(fixture.dir.verify(&info.path), Err(Error::Corrupt { .. })));
}

#[test]
fn a_scrub_requests_a_snapshot_that_rewrites_corrupt_files() {
    let mut fixture = Fixture::new();
    fixture.save();
    fixture.put(0);
    fixture.save();
    assert!(fixture.dir.scrub().all(|step| !step.needs_snapshot));
    let names = fixture.names();
    names.iter().for_each(|name| fixture.corrupt(name));
    let of_newest = names.iter().filter(|name| name.ends_with(".b.values")).count();
    assert_eq!(fixture.dir.scrub().filter(|step| step.needs_snapshot).count(), of_newest);
    fixture.put(1);
    let (newest, ..) = fixture.save_after_corruption(true);
    fixture.assert_loads(&fixture.dir, &newest.path);
}

#[test]
fn a_load_or_a_scrub_corrects_any_sector_of_a_file() {
    let mut fixture = Fixture::of(Client::new());
    (0..40).for_each(|key| fixture.put(key));
    let (info, names) = fixture.save();
    for path in names.iter().map(|name| fixture.dir.path().join(name)) {
        let good = fixture.disk.dump(&path).unwrap();
        let flips = (0..good.len()).step_by(509).map(|at| at..at + 1);
        let sectors = (0..8).map(|it| it * 4096..(it + 1) * 4096).filter(|_| good.len() > 36_000);
        for (number, range) in flips.chain(sectors).enumerate() {
            fixture.disk.tamper(&path, |bytes| bytes[range].iter_mut().for_each(|it| *it ^= 0x5A));
            if number % 2 == 0 {
                fixture.assert_loads(&fixture.dir, &info.path);
            }
            assert!(fixture.dir.scrub().all(|step| !step.needs_snapshot));
            assert!(fixture.disk.dump(&path).unwrap() == good, "case {number}");
        }
    }
}

#[test]
fn a_file_without_parity_is_loaded_but_not_reused() {
    let mut fixture = Fixture::of(Client::new());
    fixture.put(0);
    let (info, names) = fixture.save();
    let paths = names.iter().map(|name| fixture.dir.path().join(name));
    let extent = paths.min_by_key(|path| fixture.disk.dump(path).unwrap().len()).unwrap();
    fixture.disk.tamper(&extent, |bytes| bytes.truncate(900));
    fixture.assert_loads(&fixture.dir, &info.path);
    assert!(fixture.dir.scrub().all(|step| !step.needs_snapshot));
    fixture.save();
    assert_eq!(fixture.disk.dump(&extent).unwrap().len(), 900 + 2 * 4 + 512);
}

#[test]
fn a_split_keeps_the_extents_whose_values_stay_together() {
    let options = Options { shard_bytes: 2 << 20, ..OPTIONS };
    let mut fixture = Fixture::of(Client::of(super::newest(options)));
    (0..3 * KEYS).for_each(|key| fixture.put(key));
    fixture.save();
    compact_round(&mut fixture.client.store);
    assert!(fixture.client.store.shards() > 2);
    let (info, _) = fixture.save();
    assert!(info.new_bytes < info.bytes / 4, "{info:?}");
    fixture.assert_loads(&fixture.dir, &info.path);
}

#[test]
fn a_snapshot_is_sent_and_restored_as_one_file() {
    let mut fixture = Fixture::new();
    fixture.save();
    let (info, ..) = fixture.save();
    let outgoing = Outgoing::open(&fixture.dir, info.index).unwrap().unwrap();
    assert_eq!(outgoing.bytes(), info.bytes);
    // The outgoing snapshot stays readable after newer snapshots have superseded its files.
    (0..KEYS / 2).for_each(|key| fixture.put(key));
    let before = fixture.client.store.state_hash();
    for _ in 0..3 {
        fixture.put(0);
        fixture.save();
    }
    let target = MemDisk::new();
    let to = dir_on(&target);
    let mut incoming = Incoming::create(&to).unwrap();
    let mut random = Random(1);
    while incoming.bytes() < outgoing.bytes() {
        let chunk = outgoing.read(incoming.bytes(), 1 + random.below(100_000) as usize).unwrap();
        assert!(!chunk.is_empty());
        incoming.write(&chunk).unwrap();
    }
    assert!(outgoing.read(outgoing.bytes(), 10).unwrap().is_empty());
    let path = incoming.finish(&CLUSTER).unwrap();
    assert!(to.scrub().all(|step| !step.needs_snapshot));
    let shared = target.files().into_iter().filter(|it| *it != path);
    shared.for_each(|it| target.tamper(&it, |bytes| bytes[0] ^= 1));
    let (received, _) = Store::load(&to, &path, OPTIONS).unwrap();
    assert!(received.state_hash() != before && received.keys() == KEYS);
    let pinned = fixture.names().len();
    drop(outgoing);
    let (info, ..) = fixture.save();
    assert!(fixture.names().len() < pinned);
    // A restore also produces a single file, from separate or inlined shared files.
    let other = dir_on(&MemDisk::new());
    let copy = other.restore_from(&fixture.dir, &info.path, None, |meta| meta).unwrap();
    fixture.assert_loads(&other, &copy.path);
    let third = dir_on(&MemDisk::new());
    let copy = third.restore_from(&other, &copy.path, None, |meta| meta).unwrap();
    fixture.assert_loads(&third, &copy.path);
    assert_eq!(third.describe(&copy.path).unwrap().bytes, info.bytes);
    let received = Outgoing::open(&third, info.index).unwrap().unwrap();
    assert_eq!(
        (received.bytes(), received.digest()),
        (info.bytes, third.digest(&copy.path).unwrap())
    );
    assert_eq!(received.index(), Index(info.index.0));
}
