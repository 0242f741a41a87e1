//! Metrics for the node's Raft role, its Raft log, and its latencies.

use super::Families;
use crate::health::Name;
use crate::metrics::{LOG_LINES, LOG_LINES_LOST};
use crate::node::{Outcomes, Stats};
use crate::proto::client::{MemberInfo, MemberKind, RoleName, Status};
use crate::server::{Activity, ClusterView, Phase, Service};
use crate::text;

pub(super) fn add(families: &mut Families, service: &Service, status: &Status) {
    add_version(families, status);
    add_role(families, service, status);
    add_log(families, service, status);
    add_times(families, service);
}

/// Adds the node's state, which is available even while the node has no service.
pub(super) fn add_state(families: &mut Families, activity: &Activity, service: Option<&Service>) {
    let current = match activity.phase() {
        Phase::Joining => "joining",
        Phase::Reading | Phase::Replaying => "recovering",
        Phase::Repairing => "repairing",
        Phase::Stopping => "stopping",
        Phase::Running => match service.map(|service| service.status().role) {
            Some(RoleName::Leader) => "leader",
            Some(RoleName::PreCandidate | RoleName::Candidate) => "candidate",
            _ => "follower",
        },
    };
    let states = families.add("quicraft_node_state");
    for state in STATES {
        states.set([state], state == current);
    }
    families.set("quicraft_repairs_total", activity.repairs.get());
}

/// Adds the counters of the process's log messages.
pub(super) fn add_log_messages(families: &mut Families) {
    let lines = families.add("quicraft_log_messages_total");
    for (level, count) in ["error", "warn", "info", "debug"].into_iter().zip(&LOG_LINES) {
        lines.set([level], count.get());
    }
    families.set("quicraft_log_messages_lost_total", LOG_LINES_LOST.get());
}

fn add_version(families: &mut Families, status: &Status) {
    let (version, commit) = text::release(&status.version);
    families
        .add("quicraft_build_info")
        .set([version, &status.name, &status.cluster, commit], 1_u64);
    families.set("quicraft_feature_level", u64::from(status.level.0));
}

fn add_role(families: &mut Families, service: &Service, status: &Status) {
    let ClusterView { members, leader, .. } = service.cluster_view();
    let is_leader = status.role == RoleName::Leader;
    families.set("quicraft_has_leader", leader.is_some());
    families.set("quicraft_is_leader", is_leader);
    families.set("quicraft_term", status.term);
    let events = &service.metrics.turns.events;
    families.set("quicraft_leader_changes_total", events.leaders.get());
    families
        .add("quicraft_elections_started_total")
        .set(["prevote"], events.prevotes.get())
        .set(["vote"], events.elections.get());
    add_members(
        families,
        &members,
        is_leader.then(|| service.monitoring.findings.newest().tolerance),
    );
    let findings = families.add("quicraft_finding");
    let current = service.monitoring.findings.newest().findings;
    for name in Name::all().map(Name::as_str) {
        findings.set([name], current.iter().any(|finding| finding.name == name));
    }
}

fn add_members(families: &mut Families, members: &[MemberInfo], tolerance: Option<usize>) {
    let count = |kind| members.iter().filter(|member| member.kind == kind).count();
    families
        .add("quicraft_members")
        .set(["voter"], count(MemberKind::Voter))
        .set(["learner"], count(MemberKind::Learner))
        .set(["leaving"], count(MemberKind::Leaving));
    families.set_known("quicraft_failure_tolerance", tolerance);
}

fn add_log(families: &mut Families, service: &Service, status: &Status) {
    families.set("quicraft_last_log_index", status.last_log_index);
    families.set("quicraft_durable_index", status.durable_index);
    families.set("quicraft_commit_index", status.commit_index);
    families.set("quicraft_applied_index", status.applied_index);
    let Stats { outcomes, writes_open, .. } = service.numbers();
    let Outcomes { applied, refused, unknown } = outcomes;
    families
        .add("quicraft_proposals_total")
        .set(["applied"], applied)
        .set(["refused"], refused)
        .set(["unknown"], unknown);
    families.set("quicraft_proposals_in_flight", writes_open);
}

fn add_times(families: &mut Families, service: &Service) {
    let turns = &service.metrics.turns;
    families.set("quicraft_commit_duration_seconds", &turns.commit);
    families.set("quicraft_read_round_duration_seconds", &turns.read_round);
    families
        .add("quicraft_request_duration_seconds")
        .set(["write"], &turns.writes)
        .set(["read"], &turns.reads);
    families.set("quicraft_queue_duration_seconds", &turns.queue);
    families.set("quicraft_turn_duration_seconds", &turns.turn);
    families.set("quicraft_apply_duration_seconds", &turns.apply);
    families.set("quicraft_turn_entries", &turns.entries);
    families.set("quicraft_heartbeat_late_seconds", &turns.heartbeat_late);
    let slow = families.add("quicraft_slow_requests_total");
    for (cause, count) in service.metrics.slow.counts() {
        slow.set([cause], count);
    }
}

const STATES: [&str; 7] =
    ["joining", "recovering", "repairing", "follower", "candidate", "leader", "stopping"];
