//! Tests of the key and value files that are shared between snapshots.

use std::path::Path;
use std::sync::Arc;

use super::history::{Model, compact, rows, tidy};
use super::{Client, OPTIONS, Random};
use crate::disk::{Disk, MemDisk};
use crate::proto::command::Op;
use crate::raft::{Index, Term};
use crate::store::image::format::Input;
use crate::store::image::snapshot::{Dir, SnapshotInfo, SnapshotMeta};
use crate::store::keys::extents::EXTENT_BYTES;
use crate::store::{Error, Incoming, Outgoing, Pace, Store};

pub(super) const CLUSTER: [u8; 16] = [7; 16];
const KEYS: u64 = 1000;

/// A store, its model, and an in-memory snapshot directory.
pub(super) struct Place {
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

impl Place {
    /// Creates a fixture whose keys have long values.
    pub(super) fn new() -> Place {
        let mut place = Place::of(Client::new());
        (0..KEYS).for_each(|key| place.put(key));
        place
    }

    pub(super) fn of(client: Client) -> Place {
        let disk = MemDisk::new();
        Place { dir: dir_on(&disk), disk, client, model: Model::new(), random: Random(5) }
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
        self.save_after_damage(false)
    }

    fn save_after_damage(&mut self, reads_all: bool) -> (SnapshotInfo, Vec<String>) {
        let before = self.names();
        let index = self.client.store.applied_index();
        let meta = SnapshotMeta { cluster: CLUSTER, index, term: Term(1), membership: vec![1] };
        let mut checkpoint = self.client.store.checkpoint();
        checkpoint.reads_all = reads_all;
        let info = checkpoint.write(&self.dir, &meta, &Pace::default(), &mut || ()).unwrap();
        self.dir.retain(2).unwrap();
        (info, self.names().into_iter().filter(|name| !before.contains(name)).collect())
    }

    /// The names of the shared files on disk.
    pub(super) fn names(&self) -> Vec<String> {
        let names = self.disk.list(Path::new("/snapshots")).unwrap();
        names.into_iter().filter(|name| name.ends_with(".values")).collect()
    }

