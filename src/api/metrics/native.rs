//! Collects the metrics under Quicraft's names: Raft, peers, storage, clients and the process.

use std::collections::BTreeSet;
use std::time::Duration;

use super::Families;
use super::family::{Family, Value};
use crate::health::Name;
use crate::metrics::{LOG_LINES, LOG_LINES_LOST};
use crate::node::run::clock_ns;
use crate::node::{Outcomes, Stats};
use crate::proto::client::{MemberInfo, MemberKind, RoleName, Status};
use crate::server::{Activity, ClusterView, PeerTraffic, Phase, Service, process_usage};
use crate::store::corruption;
use crate::text;

/// Collects the metrics under Quicraft's names. Only a few are available during recovery.
pub fn native(activity: &Activity, service: Option<&Service>) -> Families {
    let mut families = Families::default();
    add_state(&mut families, activity, service);
    if let Some(service) = service {
        let status = service.status();
        add_node(&mut families, service, &status);
        add_peers(&mut families, service, &status);
        add_storage(&mut families, service, &status);
        add_clients(&mut families, service, &status);
    }
    add_log_messages(&mut families);
    add_process(&mut families);
    families
}

fn add_node(families: &mut Families, service: &Service, status: &Status) {
    add_version(families, status);
    add_role(families, service, status);
    add_log(families, service, status);
    add_times(families, service);
}

