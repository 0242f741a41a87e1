//! Per-member findings: disks, full stores, failing snapshots, certificates, clocks, alarms.

use super::cluster::{grouped, names, severity, write_effect};
use super::facts::{ClusterState, MemberView};
use super::finding::{Name, finding, with_command};
use super::quorum::{Quorum, WriteAvailability, is_stalled};
use crate::proto::client::{CertificateStatus, PortStats, RoleName};
use crate::proto::report::{Finding, Report, Severity};
use crate::text;

pub(super) fn findings(facts: &ClusterState, quorum: &Quorum<'_>) -> Vec<Finding> {
    let mut found: Vec<Finding> = full_disks(facts, quorum).into_iter().collect();
    let leader = quorum.leader.and_then(|leader| leader.report.as_ref().ok());
    let full = leader.filter(|report| report.is_store_full == Some(true));
    let limiting = full.and_then(|report| report.store_limited_by);
    found.extend(limiting.and_then(|id| smallest_store(facts, id)));
    for (seen, report) in facts.responding() {
        let name = text::sanitize_fragment(&seen.member.name);
        let of_one = [
            hung_disk(&name, report, quorum),
            stalled(&name, report, quorum),
            store(&name, report, &store_advice(facts)).filter(|_| limiting != Some(seen.member.id)),
            too_small(&name, report, facts.mode().setting("store_max")),
            disk(&name, report),
            snapshots(&name, report),
            unreadable_values(&name, report),
            unusable_files(&name, report, quorum),
            alarm(report),
            backup_target(&name, report),
            rejected(&name, report),
        ];
        found.extend(of_one.into_iter().flatten());
        found.extend(certificate(&name, report, quorum).filter(|_| !facts.has_etcd_flags()));
        found.extend(external_certificate(&name, report, quorum));
    }
    found.extend(clocks(facts));
    found
}

fn hung_disk(name: &str, report: &Report, quorum: &Quorum<'_>) -> Option<Finding> {
    let seconds = report.disk_wait_ms.filter(|_| is_stalled(report.disk_wait_ms))? / 1000;
    let text = format!("{name}'s disk has been hung for {seconds} s: {}", write_effect(quorum));
    let found = finding(Name::DiskHung, severity(quorum), vec![name.to_owned()], text);
    Some(with_command(found, "quicraft status --watch", "anywhere"))
}

fn stalled(name: &str, report: &Report, quorum: &Quorum<'_>) -> Option<Finding> {
    let seconds = report.silent_ms.filter(|_| is_stalled(report.silent_ms))? / 1000;
    let text =
        format!("{name} has been stalled for {seconds} s (blocked on disk or starved of CPU)");
    let found = finding(Name::Stalled, severity(quorum), vec![name.to_owned()], text);
    Some(with_command(found, "quicraft status --watch", "anywhere"))
}

/// The finding for disks with no space for the WAL. A leader with a full disk rejects new data
/// unless it can transfer leadership, and so does a leader that lacks a quorum with space.
fn full_disks(facts: &ClusterState, quorum: &Quorum<'_>) -> Option<Finding> {
    let is_full = |(_, report): &(&MemberView, &Report)| report.status.is_disk_full;
    let full: Vec<&MemberView> = facts.responding().filter(is_full).map(|(seen, _)| seen).collect();
    if full.is_empty() {
        return None;
    }
    let leads = |seen: &&MemberView| seen.status().is_some_and(|it| it.role == RoleName::Leader);
    let with_space =
        quorum.voters.iter().filter(|it| it.status().is_some_and(|it| !it.is_disk_full));
    let (severity, effect) = match quorum.writes() {
        _ if full.iter().any(leads) || quorum.lacks_disk_space() => {
            (Severity::Bad, "new data is rejected")
        }
        WriteAvailability::Succeed if with_space.count() >= quorum.size() => {
            (Severity::Warning, "writes succeed")
        }
        WriteAvailability::Succeed => (Severity::Warning, "new data will soon be blocked"),
        WriteAvailability::Refused | WriteAvailability::Wait => {
            (Severity::Bad, "new data is blocked")
        }
    };
    let count = full.len();
    let names = names(full);
    let of = if count == 1 { "disk is" } else { "disks are" };
    let text = format!("{count} {of} full ({}): {effect}", names.join(", "));
    let location = on_machine(&names[0]);
    Some(with_command(finding(Name::DiskFull, severity, names, text), DISK_USAGE, &location))
}

