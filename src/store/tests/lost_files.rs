//! Tests of value files that are missing, or corrupt beyond what their parity corrects.

use std::path::PathBuf;
use std::sync::Arc;

use super::history::{compact, compacted, rows};
use super::shared_files::{CLUSTER, Fixture, dir_on};
use super::{Client, OPTIONS, newest};
use crate::disk::{Disk, MemDisk, Reserve};
use crate::proto::command::Revision;
use crate::proto::peer::FetchValue;
use crate::raft::Index;
use crate::store::image::files::FileGroup;
use crate::store::keys::extents::EXTENT_BYTES;
use crate::store::snapshot::Copies;
use crate::store::{Adoption, Options, Outgoing, Pace, SnapshotRepair, Store};
use crate::test_size::test_size;

const UNCACHED: Options = Options { cache_bytes: 0, ..OPTIONS };
const VALUES_PER_FILE: usize = EXTENT_BYTES / 900;

#[derive(Clone, Copy, Debug)]
enum Fault {
    Delete,
    Truncate,
    /// Affects the first 19 values.
    ZeroStart,
}

const FAULTS: [(Fault, usize); 3] =
    [(Fault::Delete, VALUES_PER_FILE), (Fault::Truncate, VALUES_PER_FILE), (Fault::ZeroStart, 19)];

/// A store with three value files in its only snapshot.
fn saved(options: Options, copies: Copies) -> Fixture {
    let mut fixture = Fixture::of(Client::of(newest(options)));
    (0..3 * VALUES_PER_FILE as u64).for_each(|key| fixture.put(key));
    save(&mut fixture, copies);
    fixture
}

fn save(fixture: &mut Fixture, copies: Copies) -> PathBuf {
    save_and_retain(fixture, copies, 1)
}

fn save_and_retain(fixture: &mut Fixture, copies: Copies, snapshots: usize) -> PathBuf {
    let store = &mut fixture.client.store;
    let mut checkpoint = store.checkpoint();
    checkpoint.copies = copies;
    let meta = store.describe(CLUSTER).meta;
    let info = checkpoint.write(&fixture.dir, &meta, &Pace::default(), &mut || ()).unwrap();
    store.on_checkpoint();
    fixture.dir.retain(snapshots).unwrap();
    info.path
}

fn file(fixture: &Fixture, number: usize) -> PathBuf {
    fixture.dir.path().join(format!("{}.a.values", extent_hashes(&fixture.client.store)[number]))
}

pub(super) fn extent_hashes(store: &Store) -> Vec<String> {
    let extents = store.space.writers().iter().flat_map(|writer| writer.arena().extents().iter());
    extents.map(|it| blake3::Hash::from(it.hash(it.len()).unwrap()).to_string()).collect()
}

fn inject(fixture: &Fixture, number: usize, fault: Fault) {
    let (disk, path) = (&fixture.disk, file(fixture, number));
    match fault {
        Fault::Delete => disk.remove(&path).unwrap(),
        Fault::Truncate => disk.tamper(&path, |bytes| bytes.truncate(5000)),
        Fault::ZeroStart => disk.tamper(&path, |bytes| bytes[..16 << 10].fill(0)),
    }
}

/// Returns the number of lost values.
fn restart(fixture: &mut Fixture, options: Options) -> usize {
    fixture.client.store = fixture.dir.newest_with_lost_values(options).unwrap().loaded.unwrap().0;
    let reader = fixture.client.store.reader();
    reader.verify_files();
    reader.lost_values().count()
}

fn is_intact(fixture: &Fixture) -> bool {
    let store = &fixture.client.store;
    rows(&store.reader(), store.revision()) == fixture.model
}

#[test]
fn a_corrupt_snapshot_is_set_aside_only_if_the_wal_can_rebuild_it() {
    for (fault, _) in FAULTS {
        let fixture = saved(UNCACHED, Copies::One);
        assert_eq!(fixture.dir.revert_to_intact(Index(0)).unwrap(), None);
        inject(&fixture, 1, fault);
        assert_eq!(fixture.dir.revert_to_intact(Index(1)).unwrap(), None);
        assert_eq!(fixture.dir.revert_to_intact(Index(0)).unwrap(), Some(Index(0)), "{fault:?}");
        assert!(fixture.dir.list().unwrap().is_empty());
    }
}

