//! The liveness and readiness checks, all evaluated from the same [`CheckInputs`].
//!
//! | check | passes if | endpoints |
//! |---|---|---|
//! | `turn` | the node's thread is making progress | `/livez`, `/readyz` |
//! | `started` | recovery of the local data has finished | `/readyz` |
//! | `not_stopping` | the node is not shutting down | `/readyz` |
//! | `not_repairing` | no WAL repair is in progress | `/readyz` |
//! | `non_learner` | the node is not a learner | `/readyz` |
//! | `data_corruption` | the CORRUPT alarm is not raised | `/readyz` |
//! | `serializable_read` | the node can read its local data | `/livez`, `/readyz` |
//! | `linearizable_read` | a quorum read succeeds, writes are not stalled, and the node has no outage | `/readyz` |
//!
//! A node that has no leader, or whose disk is full or hung, still passes the liveness check,
//! because restarting it would make things worse.

use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

use crate::lock::Mutex;
use crate::proto::report::Report;
use crate::server::{Activity, Outage, Phase};
use crate::task;

/// A health check. The module documentation describes each one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Check {
    Turn,
    Started,
    NotStopping,
    NotRepairing,
    NonLearner,
    DataCorruption,
    SerializableRead,
    LinearizableRead,
}

impl Check {
    /// The liveness checks.
    pub const ALIVE: &[Check] = &[Check::Turn, Check::SerializableRead];
    /// The checks that need only the node's [`Activity`].
    pub const OWN: &[Check] =
        &[Check::Turn, Check::Started, Check::NotStopping, Check::NotRepairing];
    /// The readiness checks. Only `linearizable_read` involves other nodes.
    pub const READY: &[Check] = &[
        Check::Turn,
        Check::Started,
        Check::NotStopping,
        Check::NotRepairing,
        Check::NonLearner,
        Check::DataCorruption,
        Check::SerializableRead,
        Check::LinearizableRead,
    ];

    pub fn name(self) -> &'static str {
        match self {
            Check::Turn => "turn",
            Check::Started => "started",
            Check::NotStopping => "not_stopping",
            Check::NotRepairing => "not_repairing",
            Check::NonLearner => "non_learner",
            Check::DataCorruption => "data_corruption",
            Check::SerializableRead => "serializable_read",
            Check::LinearizableRead => "linearizable_read",
        }
    }
}

/// The inputs for all health checks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CheckInputs {
    /// The node's lifecycle phase.
    pub phase: Phase,
    /// Time since the node's thread last made progress.
    pub stall_time: Duration,
    /// The node's state in the cluster.
    pub condition: NodeCondition,
}

/// A node's state in its cluster. All flags are false while the node is loading its data.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NodeCondition {
    /// Whether the node knows a leader.
    pub has_leader: bool,
    /// Whether the node is a non-voting member.
    pub is_learner: bool,
    /// Whether the node can serve local reads.
    pub local_read_ok: bool,
    /// Whether a linearizable read succeeded.
    pub quorum_read_ok: bool,
    /// Why the node rejects requests, even if a read has succeeded.
    pub outage: Option<Outage>,
    /// See [`crate::health::Evaluation::are_writes_stalled`].
    pub are_writes_stalled: bool,
    /// Whether the node's data directory was deleted, moved or replaced.
    pub is_displaced: bool,
    /// The active alarms.
    pub alarms: Alarms,
}

/// Conditions that need an operator's attention.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Alarms {
    /// The store or the disk is full, or the NOSPACE alarm has been raised.
    pub no_space: bool,
    /// The CORRUPT alarm has been raised.
    pub corrupt: bool,
    /// The node's certificate or a CA certificate has expired.
    pub certificate_expired: bool,
}

impl CheckInputs {
    /// The inputs for a node that has not loaded its data yet.
    pub fn of(activity: &Activity) -> CheckInputs {
        let condition = NodeCondition::default();
        CheckInputs { phase: activity.phase(), stall_time: activity.stall_time(), condition }
    }

    /// The inputs for the liveness checks. Reads take no lock on the store, so they succeed unless
    /// the node hangs or is still loading its data, which a restart would only delay.
    pub fn for_liveness(mut self) -> CheckInputs {
        self.condition.local_read_ok = self.phase.is_alive(self.stall_time);
        self
    }