/// The finding for a store that has reached the `store_max` of a member other than the leader.
fn smallest_store(facts: &ClusterState, id: u64) -> Option<Finding> {
    let seen = facts.members.iter().find(|seen| seen.member.id == id)?;
    let name = text::sanitize_fragment(&seen.member.name);
    let text = format!(
        "{name}'s store is full: only deletes and reads succeed. {} on {name}, which has the \
         smallest",
        store_advice(facts)
    );
    let found = finding(Name::StoreFull, Severity::Bad, vec![name], text);
    Some(with_command(found, "quicraft du", "anywhere"))
}

fn too_small(name: &str, report: &Report, setting: &str) -> Option<Finding> {
    let needed = grouped(report.store_bytes_needed?.div_ceil(1 << 20));
    let max = grouped(report.store_bytes_max >> 20);
    let text = format!(
        "{name} is too small for the data and receives none: it needs a store of {needed} MiB, and \
         its {setting} is {max} MiB. Raise its {setting} or memory, or delete keys"
    );
    let found = finding(Name::TooSmall, Severity::Warning, vec![name.to_owned()], text);
    Some(with_command(found, "quicraft du", "anywhere"))
}

fn store_advice(facts: &ClusterState) -> String {
    // As in etcd, deleted values keep their space until a compaction.
    let compact = if facts.has_etcd_flags() { " and compact the history" } else { "" };
    format!("Delete keys{compact}, or raise {}", facts.mode().store_limits())
}

fn store(name: &str, report: &Report, advice: &str) -> Option<Finding> {
    let bytes = report.status.store_bytes;
    let max = report.store_bytes_max;
    let names = vec![name.to_owned()];
    let next = |found| with_command(found, "quicraft du", "anywhere");
    let is_full = report.is_store_full.unwrap_or(max > 0 && bytes >= max);
    if is_full && report.store_limited_by.is_none() {
        // Only the leader enforces the limit.
        let (severity, effect) = match report.status.role {
            RoleName::Leader => (Severity::Bad, "only deletes and reads succeed"),
            _ => (Severity::Notice, "as leader it would reject new data"),
        };
        let text = format!("{name}'s store is full: {effect}. {advice}");
        return Some(next(finding(Name::StoreFull, severity, names, text)));
    }
    let percent =
        u128::from(bytes.saturating_sub(report.discardable_bytes)) * 100 / u128::from(max.max(1));
    (max > 0 && percent >= STORE_PERCENT_MIN).then(|| {
        let text = format!("{name}'s store is {percent}% full. {advice}");
        next(finding(Name::StoreNearlyFull, Severity::Notice, names, text))
    })
}

fn disk(name: &str, report: &Report) -> Option<Finding> {
    let free = report.disk_free_bytes?;
    let all = report.disk_bytes?;
    if free >= DISK_BYTES_MIN || free >= all / 10 || report.status.is_disk_full {
        return None;
    }
    let free = grouped(free >> 20);
    let text = format!("{name}'s disk has {free} MiB left: writes block when it is full");
    let found = finding(Name::DiskNearlyFull, Severity::Notice, vec![name.to_owned()], text);
    Some(with_command(found, "df -h", &on_machine(name)))
}

fn snapshots(name: &str, report: &Report) -> Option<Finding> {
    let failure = report.snapshot_failure.as_ref().filter(|_| !report.is_displaced())?;
    let minutes = failure.for_ms / 60_000;
    let text = match minutes {
        0 => format!("{name}'s snapshots are failing: its WAL will grow until the disk is full"),
        _ => format!(
            "{name}'s snapshots have been failing for {minutes} min: its WAL will grow until the \
             disk is full"
        ),
    };
    let found = finding(Name::SnapshotFails, Severity::Warning, vec![name.to_owned()], text);
    let found = with_command(found, DISK_USAGE, &on_machine(name));
    Some(Finding {
        reasons: vec![format!("{name}: {}", text::sanitize_fragment(&failure.why))],
        ..found
    })
}

fn unreadable_values(name: &str, report: &Report) -> Option<Finding> {
    let count = grouped(Some(report.unreadable_values).filter(|count| *count > 0)?);
    let text = format!(
        "{name} cannot read {count} of its values, and no reachable node has a copy: check its \
         disk, and start any stopped nodes"
    );
    let found = finding(Name::ValuesUnreadable, Severity::Warning, vec![name.to_owned()], text);
    Some(with_command(found, "quicraft manual recover.md#values-are-unreadable", "anywhere"))
}

