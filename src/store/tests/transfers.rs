//! Tests of transferring a snapshot with shared files to another node.

use std::path::PathBuf;

use super::history::rows;
use super::shared_files::{CLUSTER, Fixture, dir_on};
use super::{Client, OPTIONS, Random};
use crate::disk::MemDisk;
use crate::store::image::snapshot::{Dir, SnapshotInfo};
use crate::store::{Error, Incoming, Outgoing};
use crate::test_size::test_size;

/// Sends the needed data until about `bytes_max` bytes are sent, and returns the number sent.
fn send(from: &Outgoing, to: &mut Incoming, bytes_max: u64) -> u64 {
    let mut sent = 0;
    let mut random = Random(3);
    while to.bytes() < from.bytes() && sent < bytes_max {
        // Simulate a sender that is sometimes late to learn which bytes it can skip.
        if random.below(3) > 0 {
            to.skip_to(to.wanted()).unwrap();
        }
        let chunk = from.read(to.bytes(), 1 + random.below(3000) as usize).unwrap();
        to.write(&chunk).unwrap();
        sent += chunk.len() as u64;
    }
    sent
}

fn receive(fixture: &Fixture, info: &SnapshotInfo, to: &Dir) -> (u64, Result<PathBuf, Error>) {
    let outgoing = Outgoing::open(&fixture.dir, info.index).unwrap().unwrap();
    let mut incoming = Incoming::create(to).unwrap();
    (send(&outgoing, &mut incoming, u64::MAX), incoming.finish(&CLUSTER))
}

/// Returns a receiver that was killed after 75% of a snapshot had arrived.
fn interrupted(fixture: &mut Fixture) -> Fixture {
    let (info, ..) = fixture.save();
    let receiver = Fixture::of(Client::new());
    let outgoing = Outgoing::open(&fixture.dir, info.index).unwrap().unwrap();
    let mut incoming = Incoming::create(&receiver.dir).unwrap();
    send(&outgoing, &mut incoming, info.bytes / 4 * 3);
    let disk = receiver.disk.fork();
    let receiver = Fixture { dir: dir_on(&disk), disk, ..receiver };
    assert!(receiver.dir.load_newest(OPTIONS).unwrap().loaded.is_none());
    receiver
}

#[test]
fn a_transfer_reuses_files_from_an_interrupted_transfer() {
    let mut fixture = Fixture::new();
    let receiver = interrupted(&mut fixture);
    fixture.put(1);
    let (info, ..) = fixture.save();
    let (sent, path) = receive(&fixture, &info, &receiver.dir);
    assert!(sent < info.bytes / 2, "{sent} of {}", info.bytes);
    fixture.assert_loads(&receiver.dir, &path.unwrap());
    // The receiver ends up with exactly the sender's files.
    receiver.dir.remove_unused().unwrap();
    fixture.dir.retain(1).unwrap();
    assert_eq!(receiver.names(), fixture.names());
}

#[test]
fn a_verification_skips_replaced_files_but_not_lost_ones() {
    let mut fixture = Fixture::new();
    let (info, _) = fixture.save();
    let outgoing = Outgoing::open(&fixture.dir, info.index).unwrap().unwrap();
    outgoing.unpin();
    let verify = || {
        let mut offset = 0;
        while offset < outgoing.bytes() {
            offset += outgoing.read(offset, 1 << 20)?.len() as u64;
        }
        Ok::<_, Error>(())
    };
    let before = fixture.names();
    for key in 0..4 {
        fixture.put(key);
        fixture.save();
    }
    assert!(before.iter().any(|name| !fixture.names().contains(name)), "no file was replaced");
    verify().unwrap();
    fixture.names().iter().for_each(|name| fixture.corrupt(name));
    assert!(verify().unwrap_err().is_lost());
}

#[test]
fn existing_files_are_reported_as_skippable_even_if_resent() {
    let mut fixture = Fixture::new();
    let receiver = interrupted(&mut fixture);
    let outgoing =
        Outgoing::open(&fixture.dir, fixture.client.store.applied_index()).unwrap().unwrap();
    let mut incoming = Incoming::create(&receiver.dir).unwrap();
    assert_eq!(incoming.skippable(), None);
    send(&outgoing, &mut incoming, u64::MAX);
    let [there] = incoming.skippable().unwrap() else { panic!("expected one contiguous range") };
    assert!((outgoing.bytes() / 2..outgoing.bytes()).contains(&(there.end - there.start)));
}