#[test]
fn stores_at_different_revisions_supply_each_others_lost_values() {
    for (options, (fault, count)) in
        [UNCACHED, OPTIONS].into_iter().flat_map(|it| FAULTS.map(|fault| (it, fault)))
    {
        let mut nodes = [0, 1].map(|_| saved(options, Copies::One));
        // The stores have no readable revision in common.
        nodes[1].set(b"later", b"");
        compact(&mut nodes[1].client.store, Revision(u64::MAX));
        save(&mut nodes[1], Copies::One);
        for (number, node) in nodes.iter_mut().enumerate() {
            inject(node, number, fault);
            assert_eq!(restart(node, options), count, "{fault:?}");
            let path = save(node, Copies::One);
            assert_eq!(restart(node, options), count, "{fault:?}, after a snapshot");
            assert_eq!(SnapshotRepair::open(&node.dir, &path, options).unwrap().wanted(), None);
        }
        for (node, peer) in [(&nodes[0], &nodes[1]), (&nodes[1], &nodes[0])] {
            for value in node.client.store.reader().lost_values() {
                peer.client
                    .store
                    .reader()
                    .export(&value.want)
                    .unwrap()
                    .send(|it| !value.supply(it));
            }
            assert!(is_intact(node), "{fault:?}");
        }
    }
}

#[test]
fn another_version_does_not_replace_a_lost_value() {
    let [mut node, mut peer] = [0, 1].map(|_| saved(UNCACHED, Copies::One));
    peer.put(0);
    compact(&mut peer.client.store, Revision(u64::MAX));
    save(&mut peer, Copies::One);
    restart(&mut peer, UNCACHED);
    inject(&node, 0, Fault::Delete);
    restart(&mut node, UNCACHED);
    let reader = node.client.store.reader();
    let lost = Vec::from_iter(reader.lost_values());
    assert!(!lost.is_empty(), "the fault lost no value");
    for value in lost {
        peer.client.store.reader().export(&value.want).unwrap().send(|it| !value.supply(it));
        assert_eq!(value.is_supplied(), value.want.from != [0; 8]);
    }
}

#[test]
fn evicted_values_have_two_copies_without_an_older_snapshot() {
    for (fault, _) in FAULTS {
        let mut fixture = saved(UNCACHED, Copies::Two);
        inject(&fixture, 0, fault);
        assert!(is_intact(&fixture), "{fault:?}");
        inject(&fixture, 1, fault);
        assert_eq!(restart(&mut fixture, UNCACHED), 0, "{fault:?}");
    }
}

#[test]
fn a_file_that_only_the_older_snapshot_uses_has_one_copy() {
    let mut fixture = saved(UNCACHED, Copies::Two);
    let replaced = extent_hashes(&fixture.client.store).remove(0);
    (0..VALUES_PER_FILE as u64).rev().for_each(|key| fixture.put(key));
    compact(&mut fixture.client.store, Revision(u64::MAX));
    let store = &mut fixture.client.store;
    let mut shard = compacted(store.next_reclaiming_compaction(true, store.compactions()).unwrap());
    shard.force = true;
    assert!(matches!(store.adopt(shard), Adoption::Adopted));
    save_and_retain(&mut fixture, Copies::Two, 2);
    let copies = |hash: &str| fixture.names().iter().filter(|it| it.starts_with(hash)).count();
    assert_eq!(copies(&replaced), 1);
    assert!(extent_hashes(&fixture.client.store).iter().all(|hash| copies(hash) == 2));
}