    pub(super) fn damage(&self, name: &str) {
        self.disk.tamper(&Path::new("/snapshots").join(name), |bytes| bytes[0] ^= 1);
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
    let mut place = Place::new();
    let all = (KEYS as usize * 900).div_ceil(EXTENT_BYTES);
    let (first, new) = place.save();
    assert!(new.len() >= all, "{new:?}");
    place.assert_loads(&place.dir, &first.path);
    place.put(1);
    // The second snapshot uses the other file set, which is still empty.
    let (second, new) = place.save();
    assert!(new.len() >= all && new.iter().all(|name| name.ends_with(".b.values")), "{new:?}");
    assert!(second.bytes > KEYS * 900, "the size includes all values");
    // Later snapshots write only the last extent, the last chunk and a few patches.
    let few = (EXTENT_BYTES + 2 * OPTIONS.piece_bytes as usize) as u64;
    for round in 0..6 {
        place.put(round);
        let (info, ..) = place.save();
        assert!(info.new_bytes < few, "round {round}: {info:?}");
        place.assert_loads(&place.dir, &info.path);
    }
    // After a restart, snapshots keep reusing the same files.
    place.disk.crash();
    place.dir = dir_on(&place.disk);
    let (newest, _) = place.dir.load_newest(OPTIONS).unwrap().loaded.unwrap();
    place.client.store.replace(newest);
    place.put(7);
    let (info, ..) = place.save();
    assert!(info.new_bytes < few, "{info:?}");
    place.assert_loads(&place.dir, &info.path);
    // Files that no snapshot references are removed.
    (0..KEYS).for_each(|key| place.put(key));
    let now = place.client.store.revision();
    compact(&mut place.client.store, now);
    (0..5).for_each(|_| tidy(&mut place.client.store));
    place.put(8);
    place.save();
    place.dir.retain(1).unwrap();
    // Allow for a partially filled last extent and last chunk in each shard.
    let keys = place.client.store.space.sum(|tree| tree.arena().used_bytes());
    let most =
        all + 2 * place.client.store.parts() + (keys / u64::from(OPTIONS.piece_bytes)) as usize;
    assert!(place.names().len() <= most, "{:?}", place.names());
}

#[test]
fn a_damaged_file_is_replaced_by_its_twin_and_written_again() {
    let mut place = Place::new();
    place.save();
    place.put(0);
    let (newest, ..) = place.save();
    let names = place.names();
    let (a, b): (Vec<_>, Vec<_>) = names.iter().partition(|name| name.ends_with(".a.values"));
    let twins = |name: &&&String| a.contains(&&name.replace(".b.", ".a."));
    let damaged = b.iter().filter(twins).nth(1).unwrap();
    place.damage(damaged);
    place.assert_loads(&place.dir, &newest.path);
    assert!(!place.names().contains(damaged));
    place.put(1);
    place.save();
    place.put(2);
    let (newest, ..) = place.save();
    assert!(place.names().contains(damaged));
    // If both copies are corrupt, the error is reported for the snapshot itself.
    place.damage(damaged);
    place.damage(&damaged.replace(".b.", ".a."));
    let Err(Error::Corrupt { path, .. }) = place.dir.verify(&newest.path) else { panic!() };
    assert_eq!(path, newest.path);
    assert!(place.dir.load_newest(OPTIONS).unwrap().loaded.is_none());
}

#[test]
fn a_lone_file_that_replaced_its_twin_stays_on_a_full_disk() {
    let mut place = Place::new();
    place.save();
    place.put(0);
    let (newest, ..) = place.save();
    let names = place.names();
    let has_twin = |name: &&String| names.contains(&name.replace(".b.", ".a."));
    let damaged = names.iter().filter(|name| name.ends_with(".b.values")).find(has_twin).unwrap();
    place.damage(damaged);
    place.dir.verify(&newest.path).unwrap();
    place.dir.retain(1).unwrap();
    place.assert_loads(&place.dir, &newest.path);
}

#[test]
fn after_damage_a_snapshot_reads_all_that_it_uses_again() {
    let mut place = Place::new();
    place.save();
    place.put(0);
    let (info, ..) = place.save();
    place.names().iter().for_each(|name| place.damage(name));
    assert!(place.dir.verify(&info.path).is_err());
    place.put(1);
    let (info, ..) = place.save_after_damage(true);
    place.assert_loads(&place.dir, &info.path);
}

#[test]
fn a_file_that_made_a_start_fall_back_is_not_used_again() {
    for number in 0..4 {
        let mut place = Place::of(Client::new());
        place.put(0);
        place.save();
        (1..KEYS).for_each(|key| place.put(key));
        let (_, new) = place.save();
        place.damage(&new[number]);
        let damaged = place.dir.load_newest(OPTIONS).unwrap().damaged;
        assert_eq!(damaged.len(), 1);
        place.dir.set_aside(&damaged).unwrap();
        place.put(1);
        let (info, _) = place.save();
        place.assert_loads(&place.dir, &info.path);
    }
}

#[test]
fn no_changed_shortened_or_lengthened_file_is_loaded() {
    let mut place = Place::new();
    place.client = Client::new();
    place.model = Model::new();
    place.put(1);
    let (info, ..) = place.save();
    let good = place.disk.dump(&info.path).unwrap();
    let refused = |change: &dyn Fn(&mut Vec<u8>), what: &str| {
        place.disk.tamper(&info.path, |bytes| {
            bytes.clone_from(&good);
            change(bytes);
        });
        let error = place.dir.verify(&info.path).unwrap_err();
        assert!(matches!(error, Error::Corrupt { .. }), "{what}: {error}");
    };
    for at in 0..good.len() {
        refused(&|bytes| bytes[at] ^= 1 << (at % 8), &format!("flip at {at}"));
        refused(&|bytes| bytes.truncate(at), &format!("prefix of {at}"));
    }
    refused(&|bytes| bytes.push(0), "longer");
    // A crafted header with a valid checksum is also rejected.
    place.disk.tamper(&info.path, |bytes| bytes.clone_from(&good));
    let mut header = Input::open(&place.dir, &info.path).unwrap().header().unwrap();
    header.sections.last_mut().unwrap().bytes = u64::MAX;
    place.disk.tamper(&info.path, |bytes| *bytes = header.encode());
    assert!(matches!(place.dir.verify(&info.path), Err(Error::Corrupt { .. })));
}

#[test]
fn a_snapshot_looks_at_some_of_the_files_that_it_uses_again() {
    let mut place = Place::new();
    place.save();
    place.put(0);
    place.save();
    let names = place.names();
    names.iter().for_each(|name| place.damage(name));
    for key in 0..40 {
        place.put(key);
        place.save();
    }
    let (newest, ..) = place.save();
    place.assert_loads(&place.dir, &newest.path);
}

#[test]
fn a_snapshot_is_sent_and_restored_as_one_file() {
    let mut place = Place::new();
    place.save();
    let (info, ..) = place.save();
    let outgoing = Outgoing::open(&place.dir, info.index).unwrap().unwrap();
    assert_eq!(outgoing.bytes(), info.bytes);
    // The outgoing snapshot stays readable after newer snapshots have superseded its files.
    (0..KEYS / 2).for_each(|key| place.put(key));
    let before = place.client.store.state_hash();
    for _ in 0..3 {
        place.put(0);
        place.save();
    }
    let target = MemDisk::new();
    let to = dir_on(&target);
    let mut incoming = Incoming::create(&to).unwrap();
    let mut random = Random(1);
    while incoming.bytes() < outgoing.bytes() {
        let piece = outgoing.read(incoming.bytes(), 1 + random.below(100_000) as usize).unwrap();
        assert!(!piece.is_empty());
        incoming.write(&piece).unwrap();
    }
    assert!(outgoing.read(outgoing.bytes(), 10).unwrap().is_empty());
    let path = incoming.finish(&CLUSTER).unwrap();
    let (received, _) = Store::load(&to, &path, OPTIONS).unwrap();
    assert!(received.state_hash() != before && received.keys() == KEYS);
    let held = place.names().len();
    drop(outgoing);
    let (info, ..) = place.save();
    assert!(place.names().len() < held);
    // A restore also produces a single file, from separate or inlined shared files.
    let other = dir_on(&MemDisk::new());
    let copy = other.adopt(&place.dir, &info.path, 0, |meta| meta).unwrap();
    place.assert_loads(&other, &copy.path);
    let third = dir_on(&MemDisk::new());
    let copy = third.adopt(&other, &copy.path, 0, |meta| meta).unwrap();
    place.assert_loads(&third, &copy.path);
    assert_eq!(third.describe(&copy.path).unwrap().bytes, info.bytes);
    let received = Outgoing::open(&third, info.index).unwrap().unwrap();
    assert_eq!(
        (received.bytes(), received.digest()),
        (info.bytes, third.digest(&copy.path).unwrap())
    );
    assert_eq!(received.index(), Index(info.index.0));
}