    /// Evaluates one check.
    ///
    /// # Errors
    /// A human-readable reason if the check fails.
    pub fn evaluate(&self, check: Check) -> Result<(), &'static str> {
        let node = &self.condition;
        let (holds, otherwise) = match check {
            Check::Turn => {
                (self.phase.is_alive(self.stall_time), "the node's event loop is stalled")
            }
            Check::Started => (self.phase.is_started(), "the node is joining or recovering"),
            Check::NotStopping => (self.phase != Phase::Stopping, "the node is shutting down"),
            Check::NotRepairing => {
                (self.phase != Phase::Repairing, "the node is repairing its data")
            }
            Check::NonLearner => (!node.is_learner, "the node is a learner"),
            Check::DataCorruption => (!node.alarms.corrupt, "the CORRUPT alarm is raised"),
            Check::SerializableRead => (node.local_read_ok, "the node has no data to read"),
            Check::LinearizableRead if node.is_displaced => (false, Report::DISPLACED),
            // As in etcd, whose linearizable reads wait behind a pending fsync.
            Check::LinearizableRead if node.are_writes_stalled => {
                (false, "writes are blocked, because no quorum persists them")
            }
            Check::LinearizableRead
                if node.quorum_read_ok
                    && let Some(outage) = node.outage =>
            {
                (!outage.is_lasting(), outage.reason())
            }
            Check::LinearizableRead if node.outage == Some(Outage::BelowFloor) => {
                (false, Outage::BelowFloor.reason())
            }
            Check::LinearizableRead if node.alarms.no_space => {
                (node.quorum_read_ok, "quorum read timed out, and the disk or the store is full")
            }
            Check::LinearizableRead => (node.quorum_read_ok, "quorum read timed out"),
        };
        if holds { Ok(()) } else { Err(otherwise) }
    }
}

/// Caches the latest readiness probe, so that callers within a short time share one result.
#[derive(Default)]
pub(crate) struct ProbeCache(Mutex<Option<(Instant, ProbeResult)>>);

type ProbeResult = watch::Receiver<Option<NodeCondition>>;

impl ProbeCache {
    /// Returns the cached or in-flight result, or starts a new probe. The probe continues if its
    /// caller is cancelled, so that callers with short timeouts do not each start another one.
    pub(crate) async fn get_or_probe<F>(
        &self,
        now: Instant,
        probe: impl FnOnce() -> F,
    ) -> NodeCondition
    where
        F: Future<Output = NodeCondition> + Send + 'static,
    {
        let (started, mut result) = {
            let mut last = self.0.lock();
            let is_current = |(started, result): &(Instant, ProbeResult)| {
                let lasts = if result.borrow().is_some() { CACHE_TTL } else { PROBE_TIMEOUT };
                now < *started + lasts
            };
            match &*last {
                Some(entry) if is_current(entry) => entry.clone(),
                Some(_) | None => {
                    let (sender, result) = watch::channel(None);
                    let probing = probe();
                    task::spawn(async move { sender.send_replace(Some(probing.await)) });
                    last.insert((now, result)).clone()
                }
            }
        };
        let outcome = timeout_at(started + PROBE_TIMEOUT, result.wait_for(Option::is_some)).await;
        outcome.ok().and_then(|result| *result.ok()?).unwrap_or_default()
    }
}

/// How long a probe result is cached.
const CACHE_TTL: Duration = Duration::from_millis(500);
/// Timeout for the quorum read.
pub(crate) const QUORUM_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for a whole probe, in case the probing thread itself hangs.
const PROBE_TIMEOUT: Duration = Duration::from_millis(2500);

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use tokio::sync::Notify;
    use tokio::time::timeout;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn concurrent_probes_share_one_result_per_half_second() {
        let cache = ProbeCache::default();
        let probes = Arc::new(AtomicUsize::new(0));
        let good = NodeCondition { quorum_read_ok: true, ..NodeCondition::default() };
        let end = Arc::new(Notify::new());
        let probe = |now| {
            let probes = Arc::clone(&probes);
            let end = Arc::clone(&end);
            cache.get_or_probe(now, || async move {
                probes.fetch_add(1, Ordering::Relaxed);
                end.notified().await;
                good
            })
        };
        let start = Instant::now();
        // Cancelled callers leave the probe running for later ones.
        for _ in 0..100 {
            assert!(timeout(Duration::ZERO, probe(start)).await.is_err());
        }
        end.notify_one();
        for ms in 0..500 {
            assert_eq!(probe(start + Duration::from_millis(ms)).await, good);
        }
        assert_eq!(probes.load(Ordering::Relaxed), 1);
        end.notify_one();
        assert_eq!(probe(start + CACHE_TTL).await, good);
        assert_eq!(probes.load(Ordering::Relaxed), 2);
    }

    #[tokio::test]
    async fn a_hung_probe_times_out() {
        let cache = ProbeCache::default();
        let long_ago = Instant::now() - PROBE_TIMEOUT;
        assert_eq!(
            cache.get_or_probe(long_ago, std::future::pending).await,
            NodeCondition::default()
        );
    }
}