#[test]
fn only_the_second_copies_of_intact_files_are_removed_for_space() {
    let removals: [fn(&mut Fixture); 2] = [
        |fixture| assert!(fixture.dir.remove_second_copies().unwrap()),
        |fixture| drop(save(fixture, Copies::One)),
    ];
    for remove in removals {
        let mut fixture = saved(UNCACHED, Copies::Two);
        inject(&fixture, 0, Fault::ZeroStart);
        remove(&mut fixture);
        assert_eq!(fixture.names().iter().filter(|name| name.ends_with(".b.values")).count(), 1);
        assert_eq!(restart(&mut fixture, UNCACHED), 0);
    }
}

#[test]
fn no_sequence_of_removals_for_space_loses_the_last_intact_copy() {
    let steps: [fn(&mut Fixture); 4] = [
        |fixture| _ = fixture.dir.remove_second_copies().unwrap(),
        |fixture| _ = fixture.dir.remove_older().unwrap(),
        |fixture| _ = fixture.dir.retain(1).unwrap(),
        |fixture| drop(save(fixture, Copies::One)),
    ];
    for (fault, _) in FAULTS {
        let orders = (0..4).flat_map(|first| (0..4).map(move |second| [first, second]));
        for order in orders.step_by(test_size(3, 1)) {
            let mut fixture = saved(UNCACHED, Copies::Two);
            inject(&fixture, 0, fault);
            order.iter().for_each(|&step| steps[step](&mut fixture));
            assert_eq!(restart(&mut fixture, UNCACHED), 0, "{fault:?} {order:?}");
        }
    }
}

#[test]
fn values_are_not_evicted_to_a_corrupt_file() {
    let mut fixture = saved(OPTIONS, Copies::One);
    inject(&fixture, 0, Fault::ZeroStart);
    fixture.client.store.options.cache_bytes = 0;
    save(&mut fixture, Copies::One);
    assert!(fixture.client.store.evicted_bytes() > 0 && is_intact(&fixture));
}

#[test]
fn a_truncated_trailer_costs_no_values() {
    let mut fixture = saved(UNCACHED, Copies::One);
    fixture.disk.tamper(&file(&fixture, 0), |bytes| bytes.truncate(bytes.len() - 100));
    assert_eq!(restart(&mut fixture, UNCACHED), 0);
}

#[test]
fn a_partial_backup_has_every_readable_key() {
    for (fault, count) in FAULTS {
        let mut fixture = saved(UNCACHED, Copies::One);
        // Only an old version of this key is lost.
        fixture.put(0);
        save(&mut fixture, Copies::One);
        inject(&fixture, 0, fault);
        let index = fixture.client.store.applied_index();
        let outgoing = Outgoing::open(&fixture.dir, index).unwrap().unwrap().with_lost_values();
        let mut stream = Vec::new();
        while (stream.len() as u64) < outgoing.bytes() {
            stream.extend(outgoing.read(stream.len() as u64, usize::MAX).unwrap());
        }
        fixture.disk = MemDisk::new();
        fixture.dir = dir_on(&fixture.disk);
        let path = fixture.dir.path().join("download");
        fixture.disk.create(&path).unwrap().write_at(0, &stream).unwrap();
        assert!(fixture.dir.verify(&path).is_err());
        fixture.client.store =
            Store::load_with_lost_values(&fixture.dir, &path, OPTIONS).unwrap().0;
        let omitted = fixture.client.store.discard_lost_values().unwrap();
        assert_eq!(omitted.len(), count - 1, "{fault:?}");
        fixture.model.retain(|key, _| !omitted.contains(key));
        let path = save(&mut fixture, Copies::One);
        fixture.assert_loads(&fixture.dir, &path);
    }
}

