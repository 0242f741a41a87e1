//! The metrics that etcd dashboards and alerts query, with the types and labels that etcd uses for
//! them.
//!
//! Each value has the same meaning as in etcd where Quicraft has an equivalent. Otherwise the help
//! text describes the difference.

use std::time::Duration;

use super::Families;
use super::family::Value;
use super::native::add_each;
use crate::api::etcd_ids::{CLUSTER_VERSION, VERSION};
use crate::metrics::{CODES, Calls, HEALTH_PROBES, Histogram, MethodMetrics, bound};
use crate::proto::client::{MemberKind, RoleName, Status};
use crate::server::{ClusterView, PeerTraffic, Service, process_usage};

pub(super) fn families(service: &Service, status: &Status) -> Families {
    let mut families = Families::default();
    add_server(&mut families, service, status);
    add_store(&mut families, service, status);
    add_operations(&mut families, service);
    add_peers(&mut families, service, status);
    if let Some(calls) = service.metrics.calls.get() {
        add_methods(&mut families, calls);
        add_calls(&mut families, calls);
    }
    if let Some(usage) = process_usage() {
        families.set("os_fd_used", usage.open_files);
        families.set("os_fd_limit", usage.files_max.unwrap_or(u64::MAX));
    }
    families
}

fn add_server(families: &mut Families, service: &Service, status: &Status) {
    let ClusterView { members, leader, .. } = service.cluster_view();
    let is_learner =
        members.iter().any(|it| it.id == status.node_id && it.kind == MemberKind::Learner);
    let is_leader = status.role == RoleName::Leader;
    families.set("etcd_server_has_leader", leader.is_some());
    families.set("etcd_server_is_leader", is_leader);
    families.set("etcd_server_is_learner", is_learner);
    families.set(
        "etcd_server_leader_changes_seen_total",
        service.metrics.turns.events.leader_changes.get(),
    );
    // These are gauges in etcd too, despite the `_total` suffix.
    families.set("etcd_server_proposals_committed_total", status.commit_index);
    families.set("etcd_server_proposals_applied_total", status.applied_index);
    families.set("etcd_server_proposals_pending", service.stats().writes_open);
    families.set("etcd_server_proposals_failed_total", service.metrics.failed_writes());
    let checks = families.add("etcd_server_healthcheck");
    for (name, holds) in [
        ("data_corruption", !service.alarms().corrupt),
        ("serializable_read", true),
        ("linearizable_read", service.monitoring.findings.newest().accepts_writes),
    ] {
        checks.set(["readyz", name], u64::from(holds));
    }
    let own = format!("{:x}", service.etcd_ids().member(status.node_id));
    families.add("etcd_server_id").set([&own[..]], 1_u64);
    families.add("etcd_server_version").set([VERSION], 1_u64);
    families.add("etcd_cluster_version").set([CLUSTER_VERSION.trim_end_matches(".0")], 1_u64);
}

fn add_store(families: &mut Families, service: &Service, status: &Status) {
    let size = service.store_size();
    families.set("etcd_server_quota_backend_bytes", size.plain_bytes_max.0);
    families.set("etcd_mvcc_db_total_size_in_bytes", size.plain_bytes.0);
    // Report no fragmentation: memory is reclaimed automatically, so defrag alerts must not fire.
    families.set("etcd_mvcc_db_total_size_in_use_in_bytes", size.plain_bytes.0);
    families.set("etcd_debugging_mvcc_keys_total", status.keys);
    families.set("etcd_debugging_mvcc_watcher_total", status.watches);
    families.set("etcd_debugging_mvcc_current_revision", status.revision);
    families.set("etcd_debugging_mvcc_compact_revision", status.oldest_revision);
    families.set("etcd_disk_wal_fsync_duration_seconds", &service.metrics.log.sync);
    families.set("etcd_disk_backend_commit_duration_seconds", &service.metrics.turns.apply);
    families.set("etcd_disk_wal_write_bytes_total", service.metrics.log.entry_bytes.get());
    // Entries are timed per batch, which keeps the clock off the write path.
    let applied = families.add("etcd_server_apply_duration_seconds");
    applied.set(["Batch", "true", "v3"], &service.metrics.turns.apply);
}

fn add_operations(families: &mut Families, service: &Service) {
    let counts = service.stats().operations;
    families.set("etcd_mvcc_put_total", counts.puts);
    families.set("etcd_mvcc_delete_total", counts.deletes);
    families.set("etcd_mvcc_txn_total", counts.transactions);
    families.set("etcd_debugging_mvcc_total_put_size_in_bytes", counts.put_bytes);
    families.set("etcd_debugging_lease_granted_total", counts.granted_leases);
    families.set("etcd_debugging_lease_revoked_total", counts.removed_leases);
    families.set("etcd_debugging_server_lease_expired_total", counts.expired_leases);
    families.set_known(
        "etcd_debugging_auth_revision",
        service.metadata().map(|metadata| metadata.revision),
    );
    let metrics = &service.metrics;
    families.set("etcd_debugging_snap_save_total_duration_seconds", &metrics.checkpoints.duration);
    families.set("etcd_disk_defrag_inflight", false);
    families.set("etcd_server_slow_apply_total", slower_than(&metrics.turns.apply, 128));
    families
        .set("etcd_server_slow_read_indexes_total", slower_than(&metrics.turns.read_round, 512));
    // As counters, these would get the suffix `_total`, which they lack in etcd.
    families.set("etcd_server_health_success", HEALTH_PROBES[0].get());
    families.set("etcd_server_health_failures", HEALTH_PROBES[1].get());
}

