//! Point-in-time recovery: exact states, corrupt backups, gaps, and several clusters in one target.

use quicraft::backup::RecoveryTarget::{self, Latest, Time};
use quicraft::backup::{CarryOptions, RecoveryOptions, Segment, format_time};
use quicraft::proto::certificate_use::CertificateRecord;
use quicraft::proto::command::{Command, Op, Revision};
use quicraft::proto::lease::LeaseId;
use quicraft::proto::txn::{NewLease, NewValue, Step, Txn};
use quicraft::proto::users::{CertificateOwner, MetadataOp, Revocation};
use quicraft::raft::{EntryKind, Index, Term};
use quicraft::store;
use quicraft::wal::BatchBuilder;

use crate::fixture::{
    Cluster, HOUR_MS, LATER_MS, RECOVERY, START_MS, Storage, assert_contains, refusal, rows,
};

fn revision(number: u64) -> RecoveryTarget {
    RecoveryTarget::Revision(Revision(number))
}

fn put_with_lease(cluster: &mut Cluster, key: &[u8], id: u64) {
    cluster.write(Op::GrantLease { id: LeaseId(id), ttl_s: 60 });
    let (value, lease) = (NewValue::Set(b"leased"), NewLease::Attach(LeaseId(id)));
    cluster
        .write(Op::Transact(Txn { steps: vec![Step::Put { key, value, lease, previous: false }] }));
}

#[test]
fn every_revision_and_time_is_recovered_with_its_leases_and_users() {
    // A recovery from the bucket makes dozens of requests, so only some states are tried there.
    for ((_storage, target), stride) in Storage::all().into_iter().zip([1, 7]) {
        let mut cluster = Cluster::backed_up(1, &target);
        let mut history = Vec::new();
        for step in 1..=24_u64 {
            cluster.now_ms += 700;
            match step % 4 {
                0 => put_with_lease(&mut cluster, &step.to_be_bytes(), step),
                1 => cluster.write(Op::Users(MetadataOp::AddRole { name: format!("role-{step}") })),
                _ => {}
            }
            cluster.put_some(1);
            let store = &cluster.store;
            let state = (rows(store), store.leases(), store.metadata().roles.len());
            history.push((cluster.now_ms, store.revision(), state));
            if step.is_multiple_of(2) {
                cluster.archive(&target).unwrap();
            }
            if step.is_multiple_of(9) {
                cluster.back_up(&target).unwrap();
            }
        }
        assert_eq!((cluster.store.leases(), cluster.store.metadata().roles.len()), (6, 6));
        for (time_ms, revision, state) in history.into_iter().step_by(stride) {
            for point in [RecoveryTarget::Revision(revision), Time(time_ms), Time(time_ms + 709)] {
                let store = target.recover(point, &RECOVERY).unwrap().store;
                assert_eq!(
                    (rows(&store), store.leases(), store.metadata().roles.len()),
                    state,
                    "{point}"
                );
            }
        }
    }
}

#[test]
fn a_revision_in_the_middle_of_a_lease_expiry_is_recovered() {
    let (_storage, target) = Storage::directory();
    let mut cluster = Cluster::backed_up(1, &target);
    (1..=3).for_each(|id| put_with_lease(&mut cluster, &[id], id.into()));
    let before = cluster.store.revision().0;
    cluster.apply(&Command::ExpireLeases { ids: [9, 1, 2, 3].map(LeaseId).into() });
    cluster.archive(&target).unwrap();
    for expired in 0..=3 {
        let store = target.recover(revision(before + expired), &RECOVERY).unwrap().store;
        assert_eq!((store.revision().0, store.keys()), (before + expired, 4 - expired));
    }
}

