//! Pruning: what is retained, and that everything retained can still be recovered.

use quicraft::backup::{RecoveryTarget, Retention, Target, format_time};

use crate::fixture::{Cluster, HOUR_MS, LATER_MS, RECOVERY, START_MS, Storage};

const NOTHING: Retention = Retention { hourly: 0, daily: 0, monthly: 0 };

/// The date and the hour of each backup.
fn hours(target: &Target, cluster: &Cluster) -> Vec<String> {
    let backups = target.backups(&cluster.timeline).unwrap().backups;
    backups.iter().map(|backup| format_time(backup.time_ms)[5..13].to_owned()).collect()
}

#[test]
fn the_first_backup_of_each_recent_period_is_retained_with_the_archive_after_it() {
    let (storage, target) = Storage::directory();
    let mut cluster = Cluster::backed_up(1, &target);
    let retention = Retention { hourly: 3, daily: 3, monthly: 2 };
    let days = [(10, 0), (31, 5), (31, 6), (59, 0), (60, 1), (61, 2), (61, 3), (62, 4)];
    for (day, hour) in days.into_iter().chain((5..9).map(|hour| (62, hour))) {
        cluster.now_ms = START_MS + (day * 24 + hour) * HOUR_MS;
        cluster.put_archived(1, &target);
        cluster.back_up(&target).unwrap();
        assert!(target.prune(&cluster.timeline, retention, LATER_MS).unwrap().failure.is_none());
    }
    let months = ["02-01T05", "03-01T00"];
    let days = ["03-02T01", "03-03T02", "03-04T04"];
    let recent = ["03-04T06", "03-04T07", "03-04T08"];
    assert_eq!(hours(&target, &cluster), [&months[..], &days, &recent].concat());
    assert_eq!((storage.find(".snap").len(), storage.find(".seg").len()), (8, 11));
    assert!(target.verify(&cluster.timeline, None, LATER_MS).unwrap().problems.is_empty());
    let in_february = RecoveryTarget::Time(START_MS + 40 * 24 * HOUR_MS);
    assert_eq!(target.recover(in_february, &RECOVERY).unwrap().replayed, 1);
}

#[test]
fn the_newest_backups_survive_any_retention_and_any_clock() {
    for (storage, target) in Storage::all() {
        let mut cluster = Cluster::backed_up(1, &target);
        for hour in [900_000, 3, 2, 1] {
            cluster.now_ms = START_MS + hour * HOUR_MS;
            cluster.put_archived(1, &target);
            cluster.back_up(&target).unwrap();
        }
        // The backup with the highest index does not count, because it is truncated.
        storage.edit(&storage.find(".snap")[1], |bytes| bytes.truncate(9));
        let pruned = target.prune(&cluster.timeline, NOTHING, LATER_MS).unwrap();
        assert_eq!((pruned.backups, pruned.segments), (2, 1));
        assert_eq!(hours(&target, &cluster), ["01-01T03", "01-01T02"]);
        cluster.assert_recoverable(&target);
    }
}

#[test]
fn a_backup_that_follows_a_gap_is_retained() {
    let (storage, target) = Storage::directory();
    let mut cluster = Cluster::backed_up(1, &target);
    for _ in 0..5 {
        cluster.put_archived(1, &target);
        cluster.back_up(&target).unwrap();
    }
    storage.delete(&storage.find(".seg")[1]);
    target.prune(&cluster.timeline, Retention { monthly: 1, ..NOTHING }, LATER_MS).unwrap();
    let backups = target.backups(&cluster.timeline).unwrap().backups;
    assert_eq!(backups.iter().map(|backup| backup.index.0).collect::<Vec<_>>(), [3, 5, 7, 8]);
}

#[test]
fn a_snapshot_without_a_manifest_is_pruned_once_it_is_old_and_superseded() {
    for (storage, target) in Storage::all() {
        let mut cluster = Cluster::backed_up(1, &target);
        cluster.put_some(1);
        cluster.back_up(&target).unwrap();
        storage.delete(&storage.find(".json")[1]);
        let timeline = cluster.timeline.clone();
        let leftovers = |now_ms| target.prune(&timeline, NOTHING, now_ms).unwrap().leftovers;
        assert_eq!(leftovers(LATER_MS), 0);
        cluster.back_up(&target).unwrap();
        assert_eq!((leftovers(0), leftovers(LATER_MS)), (0, 1));
        assert_eq!(storage.find(".snap").len(), 2);
    }
}

#[test]
fn pruning_never_touches_another_cluster_of_the_same_name() {
    for (storage, target) in Storage::all() {
        let mut other = Cluster::backed_up(1, &target);
        other.put_archived(1, &target);
        let before = storage.find("");
        let mut cluster = Cluster::backed_up(2, &target);
        for _ in 0..3 {
            cluster.put_archived(5, &target);
            cluster.back_up(&target).unwrap();
        }
        assert_eq!(target.prune(&cluster.timeline, NOTHING, LATER_MS).unwrap().backups, 2);
        assert!(storage.find("").starts_with(&before));
    }
}
