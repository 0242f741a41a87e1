//! Simulates a power failure at every disk operation while a snapshot is written. Recovery must
//! always find either the old state or the new one.

use std::path::Path;
use std::sync::Arc;

use super::{Client, OPTIONS};
use crate::disk::{MemDisk, SectorFate};
use crate::raft::{Index, Term};
use crate::store::image::snapshot::{Dir, SnapshotMeta};
use crate::store::{Error, Incoming, Outgoing, Pace, Store};
use crate::test_size::test_size;

const CLUSTER: [u8; 16] = [7; 16];

fn dir(disk: &MemDisk) -> Dir {
    Dir::new(Arc::new(disk.clone()), "/snapshots".into()).sharing_files()
}

fn meta(index: Index) -> SnapshotMeta {
    SnapshotMeta { cluster: CLUSTER, index, term: Term(1), membership: vec![1] }
}

fn save(store: &mut Store, dir: &Dir) -> Result<(), Error> {
    let meta = meta(store.applied_index());
    store.checkpoint().write(dir, &meta, &Pace::default(), &mut || ()).map(drop)
}

/// Returns a disk with a snapshot, a store with later writes, and the snapshot's state hash.
fn setup(value_bytes: usize) -> (MemDisk, Client, u64) {
    let disk = MemDisk::new();
    let mut client = Client::new();
    dir(&disk).create().unwrap();
    client.put(b"key", b"old");
    save(&mut client.store, &dir(&disk)).unwrap();
    let old = client.store.state_hash();
    client.put(b"key", &vec![b'n'; value_bytes]);
    (disk, client, old)
}

/// Decides what happens to an unsynced sector in a crash.
type Choice = fn(&Path, usize) -> SectorFate;

/// The crash modes: whether unsynced directory entries survive, and what happens to each sector.
const FATES: [(bool, Choice); 4] = [
    (false, |_, _| SectorFate::Lost),
    (true, |_, _| SectorFate::Lost),
    (true, |_, sector| if sector.is_multiple_of(3) { SectorFate::Lost } else { SectorFate::Kept }),
    (
        false,
        |_, sector| if sector.is_multiple_of(2) { SectorFate::Torn(100) } else { SectorFate::Kept },
    ),
];

/// Cuts the power at each successive disk operation of `work` until it succeeds, and checks each
/// time that the old or the new state is recovered.
fn cut_everywhere(work: impl Fn(&Dir, &mut Client) -> Result<(), Error>) {
    for (keep_names, fate) in FATES {
        for changes in 0.. {
            let (disk, mut client, old) = setup(test_size(400 << 10, 3 << 20));
            let new = client.store.state_hash();
            disk.cut_power_after(changes);
            let done = work(&dir(&disk), &mut client).is_ok();
            disk.crash_with(keep_names, fate);
            let recovery = dir(&disk).load_newest(OPTIONS).unwrap();
            assert!(recovery.corrupt.is_empty(), "after {changes}: {:?}", recovery.corrupt);
            let found = recovery.loaded.expect("a snapshot always survives").0.state_hash();
            assert!(found == new || found == old && !done, "after {changes} changes");
            if done {
                break;
            }
            assert!(changes < 1000, "the operation never succeeds");
        }
    }
}

#[test]
fn a_crash_during_a_checkpoint_leaves_the_old_or_the_new_snapshot() {
    cut_everywhere(|dir, client| save(&mut client.store, dir));
}

#[test]
fn a_crash_during_a_transfer_leaves_the_old_or_the_new_snapshot() {
    let disk = MemDisk::new();
    dir(&disk).create().unwrap();
    cut_everywhere(|to, client| {
        save(&mut client.store, &dir(&disk)).unwrap();
        let newest = dir(&disk).list().unwrap()[0].0;
        let sent = Outgoing::open(&dir(&disk), newest).unwrap().unwrap();
        let mut incoming = Incoming::create(to)?;
        while incoming.bytes() < sent.bytes() {
            incoming.write(&sent.read(incoming.bytes(), 300_000).unwrap())?;
        }
        incoming.finish(&CLUSTER).map(drop)
    });
}

#[test]
fn a_snapshot_that_does_not_fit_leaves_nothing_behind_and_fits_later() {
    let (disk, mut client, _) = setup(3 << 20);
    disk.set_capacity(Some(1 << 20));
    assert!(matches!(save(&mut client.store, &dir(&disk)), Err(Error::Disk(_))));
    disk.set_capacity(None);
    assert_eq!(dir(&disk).list().unwrap().len(), 1);
    save(&mut client.store, &dir(&disk)).unwrap();
    assert_eq!(dir(&disk).list().unwrap().len(), 2);
}

#[test]
fn every_sync_that_fails_fails_the_snapshot() {
    for nth in 1.. {
        let (disk, mut client, old) = setup(3 << 20);
        disk.fail_sync(nth);
        if save(&mut client.store, &dir(&disk)).is_ok() {
            assert!(nth > 1);
            break;
        }
        disk.crash();
        let loaded = dir(&disk).load_newest(OPTIONS).unwrap().loaded;
        assert_eq!(loaded.unwrap().0.state_hash(), old);
    }
}
