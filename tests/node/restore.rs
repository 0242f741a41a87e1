//! Restoring a data directory from a snapshot is atomic: it is either complete or empty.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::path::PathBuf;
use std::sync::Arc;

use quicraft::disk::MemDisk;
use quicraft::node::{self, Error, OpenOptions, Opening};
use quicraft::proto::command::{Command, Op, Principal, Revision, SessionId};
use quicraft::raft::{Index, Term};
use quicraft::store::snapshot::{Dir, SnapshotMeta};
use quicraft::store::{Options, Pace, Store};

use crate::cluster::{Cluster, bootstrap};

const SKIPPED: u64 = 1000;

/// A snapshot of another cluster.
fn snapshot() -> (Dir, PathBuf) {
    let dir = Dir::new(Arc::new(MemDisk::new()), "/snapshots".into());
    dir.create().unwrap();
    let mut store = Store::new(Options::new(1 << 20, 1)).unwrap();
    store.apply(Index(1), Principal(1), &Command::OpenSession);
    let op = Op::Put { key: b"key", value: b"value" };
    let command = Command::Write { session: SessionId(1), seq: 1, acked_below: 1, op };
    store.apply(Index(2), Principal(1), &command);
    let meta =
        SnapshotMeta { cluster: [9; 16], index: Index(2), term: Term(5), membership: vec![0] };
    let info = store.checkpoint().write(&dir, &meta, &Pace::default(), &mut || ()).unwrap();
    (dir, info.path)
}

fn options(disk: &MemDisk) -> OpenOptions {
    OpenOptions { disk: Arc::new(disk.clone()), ..Cluster::new(1).options(0) }
}

fn assert_restored(disk: &MemDisk) {
    let Ok(Opening::Ready(opened)) = node::open(options(disk)) else { panic!("it does not open") };
    assert_eq!(opened.node.applied().0, Index(2 + SKIPPED));
    let reader = opened.node.reader();
    // No client can resume from a skipped revision.
    let newest = Revision(2 + SKIPPED);
    assert_eq!((reader.oldest(), reader.latest()), (newest, newest));
    let found = reader.get(b"key", reader.latest()).expect("the key is in the snapshot");
    assert_eq!((found.value, found.revision), (&b"value"[..], Revision(2)));
}

#[test]
fn an_interrupted_restore_is_complete_or_can_be_retried() {
    let (from, path) = snapshot();
    let members = || bootstrap(1).members;
    let restore = |disk: &MemDisk| node::restore(&options(disk), members(), &from, &path, SKIPPED);
    for changes in 0.. {
        let disk = MemDisk::new();
        disk.cut_power_after(changes);
        let done = restore(&disk).is_ok();
        disk.crash();
        match node::open(options(&disk)) {
            Ok(Opening::Ready(_)) => disk.kill(),
            Err(Error::Empty(_)) => {
                assert!(!done, "after {changes} changes a completed restore is lost");
                disk.kill();
                restore(&disk).unwrap();
            }
            Ok(Opening::Repair(_)) => panic!("after {changes} changes it needs repair"),
            Err(error) => panic!("after {changes} changes: {error}"),
        }
        assert_restored(&disk);
        if done {
            break;
        }
        assert!(changes < 1000, "the restore never completes");
    }
}

#[test]
fn a_directory_with_data_is_not_restored_into() {
    let (from, path) = snapshot();
    let disk = MemDisk::new();
    node::init(&options(&disk), bootstrap(1)).unwrap();
    let members = bootstrap(1).members;
    let error = node::restore(&options(&disk), members, &from, &path, SKIPPED).unwrap_err();
    assert!(matches!(error, Error::NotEmpty(_)), "{error}");
}
