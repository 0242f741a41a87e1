//! Tests of transferring a snapshot with shared files to another node.

use std::path::PathBuf;

use super::history::rows;
use super::shared_files::{CLUSTER, Place, dir_on};
use super::{Client, OPTIONS, Random};
use crate::disk::MemDisk;
use crate::store::image::snapshot::{Dir, SnapshotInfo};
use crate::store::{Error, Incoming, Outgoing};

/// Sends the needed data until about `bytes_max` bytes are sent, and returns the number sent.
fn send(from: &Outgoing, to: &mut Incoming, bytes_max: u64) -> u64 {
    let (mut sent, mut random) = (0, Random(3));
    while to.bytes() < from.bytes() && sent < bytes_max {
        // Simulate a sender that is sometimes late to learn which bytes it can skip.
        if random.below(3) > 0 {
            to.skip_to(to.wanted()).unwrap();
        }
        let piece = from.read(to.bytes(), 1 + random.below(3000) as usize).unwrap();
        to.write(&piece).unwrap();
        sent += piece.len() as u64;
    }
    sent
}

fn receive(place: &Place, info: &SnapshotInfo, to: &Dir) -> (u64, Result<PathBuf, Error>) {
    let outgoing = Outgoing::open(&place.dir, info.index).unwrap().unwrap();
    let mut incoming = Incoming::create(to).unwrap();
    (send(&outgoing, &mut incoming, u64::MAX), incoming.finish(&CLUSTER))
}

/// Returns a receiver that was killed after 75% of a snapshot had arrived.
fn interrupted(place: &mut Place) -> Place {
    let (info, ..) = place.save();
    let receiver = Place::of(Client::new());
    let outgoing = Outgoing::open(&place.dir, info.index).unwrap().unwrap();
    let mut incoming = Incoming::create(&receiver.dir).unwrap();
    send(&outgoing, &mut incoming, info.bytes / 4 * 3);
    let disk = receiver.disk.fork();
    let receiver = Place { dir: dir_on(&disk), disk, ..receiver };
    assert!(receiver.dir.load_newest(OPTIONS).unwrap().loaded.is_none());
    receiver
}

#[test]
fn a_transfer_does_without_what_an_earlier_one_of_an_older_snapshot_has_left() {
    let mut place = Place::new();
    let receiver = interrupted(&mut place);
    place.put(1);
    let (info, ..) = place.save();
    let (sent, path) = receive(&place, &info, &receiver.dir);
    assert!(sent < info.bytes / 2, "{sent} of {}", info.bytes);
    place.assert_loads(&receiver.dir, &path.unwrap());
    // The receiver ends up with exactly the sender's files.
    receiver.dir.remove_unused().unwrap();
    place.dir.retain(1).unwrap();
    assert_eq!(receiver.names(), place.names());
}

#[test]
fn what_was_there_is_named_even_if_it_has_come_again() {
    let mut place = Place::new();
    let receiver = interrupted(&mut place);
    let outgoing = Outgoing::open(&place.dir, place.client.store.applied_index()).unwrap().unwrap();
    let mut incoming = Incoming::create(&receiver.dir).unwrap();
    assert_eq!(incoming.needless(), None);
    send(&outgoing, &mut incoming, u64::MAX);
    let [there] = incoming.needless().unwrap() else { panic!("expected one contiguous range") };
    assert!((outgoing.bytes() / 2..outgoing.bytes()).contains(&(there.end - there.start)));
}

#[test]
fn a_start_removes_what_a_transfer_has_left_only_if_the_disk_is_short_of_room() {
    let receiver = interrupted(&mut Place::new());
    assert!(!receiver.names().is_empty());
    receiver.disk.set_capacity(Some(700_000));
    receiver.dir.load_newest(OPTIONS).unwrap();
    assert_eq!(receiver.names(), [""; 0]);
}

#[test]
fn a_damaged_file_that_was_left_out_comes_with_the_next_try() {
    let mut place = Place::new();
    let receiver = interrupted(&mut place);
    receiver.damage(&receiver.names()[0]);
    let (info, ..) = place.save();
    let (_, refused) = receive(&place, &info, &receiver.dir);
    assert!(matches!(refused, Err(Error::Lacking { .. })), "{refused:?}");
    assert!(receiver.dir.list().unwrap().is_empty());
    let (sent, path) = receive(&place, &info, &receiver.dir);
    assert!(sent < info.bytes / 4, "{sent} of {}", info.bytes);
    place.assert_loads(&receiver.dir, &path.unwrap());
}

#[test]
fn a_file_that_arrives_with_wrong_bytes_gets_no_name() {
    let mut place = Place::new();
    let (info, ..) = place.save();
    let receiver = Place::of(Client::new());
    let outgoing = Outgoing::open(&place.dir, info.index).unwrap().unwrap();
    let mut incoming = Incoming::create(&receiver.dir).unwrap();
    send(&outgoing, &mut incoming, info.bytes / 2);
    incoming.write(&[!outgoing.read(incoming.bytes(), 1).unwrap()[0]]).unwrap();
    send(&outgoing, &mut incoming, u64::MAX);
    assert_eq!(receiver.names().len(), place.names().len() - 1);
    assert!(matches!(incoming.finish(&CLUSTER), Err(Error::Corrupt { .. })));
}

#[test]
fn no_snapshot_that_changes_on_its_way_is_taken() {
    let mut place = Place::of(Client::new());
    place.put(1);
    let (info, ..) = place.save();
    let outgoing = Outgoing::open(&place.dir, info.index).unwrap().unwrap();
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
    let store = place.assert_loads(&to, &path);
    assert_eq!(rows(&store.reader(), store.revision()).len(), 1);
    for at in 0..good.len() {
        let mut changed = good.clone();
        changed[at] ^= 1 << (at % 8);
        assert!(matches!(arrives(&changed), Err(Error::Corrupt { .. })), "flip at {at}");
        assert!(matches!(arrives(&good[..at]), Err(Error::Corrupt { .. })), "prefix of {at}");
    }
    good.push(0);
    assert!(matches!(arrives(&good), Err(Error::Corrupt { .. })));
}
