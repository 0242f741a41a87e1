//! `/health`: this node's view of the cluster's health, in etcd's format.
//!
//! `?serializable=true` checks only the local node. `?exclude=NOSPACE` ignores an alarm.
//!
//! This is not a liveness probe (use `/livez`): a full disk makes it fail, and a restart would not
//! help.

use http::{Response, StatusCode};

use super::query::Query;
use super::response::{Body, json};
use crate::server::Facts;

pub(super) fn respond(facts: &Facts, query: Query<'_>) -> Response<Body> {
    match problem(facts, query) {
        None => json(StatusCode::OK, "{\"health\":\"true\",\"reason\":\"\"}"),
        Some(reason) => {
            let body = format!("{{\"health\":\"false\",\"reason\":\"{reason}\"}}");
            json(StatusCode::SERVICE_UNAVAILABLE, body)
        }
    }
}

/// Returns etcd's reason string for the first failing check.
fn problem(facts: &Facts, query: Query<'_>) -> Option<&'static str> {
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
