//! Servers whose listings deviate from S3's: each operation sees every object, or fails.

use harness::s3::ListingQuirk::{
    Descending, EmptyPages, EmptyTokens, FinalToken, Hides, IgnoresDelimiter, IgnoresStartAfter,
    IgnoresTokens, OmitsTokens, ShortPages, StartsOver,
};
use harness::s3::{FakeS3, Fault};
use quicraft::backup::{Options, RecoveryTarget, Retention, Target};
use quicraft::raft::Index;

use crate::fixture::{Cluster, LATER_MS, assert_contains, open, refusal};

/// Three backups, with several pages of segments before and after the last one.
fn long_archive() -> (FakeS3, Target, Cluster) {
    let s3 = FakeS3::start();
    let options = Options { env: s3.env(), ..Options::default() };
    let target = Target::open(&s3.url("prod").parse().unwrap(), options).unwrap();
    let mut cluster = Cluster::backed_up(1, &target);
    for segment in 1..=50 {
        cluster.put_archived(1, &target);
        if [12, 25].contains(&segment) {
            cluster.back_up(&target).unwrap();
        }
    }
    (s3, target, cluster)
}

#[test]
fn every_operation_sees_all_objects_of_an_irregular_listing() {
    for quirks in [
        &[IgnoresStartAfter][..],
        &[IgnoresDelimiter],
        &[EmptyPages],
        &[ShortPages],
        &[Descending],
        &[FinalToken],
        &[IgnoresStartAfter, StartsOver],
        &[IgnoresStartAfter, IgnoresDelimiter, EmptyPages, ShortPages, Descending, FinalToken],
    ] {
        println!("{quirks:?}");
        let (s3, target, cluster) = long_archive();
        let (timeline, last) = (&cluster.timeline, Index(cluster.index()));
        // The timeline is not on the first page of directories.
        (0..12).for_each(|number| s3.put(&format!("prod/other-{number}/file"), Vec::new()));
        s3.set_listing_quirks(quirks);
        assert_eq!(cluster.assert_recoverable(&target).replayed, 25);
        assert_eq!(target.archived_through(timeline).unwrap(), Some(last));
        assert_eq!(target.archived_ranges(timeline, Index(0)).unwrap(), [Index(1)..=last]);
        let verified = target.verify(timeline, None, LATER_MS).unwrap();
        assert_eq!((verified.backups, verified.segments, verified.problems.len()), (3, 50, 0));
        let pruned = target.prune(timeline, NOTHING, LATER_MS).unwrap();
        assert_eq!((pruned.backups, pruned.segments, pruned.leftovers), (1, 11, 0));
        cluster.merge(&target).unwrap();
        assert_eq!(s3.keys().iter().filter(|key| key.contains("/log/")).count(), 2);
        cluster.assert_recoverable(&target);
    }
}

#[test]
fn a_listing_that_cannot_be_continued_fails_every_operation_and_deletes_nothing() {
    let (s3, target, cluster) = long_archive();
    let (timeline, keys) = (&cluster.timeline, s3.keys());
    for quirk in [IgnoresTokens, OmitsTokens, EmptyTokens] {
        for quirks in [&[quirk][..], &[quirk, IgnoresStartAfter], &[quirk, EmptyPages]] {
            s3.set_listing_quirks(quirks);
            assert_contains(refusal(&target, RecoveryTarget::Latest), "listing is incomplete");
            for error in [
                target.verify(timeline, None, LATER_MS).unwrap_err(),
                target.archived_ranges(timeline, Index(0)).unwrap_err(),
                target.prune(timeline, NOTHING, LATER_MS).unwrap_err(),
                cluster.merge(&target).unwrap_err(),
            ] {
                assert_contains(error, "listing is incomplete");
            }
            assert_eq!(s3.keys(), keys, "{quirks:?}");
        }
    }
}

#[test]
fn a_listing_that_does_not_fit_in_memory_must_be_sorted() {
    let (s3, _, cluster) = long_archive();
    let target = open(&s3.url("prod"), s3.env());
    s3.set_listing_quirks(&[IgnoresStartAfter, EmptyPages, ShortPages]);
    cluster.assert_recoverable(&target);
    s3.set_listing_quirks(&[Descending]);
    assert_contains(refusal(&target, RecoveryTarget::Latest), "not in key order");
}

#[test]
fn an_unfinished_document_is_not_the_end_of_a_listing() {
    let (s3, target, cluster) = long_archive();
    let body = "<ListBucketResult><Name>bucket</Name>";
    s3.set_fault(Fault::Respond { after: 1, times: 1, status: 200, body });
    let error = target.archived_ranges(&cluster.timeline, Index(0)).unwrap_err();
    assert_contains(error, "cannot list");
}

#[test]
fn pruning_keeps_a_backup_whose_manifest_or_snapshot_is_not_listed() {
    let (s3, target, cluster) = long_archive();
    let keys = s3.keys();
    let backup_keys = Vec::from_iter(keys.iter().filter(|key| key.contains("/backups/")));
    assert!(!backup_keys.is_empty(), "{keys:?}");
    for key in backup_keys {
        s3.set_listing_quirks(&[Hides(key.clone().leak())]);
        target.prune(&cluster.timeline, Retention::default(), LATER_MS).unwrap();
        assert_eq!(s3.keys(), keys, "{key}");
    }
}

const NOTHING: Retention = Retention { hourly: 0, daily: 0, monthly: 0 };