/// The number of observations above the bucket bound `limit_ms`.
fn slower_than(times: &Histogram, limit_ms: u64) -> u64 {
    let by_lower_bound = times.counts().into_iter().skip(1).enumerate();
    let slow = by_lower_bound.filter(|(below, _)| bound(*below) >= Duration::from_millis(limit_ms));
    slow.map(|(_, count)| count).sum()
}

/// Adds the metrics that describe the calls of particular methods.
fn add_methods(families: &mut Families, calls: &Calls) {
    let ranges = |codes| calls.completed(&["Range", "RangeStream"], codes);
    families.set("etcd_mvcc_range_total", ranges(&["OK"]));
    let failed = ranges(&["Canceled", "DeadlineExceeded", "Unavailable"]);
    families.set("etcd_server_read_indexes_failed_total", failed);
    let promotions = calls.completed(&["MemberPromote"], &["OK"]);
    families.set("etcd_server_learner_promote_successes", promotions);
    families.set("etcd_debugging_lease_renewed_total", calls.renewals.get());
    families.set("etcd_debugging_mvcc_events_total", calls.events.get());
    let closed = calls.completed(&["Watch"], &CODES);
    let open = calls.method("Watch").map(|watch| watch.started.get().saturating_sub(closed));
    families.set_known("etcd_debugging_mvcc_watch_stream_total", open);
    for (family, method) in [
        ("etcd_mvcc_hash_duration_seconds", "Hash"),
        ("etcd_mvcc_hash_rev_duration_seconds", "HashKV"),
        ("etcd_disk_backend_snapshot_duration_seconds", "Snapshot"),
    ] {
        families.set_known(family, calls.method(method).map(duration));
    }
    let requests = families.add("etcd_server_request_duration_seconds");
    for method in REQUEST_TYPES.iter().filter_map(|name| calls.method(name)) {
        let name = if method.name == "Compact" { "Compaction" } else { method.name };
        for (success, times) in [("true", &method.succeeded), ("false", &method.failed)] {
            if times.total() > 0 {
                requests.set([success, name], times);
            }
        }
    }
}

/// The methods that have a series in `etcd_server_request_duration_seconds`.
const REQUEST_TYPES: [&str; 8] =
    ["Range", "Put", "DeleteRange", "Txn", "Compact", "LeaseGrant", "LeaseRevoke", "Authenticate"];

/// The latency of all calls of a method.
fn duration(MethodMetrics { succeeded, failed, .. }: &MethodMetrics) -> Value {
    let mut counts = succeeded.counts();
    counts.iter_mut().zip(failed.counts()).for_each(|(count, more)| *count += more);
    Value::times(counts, succeeded.sum() + failed.sum())
}

/// Adds the peer metrics, labelled with the member IDs that `etcdctl member list` shows.
fn add_peers(families: &mut Families, service: &Service, status: &Status) {
    let peers = service.monitoring.traffic.read();
    let id = |id| format!("{:x}", service.etcd_ids().member(id));
    let mut add = |family, value: fn(&PeerTraffic) -> Value| {
        add_each(families, family, &peers, id, value);
    };
    add("etcd_network_peer_round_trip_time_seconds", |peer| Value::times(peer.rtt, peer.rtt_sum));
    add("etcd_network_peer_sent_bytes_total", |peer| peer.totals.sent_bytes.into());
    add("etcd_network_peer_sent_failures_total", |peer| peer.failures.into());
    add("etcd_network_peer_received_bytes_total", |peer| peer.totals.received_bytes.into());
    let own = id(status.node_id);
    let active = families.add("etcd_network_active_peers");
    for (peer, unreachable) in service.monitoring.traffic.unreachable_reasons() {
        active.set([&own, &id(peer.0)], unreachable.is_none());
    }
    let known = families.add("etcd_network_known_peers");
    for member in service.members() {
        known.set([&own, &id(member.id)], true);
    }
}

/// Adds the gRPC metrics, which exist only if the etcd port is enabled.
fn add_calls(families: &mut Families, calls: &Calls) {
    families.set("etcd_network_client_grpc_received_bytes_total", calls.received.get());
    families.set("etcd_network_client_grpc_sent_bytes_total", calls.sent.get());
    let versions = families.add("etcd_server_client_requests_total");
    for (form, version, count) in calls.versions.counts() {
        versions.set([form, version], count);
    }
    let labels = |method: &MethodMetrics| [method.name, method.service, method.call_type];
    let mut add = |name, count: fn(&MethodMetrics) -> u64| {
        let family = families.add(name);
        for method in &calls.methods {
            family.set(labels(method), count(method));
        }
    };
    add("grpc_server_started_total", |method| method.started.get());
    add("grpc_server_msg_received_total", MethodMetrics::messages_received);
    add("grpc_server_msg_sent_total", MethodMetrics::messages_sent);
    let handled = families.add("grpc_server_handled_total");
    for method in &calls.methods {
        let [name, service, form] = labels(method);
        for (code, count) in method.codes() {
            handled.set([code, name, service, form], count);
        }
    }
    let took = families.add("grpc_server_handling_seconds");
    // Skip methods that were never called: each histogram takes about twenty lines.
    for method in calls.methods.iter().filter(|method| method.started.get() > 0) {
        took.set(labels(method), duration(method));
    }
}
