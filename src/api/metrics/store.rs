//! Metrics for the store, the WAL, snapshots and disk space.

use std::time::Duration;

use super::Families;
use crate::node::Stats;
use crate::node::run::clock_ns;
use crate::proto::client::Status;
use crate::server::Service;

pub(super) fn add(families: &mut Families, service: &Service, status: &Status) {
    add_store(families, service, status);
    add_disk(families, service, status);
    add_snapshots(families, service, status);
}

fn add_store(families: &mut Families, service: &Service, status: &Status) {
    let numbers = service.numbers();
    families.set("quicraft_store_keys", status.keys);
    families.set("quicraft_store_bytes", status.store_bytes);
    families.set("quicraft_store_dead_bytes", numbers.dead_bytes);
    families.set("quicraft_store_max_bytes", service.limits.store_bytes_max);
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
    let Stats { is_disk_full, waits_for_space, .. } = service.numbers();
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
    families.set("quicraft_checkpoint_duration_seconds", &checkpoints.took);
    families.set("quicraft_checkpoint_failures_total", checkpoints.failed.get());
    families
        .add("quicraft_snapshot_transfers_total")
        .set(["sent"], events.snapshots_sent.get())
        .set(["lost"], events.snapshots_lost.get())
        .set(["no_room"], events.snapshots_no_space.get())
        .set(["received"], events.snapshots_received.get());
}
