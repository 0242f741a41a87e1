//! Tests of `log salvage --yes`, which must not let a node reuse a revision or a log index.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::path::PathBuf;

use quicraft::disk::{Disk, SectorFate};
use quicraft::node::{self, Error, Truncation};
use quicraft::proto::client::Status;
use quicraft::proto::command::Outcome;
use quicraft::wal::{self, Item, RecordContent};

use crate::cluster::{Cluster, TestNode, disk};
use crate::put;
use crate::responses::Response;

const NOW_US: u64 = 1_800_000_000_000_000;
const KEYS: u64 = 22;
const FIRST_LOST: &str = "the first lost value";

fn value(key: u64) -> String {
    format!("<{key:02}>").repeat(5000)
}

/// Returns a stopped cluster with snapshots and value files, and the last status of its first node.
fn stopped(size: usize) -> (Cluster, Status) {
    let mut cluster = Cluster::with_snapshots_every(size, 100_000);
    cluster.store.cache_bytes = 0;
    for node in 0..size {
        cluster.crash(node);
        cluster.start(node);
    }
    let leader = cluster.elect();
    cluster.connect_to(leader);
    let session = cluster.open_session(leader);
    for key in 1..=KEYS {
        cluster.write(leader, &put(session, key, &format!("k{key}"), &value(key)));
    }
    for (seq, value) in (KEYS + 1..).zip([FIRST_LOST, "second", "third"]) {
        cluster.write(leader, &put(session, seq, "lost", value));
    }
    cluster.expect_equal_states();
    let status = cluster.status(0);
    assert!(status.snapshot_index > 0);
    (0..size).for_each(|node| cluster.crash(node));
    (cluster, status)
}

fn contains(bytes: &[u8], text: &str) -> bool {
    bytes.windows(text.len()).any(|window| window == text.as_bytes())
}

/// The segment of the wanted entry, and the offset of a byte in its record.
fn locate(cell: &TestNode, is_wanted: impl Fn(u64, &[u8]) -> bool) -> (PathBuf, usize) {
    let (mut segment, mut found) = (None, None);
    wal::dump(&cell.disk, &cell.dir.join("wal"), &mut |item| match item {
        Item::Segment { path, .. } => segment = Some(path),
        Item::Record { offset, content: RecordContent::Entry { index, body, .. }, .. }
            if is_wanted(index.0, &body) =>
        {
            found = segment.clone().map(|path| (path, offset as usize + 20));
        }
        Item::Record { .. } | Item::Corruption(_) => {}
    })
    .unwrap();
    found.unwrap()
}

fn corrupt_entry(cell: &TestNode) {
    let (path, offset) = locate(cell, |_, body| contains(body, FIRST_LOST));
    cell.disk.tamper(&path, |bytes| bytes[offset] ^= 1);
}

fn cut_segment(cell: &TestNode) {
    let (path, offset) = locate(cell, |_, body| contains(body, FIRST_LOST));
    cell.disk.tamper(&path, |bytes| bytes.truncate(offset));
}

fn truncate(cluster: &Cluster, now_us: u64) -> Result<Truncation, Error> {
    let options = cluster.options(0);
    node::truncate_log(&options.disk, &options.dir, options.log, now_us)
}

/// Starts the node, and checks that it continues after `before` with the last key that was kept.
fn assert_continues(cluster: &mut Cluster, before: &Status) {
    cluster.start(0);
    let status = cluster.status(0);
    assert!(status.applied_index > before.last_log_index, "{status:?}");
    let reader = cluster.cells[0].running.as_ref().unwrap().0.reader();
    assert!(reader.oldest().0 > before.revision + 1, "a watch can resume: {status:?}");
    assert_eq!(status.keys, KEYS);
    let last = reader.get(format!("k{KEYS}").as_bytes(), reader.revision()).unwrap();
    assert!(last.value.read().unwrap().to_vec() == value(KEYS).as_bytes());
    cluster.elect();
    let session = cluster.open_session(0);
    assert!(matches!(cluster.write(0, &put(session, 1, "new", "1")), Outcome::Written { .. }));
    cluster.crash(0);
    cluster.start(0);
    cluster.elect();
    assert_eq!(cluster.get(0, "new"), Response::Value("1".into()));
    cluster.crash(0);
}

#[test]
fn no_revision_is_reused_wherever_a_salvage_is_interrupted() {
    for (fault, is_kill) in [(corrupt_entry as fn(&TestNode), false), (cut_segment, true)] {
        let (mut cluster, before) = stopped(1);
        let corrupt = cluster.cells[0].disk.clone();
        fault(&cluster.cells[0]);
        for changes in 0.. {
            let image = corrupt.fork();
            cluster.cells[0].disk = image.clone();
            image.cut_power_after(changes);
            let is_complete = truncate(&cluster, NOW_US).is_ok();
            let fate = || if is_kill { SectorFate::Kept } else { SectorFate::Lost };
            image.crash_with(is_kill, |_, _| fate());

            // The operator either starts the node next, or repeats the command.
            cluster.cells[0].disk = image.fork();
            match node::open(cluster.options(0)).map(drop) {
                Ok(()) => assert_continues(&mut cluster, &before),
                Err(Error::Corrupt { .. }) if !is_complete => {}
                Err(error) => panic!("after {changes} changes: {error}"),
            }
            if is_complete {
                assert!(changes > 10, "the salvage made only {changes} changes");
                break;
            }
            cluster.cells[0].disk = image;
            assert!(!truncate(&cluster, NOW_US + 1000).unwrap().is_lossless);
            assert_continues(&mut cluster, &before);
        }
    }
}

#[test]
fn no_revision_is_reused_if_the_clock_is_behind() {
    let (mut cluster, before) = stopped(1);
    corrupt_entry(&cluster.cells[0]);
    truncate(&cluster, 0).unwrap();
    assert_continues(&mut cluster, &before);
}

#[test]
fn a_lost_value_file_does_not_prevent_a_salvage() {
    let (mut cluster, before) = stopped(1);
    let image = &cluster.cells[0].disk;
    corrupt_entry(&cluster.cells[0]);
    let mut lost = image.files();
    lost.retain(|path| contains(&image.dump(path).unwrap(), "<01><01>"));
    assert!(!lost.is_empty());
    lost.iter().for_each(|path| image.remove(path).unwrap());
    assert!(truncate(&cluster, NOW_US).unwrap().has_lost_values);
    assert_continues(&mut cluster, &before);
}

#[test]
fn a_salvage_that_loses_nothing_keeps_the_revision() {
    for size in [1, 3] {
        let (cluster, before) = stopped(size);
        let cell = &cluster.cells[0];
        let (path, offset) = locate(cell, |index, _| index == before.snapshot_index);
        cell.disk.tamper(&path, |bytes| bytes[offset] ^= 1);
        let kept = truncate(&cluster, NOW_US).unwrap();
        assert!(kept.is_lossless && !kept.has_lost_values);
        let found = node::salvage(&disk(&cell.disk), &cell.dir).unwrap();
        assert!(found.corruption.is_none());
        assert_eq!(found.store.revision().0, before.revision);
    }
}

#[test]
fn a_node_with_peers_discards_no_entries() {
    let (cluster, _) = stopped(3);
    let image = &cluster.cells[0].disk;
    corrupt_entry(&cluster.cells[0]);
    let contents = || Vec::from_iter(image.files().iter().map(|path| image.dump(path)));
    let before = contents();
    let refused = truncate(&cluster, NOW_US);
    assert!(matches!(refused, Err(Error::HasOtherMembers { .. })), "{refused:?}");
    assert!(contents() == before, "the directory was modified");
}
