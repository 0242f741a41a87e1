//! The state of scheduled backups, combined from the members' reports, and its findings.

use std::time::Duration;

use serde::Serialize;

use super::facts::{ClusterState, MemberView};
use super::finding::{Name, finding, with_command};
use crate::proto::backup::{
    ArchivedRange, BackupReport, Retention, RunningBackup, Schedule, VerifiedBackup,
};
use crate::proto::report::{Finding, Report, Severity};
use crate::text;

/// The state of a cluster's scheduled backups. This is the `backup` object in JSON output.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct BackupStatus {
    pub target: String,
    pub interval_s: u64,
    pub retention: Retention,
    /// Whether the schedule was inherited through a restore, so that nothing is uploaded.
    pub suspended: bool,
    /// The name of the member that archives entries and takes the full backups.
    pub uploader: Option<String>,
    /// The newest verified full backup.
    pub last_backup: Option<VerifiedBackup>,
    pub last_backup_age_ms: Option<u64>,
    /// The index of the last archived entry.
    pub archived_index: Option<u64>,
    /// The time since the archive last contained every committed change.
    pub archive_lag_ms: u64,
    /// Whether entries are missing from the archive, and no full backup covers them yet.
    pub gap: bool,
    /// The full backup in progress.
    pub running: Option<RunningBackup>,
    /// The members' current errors, each prefixed with the member's name.
    pub errors: Vec<String>,
}

/// The reports of the members that follow the current backup schedule.
pub struct BackupReports<'a> {
    pub schedule: &'a Schedule,
    pub members: Vec<(&'a MemberView, &'a BackupReport)>,
    /// The wall clock of the member that the schedule was taken from.
    now_ms: u64,
}

impl<'a> BackupReports<'a> {
    /// Takes the schedule from the most advanced member; `None` if that member has no schedule.
    pub fn of(facts: &'a ClusterState) -> Option<BackupReports<'a>> {
        // A report without peers consists only of the member's status.
        let complete = facts.responding().filter(|(_, report)| report.peers.is_some());
        let key = |report: &Report| (report.status.applied_index, report.backup.is_some());
        let (_, latest) = complete.max_by_key(|(_, report)| key(report))?;
        let schedule = &latest.backup.as_ref()?.schedule;
        Some(BackupReports { now_ms: latest.now_ms, ..BackupReports::following(facts, schedule) })
    }

    /// The reports of the members that follow this schedule.
    pub fn following(facts: &'a ClusterState, schedule: &'a Schedule) -> BackupReports<'a> {
        let all = facts.responding().filter_map(|(view, it)| Some((view, it.backup.as_ref()?)));
        let members = all.filter(|(_, report)| report.schedule == *schedule).collect();
        BackupReports { schedule, members, now_ms: 0 }
    }

