//! Directories and buckets that fail: each failure is a clear error, and loses no good backup.

use std::fs;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use harness::s3::{ACCESS_KEY, FakeS3, Fault};
use quicraft::backup::{
    Error, Location, Options, Phase, Progress, RecoveryTarget, Retention, Scrub, Target,
};
use quicraft::proto::command::{Op, Revision};
use quicraft::raft::Index;

use crate::fixture::{Cluster, LATER_MS, RECOVERY, Storage, assert_contains, open, refusal};

fn bucket() -> (FakeS3, Target, Cluster) {
    let s3 = FakeS3::start();
    let target = open(&s3.url("prod"), s3.env());
    let cluster = Cluster::backed_up(1, &target);
    (s3, target, cluster)
}

fn bucket_with(s3: &FakeS3, options: Options) -> Target {
    Target::open(&s3.url("prod").parse().unwrap(), Options { env: s3.env(), ..options }).unwrap()
}

fn without_retries() -> Options {
    Options { retry_timeout: Duration::ZERO, ..Options::default() }
}

/// Adds enough data for a multipart upload and for shared files.
fn grow(cluster: &mut Cluster) {
    for key in 0..11_u8 {
        cluster.write(Op::Put { key: &[key], value: &vec![key; 1 << 20] });
    }
}

fn env(variables: &[(&str, &str)]) -> Vec<(String, String)> {
    variables.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
}

#[test]
fn a_large_backup_is_one_object_and_reports_progress() {
    let s3 = FakeS3::start();
    let reports = Arc::new(Mutex::new(Vec::new()));
    let sink = Arc::clone(&reports);
    let on_progress = Arc::new(move |progress: Progress| sink.lock().unwrap().push(progress));
    let target = bucket_with(&s3, Options { on_progress, ..Options::default() });
    let mut cluster = Cluster::backed_up(1, &target);
    grow(&mut cluster);
    let backup = cluster.back_up(&target).unwrap();
    assert!(
        s3.get(&format!("prod/{}/backups/{}.snap", cluster.timeline, backup.name))
            == cluster.snapshot()
    );
    assert_eq!((s3.unfinished_uploads(), s3.keys().len()), (0, 5), "{:?}", s3.keys());
    assert_eq!(cluster.assert_recoverable(&target).backup, backup);
    for phase in [Phase::Upload, Phase::Verify, Phase::Load] {
        let complete = Progress { phase, done: backup.bytes, total: backup.bytes };
        assert!(reports.lock().unwrap().contains(&complete), "{phase}");
    }
}

#[test]
fn a_bucket_that_returns_500_fails_the_upload_and_is_retried_later() {
    let (s3, _, mut cluster) = bucket();
    let target = bucket_with(&s3, without_retries());
    cluster.put_some(3);
    s3.set_fault(Fault::ServerError);
    let error = cluster.back_up(&target).unwrap_err();
    assert_contains(&error, "cannot write s3://bucket/prod/prod.0000000000000001/backups/");
    assert_contains(&error, "HTTP 500 Internal Server Error: InternalError");
    s3.set_fault(Fault::None);
    assert_eq!(target.backups(&cluster.timeline).unwrap().backups.len(), 1);
    cluster.archive(&target).unwrap();
    cluster.assert_recoverable(&target);
}

#[test]
fn a_write_whose_response_is_lost_is_retried_without_an_overwrite() {
    let (s3, target, mut cluster) = bucket();
    s3.set_fault(Fault::Flaky);
    cluster.put_archived(3, &target);
    assert_eq!(cluster.assert_recoverable(&target).replayed, 3);
}

#[test]
fn a_slow_bucket_times_out() {
    let (s3, _, mut cluster) = bucket();
    let target =
        bucket_with(&s3, Options { timeout: Duration::from_millis(100), ..without_retries() });
    s3.set_fault(Fault::Stall);
    assert_contains(cluster.back_up(&target).unwrap_err(), "timed out after 100ms");
}

#[test]
fn a_stalled_request_can_be_cancelled() {
    let (s3, _, mut cluster) = bucket();
    let cancel = Arc::new(AtomicBool::new(false));
    let timeout = Duration::from_secs(3600);
    let target =
        bucket_with(&s3, Options { cancel: Arc::clone(&cancel), timeout, ..Options::default() });
    s3.set_fault(Fault::Stall);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            s3.wait_for_stalled_request();
            cancel.store(true, Ordering::Relaxed);
        });
        assert!(matches!(cluster.back_up(&target), Err(Error::Cancelled)));
    });
}

#[test]
fn truncated_uploads_do_not_count() {
    let (s3, target, mut cluster) = bucket();
    let before = s3.keys();
    cluster.put_some(3);
    s3.set_fault(Fault::TruncateUploads);
    assert_contains(cluster.back_up(&target).unwrap_err(), "is corrupt: its size is");
    assert_contains(cluster.archive(&target).unwrap_err(), "did not store what was written");
    assert_eq!(s3.keys(), before);
}