#[test]
fn entries_that_were_archived_after_an_outage_keep_their_times() {
    let (_storage, target) = Storage::directory();
    let mut cluster = Cluster::backed_up(1, &target);
    // Log time is a day behind the wall clock, as after an earlier outage.
    let write_next_second = |cluster: &mut Cluster| {
        cluster.now_ms += 1000;
        cluster.apply(&Command::Clock { now_ms: cluster.now_ms - 24 * HOUR_MS });
        cluster.put_some(1);
        (cluster.now_ms, cluster.store.revision())
    };
    write_next_second(&mut cluster);
    cluster.archive(&target).unwrap();
    let first = cluster.index() + 1;
    let writes: Vec<_> = (0..4).map(|_| write_next_second(&mut cluster)).collect();
    let last = cluster.store.revision();
    cluster.now_ms += HOUR_MS;
    cluster.term = Term(2);
    cluster.put_some(1);
    let late = Segment { marks: Vec::new(), ..cluster.segment(first, cluster.index()) };
    target.upload_segment(&cluster.timeline, &late).unwrap();
    let revision_at = |time_ms| target.recover(Time(time_ms), &RECOVERY).unwrap().store.revision();
    for (time_ms, revision) in writes {
        assert!(revision_at(time_ms - 1) < revision && revision_at(time_ms) == revision);
    }
    assert_eq!(revision_at(cluster.now_ms - 20), last);
}

#[test]
fn a_corrupt_newest_backup_is_reported_and_replaced_by_its_predecessor_and_the_archive() {
    let damages: [fn(&Storage, &str, &str); 4] = [
        |storage, snapshot, _| storage.flip_bit(snapshot),
        |storage, snapshot, _| storage.edit(snapshot, Vec::clear),
        |storage, snapshot, _| storage.delete(snapshot),
        |storage, _, manifest| storage.flip_bit(manifest),
    ];
    for damage in damages {
        for (storage, target) in Storage::all() {
            let mut cluster = Cluster::backed_up(1, &target);
            cluster.put_archived(3, &target);
            let newest = cluster.back_up(&target).unwrap();
            cluster.put_archived(2, &target);
            damage(&storage, &storage.find(".snap")[1], &storage.find(".json")[1]);
            let recovered = cluster.assert_recoverable(&target);
            assert_eq!((recovered.replayed, recovered.warnings.len()), (5, 1));
            assert_contains(&recovered.warnings[0], &newest.name);
            assert_contains(&recovered.warnings[0], "using the backup from 2026-01-01T00:00:00");
            let verified = target.verify(&cluster.timeline, None, LATER_MS).unwrap();
            assert_eq!((verified.backups, verified.segments, verified.problems.len()), (1, 2, 1));
        }
    }
}

#[test]
fn an_older_state_is_not_silently_restored_in_place_of_a_corrupt_backup() {
    let (storage, target) = Storage::directory();
    let mut cluster = Cluster::backed_up(1, &target);
    cluster.put_some(3);
    cluster.back_up(&target).unwrap();
    storage.flip_bit(&storage.find(".snap")[1]);
    let message = refusal(&target, Latest);
    assert_contains(&message, "is corrupt");
    assert!(
        message.ends_with("restore it with --revision 2 --allow-missing-withdrawals"),
        "{message}"
    );
    assert_eq!(target.recover(revision(2), &RECOVERY).unwrap().store.keys(), 1);
    storage.flip_bit(&storage.find(".snap")[0]);
    assert_contains(refusal(&target, Latest), "no backup before the recovery target is intact");
}

#[test]
fn a_gap_is_refused_by_name() {
    for damage in [Storage::delete, Storage::flip_bit] {
        for (storage, target) in Storage::all() {
            let mut cluster = Cluster::backed_up(1, &target);
            cluster.put_archived(2, &target);
            let before_gap = cluster.now_ms;
            (0..2).for_each(|_| cluster.put_archived(2, &target));
            damage(&storage, &storage.find(".seg")[1]);
            for point in [Latest, Time(before_gap), Time(cluster.now_ms), revision(5)] {
                let message = refusal(&target, point);
                assert_contains(&message, "log entries 6 to 7 are missing. The last state");
                assert!(
                    message.ends_with("restore it with --revision 4 --allow-missing-withdrawals"),
                    "{message}"
                );
            }
            for (point, expected) in [(Time(before_gap - 1), 3), (revision(4), 4)] {
                assert_eq!(target.recover(point, &RECOVERY).unwrap().store.revision().0, expected);
            }
            let problems = target.verify(&cluster.timeline, None, LATER_MS).unwrap().problems;
            assert_contains(problems.last().unwrap(), "log entries 6 to 7 are missing");
            cluster.back_up(&target).unwrap();
            assert_contains(refusal(&target, revision(5)), "after the gap with --revision 8");
            cluster.assert_recoverable(&target);
        }
    }
}

