//! Health probe endpoints, in the format of Kubernetes and etcd.
//!
//! A failure returns status 503 with one line per failed check. `?verbose` lists every check, and
//! `?exclude=CHECK` skips one.
//!
//! `/livez` uses only the node's local progress indicators, so it never contacts another node and
//! never waits.

use http::{Response, StatusCode};

use super::query::Query;
use super::response::{Body, json, text};
use crate::server::{Activity, Check, CheckInputs};

/// `/livez`: whether the process is making progress.
pub(super) fn livez(facts: &CheckInputs, query: Query<'_>) -> Response<Body> {
    respond(Check::ALIVE, facts, query)
}

/// `/readyz`: whether the node is ready to serve clients. `/readyz/CHECK` runs a single check.
pub(super) fn readyz(facts: &CheckInputs, only: Option<&str>, query: Query<'_>) -> Response<Body> {
    let checks = match only {
        None => Check::READY,
        Some(name) => match Check::READY.iter().position(|check| check.name() == name) {
            Some(index) => &Check::READY[index..=index],
            None => return text(StatusCode::NOT_FOUND, "unknown check\n"),
        },
    };
    respond(checks, facts, query)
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
    if !query.has("verbose") {
        lines = lines.split_inclusive('\n').filter(|line| line.starts_with("[-]")).collect();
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
    match health_problem(facts, query) {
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
    let reads = if is_local { node.local_read_ok } else { node.quorum_read_ok };
    for (alarm, is_raised, reason) in [
        ("NOSPACE", node.alarms.no_space, "ALARM NOSPACE"),
        ("CORRUPT", node.alarms.corrupt, "ALARM CORRUPT"),
        ("CERT_EXPIRED", node.alarms.certificate_expired, "ALARM CERT_EXPIRED"),
    ] {
        if is_raised && !query.is("exclude", alarm) {
            return Some(reason);
        }
    }
    if !node.has_leader && !is_local {
        return Some("RAFT NO LEADER");
    }
    (!reads).then_some("RANGE ERROR:etcdserver: request timed out")
}