#[test]
fn a_truncated_segment_that_cannot_be_deleted_is_a_gap() {
    let (s3, target, mut cluster) = bucket();
    let first = cluster.index() + 1;
    cluster.put_some(3);
    let entries = Index(first)..=Index(cluster.index());
    let timeline = cluster.timeline.clone();
    let gaps = || target.gaps(&timeline, entries.clone(), &Scrub::default()).unwrap();

    s3.set_fault(Fault::TruncateUploadsAndDenyDeletes);
    assert_contains(cluster.archive(&target).unwrap_err(), "did not store what was written");
    assert_eq!(gaps(), std::slice::from_ref(&entries));

    s3.set_fault(Fault::DenyDeletes);
    cluster.archive(&target).unwrap();
    assert_eq!(gaps(), []);
    cluster.assert_recoverable(&target);
}

#[test]
fn a_truncated_download_is_not_mistaken_for_a_corrupt_backup() {
    let (s3, _, cluster) = bucket();
    let target = bucket_with(&s3, without_retries());
    s3.set_fault(Fault::TruncateDownloads);
    let error = target.verify(&cluster.timeline, None, LATER_MS).unwrap_err();
    assert!(matches!(error, Error::Request { op: "read", .. }), "{error}");
}

#[test]
fn a_corrupt_source_does_not_become_a_backup() {
    for (storage, target) in Storage::all() {
        let mut cluster = Cluster::backed_up(1, &target);
        let mut snapshot = cluster.snapshot();
        let middle = snapshot.len() / 2;
        snapshot[middle] ^= 1;
        for mut source in [&snapshot[..], &snapshot[..middle], &snapshot[..9]] {
            target.upload_backup(&cluster.timeline, LATER_MS, None, &mut source).unwrap_err();
        }
        assert_eq!((storage.find(".snap").len(), storage.find(".json").len()), (1, 1));
    }
}

#[test]
fn denied_deletes_stop_only_pruning() {
    let (s3, target, mut cluster) = bucket();
    s3.set_fault(Fault::DenyDeletes);
    target.check(&cluster.timeline, target.prepare(&cluster.timeline).unwrap()).unwrap();
    for _ in 0..3 {
        cluster.put_archived(2, &target);
        cluster.back_up(&target).unwrap();
    }
    let nothing = Retention { hourly: 0, daily: 0, monthly: 0 };
    let pruned = target.prune(&cluster.timeline, nothing, LATER_MS).unwrap();
    assert_contains(pruned.failure.unwrap(), "HTTP 403 Forbidden: AccessDenied");
    let verified = target.verify(&cluster.timeline, None, LATER_MS).unwrap();
    assert_eq!((pruned.backups, verified.backups, verified.problems.len()), (0, 4, 0));
}

#[test]
fn pruning_aborts_the_multipart_upload_of_a_killed_node() {
    let (s3, target, mut cluster) = bucket();
    let before = s3.keys();
    let cancel = Arc::new(AtomicBool::new(false));
    let flag = Arc::clone(&cancel);
    // A cancelled target sends no further requests, so it cannot clean up.
    let on_progress = Arc::new(move |it: Progress| flag.store(it.done > 0, Ordering::Relaxed));
    let killed = bucket_with(&s3, Options { cancel, on_progress, ..Options::default() });
    grow(&mut cluster);
    assert!(matches!(cluster.back_up(&killed), Err(Error::Cancelled)));
    target.prune(&cluster.timeline, Retention::default(), 0).unwrap();
    assert_eq!(s3.unfinished_uploads(), 1, "a recent upload may still be running");
    let pruned = target.prune(&cluster.timeline, Retention::default(), LATER_MS).unwrap();
    assert_eq!((pruned.leftovers, s3.unfinished_uploads(), s3.keys()), (1, 0, before));
}