#[test]
fn key_files_have_a_copy_if_nothing_else_replaces_them_and_the_disk_has_space() {
    let mut fixture = Fixture::of(Client::of(newest(Options { chunk_bytes: 4096, ..OPTIONS })));
    for round in 0..2 {
        (0..300).for_each(|key| fixture.put(300 * round + key));
        save_and_retain(&mut fixture, Copies::One, 2);
    }
    let dir = &fixture.dir;
    let copied_bytes = |log_base| {
        while dir.copy_key_file(log_base, &Pace::default()).unwrap().is_some() {}
        dir.key_file_bytes().copies
    };
    let newest_index = fixture.client.store.applied_index();
    let (common_bytes, all_bytes) = (copied_bytes(Index(0)), copied_bytes(newest_index));
    assert!(0 < common_bytes && common_bytes < all_bytes);
    dir.retain(1).unwrap();
    assert_eq!(dir.key_file_bytes().copies, all_bytes);

    fixture.disk.set_capacity(Some(32 << 20));
    assert_eq!(copied_bytes(newest_index), all_bytes);
    assert!(dir.remove_second_copies().unwrap());
    assert_eq!(copied_bytes(newest_index), 0);
    let originals = fixture.key_files();
    fixture.disk.set_capacity(None);
    assert_eq!(copied_bytes(newest_index), all_bytes);

    originals.iter().for_each(|name| fixture.corrupt(name));
    assert_eq!(restart(&mut fixture, OPTIONS), 0);
    assert!(is_intact(&fixture));
}

#[test]
fn the_main_file_has_a_copy_while_nothing_else_replaces_it() {
    let mut fixture = Fixture::of(Client::of(newest(OPTIONS)));
    for key in 0..2 {
        fixture.put(key);
        save_and_retain(&mut fixture, Copies::One, 2);
    }
    let dir = &fixture.dir;
    let [(index, path), (older, _)] = &dir.list().unwrap()[..] else { panic!("two snapshots") };
    let has_copy = |log_base| {
        dir.update_main_copy(log_base, &Pace::default()).unwrap();
        dir.main_copy_bytes() > 0
    };
    assert_eq!([*index, *older, Index(0), *index].map(has_copy), [true, false, false, true]);

    fixture.disk.tamper(path, |bytes| bytes[200..].fill(1));
    assert!(dir.update_main_copy(*index, &Pace::default()).is_err());
    dir.repair_main_file().unwrap();
    fixture.assert_loads(dir, path);

    assert!(has_copy(*index));
    dir.retain(0).unwrap();
    dir.repair_main_file().unwrap();
    assert!(dir.list().unwrap().is_empty());
}

/// A store with one snapshot, the index and the path of its main file, and a copy of that file.
fn with_main_copy() -> (Fixture, Index, PathBuf) {
    let mut fixture = Fixture::of(Client::of(newest(OPTIONS)));
    fixture.put(0);
    let path = save(&mut fixture, Copies::One);
    let index = fixture.client.store.applied_index();
    fixture.dir.update_main_copy(index, &Pace::default()).unwrap();
    (fixture, index, path)
}

#[test]
fn an_offline_command_reads_the_copy_of_a_lost_main_file_and_changes_nothing() {
    for is_deleted in [false, true] {
        let (fixture, index, path) = with_main_copy();
        fixture.disk.tamper(&path, |bytes| bytes[200] ^= 1);
        if is_deleted {
            fixture.disk.remove(&path).unwrap();
        }
        let files = fixture.disk.files();
        assert_eq!(fixture.dir.newest(OPTIONS).unwrap().loaded.unwrap().1.index, index);
        assert_eq!(fixture.disk.files(), files);
    }
}

#[test]
fn a_running_node_repairs_the_main_file_and_its_copy_from_each_other() {
    let (fixture, index, path) = with_main_copy();
    let (dir, copy) = (&fixture.dir, path.with_extension("snap.copy"));
    let intact = fixture.disk.dump(&path);
    let maintain = || {
        (0..2).for_each(|_| dir.update_main_copy(index, &Pace::default()).unwrap());
        assert!(fixture.disk.dump(&path) == intact && fixture.disk.dump(&copy) == intact);
    };
    for lost in [&path, &copy] {
        fixture.disk.tamper(lost, |bytes| bytes[200] ^= 1);
        assert!(!dir.scrub_main_file().unwrap());
        maintain();
        fixture.disk.remove(lost).unwrap();
        maintain();
    }
    fixture.disk.tamper(&path, |bytes| bytes[200] ^= 1);
    dir.retain(1).unwrap();
    maintain();
    [&path, &copy].iter().for_each(|lost| fixture.disk.tamper(lost, |bytes| bytes[200] ^= 1));
    assert!(dir.scrub_main_file().unwrap());
}