#[test]
fn startup_removes_transfer_leftovers_only_if_disk_space_is_low() {
    let receiver = interrupted(&mut Fixture::new());
    assert!(!receiver.names().is_empty());
    receiver.disk.set_capacity(Some(700_000));
    receiver.dir.load_newest(OPTIONS).unwrap();
    assert_eq!(receiver.names(), [""; 0]);
}

#[test]
fn a_skipped_file_that_is_corrupt_is_fetched_on_the_next_attempt() {
    let mut fixture = Fixture::new();
    let receiver = interrupted(&mut fixture);
    receiver.corrupt(&receiver.names()[0]);
    let (info, ..) = fixture.save();
    let (_, refused) = receive(&fixture, &info, &receiver.dir);
    assert!(matches!(refused, Err(Error::LocalCopyCorrupt { .. })), "{refused:?}");
    assert!(receiver.dir.list().unwrap().is_empty());
    let (sent, path) = receive(&fixture, &info, &receiver.dir);
    assert!(sent < info.bytes / 4, "{sent} of {}", info.bytes);
    fixture.assert_loads(&receiver.dir, &path.unwrap());
}

#[test]
fn a_corrupt_file_of_the_receivers_snapshot_is_kept_until_it_is_replaced() {
    let (mut fixture, receiver) = (Fixture::new(), Fixture::of(Client::new()));
    let (info, ..) = fixture.save();
    receive(&fixture, &info, &receiver.dir).1.unwrap();
    let names = receiver.names();
    let name = names.iter().find(|name| name.ends_with(".values")).unwrap();
    receiver.corrupt(name);
    let (_, refused) = receive(&fixture, &info, &receiver.dir);
    assert!(matches!(refused, Err(Error::LocalCopyCorrupt { .. })), "{refused:?}");
    assert!(receiver.names().contains(name));
    fixture.assert_loads(&receiver.dir, &receive(&fixture, &info, &receiver.dir).1.unwrap());
    assert_eq!(receiver.names(), names);
}

#[test]
fn a_file_that_arrives_corrupt_is_discarded() {
    let mut fixture = Fixture::new();
    let (info, ..) = fixture.save();
    let receiver = Fixture::of(Client::new());
    let outgoing = Outgoing::open(&fixture.dir, info.index).unwrap().unwrap();
    let mut incoming = Incoming::create(&receiver.dir).unwrap();
    send(&outgoing, &mut incoming, info.bytes / 2);
    incoming.write(&[!outgoing.read(incoming.bytes(), 1).unwrap()[0]]).unwrap();
    send(&outgoing, &mut incoming, u64::MAX);
    assert_eq!(receiver.names().len(), fixture.names().len() - 1);
    assert!(matches!(incoming.finish(&CLUSTER), Err(Error::SharedFileLost { .. })));
}

#[test]
fn a_snapshot_corrupted_in_transit_is_rejected() {
    let mut fixture = Fixture::of(Client::new());
    fixture.put(1);
    let (info, ..) = fixture.save();
    let outgoing = Outgoing::open(&fixture.dir, info.index).unwrap().unwrap();
    let mut good = Vec::new();
    while good.len() < info.bytes as usize {
        good.extend(outgoing.read(good.len() as u64, 1 << 20).unwrap());
    }
    let arrives = |bytes: &[u8]| {
        let to = dir_on(&MemDisk::new());
        let mut incoming = Incoming::create(&to).unwrap();
        let path = incoming.write(bytes).and_then(|()| incoming.finish(&CLUSTER));
        assert_eq!(to.list().unwrap().len(), usize::from(path.is_ok()));
        path.map(|path| (to, path))
    };
    let (to, path) = arrives(&good).unwrap();
    let store = fixture.assert_loads(&to, &path);
    assert_eq!(rows(&store.reader(), store.revision()).len(), 1);
    for at in (0..good.len()).step_by(test_size(23, 1)) {
        let mut changed = good.clone();
        changed[at] ^= 1 << (at % 8);
        let error = arrives(&changed).unwrap_err();
        assert!(matches!(error, Error::Corrupt { .. } | Error::SharedFileLost { .. }), "at {at}");
        assert!(matches!(arrives(&good[..at]), Err(Error::Corrupt { .. })), "prefix of {at}");
    }
    good.push(0);
    assert!(matches!(arrives(&good), Err(Error::Corrupt { .. })));
}