#[test]
fn errors_about_credentials_do_not_contain_them() {
    let s3 = FakeS3::start();
    let timeline = Cluster::new(1).timeline;
    let disabled = ("AWS_EC2_METADATA_DISABLED", "true");
    let secret = ("AWS_SECRET_ACCESS_KEY", "SECRET-1\n");
    let key = ("AWS_ACCESS_KEY_ID", ACCESS_KEY);
    let encryption = |mode| ("AWS_SERVER_SIDE_ENCRYPTION", mode);
    let customer_key = ("AWS_SSE_CUSTOMER_KEY_BASE64", "SECRET-6");
    for (variables, reason) in [
        (vec![], "no credentials; set AWS_ACCESS_KEY_ID"),
        (vec![secret], "AccessKeyId"),
        (vec![key, secret, customer_key], "requires AWS_SERVER_SIDE_ENCRYPTION=sse-c"),
        (vec![key, secret, encryption("sse-c"), customer_key], "must be 32 bytes"),
        (vec![key, secret, encryption("sse-c")], "must be 32 bytes"),
        (vec![key, secret, encryption("SECRET-7")], "must be AES256"),
        (vec![key, secret, encryption("AES256")], "did not confirm that it encrypted"),
        (vec![key, secret, ("AWS_SESSION_TOKEN", "SECRET-\n2")], "AWS_SESSION_TOKEN is invalid"),
        (vec![key, secret, ("AWS_ENDPOINT_URL", "http://a:SECRET-3@b")], "AWS_ENDPOINT_URL is"),
        (
            vec![("AWS_ACCESS_KEY_ID", "SECRET-4"), secret, ("AWS_SESSION_TOKEN", "SECRET-5")],
            "HTTP 403 Forbidden: InvalidAccessKeyId: Unknown key",
        ),
    ] {
        let env = env(&[&variables[..], &[disabled]].concat());
        let target =
            Target::open(&s3.url("p").parse().unwrap(), Options { env, ..Options::default() });
        let error = target.and_then(|target| target.prepare(&timeline)).unwrap_err();
        assert_contains(&error, reason);
        assert!(!format!("{error} {error:?}").contains("SECRET-"), "{error:?}");
    }
    let elsewhere = open(&format!("s3://other?endpoint={}", s3.endpoint()), s3.env());
    assert_contains(elsewhere.prepare(&timeline).unwrap_err(), "create the bucket first");
}

#[test]
fn the_endpoint_and_an_instance_role_can_come_from_the_environment() {
    let s3 = FakeS3::start();
    let endpoint = s3.endpoint();
    let variables = ["AWS_ENDPOINT_URL", "AWS_EC2_METADATA_SERVICE_ENDPOINT"];
    let target = open("s3://bucket", env(&variables.map(|name| (name, endpoint.as_str()))));
    Cluster::backed_up(1, &target).assert_recoverable(&target);
}

#[test]
fn a_missing_or_unmounted_directory_is_never_created() {
    let parent = tempfile::tempdir().unwrap();
    let (mount, away) = (parent.path().join("mount"), parent.path().join("away"));
    let target = open(mount.to_str().unwrap(), Vec::new());
    assert_contains(target.prepare(&Cluster::new(1).timeline).unwrap_err(), "create or mount it");
    fs::create_dir(&mount).unwrap();
    assert!(!Location::is_target(mount.to_str().unwrap()));
    let mut cluster = Cluster::backed_up(1, &target);
    assert!(Location::is_target(mount.to_str().unwrap()));
    let timeline = cluster.timeline.clone();
    let marker = target.prepare(&timeline).unwrap();

    fs::rename(&mount, &away).unwrap();
    fs::create_dir(&mount).unwrap();
    for error in [
        cluster.back_up(&target).unwrap_err(),
        cluster.archive(&target).unwrap_err(),
        target.archived_through(&timeline).unwrap_err(),
        target.check(&timeline, marker).unwrap_err(),
    ] {
        assert_contains(error, "mount the same file system");
    }
    assert_eq!(fs::read_dir(&mount).unwrap().count(), 0);

    // Another machine's directory at the same path is not the same target.
    assert_ne!(target.prepare(&timeline).unwrap(), marker);
    assert_contains(target.check(&timeline, marker).unwrap_err(), "not shared");
    fs::remove_dir_all(&mount).unwrap();
    fs::rename(&away, &mount).unwrap();
    target.check(&timeline, marker).unwrap();
}

#[test]
fn two_nodes_can_upload_at_once() {
    for (_storage, target) in Storage::all() {
        let mut cluster = Cluster::backed_up(1, &target);
        cluster.put_some(10);
        let (snapshot, timeline) = (cluster.snapshot(), cluster.timeline.clone());
        cluster.put_some(67);
        std::thread::scope(|scope| {
            for step in [5, 8] {
                let firsts = (1..=80).step_by(step as usize);
                let segments: Vec<_> =
                    firsts.map(|at| cluster.segment(at, at + step - 1)).collect();
                let (target, timeline, mut source) = (&target, &timeline, snapshot.as_slice());
                let time_ms = cluster.now_ms;
                scope.spawn(move || {
                    target.upload_backup(timeline, time_ms, None, &mut source).unwrap();
                    segments.iter().for_each(|it| target.upload_segment(timeline, it).unwrap());
                });
            }
        });
        assert_eq!(target.backups(&timeline).unwrap().backups.len(), 3);
        assert_eq!(target.archived_ranges(&timeline, Index(0)).unwrap(), [Index(1)..=Index(80)]);
        assert_eq!(target.archived_ranges(&timeline, Index(81)).unwrap(), []);
        assert!(target.verify(&timeline, None, LATER_MS).unwrap().problems.is_empty());
        assert_eq!(cluster.assert_recoverable(&target).replayed, 67);
    }
}

