//! How many bytes WAL appends write to ext4, by the kernel's accounting for the test's thread.

#[expect(dead_code, reason = "shared with the unit tests")]
#[path = "../../src/wal/tests/rig.rs"]
mod rig;

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use harness::mounts::{MEDIUM_EXT4, Mount};
use libtest_mimic::Trial;
use quicraft::disk::{Disk, MemDisk, OsDisk};
use quicraft::raft::{DataId, EntryKind, HardState, Index, NodeId, Term};
use quicraft::wal::*;

use self::rig::{Rig, options};

const SEGMENT: u64 = 8 << 20;

pub(crate) fn trials() -> Vec<Trial> {
    macro_rules! trials {
        ($($test:ident($($io:ident),+)),+ $(,)?) => {
            vec![$($(trial(stringify!($test), LogIo::$io, $test)),+),+]
        };
    }
    trials![
        only_small_appends_are_preceded_by_zeros(Write, Map),
        mixed_appends_are_preceded_by_zeros_only_if_most_are_small(Write, Map),
        a_mapped_append_writes_only_its_own_pages_after_they_were_evicted(Map),
        a_small_mapped_append_does_not_rewrite_the_large_one_before_it(Map),
    ]
}

/// Runs a test in a directory on a new ext4 file system with 4 KiB blocks.
fn trial(name: &str, io: LogIo, test: fn(&Path, LogIo)) -> Trial {
    let on_ext4 = async move {
        let dir = tempfile::tempdir().unwrap();
        let mount_point = dir.path().join("mount");
        fs::create_dir(&mount_point).unwrap();
        let disk = Mount::create(&MEDIUM_EXT4, &dir.path().join("image"), &mount_point).unwrap();
        test(&disk.path.join("wal"), io);
    };
    let name = format!("wal_traffic::{name}::{io:?}").to_lowercase();
    crate::trial(name, Some(&MEDIUM_EXT4), || Box::pin(on_ext4))
}

/// Opens a WAL that prepares segments on the calling thread, so that all writes are counted.
fn open_wal(dir: &Path, io: LogIo) -> Rig {
    assert_eq!(rustix::param::page_size(), 4096, "the expected amounts assume 4 KiB pages");
    let options = Options { segment_bytes: SEGMENT, ..options(io) };
    let before = written();
    let rig = Rig::open(Arc::new(OsDisk), dir, options).unwrap();
    assert!(written() > before, "the kernel does not count the thread's writes");
    rig
}

fn written() -> u64 {
    let text = fs::read_to_string("/proc/thread-self/io").unwrap();
    text.lines().find_map(|line| line.strip_prefix("write_bytes: ")).unwrap().parse().unwrap()
}

/// Appends `count` entries of `bytes`, each with its own fsync. Returns the bytes written to disk.
fn traffic(rig: &mut Rig, count: u64, bytes: usize) -> u64 {
    let before = written();
    for _ in 0..count {
        rig.append(1, 1, bytes);
        rig.sync();
    }
    written() - before
}

fn only_small_appends_are_preceded_by_zeros(dir: &Path, io: LogIo) {
    let mut rig = open_wal(dir, io);
    let large = traffic(&mut rig, 12, 256 << 10);
    assert!(large < 4 << 20, "{large} bytes for 3 MiB of large appends");
    let small = traffic(&mut rig, 50, 500);
    assert!((384 << 10..1 << 20).contains(&small), "{small} bytes for 50 small appends");
    let medium = traffic(&mut rig, 100, 24 << 10);
    assert!(medium < 4 << 20, "{medium} bytes for 2.4 MiB of medium appends");
    let before = rig.contents();
    assert!(rig.reopen().contents() == before);
}

fn mixed_appends_are_preceded_by_zeros_only_if_most_are_small(dir: &Path, io: LogIo) {
    let mut rig = open_wal(dir, io);
    let mixed: u64 =
        (0..12).map(|_| traffic(&mut rig, 4, 64 << 10) + traffic(&mut rig, 1, 5000)).sum();
    assert!(mixed < 5 << 20, "{mixed} bytes for 3 MiB of mostly large appends");
    let mixed: u64 =
        (0..48).map(|_| traffic(&mut rig, 1, 64 << 10) + traffic(&mut rig, 3, 100)).sum();
    assert!(mixed > 5 << 20, "{mixed} bytes for 3 MiB of mostly small appends");
    let before = rig.contents();
    assert!(rig.reopen().contents() == before);
}

/// Readahead would bring the evicted pages back as large folios.
fn a_mapped_append_writes_only_its_own_pages_after_they_were_evicted(dir: &Path, io: LogIo) {
    let mut rig = open_wal(dir, io);
    while rig.files(".wal").len() < 2 {
        traffic(&mut rig, 1, 120 << 10);
    }
    let active = dir.join(rig.files(".wal").pop().unwrap());
    OsDisk.open(&active).unwrap().drop_cache().unwrap();
    traffic(&mut rig, 15, 120 << 10);
    // One of the first small appends also writes zeros.
    traffic(&mut rig, 8, 5000);
    let small = traffic(&mut rig, 50, 500);
    assert!(small < 50 * 8192, "{small} bytes for 50 small appends");
    let before = rig.contents();
    assert!(rig.reopen().contents() == before);
}

fn a_small_mapped_append_does_not_rewrite_the_large_one_before_it(dir: &Path, io: LogIo) {
    let mut rig = open_wal(dir, io);
    // The record ends in the last page of an aligned range of 512 KiB.
    traffic(&mut rig, 1, (1 << 20) - 8000);
    traffic(&mut rig, 1, 100);
    let small = traffic(&mut rig, 10, 100);
    assert!(small < 10 * 8192, "{small} bytes for 10 small appends");
}