#[test]
fn a_point_outside_the_archive_names_the_nearest_one() {
    let (_storage, target) = Storage::directory();
    assert_contains(refusal(&target, Latest), "contains no backups");
    let mut cluster = Cluster::backed_up(1, &target);
    cluster.put_archived(2, &target);
    for point in [Time(START_MS), revision(1)] {
        assert_contains(refusal(&target, point), "--at 2026-01-01T00:00:00.030Z or --revision 2");
    }
    assert_contains(refusal(&target, Time(LATER_MS + 1)), "is in the future");
    let advice = "retry in a few seconds; otherwise, the latest possible recovery is --revision 4";
    assert_contains(refusal(&target, revision(5)), advice);
    let idle = target.recover(Time(START_MS + HOUR_MS), &RECOVERY).unwrap();
    assert_contains(&idle.warnings[0], "the archive ends at 2026-01-01T00:00:00.050Z");
}

#[test]
fn several_clusters_in_one_target_need_a_choice_that_works_as_printed() {
    for (storage, target) in Storage::all() {
        target.prepare(&Cluster::new(99).timeline).unwrap();
        let mut clusters = [1, 2].map(|id| Cluster::backed_up(id, &target));
        clusters.iter_mut().for_each(|cluster| cluster.put_archived(2, &target));
        let message = refusal(&target, Latest);
        let choices: Vec<_> = message.lines().skip(1).collect();
        assert_eq!(choices.len(), 2, "{message}");
        for (line, cluster) in choices.into_iter().zip(&clusters) {
            assert_contains(line, &format!("latest state: {}", format_time(cluster.now_ms)));
            cluster.assert_recoverable(&storage.open(line.split('\'').nth(1).unwrap()));
        }
    }
}

#[test]
fn a_restored_cluster_is_never_assumed_to_have_replaced_the_original() {
    let (storage, target) = Storage::directory();
    let mut old = Cluster::backed_up(2, &target);
    old.put_archived(2, &target);
    let mut new = Cluster::new(1);
    (new.parent, new.now_ms) = (Some(2), START_MS + HOUR_MS);
    target.prepare(&new.timeline).unwrap();
    new.put_some(20);
    new.back_up(&target).unwrap();
    for point in [Latest, Time(new.now_ms), Time(old.now_ms + 1), revision(5)] {
        assert_contains(refusal(&target, point), "restored from prod.0000000000000002");
    }
    let earlier = target.recover(Time(old.now_ms - 1), &RECOVERY).unwrap();
    assert_eq!((earlier.backup.timeline.id, earlier.store.revision().0), (2, 3));
    assert_eq!(earlier.highest_revision, new.store.revision());
    storage.delete(&storage.find(".json")[1]);
    assert_contains(refusal(&target, Latest), "archived entries, but no backup");
}

#[test]
fn a_schedule_continues_the_single_backups_of_the_same_cluster() {
    let (_storage, target) = Storage::directory();
    let mut cluster = Cluster::backed_up(1, &target);
    (cluster.timeline.id, cluster.parent) = (2, Some(1));
    target.prepare(&cluster.timeline).unwrap();
    cluster.put_some(1);
    cluster.back_up(&target).unwrap();
    cluster.assert_recoverable(&target);
    assert_eq!(target.recover(revision(2), &RECOVERY).unwrap().backup.timeline.id, 1);
}

#[test]
fn a_time_among_writes_without_stamps_is_uncertain() {
    let (_storage, target) = Storage::directory();
    let mut cluster = Cluster::backed_up(1, &target);
    cluster.has_stamps = false;
    cluster.put_archived(2, &target);
    let recovered = target.recover(Time(cluster.now_ms - 1), &RECOVERY).unwrap();
    assert_eq!(recovered.store.revision(), Revision(3));
    assert_contains(&recovered.warnings[0], "did not record the times");
}

#[test]
fn a_clock_correction_is_found_after_many_segments_and_backups() {
    for ahead_ms in [HOUR_MS / 2, 14 * HOUR_MS, 1000 * HOUR_MS] {
        let (_storage, target) = Storage::directory();
        let mut cluster = Cluster::backed_up(1, &target);
        cluster.now_ms += ahead_ms;
        for _ in 0..2 {
            (0..80).for_each(|_| cluster.put_archived(1, &target));
            cluster.back_up(&target).unwrap();
        }
        cluster.now_ms -= ahead_ms;
        cluster.put_archived(1, &target);
        let time_ms = cluster.now_ms;
        cluster.put_archived(1, &target);
        cluster.back_up(&target).unwrap();
        let warnings = target.recover(Time(time_ms), &RECOVERY).unwrap().warnings;
        assert_contains(warnings.concat(), "clock was set back");
    }
}

