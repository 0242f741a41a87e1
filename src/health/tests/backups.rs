//! Tests the findings about scheduled backups.

use super::states::healthy;
use crate::health::{ClusterState, evaluate};
use crate::proto::backup::{ArchivedRange, BackupReport, Schedule, VerifiedBackup};

/// Three members whose last backup is 3 days old, after a change to the report of each member.
fn backed_up(change: fn(u64, &mut BackupReport)) -> ClusterState {
    let mut state = healthy(3);
    for id in 1..=3 {
        let taken_ms = state.report(id).now_ms - 3 * 86_400_000;
        let mut backup = BackupReport {
            schedule: Schedule { is_enabled: true, interval_s: 3600, ..Schedule::default() },
            archive: Some(ArchivedRange { last: 100, after: 10 }),
            newest: Some(VerifiedBackup { index: 100, taken_ms, revision: 7, bytes: 1 }),
            lag_ms: Some(1000 * id),
            ..BackupReport::default()
        };
        change(id, &mut backup);
        state.report(id).backup = Some(backup);
    }
    state
}

fn names(change: fn(u64, &mut BackupReport)) -> String {
    let findings = evaluate(&backed_up(change)).findings;
    findings.iter().map(|finding| &*finding.name).collect::<Vec<_>>().join(" ")
}

#[test]
fn an_old_backup_of_an_idle_cluster_is_healthy() {
    let findings = evaluate(&backed_up(|_, _| ())).findings;
    assert_eq!(findings[0].name, "healthy");
    assert_eq!(findings[1].text, "Last verified backup 3 days ago (revision 7), archive lag 1 s");
}

#[test]
fn a_lagging_archive_or_a_gap_is_a_warning() {
    let behind = "archive_behind backups";
    assert_eq!(names(|_, it| it.lag_ms = Some(11_000)), behind);
    assert_eq!(names(|_, it| (it.lag_ms, it.active_ms) = (None, 11_000)), behind);
    assert_eq!(names(|_, it| it.log_base = 101), behind);
    assert_eq!(names(|_, it| it.archive = Some(ArchivedRange { last: 200, after: 101 })), behind);
    assert_eq!(names(|id, it| it.log_base = 99 + id), "healthy backups", "n1 has the entries");
}

#[test]
fn a_lost_quorum_is_not_reported_as_a_lagging_archive() {
    let state = backed_up(|_, it| it.lag_ms = Some(11_000)).dies(2).dies(3);
    let names: Vec<String> = evaluate(&state).findings.into_iter().map(|it| it.name).collect();
    assert_eq!(names, ["majority_down", "backups"]);
}

#[test]
fn a_full_backup_is_overdue_if_it_fails_or_takes_a_whole_interval() {
    assert_eq!(names(|_, it| it.due_ms = Some(3_500_000)), "healthy backups");
    assert_eq!(names(|_, it| it.due_ms = Some(3_700_000)), "backup_overdue backups");
    let fails =
        |_, it: &mut BackupReport| (it.due_ms, it.backup_error) = (Some(1), Some("".into()));
    assert_eq!(names(fails), "backup_overdue backups");
}

#[test]
fn a_standby_without_access_is_a_notice_and_an_inherited_schedule_a_warning() {
    let unusable = |id, it: &mut BackupReport| it.target_error = (id == 3).then(String::new);
    assert_eq!(names(unusable), "backup_target_unusable healthy backups");
    assert_eq!(names(|_, it| it.is_suspended = true), "backups_suspended");
}

#[test]
fn the_schedule_of_a_lagging_member_is_ignored() {
    let mut state = backed_up(|_, _| ());
    (state.report(1).backup, state.report(1).status.applied_index) = (None, 101);
    assert_eq!(evaluate(&state).backup, None);
}

#[test]
fn the_error_of_a_full_backup_is_labeled_once_the_target_works_again() {
    let state = backed_up(|id, it| {
        it.backup_error = (id < 3).then(|| "missing".to_owned());
        it.target_error = (id == 1).then(|| "missing".to_owned());
    });
    let errors = evaluate(&state).backup.unwrap().errors;
    assert_eq!(errors, ["n1: missing", "n2: missing (at the last full backup or pruning)"]);
}

#[test]
fn the_summary_labels_the_error_of_the_last_pruning() {
    let state = backed_up(|id, it| it.prune_error = (id == 2).then(|| "missing".to_owned()));
    let summary = evaluate(&state).findings.pop().unwrap();
    assert_eq!(summary.reasons, ["n2: missing (at the last pruning)"]);
}
