//! Merging segments into packs, and finding the entries that the archive has lost.

use std::sync::{Arc, Once};

use harness::s3::Fault;
use quicraft::backup::{Options, Phase, Progress, Scrub, Target};
use quicraft::proto::command::Op;
use quicraft::raft::Index;

use crate::fixture::{Cluster, LATER_MS, Storage, assert_contains};

fn with_segments(count: usize, target: &Target) -> Cluster {
    let mut cluster = Cluster::backed_up(1, target);
    (0..count).for_each(|_| cluster.put_archived(1, target));
    cluster
}

fn packs_and_segments(storage: &Storage) -> (usize, usize) {
    (storage.find(".pack").len(), storage.find(".seg").len())
}

#[test]
fn old_segments_become_one_compressed_object() {
    for (storage, target) in Storage::all() {
        let mut cluster = with_segments(20, &target);
        cluster.write(Op::Put { key: b"large", value: &vec![7; 3 << 20] });
        (0..2).for_each(|_| cluster.put_archived(1, &target));
        let mut cursor = Index(0);
        for (now_ms, expected) in [(0, (0, 22)), (LATER_MS, (1, 1))] {
            let merged = target.merge(&cluster.timeline, &mut cursor, now_ms, &|| false);
            assert!(merged.unwrap().is_break());
            assert_eq!(packs_and_segments(&storage), expected);
        }
        storage.edit(&storage.find(".pack")[0], |bytes| assert!(bytes.len() < 100_000));
        assert_eq!(cluster.assert_recoverable(&target).replayed, 23);
    }
}

#[test]
fn a_corrupt_segment_is_left_between_two_packs() {
    let (storage, target) = Storage::directory();
    let cluster = with_segments(7, &target);
    storage.flip_bit(&storage.find(".seg")[2]);
    cluster.merge(&target).unwrap();
    assert_eq!(packs_and_segments(&storage), (2, 2));
    target.upload_segment(&cluster.timeline, &cluster.segment(6, 6)).unwrap();
    cluster.assert_recoverable(&target);
}

#[test]
fn a_failed_merge_neither_loses_segments_nor_accumulates_packs() {
    let [_, (storage, target)] = Storage::all();
    let Storage::Bucket(s3) = &storage else { unreachable!() };
    let cluster = with_segments(4, &target);
    for (fault, reason, packs) in [
        (Fault::TruncateUploads, "is corrupt", 0),
        (Fault::DenyDeletes, "AccessDenied", 1),
        (Fault::DenyDeletes, "AccessDenied", 1),
    ] {
        s3.set_fault(fault);
        assert_contains(cluster.merge(&target).unwrap_err(), reason);
        assert_eq!(packs_and_segments(&storage), (packs, 4));
    }
    let pack = &storage.find(".pack")[0];
    let intact = s3.get(pack);
    storage.flip_bit(pack);
    cluster.merge(&target).expect("the segments of a corrupt pack are not deleted");
    cluster.assert_recoverable(&target);
    s3.put(pack, intact);
    s3.set_fault(Fault::None);
    cluster.merge(&target).unwrap();
    assert_eq!(packs_and_segments(&storage), (1, 1));
    cluster.assert_recoverable(&target);
}

#[test]
fn a_restore_continues_when_its_segments_are_merged() {
    let (storage, target) = Storage::directory();
    let Storage::Directory(dir) = &storage else { unreachable!() };
    let cluster = with_segments(24, &target);
    let (timeline, once) = (cluster.timeline.clone(), Once::new());
    let on_progress = Arc::new(move |progress: Progress| {
        let merge = || target.merge(&timeline, &mut Index(0), LATER_MS, &|| false).unwrap();
        if progress.phase == Phase::Replay {
            once.call_once(|| assert!(merge().is_break()));
        }
    });
    let location = dir.path().to_str().unwrap().parse().unwrap();
    let reader = Target::open(&location, Options { on_progress, ..Options::default() }).unwrap();
    cluster.assert_recoverable(&reader);
    assert_eq!(packs_and_segments(&storage), (1, 1));
}

#[test]
fn missing_and_corrupt_segments_are_gaps() {
    let (storage, target) = Storage::directory();
    let Cluster { timeline, .. } = with_segments(24, &target);
    let segments = storage.find(".seg");
    storage.delete(&segments[0]);
    storage.flip_bit(&segments[20]);
    storage.delete(&segments[23]);
    let mut scrub = Scrub::default();
    for expected in [&[4, 27][..], &[4, 24, 27], &[4, 24, 27]] {
        target.scrub(&timeline, Index(4), &mut scrub).unwrap();
        let expected: Vec<_> = expected.iter().map(|at| Index(*at)..=Index(*at)).collect();
        assert_eq!(target.gaps(&timeline, Index(4)..=Index(27), &scrub).unwrap(), expected);
    }
    let listed = target.archived_ranges(&timeline, Index(0)).unwrap();
    assert_eq!(listed, [Index(5)..=Index(23), Index(25)..=Index(26)]);
}
