//! Health reports that nodes exchange for health evaluation and the status page.
//!
//! [`collect_reports`] queries all members concurrently over the peer links, and
//! [`receive`] responds to such a query.
//!
//! Each member has [`TIMEOUT`] to respond. Queries bypass the event loop, so a busy node still
//! responds.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use quinn::{Connection, SendStream};
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::streams;
use crate::health::{ClusterState, MemberView, Unreachable, is_stalled};
use crate::node::run::clock_ns;
use crate::proto::frame::{Frame, FrameKind, encode_frame};
use crate::proto::report::{Behind, Event, Failure, Peer, Question, REPORT_BYTES_MAX, Report};
use crate::proto::users::AlarmKind;
use crate::raft::NodeId;
use crate::server::activity::{clock_ms, wall_clock_ms};
use crate::server::admin::client_list::expiring_clients;
use crate::server::admin::signer_keys::{removed_holders, revoked_holders};
use crate::server::admission::separate_peers::own_origin;
use crate::server::monitoring::Monitoring;
use crate::server::{Outage, Service, TransferState};
use crate::task;
use crate::{diagnostics, disk, quic, text};

/// Collects a report from every member, with samples and events from the `last` period.
pub(crate) async fn collect_reports(service: &Arc<Service>, last: Duration) -> ClusterState {
    let query = Question { last_ms: last.as_millis() as u64 };
    let own = service.node_id();
    let members = service.members();
    let mut queries = JoinSet::new();
    for member in members {
        if member.id == own {
            let service = Arc::clone(service);
            // Use a blocking thread, so that a hung disk cannot delay health probes.
            let report = task::spawn_blocking(move || own_report(&service, query));
            queries.spawn(async move {
                let why = "is shutting down".to_owned();
                let report = report.await.map_err(|_| Unreachable { is_closed: false, why });
                MemberView { member, report, round_trip: None }
            });
            continue;
        }
        let id = NodeId(member.id);
        let link = service.monitoring.traffic.link(id);
        let silence = service.monitoring.traffic.unreachable_reason(id);
        queries.spawn(async move {
            let report = match &link {
                None => Err(silence.unwrap_or_default()),
                Some(link) => match timeout(TIMEOUT, request_report(link, query, id)).await {
                    Ok(report) => report.map_err(|why| Unreachable { is_closed: false, why }),
                    Err(_) => {
                        let late = || Unreachable::timed_out(link.remote_address());
                        Err(silence.unwrap_or_else(late))
                    }
                },
            };
            let round_trip = link.filter(|_| report.is_ok()).map(|link| link.rtt());
            MemberView { member, report, round_trip }
        });
    }
    let mut members = queries.join_all().await;
    members.sort_by_key(|seen| seen.member.id);
    ClusterState { observer: Some(own), members, ..ClusterState::default() }
}

/// Records the statistics of the past second.
pub(crate) fn record_sample(service: &Service) {
    let published = service.published();
    let status = published.status.clone();
    let members = published.members.clone();
    drop(published);
    let load = disk::process_load().unwrap_or_default();
    let now_ms = clock_ms();
    service.monitoring.trends.record(&status, now_ms);
    service.monitoring.recorder.record(&status, &members, &service.metrics, load, now_ms);
}

