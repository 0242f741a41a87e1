//! How many bytes appends write to a real disk, by the kernel's accounting for the test's thread.

use super::*;
use crate::disk::OsDisk;

const SEGMENT: u64 = 8 << 20;

/// Opens a WAL that prepares segments on the calling thread, so that all writes are counted. `None`
/// if the file system is not one whose writes are known to be counted in 4 KiB blocks.
fn open_counted(io: LogIo) -> Option<(tempfile::TempDir, Rig)> {
    let dir = tempfile::tempdir().unwrap();
    let is_ext4_or_xfs =
        [0xEF53, 0x5846_5342].contains(&(rustix::fs::statfs(dir.path()).unwrap().f_type as u64));
    let options = Options { segment_bytes: SEGMENT, ..options(io) };
    let before = written()?;
    let rig = Rig::open(Arc::new(OsDisk), dir.path(), options).unwrap();
    let is_counted = is_ext4_or_xfs && rustix::param::page_size() == 4096 && written()? > before;
    is_counted.then_some((dir, rig))
}

fn written() -> Option<u64> {
    let text = std::fs::read_to_string("/proc/thread-self/io").ok()?;
    text.lines().find_map(|line| line.strip_prefix("write_bytes: "))?.parse().ok()
}

/// Appends `count` entries of `bytes`, each with its own fsync. Returns the bytes written to disk.
fn traffic(rig: &mut Rig, count: u64, bytes: usize) -> u64 {
    let before = written().unwrap();
    for _ in 0..count {
        rig.append(1, 1, bytes);
        rig.sync();
    }
    written().unwrap() - before
}

#[test]
fn only_small_appends_are_preceded_by_zeros() {
    for_each_io(|io| {
        let Some((_dir, mut rig)) = open_counted(io) else { return };
        let large = traffic(&mut rig, 12, 256 << 10);
        assert!(large < 4 << 20, "{io:?}: {large} bytes for 3 MiB of large appends");
        let small = traffic(&mut rig, 50, 500);
        assert!(
            (384 << 10..1 << 20).contains(&small),
            "{io:?}: {small} bytes for 50 small appends"
        );
        let medium = traffic(&mut rig, 100, 24 << 10);
        assert!(medium < 4 << 20, "{io:?}: {medium} bytes for 2.4 MiB of medium appends");
        let before = rig.contents();
        assert!(rig.reopen().contents() == before);
    });
}

#[test]
fn mixed_appends_are_preceded_by_zeros_only_if_most_are_small() {
    for_each_io(|io| {
        let Some((_dir, mut rig)) = open_counted(io) else { return };
        let mixed: u64 =
            (0..12).map(|_| traffic(&mut rig, 4, 64 << 10) + traffic(&mut rig, 1, 5000)).sum();
        assert!(mixed < 5 << 20, "{io:?}: {mixed} bytes for 3 MiB of mostly large appends");
        let mixed: u64 =
            (0..48).map(|_| traffic(&mut rig, 1, 64 << 10) + traffic(&mut rig, 3, 100)).sum();
        assert!(mixed > 5 << 20, "{io:?}: {mixed} bytes for 3 MiB of mostly small appends");
        let before = rig.contents();
        assert!(rig.reopen().contents() == before);
    });
}

/// Readahead would bring the evicted pages back as large folios.
#[test]
fn a_mapped_append_writes_only_its_own_pages_after_they_were_evicted() {
    let Some((dir, mut rig)) = open_counted(LogIo::Map) else { return };
    while rig.files(".wal").len() < 2 {
        traffic(&mut rig, 1, 120 << 10);
    }
    let active = dir.path().join(rig.files(".wal").pop().unwrap());
    OsDisk.open(&active).unwrap().drop_cache().unwrap();
    traffic(&mut rig, 15, 120 << 10);
    // One of the first small appends also writes zeros.
    traffic(&mut rig, 8, 5000);
    let small = traffic(&mut rig, 50, 500);
    assert!(small < 50 * 8192, "{small} bytes for 50 small appends");
    let before = rig.contents();
    assert!(rig.reopen().contents() == before);
}

#[test]
fn a_small_mapped_append_does_not_rewrite_the_large_one_before_it() {
    let Some((_dir, mut rig)) = open_counted(LogIo::Map) else { return };
    // The record ends in the last page of an aligned range of 512 KiB.
    traffic(&mut rig, 1, (1 << 20) - 8000);
    traffic(&mut rig, 1, 100);
    let small = traffic(&mut rig, 10, 100);
    assert!(small < 10 * 8192, "{small} bytes for 10 small appends");
}
