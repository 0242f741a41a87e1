//! Health probe endpoints, in the format of Kubernetes and etcd.
//!
//! A failure returns status 503 with one line per check. `?verbose` also lists the checks after a
//! success, and `?exclude=CHECK` skips one.
//!
//! `/livez` uses only the node's local progress indicators, so it never contacts another node and
//! never waits.

use http::{Response, StatusCode};

use super::query::Query;
use super::response::{Body, json, text};
use crate::metrics::HEALTH_PROBES;
use crate::proto::report::Report;
use crate::server::{Activity, Check, CheckInputs};

/// `/livez`: whether the process is making progress. `/livez/CHECK` runs a single check.
pub(super) fn livez(facts: &CheckInputs, only: Option<&str>, query: Query<'_>) -> Response<Body> {
    run(Check::ALIVE, only, &facts.for_liveness(), query)
}

/// `/readyz`: whether the node is ready to serve clients. `/readyz/CHECK` runs a single check.
pub(super) fn readyz(facts: &CheckInputs, only: Option<&str>, query: Query<'_>) -> Response<Body> {
    run(Check::READY, only, facts, query)
}

fn run(all: &[Check], only: Option<&str>, facts: &CheckInputs, query: Query<'_>) -> Response<Body> {
    match only.map(|name| all.iter().find(|check| check.name() == name)) {
        None => respond(all, facts, query),
        Some(Some(check)) => respond(&[*check], facts, query),
        Some(None) => text(StatusCode::NOT_FOUND, "unknown check\n"),
    }
}

/// Whether a request for `/readyz` includes the check that waits for a quorum.
pub(super) fn needs_quorum(only: Option<&str>, query: Query<'_>) -> bool {
    let name = Check::LinearizableRead.name();
    only.is_none_or(|only| only == name) && !query.is("exclude", name)
}

/// Whether `only` selects a `/readyz` check that needs only local state, and no quorum read.
pub(super) fn is_local(only: Option<&str>) -> bool {
    only.is_some_and(|name| Check::OWN.iter().any(|check| check.name() == name))
}

/// `/startupz`: whether recovery has finished, and its progress.
pub(super) fn startupz(activity: &Activity) -> Response<Body> {
    if activity.phase().is_started() {
        text(StatusCode::OK, "ok\n")
    } else {
        text(StatusCode::SERVICE_UNAVAILABLE, format!("the node {activity}\n"))
    }
}

/// Evaluates the checks and builds the probe response.
fn respond(checks: &[Check], facts: &CheckInputs, query: Query<'_>) -> Response<Body> {
    let mut lines = String::new();
    let mut is_good = true;
    let is_excluded = |check: &Check| query.is("exclude", check.name());
    for check in checks.iter().copied() {
        let name = check.name();
        match facts.evaluate(check) {
            _ if is_excluded(&check) => lines += &format!("[+]{name} excluded: ok\n"),
            Ok(()) => lines += &format!("[+]{name} ok\n"),
            Err(why) => {
                is_good = false;
                lines += &format!("[-]{name} failed: {why}\n");
            }
        }
    }
    if query.all("exclude").any(|name| checks.iter().all(|check| check.name() != name)) {
        lines += "warning: exclude specifies an unknown check\n";
    }
    if is_good && !query.has("verbose") {
        lines.clear();
    }
    if is_good {
        text(StatusCode::OK, lines + "ok\n")
    } else {
        text(StatusCode::SERVICE_UNAVAILABLE, lines)
    }
}

/// `/health`: this node's view of the cluster's health, in etcd's format.
/// `?serializable=true` checks only the local node. `?exclude=NOSPACE` ignores an alarm.
/// This is not a liveness probe (use `/livez`): a full disk makes it fail, and a restart would not
/// help.
pub(super) fn health(facts: &CheckInputs, query: Query<'_>) -> Response<Body> {
    let problem = health_problem(facts, query);
    HEALTH_PROBES[usize::from(problem.is_some())].add_shared(1);
    match problem {
        None => json(StatusCode::OK, "{\"health\":\"true\",\"reason\":\"\"}"),
        Some(reason) => {
            let body = format!("{{\"health\":\"false\",\"reason\":\"{reason}\"}}");
            json(StatusCode::SERVICE_UNAVAILABLE, body)
        }
    }
}

/// Returns etcd's reason string for the first failing check.
fn health_problem(facts: &CheckInputs, query: Query<'_>) -> Option<&'static str> {
    let node = &facts.condition;
    let is_local = query.is("serializable", "true");
    let read = if is_local { Check::SerializableRead } else { Check::LinearizableRead };
    for (alarm, is_raised, reason) in [
        ("NOSPACE", node.alarms.no_space, "ALARM NOSPACE"),
        ("CORRUPT", node.alarms.corrupt, "ALARM CORRUPT"),
        ("CERT_EXPIRED", node.alarms.certificate_expired, "ALARM CERT_EXPIRED"),
    ] {
        if is_raised && !query.is("exclude", alarm) {
            return Some(reason);
        }
    }
    if node.is_displaced && !is_local {
        return Some(Report::DISPLACED);
    }
    if !node.has_leader && !is_local {
        return Some("RAFT NO LEADER");
    }
    facts.evaluate(read).is_err().then_some("RANGE ERROR:etcdserver: request timed out")
}