    fn reports(&self) -> impl Iterator<Item = &'a BackupReport> {
        self.members.iter().map(|&(_, report)| report)
    }

    /// The newest range of archived entries that any member knows.
    pub fn archive(&self) -> Option<ArchivedRange> {
        self.reports().filter_map(|report| report.archive).reduce(ArchivedRange::combine)
    }

    /// The newest verified backup that any member knows.
    pub fn newest(&self) -> Option<VerifiedBackup> {
        self.reports().filter_map(|report| report.newest).max()
    }

    /// The time since the archive was complete, if any member has seen it complete.
    pub fn lag_ms(&self) -> Option<u64> {
        self.reports().filter_map(|report| report.lag_ms).min()
    }

    fn errors(&self, of: fn(&BackupReport) -> &Option<String>) -> Vec<String> {
        let error = |(view, report): &(&MemberView, &BackupReport)| {
            let error = text::sanitize_line(of(report).as_ref()?);
            Some(format!("{}: {error}", name_of(view)))
        };
        self.members.iter().filter_map(error).collect()
    }

    /// Each distinct error of each member. The error of a full backup or of pruning remains until
    /// the next attempt, so it is labeled unless the target still has it.
    fn all_errors(&self) -> Vec<String> {
        let mut all = self.errors(|it| &it.target_error);
        let earlier = [self.errors(|it| &it.backup_error), self.errors(|it| &it.prune_error)];
        for error in earlier.concat() {
            let labeled = format!("{error} (at the last full backup or pruning)");
            if !all.contains(&error) && !all.contains(&labeled) {
                all.push(labeled);
            }
        }
        all
    }

    /// Combines the reports.
    pub fn status(&self) -> BackupStatus {
        let (archive, newest) = (self.archive(), self.newest());
        let has_gap = archive.zip(newest).is_some_and(|(archive, newest)| {
            let is_purged = self.reports().all(|report| report.log_base > archive.last);
            is_purged || newest.index < archive.after
        });
        let uploader = self.members.iter().find(|(_, report)| report.is_uploader);
        let active_ms = self.reports().map(|report| report.active_ms).max();
        BackupStatus {
            target: text::sanitize_line(&self.schedule.destination.target),
            interval_s: self.schedule.interval_s,
            retention: self.schedule.retention,
            suspended: self.reports().any(|report| report.is_suspended),
            uploader: uploader.map(|(view, _)| name_of(view)),
            last_backup: newest,
            last_backup_age_ms: newest.map(|it| self.now_ms.saturating_sub(it.taken_ms)),
            archived_index: archive.map(|archive| archive.last),
            archive_lag_ms: self.lag_ms().or(active_ms).unwrap_or(0),
            gap: has_gap,
            running: self.reports().find_map(|report| report.running),
            errors: self.all_errors(),
        }
    }

    /// The findings about backups. The last one always states the backup's age and the lag.
    pub(super) fn findings(&self, accepts_writes: bool) -> Vec<Finding> {
        let status = self.status();
        if status.suspended {
            let text = "Backups are suspended: the schedule belongs to the cluster that this one \
                        was restored from. Enable or disable them";
            return vec![problem(Name::BackupsSuspended, Severity::Warning, text, Vec::new())];
        }
        let archive = self.archive_finding(&status, accepts_writes);
        let target = archive.is_none().then(|| self.target_finding()).flatten();
        let summary = finding(Name::Backups, Severity::Good, Vec::new(), status.summary());
        let prune_errors = self.errors(|it| &it.prune_error).into_iter();
        let reasons = prune_errors.map(|error| format!("{error} (at the last pruning)")).collect();
        let summary = Finding { reasons, ..summary };
        [archive, self.overdue_finding(), target, Some(summary)].into_iter().flatten().collect()
    }

    fn archive_finding(&self, status: &BackupStatus, accepts_writes: bool) -> Option<Finding> {
        let reasons = self.errors(|it| &it.target_error);
        // Without a quorum the lag grows, because no node can confirm that the archive is complete.
        let is_explained = !accepts_writes && reasons.is_empty();
        let text = if status.gap {
            "The backup archive has a gap: newer writes cannot be restored until the next full \
             backup succeeds"
                .to_owned()
        } else if status.archive_lag_ms > LAG_MS_MAX && !is_explained {
            let lag = rounded(status.archive_lag_ms);
            format!("The backup archive is {lag} behind: newer writes cannot be restored")
        } else {
            return None;
        };
        Some(problem(Name::ArchiveBehind, Severity::Warning, &text, reasons))
    }

    fn overdue_finding(&self) -> Option<Finding> {
        let due_ms = self.reports().filter_map(|report| report.due_ms).max()?;
        let reasons = self.errors(|it| &it.backup_error);
        let is_late = due_ms > self.schedule.interval_s.saturating_mul(1000).max(DUE_MS_MIN);
        (is_late || !reasons.is_empty()).then(|| {
            let text = format!("A full backup has been due for {}", rounded(due_ms));
            problem(Name::BackupOverdue, Severity::Warning, &text, reasons)
        })
    }

    fn target_finding(&self) -> Option<Finding> {
        let failing = self.members.iter().filter(|(_, report)| report.target_error.is_some());
        let members: Vec<String> = failing.map(|(view, _)| name_of(view)).collect();
        let text = format!("{} cannot use the backup target", members.join(", "));
        let reasons = self.errors(|it| &it.target_error);
        let found = problem(Name::BackupTargetUnusable, Severity::Notice, &text, reasons);
        (!members.is_empty()).then_some(Finding { members, ..found })
    }
}

impl BackupStatus {
    /// One line with the age of the last verified backup and the archive's lag.
    fn summary(&self) -> String {
        let lag = rounded(self.archive_lag_ms);
        match self.last_backup.zip(self.last_backup_age_ms) {
            Some((backup, age_ms)) => format!(
                "Last verified backup {} ago (revision {}), archive lag {lag}",
                rounded(age_ms),
                backup.revision
            ),
            None => format!("No verified backup in {} yet", self.target),
        }
    }
}

fn problem(name: Name, severity: Severity, text: &str, reasons: Vec<String>) -> Finding {
    let found = finding(name, severity, Vec::new(), text.to_owned());
    Finding { reasons, ..with_command(found, "quicraft backup status", "anywhere") }
}

fn name_of(view: &MemberView) -> String {
    text::sanitize_fragment(&view.member.name)
}

/// Formats a duration in its largest unit of which it has at least two.
fn rounded(milliseconds: u64) -> String {
    match Duration::from_millis(milliseconds).as_secs() {
        seconds @ ..120 => format!("{seconds} s"),
        seconds @ ..7200 => format!("{} min", seconds / 60),
        seconds @ ..172_800 => format!("{} h", seconds / 3600),
        seconds => format!("{} days", seconds / 86_400),
    }
}

/// The archive lag above which a finding is reported: the documented limit on lost writes.
const LAG_MS_MAX: u64 = 10_000;
/// A full backup may take one interval, but at least this long, before it is reported as overdue.
const DUE_MS_MIN: u64 = 600_000;
