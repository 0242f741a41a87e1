//! Exposes a node's state to probes, the status page and the service manager.
//!
//! The process creates one [`Overview`] before the node starts, and keeps it across repairs. It can
//! be read even while the node's thread hangs.

use std::sync::Arc;

use tokio::time::Instant;

use super::evaluation::FindingLog;
use crate::lock::Mutex;
use crate::proto::client::MemberKind;
use crate::proto::report::Start;
use crate::server::monitoring::checks::{ProbeCache, QUORUM_TIMEOUT};
use crate::server::service::outage::probe;
use crate::server::service::retry::retry_until;
use crate::server::{Activity, CheckInputs, NodeCondition, Phase, Service, Tokens};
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
            Some(service) => check_inputs(&service).await,
            None => CheckInputs::of(&self.activity),
        }
    }

    /// Like [`Overview::facts`], without waiting for a quorum read, which is reported as failed.
    pub async fn local_facts(&self) -> CheckInputs {
        let mut facts = CheckInputs::of(&self.activity);
        if let Some(service) = self.service() {
            let probe = || read_condition(service, false);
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

/// Collects the inputs for all checks. The quorum is queried at most twice per second, however
/// many callers there are.
pub(crate) async fn check_inputs(service: &Arc<Service>) -> CheckInputs {
    let condition = if service.activity.phase() == Phase::Stopping {
        // Skip the quorum read: the node may exit before it completes.
        condition(service, true)
    } else {
        service
            .monitoring
            .probe_cache
            .get_or_probe(Instant::now(), || check_readiness(Arc::clone(service)))
            .await
    };
    CheckInputs { condition, ..CheckInputs::of(&service.activity) }
}

async fn check_readiness(service: Arc<Service>) -> NodeCondition {
    let until = Instant::now() + QUORUM_TIMEOUT;
    let quorum_read_ok = retry_until(until, || probe(&service)).await.is_ok();
    read_condition(service, quorum_read_ok).await
}

async fn read_condition(service: Arc<Service>, quorum_read_ok: bool) -> NodeCondition {
    // Use a blocking thread: a hung event loop may hold the lock on the published state.
    let condition = task::spawn_blocking(move || condition(&service, quorum_read_ok)).await;
    condition.unwrap_or_default()
}

fn condition(service: &Service, quorum_read_ok: bool) -> NodeCondition {
    let alarms = service.alarms();
    let outage = service.outage();
    let published = service.published();
    let own = published.status.node_id;
    let mut members = published.members.iter();
    NodeCondition {
        has_leader: published.status.leader.is_some(),
        is_learner: members.any(|it| it.id == own && it.kind == MemberKind::Learner),
        local_read_ok: published.view.is_some(),
        quorum_read_ok,
        outage,
        are_writes_stalled: *service.monitoring.findings.write_stall().borrow(),
        is_displaced: service.is_displaced(),
        alarms,
    }
}