#[test]
fn a_copy_does_not_bring_back_a_snapshot_that_was_set_aside() {
    let (fixture, ..) = with_main_copy();
    fixture.key_files().iter().for_each(|name| fixture.corrupt(name));
    assert_eq!(fixture.dir.revert_to_intact(Index(0)).unwrap(), Some(Index(0)));
    fixture.dir.repair_main_file().unwrap();
    assert!(fixture.dir.list().unwrap().is_empty());
}

#[test]
fn a_second_copy_displaces_no_other_file_from_a_full_disk() {
    let (fixture, ..) = with_main_copy();
    fixture.disk.set_capacity(Some(fixture.disk.used_bytes()));
    let write = |group: FileGroup| group.create("new").unwrap().write(&[1]);
    assert!(write(FileGroup::optional(&fixture.dir, Pace::default())).is_err());
    assert!(fixture.dir.main_copy_bytes() > 0);
    write(FileGroup::new(&fixture.dir, Pace::default())).unwrap();
}

#[test]
fn the_space_of_the_older_snapshot_needs_a_discard_while_the_newest_one_is_corrupt() {
    for is_main_file in [false, true] {
        let mut fixture = saved(OPTIONS, Copies::Two);
        let (bytes, older_keys) = (fixture.disk.used_bytes(), fixture.key_files());
        (0..3 * VALUES_PER_FILE as u64).for_each(|key| fixture.put(key));
        let path = save_and_retain(&mut fixture, Copies::Two, 2);
        let capacity = fixture.disk.used_bytes();
        fixture.disk.set_capacity(Some(capacity));
        assert!(!fixture.dir.fits_only_after_discarding(bytes / 2));

        if is_main_file {
            fixture.disk.tamper(&path, |bytes| bytes.fill(1));
        } else {
            let newest = fixture.key_files().into_iter().filter(|it| !older_keys.contains(it));
            newest.for_each(|name| fixture.corrupt(&name));
        }
        assert!(!fixture.dir.remove_older().unwrap());
        assert!(fixture.dir.fits_only_after_discarding(bytes / 2));
        assert!(!fixture.dir.fits_only_after_discarding(capacity), "a discard would not help");
    }
}

#[test]
fn a_second_copy_never_takes_the_space_of_the_ballast_file() {
    let fixture = saved(OPTIONS, Copies::One);
    let disk = Arc::new(fixture.disk.clone());
    let ballast = Arc::new(Reserve::open(disk, fixture.dir.path(), 1 << 20).unwrap());
    assert!(ballast.refill(0));
    let dir = fixture.dir.clone().with_reserve(&ballast);
    let copy = || dir.copy_key_file(Index(0), &Pace::default()).unwrap();
    let loan = ballast.lend();
    assert!(copy().is_none());
    drop(loan);
    assert!(copy().is_some());
    assert_eq!(ballast.reserved_bytes(), ballast.bytes());
}

#[test]
fn an_identical_file_supplies_its_intact_values_without_a_snapshot() {
    let [mut fixture, peer] = [(); 2].map(|()| saved(OPTIONS, Copies::One));
    fixture.disk.remove(&file(&fixture, 1)).unwrap();
    peer.disk.remove(&peer.dir.list().unwrap()[0].1).unwrap();
    assert_eq!(restart(&mut fixture, UNCACHED), VALUES_PER_FILE);
    let lost = Vec::from_iter(fixture.client.store.reader().lost_values());
    for value in &lost {
        assert!(value.replace(&peer.dir.read_value(value.position().unwrap()).unwrap()));
    }
    assert!(is_intact(&fixture));

    let first = lost[0].position().unwrap();
    for offset in [first.file_bytes, u32::MAX] {
        assert_eq!(peer.dir.read_value(FetchValue { offset, ..first }), None);
    }
    peer.disk.tamper(&file(&peer, 1), |bytes| bytes[first.offset as usize] ^= 1);
    assert_eq!(peer.dir.read_value(first), None);
}