/// Builds this node's report on itself and its peers, with recent samples and events.
pub(crate) fn own_report(service: &Service, query: Question) -> Report {
    let now_ms = wall_clock_ms();
    let steady_ms = clock_ms();
    let (mut samples, mut events) = service.monitoring.recorder.last(query.last_ms, steady_ms);
    // Convert monotonic times only now, because the wall clock may have been adjusted.
    let on_wall = |at_ms: u64| now_ms.saturating_sub(steady_ms.saturating_sub(at_ms));
    samples.iter_mut().for_each(|sample| sample.at_ms = on_wall(sample.at_ms));
    events.iter_mut().for_each(|event| event.at_ms = on_wall(event.at_ms));
    let disk_wait_ms = Some(service.metrics.log.running_ns(clock_ns()) / 1_000_000);
    // On a hung network file system, even a query of the free space blocks.
    let is_disk_hung = is_stalled(disk_wait_ms);
    let space = if is_disk_hung { None } else { service.space() };
    let status = service.status();
    let numbers = service.stats();
    let logged = diagnostics::warnings(Duration::from_millis(query.last_ms));
    events.extend(logged.into_iter().map(|warning| Event {
        at_ms: warning.at_ms,
        is_warning: true,
        text: format!("{}: {}", text::sanitize_fragment(&status.name), warning.text),
    }));
    // Do not report an out-of-space failure if there is now enough space for the next snapshot.
    let has_space =
        |needed_bytes| !is_disk_hung && service.snapshots.dir.available_bytes() >= needed_bytes;
    let failing = service.metrics.checkpoints.failing();
    let failing = failing.filter(|it| it.needed_bytes == 0 || !has_space(it.needed_bytes));
    let snapshot_failure = failing.map(|failing| Failure {
        for_ms: steady_ms.saturating_sub(failing.since_ns / 1_000_000),
        why: failing.why,
    });
    Report {
        now_ms,
        status,
        store_bytes_max: service.store_size().stored_bytes_max.0,
        disk_free_bytes: space.as_ref().map(|space| space.free_bytes),
        disk_bytes: space.as_ref().map(|space| space.size_bytes),
        samples,
        events,
        limit_rejections: service.limits.accounts.etcd.rejections(),
        clients: service.limits.accounts.clients(),
        start: Some(service.monitoring.start.clone()),
        disk_wait_ms,
        is_store_full: Some(numbers.is_store_full),
        store_available_bytes: Some(numbers.store_available_bytes),
        restorable_bytes: Some(numbers.restorable_bytes),
        discardable_bytes: numbers.discardable_bytes,
        undo_obstacle: numbers.undo_obstacle,
        is_withheld: false,
        store_limited_by: numbers.store_limited_by,
        disks_limited_by: numbers.disks_limited_by,
        store_bytes_needed: numbers.store_bytes_needed,
        waits_for_room: Some(numbers.waits_for_space),
        is_corrupt: service.alarms().corrupt,
        has_space_alarm: service.metadata().is_some_and(|it| it.has_alarm(AlarmKind::NoSpace)),
        backup_target_error: service.monitoring.backup_target_error.lock().clone(),
        etcd_ids: Some(service.etcd_ids().clone()),
        accepts_tokens: service.keyring.current().signer().is_some(),
        snapshot_failure,
        unreadable_values: service.monitoring.unreadable_values.load(Ordering::Relaxed),
        certificate_renewal_ms: service.certificate_renewal_ms(),
        external_certificates: service.monitoring.external_certificates.current(),
        file_errors: file_errors(service),
        expiring_clients: expiring_clients(service, now_ms),
        uptime_ms: Some(service.monitoring.started.elapsed().as_millis() as u64),
        lost_address: service.monitoring.lost_address.lock().clone(),
        peers: Some(peers(service, steady_ms)),
        backup: service.monitoring.backups.report(numbers.log_base),
        findings: service.monitoring.findings.newest().findings,
        ..lasting_conditions(service, steady_ms)
    }
}

/// Adds the delays and the risks that do not end with a single request to [`cluster_identity`].
fn lasting_conditions(service: &Service, now_ms: u64) -> Report {
    let Monitoring { trends, slowness, exposure, is_volatile, .. } = &service.monitoring;
    let (outage, awaits_root) = (service.outage(), service.awaits_root());
    let needs_password = awaits_root || service.metadata().is_none_or(|it| it.has_auth);
    let slowness = slowness.lock().clone();
    Report {
        silent_ms: Some(service.activity.stall_time().as_millis() as u64),
        leaderless_ms: Some(trends.leaderless_ms(now_ms)),
        uncommitted_ms: Some(trends.uncommitted_ms(now_ms)),
        earlier_commit_index: trends.earlier_commit_index(),
        is_catching_up: matches!(
            outage,
            Some(Outage::Starting | Outage::Behind | Outage::ReceivingSnapshot)
        ),
        is_below_floor: outage == Some(Outage::BelowFloor),
        slowness,
        open_listeners: exposure.open_listeners(needs_password),
        awaits_root,
        is_volatile: *is_volatile,
        ..cluster_identity(service)
    }
}