/// Adds the metrics for the node's lifecycle state, which are available even during recovery.
fn add_state(families: &mut Families, activity: &Activity, service: Option<&Service>) {
    let current = match activity.phase() {
        Phase::Joining | Phase::Standby => "joining",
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
    families.set("quicraft_corrupt_files_total", corruption::count());
}

/// Adds the counters of the process's log messages.
fn add_log_messages(families: &mut Families) {
    let lines = families.add("quicraft_log_messages_total");
    for (level, count) in ["error", "warn", "info", "debug"].into_iter().zip(&LOG_LINES) {
        lines.set([level], count.get());
    }
    families.set("quicraft_log_messages_lost_total", LOG_LINES_LOST.get());
}

fn add_version(families: &mut Families, status: &Status) {
    let (version, commit) = text::split_version(&status.version);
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
    families.set("quicraft_leader_changes_total", events.leader_changes.get());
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
    let severities = families.add("quicraft_finding_severity");
    for (name, severity) in BTreeSet::from_iter(current.iter().map(|it| (&it.name, it.severity))) {
        severities.set([name.as_str(), severity.as_str()], true);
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
    let Stats { outcomes, writes_open, .. } = service.stats();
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

fn add_peers(families: &mut Families, service: &Service, status: &Status) {
    let members = service.members();
    let name = |id: u64| {
        let member = members.iter().find(|member| member.id == id);
        member.map_or_else(|| format!("id {id}"), |member| member.name.clone())
    };
    let peers = service.monitoring.traffic.read();
    let mut add = |family, value: fn(&PeerTraffic) -> Value| {
        add_each(families, family, &peers, name, value);
    };
    add("quicraft_peer_connected", |peer| peer.is_connected.into());
    add("quicraft_peer_rtt_seconds", |peer| Value::times(peer.rtt, peer.rtt_sum));
    add("quicraft_peer_sent_bytes_total", |peer| peer.totals.sent_bytes.into());
    add("quicraft_peer_received_bytes_total", |peer| peer.totals.received_bytes.into());
    add("quicraft_peer_send_failures_total", |peer| peer.failures.into());
    add("quicraft_peer_lost_packets_total", |peer| peer.totals.lost_packets.into());
    add("quicraft_peer_congestion_window_bytes", |peer| peer.window_bytes.into());
    let lag = families.add("quicraft_peer_lag_entries");
    // Skip peers whose match index a new leader has not learned yet.
    for peer in status.peers.iter().filter(|peer| peer.match_index > 0) {
        lag.set([&name(peer.id)], status.commit_index.saturating_sub(peer.match_index));
    }
}

/// Adds a family with a series for each peer.
pub(super) fn add_each(
    families: &mut Families,
    family: &'static str,
    peers: &[PeerTraffic],
    name: impl Fn(u64) -> String,
    value: fn(&PeerTraffic) -> Value,
) {
    let family = families.add(family);
    for peer in peers {
        family.set([&name(peer.id.0)], value(peer));
    }
}

fn add_storage(families: &mut Families, service: &Service, status: &Status) {
    add_store(families, service, status);
    add_disk(families, service, status);
    add_snapshots(families, service, status);
    add_backups(families, service);
}

fn add_store(families: &mut Families, service: &Service, status: &Status) {
    let numbers = service.stats();
    families.set("quicraft_store_keys", status.keys);
    families.set("quicraft_store_bytes", status.store_bytes);
    families.set("quicraft_store_dead_bytes", numbers.dead_bytes);
    families.set("quicraft_store_discardable_bytes", numbers.discardable_bytes);
    families.set("quicraft_store_read_cache_bytes", numbers.read_cache_bytes);
    let size = service.store_size();
    families.set("quicraft_store_max_bytes", size.stored_bytes_max.0);
    families.set("quicraft_store_plain_bytes", size.plain_bytes.0);
    families.set("quicraft_revision", status.revision);
    families.set("quicraft_oldest_revision", status.oldest_revision);
    families.set("quicraft_sessions", numbers.sessions);
    families.set("quicraft_leases", status.leases);
    families.set("quicraft_state_mismatches_total", service.metrics.turns.events.divergences.get());
}

fn add_disk(families: &mut Families, service: &Service, status: &Status) {
    let log = &service.metrics.log;
    families.set("quicraft_wal_sync_duration_seconds", &log.sync);
    let running = Duration::from_nanos(log.running_ns(clock_ns()));
    families.set("quicraft_wal_sync_in_progress_seconds", running);
    families.set("quicraft_wal_bytes", status.log_bytes);
    let space = service.space();
    families.set_known("quicraft_disk_free_bytes", space.map(|space| space.free_bytes));
    families.set_known("quicraft_disk_size_bytes", space.map(|space| space.size_bytes));
    let Stats { is_disk_full, waits_for_space, .. } = service.stats();
    families
        .add("quicraft_disk_room")
        .set(["ample"], !is_disk_full)
        .set(["reserve"], is_disk_full && !waits_for_space)
        .set(["none"], waits_for_space);
}

fn add_snapshots(families: &mut Families, service: &Service, status: &Status) {
    let checkpoints = &service.metrics.checkpoints;
    let events = &service.metrics.turns.events;
    families.set("quicraft_snapshot_index", status.snapshot_index);
    let succeeded_s = Some(checkpoints.succeeded_s.get()).filter(|&at_s| at_s > 0);
    families.set_known("quicraft_snapshot_last_success_timestamp_seconds", succeeded_s);
    families.set("quicraft_checkpoint_duration_seconds", &checkpoints.duration);
    families.set("quicraft_checkpoint_failures_total", checkpoints.failed.get());
    families
        .add("quicraft_snapshot_transfers_total")
        .set(["sent"], events.snapshots_sent.get())
        .set(["lost"], events.snapshots_failed.get())
        .set(["no_room"], events.snapshots_no_space.get())
        .set(["received"], events.snapshots_received.get());
}

fn add_backups(families: &mut Families, service: &Service) {
    let backup = service.monitoring.findings.newest().backup.filter(|it| !it.suspended);
    families.set("quicraft_backup_enabled", backup.is_some());
    let age_ms = backup.as_ref().and_then(|backup| backup.last_backup_age_ms);
    families.set_known("quicraft_backup_age_seconds", age_ms.map(Duration::from_millis));
    let lag = backup.map(|backup| Duration::from_millis(backup.archive_lag_ms));
    families.set_known("quicraft_backup_archive_lag_seconds", lag);
}

fn add_clients(families: &mut Families, service: &Service, status: &Status) {
    add_requests(families, service);
    super::clients::add_loads(families, service);
    add_connections(families, service, status);
    families.set("quicraft_watches", status.watches);
    families.set("quicraft_watch_lag_revisions", service.watch_lag());
    families.set("quicraft_watches_compacted_total", service.metrics.watches_compacted.get());
    let quorum_waits = service.metrics.calls.get().map_or(0, |calls| calls.quorum_waits.get());
    families.set("quicraft_etcd_quorum_waits_total", quorum_waits);
    let certificates = add_external_expiry(families, service);
    let (authorities, own): (Vec<_>, Vec<_>) =
        status.certificates.iter().partition(|certificate| certificate.name == "ca");
    for (subject, found) in [("node", own), ("authority", authorities)] {
        if let Some(first) = found.iter().map(|certificate| certificate.not_after_s).min() {
            certificates.set([subject], first);
        }
    }
    let renewal = families.add("quicraft_certificate_renewal_timestamp_seconds");
    if let Some(renewal_ms) = service.certificate_renewal_ms() {
        renewal.set(["node"], renewal_ms / 1000);
    }
    let clients = families.add("quicraft_client_certificate_expiry_timestamp_seconds");
    for client in service.monitoring.findings.newest().expiring_clients {
        clients.set([&client.name], client.expires_ms / 1000);
    }
}

/// Adds the family of expiry times, with a series for each external certificate file.
pub(super) fn add_external_expiry<'a>(
    families: &'a mut Families,
    service: &Service,
) -> &'a mut Family {
    let family = families.add("quicraft_certificate_expiry_timestamp_seconds");
    for certificate in service.monitoring.external_certificates.current() {
        family.set([&certificate.subject], certificate.expires_ms / 1000);
    }
    family
}

fn add_requests(families: &mut Families, service: &Service) {
    let requests = families.add("quicraft_requests_total");
    for (op, code, count) in service.metrics.requests.counts() {
        requests.set(["quicraft", op, code], count);
    }
    let calls = service.metrics.calls.get();
    for method in calls.iter().flat_map(|calls| &calls.methods) {
        for (code, count) in method.codes().filter(|&(_, count)| count > 0) {
            requests.set(["etcd", &snake_case(method.name), &snake_case(code)], count);
        }
    }
}

fn add_connections(families: &mut Families, service: &Service, status: &Status) {
    let frontends = &status.doors;
    families
        .add("quicraft_connections")
        .set(["client"], frontends.client.connections)
        .set(["peer"], frontends.peer.connections);
    families
        .add("quicraft_connections_refused_total")
        .set(["client"], frontends.client.refused)
        .set(["peer"], frontends.peer.refused);
    let handshakes = families.add("quicraft_handshake_failures_total");
    let gates = &service.limits.gates;
    let ports = [
        ("client", &gates.client.handshakes),
        ("peer", &gates.peer.handshakes),
        ("etcd", &gates.etcd),
    ];
    for (port, counted) in ports {
        for (reason, count) in counted.counts() {
            handshakes.set([port, reason], count);
        }
    }
    families
        .add("quicraft_streams_ended_total")
        .set(["unread"], frontends.not_taken)
        .set(["incomplete"], frontends.half_frames);
    families
        .add("quicraft_buffer_bytes")
        .set(["replies"], frontends.reply_bytes)
        .set(["requests"], frontends.half_frame_bytes);
}

/// Converts a name to snake case: `DeleteRange` to `delete_range`, and `OK` to `ok`.
fn snake_case(name: &str) -> String {
    let mut words = String::new();
    let mut is_after_lower = false;
    for letter in name.chars() {
        if letter.is_ascii_uppercase() && is_after_lower {
            words.push('_');
        }
        is_after_lower = !letter.is_ascii_uppercase();
        words.push(letter.to_ascii_lowercase());
    }
    words
}

/// Adds the process metrics, if the operating system provides them.
pub(super) fn add_process(families: &mut Families) {
    let Some(usage) = process_usage() else { return };
    families.set("process_cpu_seconds_total", usage.load.cpu.as_secs_f64());
    families.set("process_resident_memory_bytes", usage.load.resident_bytes);
    families.set("process_virtual_memory_bytes", usage.virtual_bytes);
    families.set("process_open_fds", usage.open_files);
    if let Some(files_max) = usage.files_max {
        families.set("process_max_fds", files_max);
    }
    families.set("process_start_time_seconds", usage.started);
}

const STATES: [&str; 7] =
    ["joining", "recovering", "repairing", "follower", "candidate", "leader", "stopping"];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn etcd_names_are_converted_to_snake_case() {
        for (name, expected) in [
            ("Put", "put"),
            ("DeleteRange", "delete_range"),
            ("LeaseTimeToLive", "lease_time_to_live"),
            ("HashKV", "hash_kv"),
            ("OK", "ok"),
            ("DeadlineExceeded", "deadline_exceeded"),
        ] {
            assert_eq!(snake_case(name), expected);
        }
    }
}
