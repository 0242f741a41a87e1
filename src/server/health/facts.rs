//! Collects the inputs for the liveness and readiness checks.

use std::sync::Arc;

use tokio::time::Instant;

use crate::node::{RequestBody, Response};
use crate::proto::client::{MemberKind, Refusal};
use crate::proto::users::AlarmKind;
use crate::server::clients::retry::retry_until;
use crate::server::monitoring::checks::QUORUM_TIMEOUT;
use crate::server::{Alarms, Condition, Facts, Phase, Service};
use crate::task;

impl Service {
    /// Collects the inputs for all checks. The quorum is queried at most twice per second, however
    /// many callers there are.
    pub async fn facts(self: &Arc<Service>) -> Facts {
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
        Facts { condition, ..Facts::of(&self.activity) }
    }

    /// The active alarms, which need an operator's attention.
    pub fn alarms(&self) -> Alarms {
        let is_full = self.is_full();
        let certificates = self.status().certificates;
        let published = self.published();
        let raised = published.users.iter().flat_map(|users| &users.alarms);
        let has = |kind| raised.clone().any(|alarm| alarm.kind == kind);
        Alarms {
            no_space: is_full || has(AlarmKind::NoSpace),
            corrupt: has(AlarmKind::Corrupt),
            certificate_expired: certificates.iter().any(|it| it.days_left < 0),
        }
    }

    /// Whether writes that add data are rejected because the disk or the store is full.
    pub fn is_full(&self) -> bool {
        let numbers = self.numbers();
        numbers.is_disk_full || numbers.is_store_full
    }

    async fn check_readiness(self: Arc<Service>) -> Condition {
        let until = Instant::now() + QUORUM_TIMEOUT;
        let quorum_read_ok = retry_until(until, || self.probe()).await.is_ok();
        // The node's thread may hang while holding the published state, so lock it elsewhere.
        let condition = task::spawn_blocking(move || self.condition(quorum_read_ok)).await;
        condition.unwrap_or_default()
    }

    fn condition(&self, quorum_read_ok: bool) -> Condition {
        let alarms = self.alarms();
        let published = self.published();
        let own = published.status.node_id;
        let mut members = published.members.iter();
        Condition {
            has_leader: published.status.leader.is_some(),
            is_learner: members.any(|it| it.id == own && it.kind == MemberKind::Learner),
            local_read_ok: published.view.is_some(),
            quorum_read_ok,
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

/// Memory charged for a queued probe request.
const PROBE_BYTES: usize = 128;