#[test]
fn verification_finds_the_segments_of_a_copied_cluster() {
    let (_storage, target) = Storage::directory();
    let mut cluster = Cluster::backed_up(1, &target);
    cluster.put_archived(3, &target);
    target.upload_segment(&cluster.timeline, &cluster.segment(4, 5)).unwrap();
    assert!(target.verify(&cluster.timeline, None, LATER_MS).unwrap().problems.is_empty());

    let mut copy = Cluster::new(3);
    copy.put_some(2);
    target.upload_segment(&cluster.timeline, &copy.segment(4, 4)).unwrap();
    let verified = target.verify(&cluster.timeline, None, LATER_MS).unwrap();
    assert_contains(&verified.problems[0], "two histories at log entry 4");
    assert!(verified.needs_backup);
    cluster.back_up(&target).unwrap();
    assert!(!target.verify(&cluster.timeline, None, LATER_MS).unwrap().needs_backup);
}

#[test]
fn the_last_write_of_an_idle_cluster_is_recovered_by_its_time() {
    let (_storage, target) = Storage::directory();
    let mut cluster = Cluster::backed_up(1, &target);
    cluster.put_archived(1, &target);
    let time_ms = cluster.now_ms;
    cluster.apply(&Command::Clock { now_ms: time_ms });
    cluster.back_up(&target).unwrap();
    let recovered = target.recover(Time(time_ms), &RECOVERY).unwrap();
    assert_eq!((recovered.store.revision().0, recovered.warnings.len()), (3, 0));
}

#[test]
fn entries_of_a_copied_cluster_or_a_newer_version_are_refused() {
    let (storage, target) = Storage::directory();
    let cluster = Cluster::backed_up(1, &target);
    let mut copy = Cluster::new(3);
    copy.put_some(2);
    target.upload_segment(&cluster.timeline, &copy.segment(4, 4)).unwrap();
    assert_contains(refusal(&target, Latest), "two histories at log entry 4");
    storage.delete(&storage.find(".seg")[0]);
    let mut builder = BatchBuilder::new(Index(4));
    builder.push(Term(1), EntryKind::Command, &[0, 0, 0, 0, 0, 0, 0, 0, 99]);
    let unknown = Segment { batches: vec![builder.finish()], ..copy.segment(4, 4) };
    target.upload_segment(&cluster.timeline, &unknown).unwrap();
    assert_contains(refusal(&target, Latest), "upgrade quicraft");
}

#[test]
fn revocations_after_a_backup_are_found_beyond_a_gap() {
    let (storage, target) = Storage::directory();
    let mut cluster = Cluster::backed_up(1, &target);
    let mut recovered = target.recover(Latest, &RECOVERY).unwrap();
    for _ in 0..3 {
        cluster.put_archived(1, &target);
    }
    let segments = storage.find(".seg");
    storage.delete(&segments[0]);
    storage.delete(&segments[2]);
    let owner = CertificateOwner { is_node: false, name: "app".to_owned() };
    let revocation = Revocation { before_ms: 1, until_ms: 2 };
    cluster.write(Op::Users(MetadataOp::RevokeCertificates { owner: owner.clone(), revocation }));
    cluster.put_archived(1, &target);
    let refused = target.carry_withdrawals(&mut recovered, &CarryOptions::default());
    assert_contains(refused.unwrap_err(), "--allow-missing-withdrawals");
    let options = CarryOptions { allows_missing: true, ..CarryOptions::default() };
    target.carry_withdrawals(&mut recovered, &options).unwrap();
    assert_eq!(recovered.store.metadata().enrollment.revocations[&owner], revocation);
    assert_eq!(recovered.warnings.concat().matches("lacks entries").count(), 1);
}