/// The fields of a report that show which cluster this node and its peers belong to, and which
/// former members can still issue its certificates.
fn cluster_identity(service: &Service) -> Report {
    let membership = &service.membership;
    let admission = membership.admission.borrow().clone();
    // Only an incoming connection has been authorized. A dial succeeds before it is rejected.
    let is_connected = |id| service.monitoring.traffic.reversible(id).is_some();
    let has_connected = |name: &str| admission.id_of(name).is_some_and(is_connected);
    Report {
        is_bootstrapping: admission.is_bootstrapping() && membership.bootstrapped_peer().is_none(),
        foreign_peers: membership.foreign_peers(is_connected),
        origin: own_origin(&admission),
        separate_peers: membership.separate_peers.current(has_connected),
        removed_key_holders: removed_holders(service),
        revoked_key_holders: revoked_holders(service),
        ..Report::default()
    }
}

fn file_errors(service: &Service) -> Vec<String> {
    if service.is_displaced() {
        return vec![Report::DISPLACED.to_owned()];
    }
    let mut errors = service.monitoring.file_errors.lock().clone();
    errors.extend(service.monitoring.certificate_error.lock().clone());
    errors
}

fn uses_tcp(service: &Service, peer: NodeId) -> bool {
    let link =
        service.enrollment.dial_back.endpoint().ok().zip(service.monitoring.traffic.link(peer));
    link.is_some_and(|(endpoint, link)| quic::fallback::uses_tcp(endpoint, &link))
}

/// This node's view of the other members.
fn peers(service: &Service, now_ms: u64) -> Vec<Peer> {
    let lost = service.published().lost_followers.clone();
    let each = service.monitoring.traffic.unreachable_reasons().into_iter().map(|(id, silence)| {
        let behind = service.monitoring.trends.behind(id.0, now_ms).map(|behind| {
            let snapshot = service.monitoring.traffic.snapshot(id);
            let gets_snapshot = matches!(snapshot, TransferState::Running);
            let why = if let TransferState::Failed(why) = snapshot { Some(why) } else { None };
            Behind { gets_snapshot, why, ..behind }
        });
        let unreachable_for = service.monitoring.traffic.unreachable_for(id);
        Peer {
            id: id.0,
            is_reached: silence.is_none(),
            uses_tcp: silence.is_none() && uses_tcp(service, id),
            is_closed: silence.as_ref().is_some_and(|silence| silence.is_closed),
            unreachable_ms: unreachable_for.map(|time| time.as_millis() as u64),
            why: silence.map(|silence| silence.why),
            start: service.monitoring.findings.start(id.0),
            is_unstarted: service.membership.admission.borrow().is_unstarted(id),
            behind,
            has_lost_entries: lost.contains(&id),
        }
    });
    each.collect()
}

async fn request_report(
    connection: &Connection,
    query: Question,
    id: NodeId,
) -> Result<Report, String> {
    let query = encode(FrameKind::GetReport, &query);
    let response = streams::request(connection, &query, REPORT_BYTES_MAX).await;
    let response = response.map_err(|error| match error {
        quic::Error::Lost(_) => text::sanitize_fragment(&error.to_string()),
        _ => "sends no health reports".to_owned(),
    })?;
    let report: Option<Report> = serde_json::from_slice(&response.body).ok();
    let is_its_own =
        |report: &Report| response.kind == FrameKind::Report && report.status.node_id == id.0;
    report.filter(is_its_own).ok_or_else(|| "sent an invalid report".to_owned())
}

/// Responds to a peer's request for a report.
pub(crate) async fn receive(query: &Frame, send: SendStream, service: &Arc<Service>) {
    let Ok(query) = serde_json::from_slice::<Question>(&query.body) else { return };
    let service = Arc::clone(service);
    // Encoding 10 minutes of samples is slow, so keep it off the event-loop thread.
    let encoded =
        task::spawn_blocking(move || encode(FrameKind::Report, &own_report(&service, query)));
    let Ok(bytes) = encoded.await else { return };
    streams::respond(send, &bytes).await;
}

pub(super) fn encode(kind: FrameKind, body: &impl serde::Serialize) -> Vec<u8> {
    let mut bytes = Vec::new();
    encode_frame(&mut bytes, kind, 0, |buffer| {
        serde_json::to_writer(buffer, body)
            .expect("writing to a Vec cannot fail, and reports have only string keys");
    });
    bytes
}

/// Timeout for a member's report.
const TIMEOUT: Duration = Duration::from_secs(1);
