//! Recovery of the commit index when the WAL is reopened.

use super::*;

/// The ways a process can stop: a kill and a power failure.
const STOPS: [fn(&MemDisk); 2] = [MemDisk::kill, MemDisk::crash];

fn commit_after(end: fn(&MemDisk), disk: &MemDisk, rig: &Rig) -> u64 {
    let copy = disk.fork();
    end(&copy);
    let again = Rig::open(Arc::new(copy), &rig.dir, rig.options).unwrap();
    assert_eq!(again.contents(), rig.contents());
    again.recovered.hard_state.commit_index.0
}

#[test]
fn the_commit_index_is_recovered_without_an_extra_fsync() {
    for_each_io(|io| {
        let (disk, mut rig) = Rig::memory(io);
        rig.append(5, 1, 100);
        rig.sync();
        rig.writer.idle().unwrap();
        let syncs = disk.syncs();
        rig.log.save_commit_hint(Index(3));
        rig.sync();
        assert_eq!(disk.syncs(), syncs, "a commit hint alone");
        assert_eq!(STOPS.map(|end| commit_after(end, &disk, &rig)), [3, 0]);

        rig.log.save_commit_hint(Index(5));
        rig.append(2, 1, 100);
        rig.sync();
        assert_eq!(disk.syncs(), syncs + 1, "with other records");
        assert_eq!(STOPS.map(|end| commit_after(end, &disk, &rig)), [5, 5]);

        rig.log.save_commit_hint(Index(7));
        rig.sync();
        rig.writer.idle().unwrap();
        assert_eq!(disk.syncs(), syncs + 2, "with the mark");
        assert_eq!(STOPS.map(|end| commit_after(end, &disk, &rig)), [7, 7]);
        let rig = rig.reopen().reopen();
        assert_eq!(rig.recovered.hard_state.commit_index, Index(7));
    });
}

#[test]
fn a_commit_hint_is_used_only_if_the_log_has_its_entry() {
    let (disk, mut rig) = Rig::memory(LogIo::Write);
    rig.append(5, 2, 100);
    rig.sync();
    rig.log.save_commit_hint(Index(2));
    rig.sync();
    let noted = |note: [u8; mark::HINT_BYTES]| {
        let copy = disk.fork();
        copy.tamper(&mark::mark_path(&rig.dir), |bytes| {
            bytes.truncate(2 * 4096);
            bytes.extend(note);
        });
        commit_after(MemDisk::kill, &copy, &rig)
    };
    let good = mark::encode_hint((Index(4), Term(2)));
    assert_eq!(noted(good), 4);
    assert_eq!(noted(mark::encode_hint((Index(4), Term(1)))), 0, "wrong term");
    assert_eq!(noted(mark::encode_hint((Index(6), Term(2)))), 0, "past the end of the log");
    for index in 0..good.len() {
        let mut bad = good;
        bad[index] ^= 1;
        assert_eq!(noted(bad), 0, "corrupt at {index}");
    }
}

#[test]
fn salvage_caps_the_commit_index_at_the_last_entry() {
    let (disk, mut rig) = Rig::memory(LogIo::Write);
    rig.append(20, 1, 300);
    rig.log.save_hard_state(hard(1, 1, 20));
    rig.sync();
    rig.writer.idle().unwrap();
    let path = rig.dir.join(&rig.files(".wal")[0]);
    disk.tamper(&path, |bytes| bytes[4096 + 10 * 400..][..64].fill(0xA5));
    let dir = rig.dir.clone();
    drop(rig);
    disk.kill();
    let opening = open(Arc::new(disk.clone()), &dir, OWNER, options(LogIo::Write)).unwrap();
    let OpenOutcome::Corrupt(mut corrupt) = opening else { panic!("undetected corruption") };
    let last = corrupt.salvage().unwrap().unwrap();
    corrupt.repair().unwrap();
    let mut rig = Rig::open(Arc::new(disk), &dir, options(LogIo::Write)).unwrap();
    assert!(last > Index(0) && last < Index(20), "{last}");
    assert_eq!(rig.recovered.hard_state.commit_index, last);
    rig.append(15, 2, 300);
    rig.sync();
    assert_eq!(rig.reopen().recovered.hard_state.commit_index, last);
}
