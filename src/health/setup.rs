//! Findings about how the members are set up: open or closed ports, volatile data, and the level.

use super::cluster::names;
use super::facts::ClusterState;
use super::finding::{Name, finding};
use crate::proto::report::{Finding, Report, Severity};
use crate::text;

/// The time that a new cluster may take to create its root user.
const ROOT_SETUP_MS: u64 = 10_000;

pub(super) fn findings(facts: &ClusterState) -> Vec<Finding> {
    let about = |name, severity, applies: fn(&Report) -> bool, text: fn(&str) -> String| {
        let members = names(facts.responding().filter(|(_, it)| applies(it)).map(|(it, _)| it));
        let text = text(&members.join(", "));
        (!members.is_empty()).then(|| finding(name, severity, members, text))
    };
    let level = about(
        Name::LevelTooLow,
        Severity::Bad,
        |report| report.is_below_floor,
        |_| "writes are rejected until the feature level is raised: start all members".to_owned(),
    );
    let closed = about(
        Name::AwaitingRoot,
        Severity::Warning,
        |report| report.awaits_root && report.uptime_ms >= Some(ROOT_SETUP_MS),
        |list| format!("the etcd port of {list} is closed until root has a password: see the log"),
    );
    let open = about(
        Name::OpenPort,
        Severity::Notice,
        |report| !report.open_listeners.is_empty(),
        |list| format!("anyone who can reach {list} has full read, write and admin access"),
    );
    let volatile = about(
        Name::VolatileData,
        Severity::Notice,
        |report| report.is_volatile,
        |list| format!("the data of {list} is in memory (tmpfs), and is lost at a reboot"),
    );
    let open = open.map(|found| Finding { reasons: open_listeners(facts), ..found });
    [level, closed, open, volatile].into_iter().flatten().collect()
}

fn open_listeners(facts: &ClusterState) -> Vec<String> {
    let open = facts.responding().filter(|(_, report)| !report.open_listeners.is_empty());
    let reasons = open.map(|(seen, report)| {
        let (name, listeners) = (&seen.member.name, report.open_listeners.join(", "));
        text::sanitize_line(&format!("{name}: no certificate or password is needed at {listeners}"))
    });
    reasons.collect()
}
