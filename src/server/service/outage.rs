//! Decides whether this node can serve requests that need current data.
//!
//! The etcd API, the native protocol and the readiness checks all follow this decision, so that
//! clients retry at another member instead of waiting for their timeout. Local reads and requests
//! that describe the node are not affected.
//!
//! # Invariants
//!
//! - A node starts in an outage, and an outage ends only when the node has caught up with a leader
//!   and has reached the floor of the feature level.
//! - Full disks are an outage only while a quorum has space. Otherwise no member can do better, and
//!   reads still succeed.

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::{Instant, timeout};

use super::Service;
use super::retry::retry_until;
use crate::node::{RequestBody, Response};
use crate::proto::client::{Refusal, RoleName};
use crate::proto::level::FLOOR;
use crate::server::{Outage, Phase, WatchOutage};

impl Service {
    /// Why this node cannot serve writes and linearizable reads now.
    pub fn outage(&self) -> Option<Outage> {
        let outage = *self.monitoring.outage.borrow();
        // The task that detects all other outages runs on the event loop's thread.
        outage.or_else(|| self.activity.is_hung().then_some(Outage::Hung))
    }

    /// Like [`Service::outage`], but first waits briefly for a node that is starting.
    pub async fn outage_after_start(&self) -> Option<Outage> {
        let mut changes = self.monitoring.outage.subscribe();
        let started = async { drop(changes.wait_for(|it| *it != Some(Outage::Starting)).await) };
        let _ = timeout(Outage::STARTING_TIME, started).await;
        self.outage()
    }
}

/// Keeps [`Service::outage`] up to date. Runs until dropped.
pub(crate) async fn run(service: Arc<Service>) {
    loop {
        tokio::select! {
            biased;
            never = publish_causes(&service) => match never {},
            () = until_reads_succeed(&service) => {}
        }

        publish(&service, Some(Outage::Starting));
        let caught_up = service.catch_up(&service.registrar(), Instant::now() + TIMEOUT).await;
        if caught_up.is_err() {
            next_poll(&service).await;
            continue;
        }

        publish(&service, None);
        while cause(&service).is_none() {
            service.pulse.next().await;
        }
    }
}

/// What keeps the node from catching up.
fn cause(service: &Service) -> Option<Outage> {
    if service.is_displaced() {
        return Some(Outage::Displaced);
    }
    if service.activity.is_taking_over() {
        // The other members are being replaced too.
        return None;
    }
    if service.activity.phase() == Phase::Repairing {
        return Some(Outage::Repairing);
    }
    if service.activity.is_in_long_transfer() {
        return Some(Outage::ReceivingSnapshot);
    }

    let published = service.published();
    let is_leader = published.status.role == RoleName::Leader;
    let is_disk_full = published.status.is_disk_full;
    let stats = published.stats;
    drop(published);
    if stats.store_bytes_needed.is_some() {
        return Some(Outage::TooSmall);
    }
    // The node still applies entries from memory for a while, so requests in progress complete.
    if stats.waits_for_space && !is_leader && stats.disks_limited_by.is_none() {
        return Some(Outage::DiskFull);
    }

    if matches!(service.watch_outage(), Some(WatchOutage::NoLeader)) {
        return (!service.membership.is_bootstrapping()).then_some(Outage::NoLeader);
    }

    let is_behind = service.monitoring.is_behind.load(Ordering::Relaxed);
    let behind = if is_disk_full { Outage::DiskFull } else { Outage::Behind };
    (is_behind && !is_leader).then_some(behind)
}

/// Publishes why the node has not caught up yet.
async fn publish_causes(service: &Service) -> Infallible {
    let mut blocked_at = Instant::now();
    loop {
        let cause = cause(service);
        let is_forming = service.activity.is_taking_over() || service.membership.is_bootstrapping();
        if cause.is_some() || is_forming {
            blocked_at = Instant::now();
        }
        let is_late = blocked_at.elapsed() >= Outage::STARTING_TIME;
        let progress = if !is_late {
            Outage::Starting
        } else if service.stats().is_held_below_floor {
            Outage::BelowFloor
        } else {
            Outage::Behind
        };
        let outage = Some(cause.unwrap_or(progress));
        if outage == Some(Outage::BelowFloor) && *service.monitoring.outage.borrow() != outage {
            tracing::warn!(
                "rejecting writes until the cluster reaches feature level {FLOOR}, which its \
                 leader raises only while all members are up: start the missing members, or see \
                 `quicraft manual upgrade.md#feature-levels`"
            );
        }
        publish(service, outage);
        next_poll(service).await;
    }
}

/// Waits until the node applies the leader's entries, and nothing is about to prevent that.
async fn until_reads_succeed(service: &Service) {
    loop {
        if cause(service).is_none() && service.membership.leader().is_some() {
            let probed = retry_until(Instant::now() + TIMEOUT, || probe(service)).await;
            if probed.is_ok() && cause(service).is_none() {
                return;
            }
        }
        next_poll(service).await;
    }
}

/// Checks that a linearizable read is possible, even while clients' reads are rejected.
pub(crate) async fn probe(service: &Service) -> Result<(), Refusal> {
    match service.request_internal(RequestBody::Probe, PROBE_BYTES).await {
        Response::ReadView(_) => Ok(()),
        Response::Refused(refusal) => Err(refusal),
        _ => Err(Refusal::Unknown),
    }
}

fn publish(service: &Service, outage: Option<Outage>) {
    // Native clients repeat such a read at the leader.
    let refusal = Refusal::NotLeader { leader: service.position().leader };
    service.inbox.refuse_reads(outage.is_some_and(Outage::is_lasting).then_some(refusal));
    service.monitoring.outage.send_if_modified(|it| std::mem::replace(it, outage) != outage);
}

/// Waits briefly, or until the node applies entries, as it does after it has found a leader.
async fn next_poll(service: &Service) {
    let _ = timeout(POLL_INTERVAL, service.entries_published.notified()).await;
}

/// A node that applies a read's entries within this time has caught up.
const TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Bytes that a probe counts against the request queue's size limit.
const PROBE_BYTES: usize = 128;
