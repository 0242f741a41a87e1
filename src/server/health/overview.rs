//! Exposes a node's state to probes, the status page and the service manager.
//!
//! The process creates one [`Overview`] before the node starts, and keeps it across repairs. It can
//! be read even while the node's thread hangs.

use std::sync::Arc;

use tokio::time::Instant;

use super::evaluation::FindingLog;
use crate::lock::Mutex;
use crate::node::{RequestBody, Response};
use crate::proto::client::{MemberKind, Refusal};
use crate::proto::report::Start;
use crate::proto::users::AlarmKind;
use crate::server::monitoring::checks::{ProbeCache, QUORUM_TIMEOUT};
use crate::server::service::retry::retry_until;
use crate::server::{Activity, Alarms, CheckInputs, NodeCondition, Phase, Service, Tokens};
use crate::task;

/// A handle for observing a node, which stays valid across in-process restarts.
#[derive(Default)]
pub struct Overview {
    activity: Arc<Activity>,
    service: Mutex<Option<Arc<Service>>>,
    local_probes: ProbeCache,
    /// The UI tokens, kept here so that they survive in-process restarts of the node.
    pub(crate) tokens: Arc<Tokens>,
    /// How the process was started, for restart hints in health findings.
    pub(crate) start: Start,
    /// The findings that have been logged.
    pub(crate) finding_log: Arc<tokio::sync::Mutex<FindingLog>>,
}

impl Overview {
    pub fn new(start: Start) -> Overview {
        Overview { start, ..Overview::default() }
    }

    /// The node's lifecycle phase and liveness.
    pub fn activity(&self) -> &Arc<Activity> {
        &self.activity
    }

    /// The service, once the node's data has been loaded. Do not retain it: it pins the store's
    /// memory, and a repair replaces it.
    pub fn service(&self) -> Option<Arc<Service>> {
        self.service.lock().clone()
    }

    /// Collects the inputs for all health checks, which may wait briefly for a quorum.
    pub async fn facts(&self) -> CheckInputs {
        match self.service() {
            Some(service) => service.facts().await,
            None => CheckInputs::of(&self.activity),
        }
    }

    /// Like [`Overview::facts`], without waiting for a quorum read, which is reported as failed.
    pub async fn local_facts(&self) -> CheckInputs {
        let mut facts = CheckInputs::of(&self.activity);
        if let Some(service) = self.service() {
            let probe = || service.read_condition(false);
            facts.condition = self.local_probes.get_or_probe(Instant::now(), probe).await;
        }
        facts
    }

    pub(crate) fn set_service(&self, service: Option<Arc<Service>>) {
        let before = std::mem::replace(&mut *self.service.lock(), service);
        // Dropping the old service can be slow, so do it outside the lock.
        drop(before);
    }
}

impl Service {
    /// Collects the inputs for all checks. The quorum is queried at most twice per second, however
    /// many callers there are.
    pub async fn facts(self: &Arc<Service>) -> CheckInputs {
        let service = Arc::clone(self);
        let condition = if self.activity.phase() == Phase::Stopping {
            // Skip the quorum read: the node may exit before it completes.
            self.condition(true)
        } else {
            self.monitoring
                .probe_cache
                .get_or_probe(Instant::now(), || service.check_readiness())
                .await
        };
        CheckInputs { condition, ..CheckInputs::of(&self.activity) }
    }

    /// The active alarms, which need an operator's attention.
    pub fn alarms(&self) -> Alarms {
        let is_full = self.full_member().is_some();
        let certificates = self.status().certificates;
        let has = |kind| self.users().is_some_and(|users| users.has_alarm(kind));
        Alarms {
            no_space: is_full || has(AlarmKind::NoSpace),
            corrupt: has(AlarmKind::Corrupt),
            certificate_expired: certificates.iter().any(|it| it.days_left < 0),
        }
    }

    /// The ID of a member whose full disk or store causes writes that add data to be rejected.
    pub fn full_member(&self) -> Option<u64> {
        let own = self.node_id();
        let numbers = self.stats();
        let store = numbers.is_store_full.then(|| numbers.store_limited_by.unwrap_or(own));
        // Only the leader knows whether hung or lagging voters make the quorum need a full one.
        let needed =
            numbers.full_voter.filter(|_| self.monitoring.findings.leader_lacks_disk_quorum());
        store.or(numbers.is_disk_full.then_some(own)).or(numbers.disks_limited_by).or(needed)
    }

    async fn check_readiness(self: Arc<Service>) -> NodeCondition {
        let until = Instant::now() + QUORUM_TIMEOUT;
        let quorum_read_ok = retry_until(until, || self.probe()).await.is_ok();
        self.read_condition(quorum_read_ok).await
    }

    async fn read_condition(self: Arc<Service>, quorum_read_ok: bool) -> NodeCondition {
        // Use a blocking thread: a hung event loop may hold the lock on the published state.
        let condition = task::spawn_blocking(move || self.condition(quorum_read_ok)).await;
        condition.unwrap_or_default()
    }

    fn condition(&self, quorum_read_ok: bool) -> NodeCondition {
        let alarms = self.alarms();
        let published = self.published();
        let own = published.status.node_id;
        let mut members = published.members.iter();
        NodeCondition {
            has_leader: published.status.leader.is_some(),
            is_learner: members.any(|it| it.id == own && it.kind == MemberKind::Learner),
            local_read_ok: published.view.is_some(),
            quorum_read_ok,
            are_writes_stalled: *self.monitoring.findings.write_stall().borrow(),
            alarms,
        }
    }

    /// Checks that a linearizable read is possible.
    async fn probe(&self) -> Result<(), Refusal> {
        match self.request_internal(RequestBody::Probe, PROBE_BYTES).await {
            Response::ReadView(_) => Ok(()),
            Response::Refused(refusal) => Err(refusal),
            _ => Err(Refusal::Unknown),
        }
    }
}

/// Bytes that a health probe's read counts against the request queue's size limit.
const PROBE_BYTES: usize = 128;
