//! Builds the cluster overview of the status page from the members' reports.
//!
//! [`view`] takes the current reports, plus the last known report of each unreachable member. The
//! resulting [`View`] is the JSON of `/api/v1/status`.

use std::collections::BTreeMap;

use serde::Serialize;
use serde_json::{Value as Json, json};
use tokio::time::Instant;

use super::clients::{self, Client};
use super::member::{LastReport, Node, node};
use super::series::{self, ClusterEvent, Series};
use crate::health::{Evaluation, Facts, Finding, Severity, Writes, evaluate};

/// The cluster status as seen by one node.
#[derive(Debug, Serialize)]
pub(super) struct View {
    cluster: String,
    /// The ID of the responding node.
    node: u64,
    /// The time of the response, in Unix milliseconds.
    now_ms: u64,
    takes_writes: bool,
    /// What currently happens to a write that adds data.
    writes: Writes,
    /// The number of voters that can fail without blocking writes.
    failure_tolerance: usize,
    /// The health findings, most severe first; never empty.
    findings: Vec<Finding>,
    /// The findings in their original JSON format, kept for compatibility.
    health: Vec<Json>,
    nodes: Vec<Node>,
    /// The members' samples of the last few seconds.
    series: Vec<Series>,
    events: Vec<ClusterEvent>,
    clients: Vec<Client>,
}

/// Builds the current cluster status.
pub(super) fn view(
    facts: &Facts,
    last_reports: &BTreeMap<u64, LastReport>,
    own: u64,
    now: Instant,
) -> View {
    let Evaluation { takes_writes, writes, tolerance, findings, .. } = evaluate(facts);
    let members = &facts.members;
    let own_report = members.iter().find(|seen| seen.member.id == own);
    let own_status = own_report.and_then(|seen| seen.status());
    let health = |finding: &Finding| {
        let command = finding.command.iter().zip(&finding.place).next();
        let weight = match finding.severity {
            Severity::Notice => Severity::Warning,
            severity => severity,
        };
        json!({ "weight": weight, "text": finding.text, "command": command })
    };
    View {
        cluster: own_status.map_or_else(String::new, |status| status.cluster.clone()),
        node: own,
        now_ms: series::now_ms(members, own),
        takes_writes,
        writes,
        failure_tolerance: tolerance,
        health: findings.iter().map(health).collect(),
        findings,
        nodes: members
            .iter()
            .map(|seen| node(facts, seen, last_reports.get(&seen.member.id), now))
            .collect(),
        series: series::of(members, own, 0),
        events: series::events(members, own),
        clients: clients::of(members),
    }
}

#[cfg(test)]
mod tests;