#[test]
fn certificates_that_were_issued_after_the_recovery_point_stay_known() {
    let (_storage, target) = Storage::directory();
    let mut cluster = Cluster::backed_up(1, &target);
    let mut recovered = target.recover(Latest, &RECOVERY).unwrap();
    let (name, role) = ("app".to_owned(), Some("readonly".to_owned()));
    let records = vec![CertificateRecord { name, role, ..CertificateRecord::default() }];
    cluster.write(Op::Users(MetadataOp::RecordCertificates { records, now_ms: 0 }));
    cluster.put_archived(1, &target);
    target.carry_withdrawals(&mut recovered, &CarryOptions::default()).unwrap();
    assert_eq!(recovered.store.metadata().certificates.of("app").len(), 1);
}

#[test]
fn a_later_cluster_passes_on_its_withdrawals_only_as_a_declared_successor() {
    let (_storage, target) = Storage::directory();
    let mut cluster = Cluster::backed_up(1, &target);
    cluster.write(Op::Users(MetadataOp::SetAuthorities(vec!["old".to_owned()])));
    cluster.put_archived(1, &target);
    (cluster.timeline.id, cluster.parent) = (2, Some(1));
    target.prepare(&cluster.timeline).unwrap();
    cluster.write(Op::Users(MetadataOp::SetAuthorities(vec!["new".to_owned()])));
    cluster.back_up(&target).unwrap();
    let carry = |successors: &[String], rehearsals: &[String]| {
        let (successors, rehearsals) = (successors.to_vec(), rehearsals.to_vec());
        let options = CarryOptions {
            allows_missing: true,
            successors,
            rehearsals,
            ..CarryOptions::default()
        };
        target.carry_withdrawals(&mut target.recover(revision(2), &RECOVERY).unwrap(), &options)
    };
    let later = [cluster.timeline.to_string()];
    assert_contains(carry(&[], &[]).unwrap_err(), &format!("--rehearsal NAME for {}", later[0]));
    assert_eq!(carry(&[], &later).unwrap(), []);
    assert_eq!(carry(&later, &[]).unwrap(), [store::Withdrawal::Authority("old".to_owned())]);
    assert_contains(carry(&later, &later).unwrap_err(), "given as both");

    let options =
        CarryOptions { allows_missing: true, creates_ca: true, ..CarryOptions::default() };
    let mut recovered = target.recover(revision(2), &RECOVERY).unwrap();
    assert_eq!(target.carry_withdrawals(&mut recovered, &options).unwrap(), []);
}

#[test]
fn a_read_only_client_is_known_after_its_record_is_dropped_until_it_is_promoted() {
    let (_storage, target) = Storage::directory();
    let mut cluster = Cluster::backed_up(1, &target);
    for (issued_ms, role) in [(1, "readonly"), (2, "readwrite")] {
        let (name, role) = ("app".to_owned(), Some(role.to_owned()));
        let record = CertificateRecord { name, role, issued_ms, ..CertificateRecord::default() };
        for (records, now_ms) in [(vec![record], 0), (Vec::new(), LATER_MS)] {
            cluster.write(Op::Users(MetadataOp::RecordCertificates { records, now_ms }));
        }
        cluster.back_up(&target).unwrap();
        let store = cluster.assert_recoverable(&target).store;
        assert!(store.metadata().certificates.is_empty());
        assert_eq!(store.metadata().read_only.contains("app"), issued_ms == 1);
    }
}

#[test]
fn replay_compacts_memory_to_stay_within_the_limit() {
    let (_storage, target) = Storage::directory();
    let mut cluster = Cluster::backed_up(1, &target);
    for round in 0..12_u8 {
        for key in 0..64_u8 {
            cluster.write(Op::Put { key: &[key], value: &[round; 32 << 10] });
        }
        cluster.apply(&Command::Compact { below: cluster.store.revision().0 });
        cluster.archive(&target).unwrap();
    }
    let recover_within = |store_bytes_max: u64| {
        let store = store::Options { split_bytes_max: store_bytes_max / 4 * 5, ..RECOVERY.store };
        target.recover(Latest, &RecoveryOptions { store, store_bytes_max, ..RECOVERY })
    };
    let store = recover_within(8 << 20).unwrap().store;
    assert!(cluster.store.bytes() > 24 << 20 && store.bytes() + store.retired_bytes() < 10 << 20);
    assert!(rows(&store) == rows(&cluster.store));
    assert_contains(recover_within(2 << 20).map(drop).unwrap_err(), "raise store_max");
}