#[test]
fn archiving_resumes_before_a_corrupt_last_segment() {
    for (storage, target) in Storage::all() {
        let mut cluster = Cluster::backed_up(1, &target);
        let timeline = cluster.timeline.clone();
        assert_eq!(target.archived_through(&timeline).unwrap(), None);
        cluster.put_archived(2, &target);
        cluster.put_archived(2, &target);
        cluster.back_up(&target).unwrap();
        assert_eq!(target.archived_through(&timeline).unwrap(), Some(Index(7)));
        storage.flip_bit(&storage.find(".seg")[1]);
        assert_eq!(target.archived_through(&timeline).unwrap(), Some(Index(5)));
        assert_eq!(target.verify(&timeline, None, LATER_MS).unwrap().problems.len(), 1);
        cluster.put_some(1);
        target.upload_segment(&timeline, &cluster.segment(6, 8)).unwrap();
        assert!(target.verify(&timeline, None, LATER_MS).unwrap().problems.is_empty());
    }
}

#[test]
fn requests_share_connections() {
    let (s3, target, mut cluster) = bucket();
    (0..20).for_each(|_| cluster.put_archived(1, &target));
    assert!(s3.connections() < 10, "{} connections", s3.connections());
}

#[test]
fn throttling_timeouts_and_foreign_responses_are_retried() {
    let (s3, _, cluster) = bucket();
    let causes = Arc::new(Mutex::new(String::new()));
    let sink = Arc::clone(&causes);
    let on_retry = Arc::new(move |cause: &str| sink.lock().unwrap().push_str(cause));
    let target = bucket_with(&s3, Options { on_retry, ..Options::default() });
    for (times, status, body) in [
        (5, 503, "<Error><Code>SlowDown</Code></Error>"),
        (1, 429, ""),
        (1, 400, "<Error><Code>RequestTimeout</Code></Error>"),
        (1, 200, "<Error><Code>InternalError</Code></Error>"),
        (1, 200, "<html>Maintenance</html>"),
    ] {
        s3.set_fault(Fault::Respond { after: 0, times, status, body });
        cluster.assert_recoverable(&target);
        assert_contains(std::mem::take(&mut *causes.lock().unwrap()), &format!("HTTP {status}"));
    }
}

#[test]
fn an_outage_at_any_request_is_not_mistaken_for_missing_or_corrupt_objects() {
    let (s3, _, mut cluster) = bucket();
    let target = bucket_with(&s3, without_retries());
    (0..3).for_each(|_| cluster.put_archived(1, &target));
    cluster.merge(&target).unwrap();
    for (status, body, reason) in [
        (200, "<Error><Code>Busy</Code><Message>Try later.</Message></Error>", "Busy: Try later"),
        (200, "<html>Maintenance</html>", "not a valid S3 response"),
        (404, "no backend", "HTTP 404"),
    ] {
        for (after, times) in (0..14).flat_map(|after| [(after, 1), (after, 99)]) {
            s3.set_fault(Fault::Respond { after, times, status, body });
            match target.verify(&cluster.timeline, None, LATER_MS) {
                Err(error) => assert_contains(error, reason),
                Ok(verified) => {
                    assert!(
                        (after > 8 || times == 1) && verified.problems.is_empty(),
                        "{after}: {verified:?}"
                    );
                    assert_eq!(verified.restorable, [Index(3)..=Index(6)]);
                }
            }
        }
    }
}

#[test]
fn objects_in_cold_storage_are_retained_and_affect_only_the_restores_that_need_them() {
    let (s3, target, mut cluster) = bucket();
    cluster.put_archived(1, &target);
    let cold = s3.keys();
    cold.iter().for_each(|key| s3.move_to_cold_storage(key));
    for _ in 0..4 {
        cluster.put_archived(1, &target);
        cluster.back_up(&target).unwrap();
    }
    let pruned = target.prune(&cluster.timeline, Retention::default(), LATER_MS).unwrap();
    cluster.merge(&target).unwrap();
    assert!(pruned.backups == 1 && cold.iter().all(|key| s3.keys().contains(key)));
    let at = |revision| RecoveryTarget::Revision(Revision(revision));
    assert_contains(refusal(&target, at(3)), "restore the object from cold storage");
    assert_eq!(target.recover(at(5), &RECOVERY).unwrap().replayed, 1);
    let verified = target.verify(&cluster.timeline, None, LATER_MS).unwrap();
    assert_eq!((verified.problems.len(), verified.needs_backup), (1, false));
}