pub(super) const DISPLACED_PAGE: &str = "recover.md#the-data-directory-was-deleted-or-moved";

fn unusable_files(name: &str, report: &Report, quorum: &Quorum<'_>) -> Option<Finding> {
    if report.file_errors.is_empty() {
        return None;
    }
    if report.is_displaced() {
        let text = format!(
            "{name}'s data directory was deleted, moved or replaced, so it serves only local \
             reads and snapshots. Do not stop it before the data is saved"
        );
        let page = DISPLACED_PAGE;
        let found = finding(Name::FilesUnusable, Severity::Bad, vec![name.to_owned()], text);
        let found = Finding { page: page.to_owned(), ..found };
        return Some(with_command(found, format!("quicraft manual {page}"), "anywhere"));
    }
    let text = format!("{name} has unusable files, and may not survive a restart");
    let found = finding(Name::FilesUnusable, severity(quorum), vec![name.to_owned()], text);
    let reasons =
        report.file_errors.iter().map(|why| format!("{name}: {}", text::sanitize_line(why)));
    let found = Finding { reasons: reasons.collect(), ..found };
    Some(with_command(found, "quicraft manual recover.md#nodes-reject-each-other", "anywhere"))
}

fn on_machine(name: &str) -> String {
    format!("on the machine of {name}")
}

/// The finding for an alarm that a client has raised. Alarms apply to the whole cluster.
fn alarm(report: &Report) -> Option<Finding> {
    let (name, text) = if report.is_corrupt {
        (Name::Diverged, "a CORRUPT alarm is raised: writes are rejected until it is disarmed")
    } else if report.has_space_alarm {
        (Name::StoreFull, "a NOSPACE alarm is raised: new data is rejected until it is disarmed")
    } else {
        return None;
    };
    let found = finding(name, Severity::Bad, Vec::new(), text.to_owned());
    Some(with_command(found, "quicraft audit", "as an admin, to see who raised it"))
}

fn backup_target(name: &str, report: &Report) -> Option<Finding> {
    let why = text::sanitize_line(report.backup_target_error.as_ref()?);
    let text = format!("{name} cannot enable the backups to its backup_target");
    let found = finding(Name::BackupTargetUnusable, Severity::Warning, vec![name.to_owned()], text);
    Some(Finding { reasons: vec![format!("{name}: {why}")], ..found })
}

/// The finding for the certificate that expires first. A certificate that the node renews itself is
/// reported only if its renewal is overdue.
fn certificate(name: &str, report: &Report, quorum: &Quorum<'_>) -> Option<Finding> {
    let renewal_ms = report.certificate_renewal_ms;
    let will_renew = renewal_ms.is_some_and(|at| report.now_ms < at.saturating_add(RENEWAL_MS));
    let all = report.status.certificates.iter();
    let all = all.filter(|one| one.name == AUTHORITY || one.days_left < 0 || !will_renew);
    // If both expire on the same day, report the CA: renewing the certificate would not help.
    let by_end = |one: &&CertificateStatus| (one.days_left, one.name != AUTHORITY);
    let soonest = all.min_by_key(by_end)?;
    let is_ca = soonest.name == AUTHORITY;
    let renews = renewal_ms.is_some() && !is_ca;
    let of = if is_ca { "the CA" } else { name };
    let expires = |when: String| {
        let cause = if renews { ", and its automatic renewal is failing: see its log" } else { "" };
        let text = format!("{of}'s certificate expires {when}{cause}");
        (Name::CertificateExpiring, Severity::Warning, text)
    };
    let (kind, severity, text) = match soonest.days_left {
        DAYS_MIN.. => return None,
        ..0 => {
            let text = format!("{of}'s certificate has expired: new connections fail");
            (Name::CertificateExpired, severity(quorum), text)
        }
        0 => expires("today".to_owned()),
        1 => expires("in 1 day".to_owned()),
        days => expires(format!("in {days} days")),
    };
    let members = if is_ca { Vec::new() } else { vec![name.to_owned()] };
    let found = finding(kind, severity, members, text);
    if renews {
        // Such a node has the key of the intermediate CA. A reported certificate name is untrusted.
        return Some(with_command(found, format!("quicraft cert renew {name}"), &on_machine(name)));
    }
    let command = if is_ca { "quicraft cert show" } else { "quicraft cert renew --all" };
    Some(with_command(found, command, "where ca.key is stored"))
}