#[test]
fn values_beyond_the_memory_limit_are_recovered_into_files() {
    let (_storage, target) = Storage::directory();
    let mut cluster = Cluster::backed_up(1, &target);
    for key in 0..=255_u8 {
        cluster.write(Op::Put { key: &[key], value: &vec![key; 96 << 10] });
        cluster.write(Op::Append { key: &[key / 2], value: b"more" });
        cluster.archive(&target).unwrap();
    }
    let options = RecoveryOptions {
        store: store::Options { split_bytes_max: 10 << 20, cache_bytes: 0, ..RECOVERY.store },
        scratch: store::Scratch::Files(std::env::temp_dir()),
        store_bytes_max: 8 << 20,
        ..RECOVERY
    };
    let store = target.recover(Latest, &options).unwrap().store;
    assert!(store.evicted_bytes() > 32 << 20);
    assert!(rows(&store) == rows(&cluster.store));
    // Members with different memory limits must still form one cluster.
    let in_memory = target.recover(Latest, &RECOVERY).unwrap().store;
    assert_eq!(store.digest([1; 16]), in_memory.digest([1; 16]));
}

#[test]
fn a_backup_that_exceeds_the_memory_limit_is_refused_before_it_is_read() {
    let (storage, target) = Storage::directory();
    Cluster::backed_up(1, &target);
    storage.flip_bit(&storage.find(".snap")[0]);
    let refused = target.recover(Latest, &RecoveryOptions { load_bytes_max: 8, ..RECOVERY });
    assert_contains(refused.map(drop).unwrap_err(), "raise store_max");
}

#[test]
fn lost_writes_between_two_backups_are_a_gap_but_idle_time_is_not() {
    let (storage, target) = Storage::directory();
    let mut cluster = Cluster::backed_up(1, &target);
    cluster.parent = Some(0);
    cluster.put_archived(2, &target);
    cluster.apply(&Command::Clock { now_ms: cluster.now_ms });
    cluster.back_up(&target).unwrap();
    let gaps = || target.verify(&cluster.timeline, None, LATER_MS).unwrap().closed_gaps;
    assert!(gaps().is_empty());
    storage.delete(&storage.find(".seg")[0]);
    assert_contains(&gaps()[0], "4 to 6");
}

#[test]
fn an_archive_that_is_catching_up_with_a_new_backup_has_no_gap() {
    let (storage, target) = Storage::directory();
    let mut cluster = Cluster::backed_up(1, &target);
    cluster.parent = Some(0);
    cluster.put_archived(2, &target);
    storage.delete(&storage.find(".seg")[0]);
    let newest = cluster.back_up(&target).unwrap().index;

    let verified = target.verify(&cluster.timeline, None, cluster.now_ms).unwrap();
    assert!(verified.closed_gaps.is_empty() && verified.problems.is_empty());
    assert_eq!(verified.pending, Some(Index(4)..=newest));
    assert_contains(refusal(&target, revision(3)), "retry in a few seconds");

    // The entries are lost if the cluster has already archived them.
    let verified = target.verify(&cluster.timeline, Some(newest), cluster.now_ms).unwrap();
    assert_eq!((verified.closed_gaps.len(), verified.pending), (1, None));
}

#[test]
fn the_listed_times_are_exactly_those_that_can_be_restored() {
    let (storage, target) = Storage::directory();
    let mut cluster = Cluster::backed_up(1, &target);
    for _ in 0..3 {
        (0..3).for_each(|_| cluster.put_archived(2, &target));
        cluster.back_up(&target).unwrap();
    }
    cluster.put_archived(2, &target);
    storage.delete(&storage.find(".seg")[4]);
    let backups = target.backups(&cluster.timeline).unwrap().backups;
    let archived = target.archived_ranges(&cluster.timeline, Index(0)).unwrap();
    let periods = target.restorable_times(&backups, &archived).unwrap();
    assert_eq!(periods.len(), 2);
    for time_ms in (START_MS..=cluster.now_ms).step_by(10).flat_map(|at| [at - 1, at]) {
        let is_listed = periods.iter().any(|period| period.contains(&time_ms));
        assert_eq!(target.recover(Time(time_ms), &RECOVERY).is_ok(), is_listed, "{time_ms}");
    }
}
