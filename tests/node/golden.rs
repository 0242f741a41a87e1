//! A complete data directory written by a released version, which every later version must be able
//! to run on. `UPDATE_GOLDENFILES=1` regenerates `tests/golden/data-v1`.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::fs;
use std::path::{Path, PathBuf};

use quicraft::disk::{Disk, MemDisk};
use quicraft::node::RequestBody;
use quicraft::proto::client::Manage;
use quicraft::proto::command::{Command, Op, Outcome, SessionId};
use quicraft::raft::{Index, NodeId};

use crate::cluster::Cluster;
use crate::responses::Response;
use crate::{append, put};

/// The session and the last writes of the client that filled the golden directory.
const SESSION: SessionId = SessionId(4);
const LAST: u64 = 62;
const ONCE: Command<'_> =
    Command::WriteOnce { id: 77, since_index: 4, op: Op::Put { key: b"once", value: b"1" } };

fn golden() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden/data-v1")
}

/// Generates the directory: a snapshot and later log entries, without a clean shutdown.
fn make() {
    let mut cluster = Cluster::new(1);
    let leader = cluster.elect();
    assert_eq!(cluster.open_session(leader), SESSION);
    let learner = Manage::Add {
        name: "n2".to_owned(),
        peer_address: "db2.example:7300".to_owned(),
        client_address: "db2.example:7301".to_owned(),
        data: 0,
        stays: true,
        rejoins: false,
    };
    let request = cluster.send(leader, RequestBody::Manage { manage: learner, client: None });
    assert_eq!(cluster.wait(leader, request), Response::Other);
    for seq in 1..LAST {
        let key = format!("key{:02}", seq % 20);
        let value = format!("value {seq}");
        cluster.write(leader, &put(SESSION, seq, &key, &value));
        if seq == 40 {
            let saved = cluster.send(leader, RequestBody::Snapshot);
            cluster.wait(leader, saved);
        }
    }
    cluster.write(leader, &append(SESSION, LAST, "key00", " and more"));
    cluster.write(leader, &ONCE);
    let status = cluster.status(leader);
    let snapshot = status.snapshot_index;
    let applied = status.applied_index;
    assert!(0 < snapshot && snapshot < applied, "{snapshot} of {applied}");

    let _ = fs::remove_dir_all(golden());
    let cell = &cluster.cells[leader];
    for path in cell.disk.files() {
        let to = golden().join(path.strip_prefix(&cell.dir).unwrap());
        fs::create_dir_all(to.parent().unwrap()).unwrap();
        fs::write(to, cell.disk.dump(&path).unwrap()).unwrap();
    }
}

/// Copies a directory tree to an in-memory disk.
fn copy(from: &Path, disk: &MemDisk, to: &Path) {
    disk.create_dir(to).unwrap();
    for entry in fs::read_dir(from).unwrap() {
        let (path, name) = entry.map(|entry| (entry.path(), entry.file_name())).unwrap();
        if path.is_dir() {
            copy(&path, disk, &to.join(name));
            continue;
        }
        let file = disk.create(&to.join(name)).unwrap();
        file.write_at(0, &fs::read(path).unwrap()).unwrap();
        file.sync().unwrap();
    }
    disk.sync_dir(to).unwrap();
}

#[test]
fn a_data_directory_of_the_first_version_still_works() {
    if std::env::var_os("UPDATE_GOLDENFILES").is_some() {
        make();
    }
    let mut cluster = Cluster::new(1);
    cluster.crash(0);
    cluster.cells[0].disk = MemDisk::new();
    copy(&golden(), &cluster.cells[0].disk, &cluster.cells[0].dir);
    cluster.start(0);
    let (node, _) = cluster.cells[0].running.as_ref().unwrap();
    assert!(node.applied().0 > Index(0), "the snapshot is not used");
    let members = node.core().roster().latest.clone();
    assert_eq!(members.voters.into_iter().collect::<Vec<_>>(), [NodeId(1)]);
    assert_eq!(members.bootstrap.members[&NodeId(1)], "n1");
    assert_eq!(members.contacts[&NodeId(2)].client_address, "db2.example:7301");
    assert!(members.learners.contains_key(&NodeId(2)) && members.data.contains_key(&NodeId(1)));

    let leader = cluster.elect();
    for number in 1..20 {
        let last = (1..LAST).rfind(|seq| seq % 20 == number).unwrap();
        let value = format!("value {last}").into_bytes();
        assert_eq!(cluster.get(leader, &format!("key{number:02}")), Response::Value(value));
    }
    assert_eq!(cluster.get(leader, "key00"), Response::Value(b"value 60 and more".to_vec()));

    // The client never received the outcomes of its last writes, and retries them.
    let revision = |write: u64| write + 1;
    let written = |revision, existed| Outcome::Written { revision, existed };
    let again = cluster.write(leader, &append(SESSION, LAST, "key00", " and more"));
    assert_eq!(again, written(revision(LAST), true));
    assert_eq!(cluster.write(leader, &ONCE), written(revision(LAST + 1), false));
    let next = cluster.write(leader, &put(SESSION, LAST + 1, "key00", "new"));
    assert_eq!(next, written(revision(LAST + 2), true));
}
