//! Restoring a data directory from a snapshot is atomic, and adapts the state to the new cluster.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::path::{Path, PathBuf};
use std::sync::Arc;

use quicraft::disk::{Disk, MemDisk};
use quicraft::node::{self, Error, NewCluster, OpenOptions, Opening, State};
use quicraft::proto::command::{Command, Op, Principal, Revision, SessionId};
use quicraft::proto::users::{ALL_NODES, CertificateOwner, MetadataOp, Revocation, revocation_of};
use quicraft::raft::{Index, Term};
use quicraft::store::snapshot::{Dir, Label, SnapshotInfo, SnapshotMeta};
use quicraft::store::{Options, Pace, Rebase, Store};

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
    assert_eq!((reader.oldest(), reader.revision()), (newest, newest));
    let found = reader.get(b"key", reader.revision()).expect("the key is in the snapshot");
    assert_eq!((&*found.value.to_vec(), found.revision), (&b"value"[..], Revision(2)));
}

fn save(mut store: Store, dir: &Dir) -> SnapshotInfo {
    let meta = store.describe([9; 16]).meta;
    store.checkpoint().write(dir, &meta, &Pace::default(), &mut || ()).unwrap()
}

fn file(dir: &Dir, path: &Path) -> State {
    State::File { dir: dir.clone(), path: path.to_owned() }
}

#[test]
fn an_interrupted_restore_is_complete_or_can_be_retried() {
    let (from, path) = snapshot();
    let members = || bootstrap(1).members;
    let restore =
        |disk: &MemDisk| node::restore(&options(disk), members(), file(&from, &path), SKIPPED);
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
    let error = node::restore(&options(&disk), members, file(&from, &path), SKIPPED).unwrap_err();
    assert!(matches!(error, Error::NotEmpty(_)), "{error}");
}

/// A store with a revoked client, a revoked node, a join token and a logged-in user.
fn store_with_credentials() -> Store {
    let mut store = Store::new(Options::new(1 << 20, 1)).unwrap();
    let revoke = |is_node| MetadataOp::RevokeCertificates {
        owner: CertificateOwner { is_node, name: "eve".to_owned() },
        revocation: Revocation { before_ms: 5, until_ms: u64::MAX },
    };
    let root = || "root".to_owned();
    let ops = [
        revoke(false),
        revoke(true),
        MetadataOp::CreateJoinToken { digest: [1; 32], join_token: Box::default() },
        MetadataOp::AddUser { name: root(), password: None },
        MetadataOp::GrantRole { user: root(), role: root() },
        MetadataOp::Enable,
        MetadataOp::AddToken { user: root(), digest: [2; 32] },
    ];
    store.apply(Index(1), Principal::CLUSTER, &Command::Clock { now_ms: 1000 });
    for (id, op) in (2..).zip(ops) {
        let command = Command::WriteOnce { id, since_index: 0, op: Op::Users(op) };
        store.apply(Index(id), Principal(1), &command);
    }
    store
}

#[test]
fn a_file_and_a_store_keep_revocations_and_logins_only_under_the_same_ca() {
    for (is_file, keeps_ca) in [(true, true), (true, false), (false, true), (false, false)] {
        let store = store_with_credentials();
        let mut state = if is_file {
            let dir = Dir::new(Arc::new(MemDisk::new()), "/snapshots".into());
            dir.create().unwrap();
            let path = save(store, &dir).path;
            State::File { dir, path }
        } else {
            State::Store { store: Box::new(store), cluster: [9; 16] }
        };
        let all_nodes = CertificateOwner { is_node: true, name: ALL_NODES.to_owned() };
        let revocations = [(all_nodes, Revocation { before_ms: 9, until_ms: u64::MAX })].into();
        let rebase = Rebase {
            revision: Revision(1 << 51),
            may_rewind: false,
            is_salvage: false,
            now_ms: Some(77_000),
            keeps_ca,
            revocations,
            recovery: None,
            etcd_ids: None,
        };
        let new = NewCluster {
            members: bootstrap(1).members,
            origin: [3; 16],
            last_member_id: 0,
            rebase,
        };
        let options = options(&MemDisk::new());
        assert_eq!(node::restore_state(&options, &mut state, &new).unwrap(), Revision(1 << 51));

        let store = node::salvage(&options.disk, &options.dir).unwrap().store;
        assert_eq!((store.oldest(), store.time_ms()), (Revision(1 << 51), 77_000));
        let metadata = store.metadata();
        let before_ms = |is_node| {
            let owner = CertificateOwner { is_node, name: "eve".to_owned() };
            revocation_of(&metadata.enrollment.revocations, &owner).map(|it| it.before_ms)
        };
        assert_eq!((before_ms(false), before_ms(true)), (keeps_ca.then_some(5), Some(9)));
        assert_eq!(metadata.user_of(&[2; 32]).is_some(), keeps_ca);
        assert!(metadata.has_auth && metadata.enrollment.join_tokens.is_empty());
    }
}

#[test]
fn the_snapshots_of_a_node_that_lost_its_wal_are_not_replaced() {
    let (from, path) = snapshot();
    let options = options(&MemDisk::new());
    node::restore(&options, bootstrap(1).members, file(&from, &path), SKIPPED).unwrap();
    options.disk.remove_dir(&options.dir.join("wal")).unwrap();
    let error = node::restore(&options, bootstrap(1).members, file(&from, &path), 1).unwrap_err();
    assert!(matches!(error, Error::NotEmpty(_)), "{error}");
}

#[test]
fn a_label_is_verified_and_does_not_change_the_snapshot() {
    let disk = MemDisk::new();
    let dir = Dir::new(Arc::new(disk.clone()), "/snapshots".into());
    dir.create().unwrap();
    let info = save(store_with_credentials(), &dir);
    let digest = dir.digest(&info.path).unwrap();
    let label = Label { taken_ms: 1234, cluster: "demo-00c0ffee".to_owned() };
    let file = disk.open(&info.path).unwrap();
    file.write_at(info.bytes, &label.encode()).unwrap();
    let about = dir.describe(&info.path).unwrap();
    assert_eq!((about.label.as_ref(), about.bytes), (Some(&label), file.bytes().unwrap()));
    assert_eq!(dir.digest(&info.path).unwrap(), digest);
    for at in 0..label.encode().len() {
        let mut bytes = label.encode();
        bytes[at] ^= 1;
        file.write_at(info.bytes, &bytes).unwrap();
        assert!(dir.describe(&info.path).is_err(), "byte {at}");
    }
}

#[test]
fn each_restore_skips_the_member_ids_of_the_cluster_before_it() {
    let mut state = State::Store { store: Box::new(store_with_credentials()), cluster: [9; 16] };
    for expected in [100, 200] {
        let old = state.preview().unwrap();
        let (last_member_id, rebase) = (old.membership.last_id, Rebase::to(old.revision));
        let new =
            NewCluster { members: bootstrap(1).members, origin: [3; 16], last_member_id, rebase };
        let options = options(&MemDisk::new());
        node::restore_state(&options, &mut state, &new).unwrap();
        let known = node::known_membership(&options.disk, &options.dir, options.identity);
        assert_eq!(known.unwrap().last_id, expected);
        let dir = node::snapshots_dir(&options.disk, &options.dir);
        state = State::File { path: dir.list().unwrap().remove(0).1, dir };
    }
}