/// The finding for the first certificate from an external CA to expire. It is only a notice until
/// then, because such a CA may issue and renew certificates with a lifetime of days.
fn external_certificate(name: &str, report: &Report, quorum: &Quorum<'_>) -> Option<Finding> {
    let first = report.external_certificates.iter().min_by_key(|it| it.expires_ms)?;
    let days_left = first.expires_ms.checked_sub(report.now_ms).map(|left_ms| left_ms / 86_400_000);
    let (kind, severity, state) = match days_left {
        Some(EXTERNAL_DAYS_MIN..) => return None,
        Some(days) => {
            let state = format!("expires within {}", text::counted(days + 1, "day"));
            (Name::CertificateExpiring, Severity::Notice, state)
        }
        None => (Name::CertificateExpired, severity(quorum), "has expired".to_owned()),
    };
    let file = text::sanitize_fragment(&first.file);
    let text =
        format!("{name}'s certificate {file} {state}: replace the file; no restart is needed");
    Some(finding(kind, severity, vec![name.to_owned()], text))
}

/// The finding for connections and requests rejected since the node started. Handshake timeouts are
/// excluded, because clients that give up cause them in a healthy cluster too.
fn rejected(name: &str, report: &Report) -> Option<Finding> {
    let (stats, etcd) = (&report.status.doors, report.limit_rejections);
    let sum = |of: fn(&PortStats) -> u64| of(&stats.client) + of(&stats.peer);
    let counts = [
        (sum(|port| port.refused), "connections (limit reached)"),
        (sum(|port| port.ignored), "handshakes (limit reached)"),
        (etcd.open_files, "etcd connections (open file limit reached: raise ulimit -n)"),
        (etcd.client_memory, "etcd connections or watches (client memory is full: add memory)"),
        (stats.busy, "requests (overloaded)"),
        (stats.not_taken, "streams (responses not read)"),
        (stats.half_frames, "requests (incomplete at timeout)"),
    ];
    let counts = counts.into_iter().filter(|&(count, _)| count > 0);
    let words: Vec<String> = counts.map(|(count, what)| format!("{count} {what}")).collect();
    (!words.is_empty()).then(|| {
        let text = format!("{name} has rejected {} since it started", words.join(", "));
        let found = finding(Name::Rejected, Severity::Good, vec![name.to_owned()], text);
        with_command(found, "quicraft top", "anywhere")
    })
}

/// Findings for members whose clocks differ from the median. Certificate validity and revision
/// timestamps depend on the clock.
fn clocks(facts: &ClusterState) -> Vec<Finding> {
    let reported = || facts.responding().filter(|(_, report)| report.now_ms > 0);
    let mut times: Vec<u64> = reported().map(|(_, report)| report.now_ms).collect();
    times.sort_unstable();
    // With only two clocks, it is impossible to tell which one is wrong.
    let Some(&middle) = times.get(times.len() / 2).filter(|_| times.len() > 2) else {
        return Vec::new();
    };
    let wrong = reported().filter(|(_, report)| report.now_ms.abs_diff(middle) >= CLOCK_MS);
    let found = wrong.map(|(seen, report)| {
        let name = text::sanitize_fragment(&seen.member.name);
        // Round to seconds, because the reports arrive a few milliseconds apart.
        let seconds = grouped((report.now_ms.abs_diff(middle) + 500) / 1000);
        let direction = if report.now_ms > middle { "ahead" } else { "behind" };
        let text = format!("{name}'s clock is {seconds} s {direction}: synchronize it with NTP");
        let location = on_machine(&name);
        with_command(
            finding(Name::ClockSkew, Severity::Notice, vec![name], text),
            "date -u",
            &location,
        )
    });
    found.collect()
}

/// Store usage, in percent of `store_max`, at which a finding is reported.
const STORE_PERCENT_MIN: u128 = 85;
/// A finding is reported when free disk space is below both this value and 10% of the disk.
const DISK_BYTES_MIN: u64 = 10 << 30;
/// Certificates that are valid for at least this many more days produce no finding.
pub(super) const DAYS_MIN: i64 = 31;
/// The same for external certificates, which tools commonly renew when 30 days are left.
const EXTERNAL_DAYS_MIN: u64 = 30;
/// The name under which CA certificates are reported.
const AUTHORITY: &str = "ca";
/// Clock skew at which a finding is reported.
const CLOCK_MS: u64 = 60_000;
/// The time that a node may take to renew its certificate and load the new one.
const RENEWAL_MS: u64 = 30_000;
/// A file system that has run out of inodes reports the same error as a full one.
const DISK_USAGE: &str = "df -h && df -i";
