//! Runs the commands of findings whose cause is slow or hard to produce. Each finding is evaluated
//! from the reports of a real cluster, after a change to one report.

use harness::states::expected::matches_pattern;
use harness::{Bootstrap, Cluster, test_each_mode, until};
use quicraft::health::{ClusterState, MemberView, Unreachable, evaluate};
use quicraft::proto::backup::BackupReport;
use quicraft::proto::certificate_use::{CertificateIssuer, ExpiringClient};
use quicraft::proto::report::{Failure, Report};

test_each_mode! {
    the_commands_of_rare_findings_work,
}

/// The expected finding, and the change to the last member's view that causes it.
type Case = (&'static str, fn(&mut MemberView));

const CASES: &[Case] = &[
    ("unreachable: n3 cannot be reached from here…", |n3| {
        n3.report = Err(Unreachable::timed_out("n3"));
    }),
    ("link_down: n2 and n3 are running but not connected…", |n3| {
        let n2 = report(n3).peers.iter_mut().flatten().find(|peer| peer.id == 2).unwrap();
        (n2.is_reached, n2.unreachable_ms) = (false, Some(60_000));
    }),
    ("hangs: n3 has been stalled…", |n3| report(n3).silent_ms = Some(60_000)),
    ("disk_hung: n3's disk has been hung…", |n3| report(n3).disk_wait_ms = Some(60_000)),
    ("disk_full: 1 disk is full (n3)…", |n3| report(n3).status.is_disk_full = true),
    ("disk_nearly_full: n3's disk…", |n3| report(n3).disk_free_bytes = Some(1 << 20)),
    ("store_nearly_full: n3's store…", |n3| {
        report(n3).status.store_bytes = report(n3).store_bytes_max / 100 * 95;
    }),
    ("snapshot_fails: n3's snapshots…", |n3| {
        report(n3).snapshot_failure = Some(Failure::default());
    }),
    ("values_unreadable: n3 cannot read 2 of…", |n3| report(n3).unreadable_values = 2),
    ("files_unusable: n3 has unusable files…", |n3| report(n3).file_errors = vec![String::new()]),
    ("archive_behind: The backup archive is 60 s behind…", |n3| backup(n3).lag_ms = Some(60_000)),
    ("backup_overdue: A full backup…", |n3| backup(n3).due_ms = Some(3_600_000)),
    ("backup_target_unusable: n3 cannot…", |n3| backup(n3).target_error = Some(String::new())),
    ("backups_suspended: Backups are suspended…", |n3| backup(n3).is_suspended = true),
    ("too_small: n3 is too small…", |n3| report(n3).store_bytes_needed = Some(1 << 40)),
    ("turned_away: n3 has rejected…", |n3| report(n3).status.doors.busy = 1),
    ("data_differs: a CORRUPT alarm…", |n3| report(n3).is_corrupt = true),
    ("certificate_expired: the CA's certificate…", |n3| {
        report(n3).status.certificates.iter_mut().for_each(|it| it.days_left = -1);
    }),
    ("certificate_expiring: the CA's certificate…", |n3| {
        report(n3).status.certificates.iter_mut().for_each(|it| it.days_left = 1);
    }),
    ("client_certificate_expiring: … is not being renewed", |n3| {
        expiring_client(n3).issuer = CertificateIssuer::Manual;
    }),
    ("client_certificate_expiring: … has not loaded the new one", |n3| {
        expiring_client(n3).is_renewed = true;
    }),
];

/// Like [`CASES`], with a change to every member's view.
const CLUSTER_CASES: &[Case] =
    &[("unconfirmed: … is the leader…", |view| report(view).uncommitted_ms = Some(600_000))];

fn report(view: &mut MemberView) -> &mut Report {
    view.report.as_mut().unwrap()
}

/// Makes a member report that the administrator's certificate expires in a day.
fn expiring_client(view: &mut MemberView) -> &mut ExpiringClient {
    let report = report(view);
    let (name, expires_ms) = ("client".to_owned(), report.now_ms + 86_400_000);
    report.expiring_clients = vec![ExpiringClient { name, expires_ms, ..Default::default() }];
    &mut report.expiring_clients[0]
}

/// Gives a member a backup schedule, and makes it the most advanced member.
fn backup(view: &mut MemberView) -> &mut BackupReport {
    report(view).status.applied_index += 1000;
    report(view).backup.insert(BackupReport::default())
}

async fn the_commands_of_rare_findings_work(bootstrap: Bootstrap) {
    let mut deployment = Cluster::builder().size(3).mode(bootstrap).deploy().await;
    let client = deployment.cluster.client().await;
    let healthy = until("the reports of a healthy cluster", async || {
        let members = client.inspect_all().await.into_iter().map(|node| {
            let report = Ok(serde_json::from_slice(&node.facts?).unwrap());
            Some(MemberView { member: node.status.member, report, round_trip: None })
        });
        let state = ClusterState {
            observer: None,
            members: members.collect::<Option<_>>()?,
            ..ClusterState::default()
        };
        // A link to a node that has just started is not reported as down.
        let mut reports = state.members.iter().flat_map(|view| &view.report);
        let has_settled = reports.all(|report| report.uptime_ms >= Some(2000));
        (has_settled && evaluate(&state).tolerance == 1).then_some(state)
    })
    .await;
    let cases = CASES.iter().map(|case| (case, 2));
    for ((expected, change), first) in cases.chain(CLUSTER_CASES.iter().map(|case| (case, 0))) {
        // These cases concern the certificates from Quicraft's CA.
        if deployment.has_etcd_flags() && expected.contains("certificate") {
            continue;
        }
        let mut state = healthy.clone();
        state.members[first..].iter_mut().for_each(*change);
        let findings = evaluate(&state).findings;
        deployment.check_advice(&format!("{findings:?}"));
        let found = findings.iter().find(|it| {
            it.command.is_some() && matches_pattern(&format!("{}: {}", it.name, it.text), expected)
        });
        let found = found.unwrap_or_else(|| panic!("expected {expected}: {findings:#?}"));
        deployment.run_suggestion(&serde_json::from_value(serde_json::json!(found)).unwrap());
    }
    deployment.finish();
}
