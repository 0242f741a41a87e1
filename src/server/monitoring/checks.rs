//! The liveness and readiness checks, all evaluated from the same [`Facts`].
//!
//! | check | passes if | endpoints |
//! |---|---|---|
//! | `turn` | the node's thread is making progress | `/livez`, `/readyz` |
//! | `started` | recovery of the local data has finished | `/readyz` |
//! | `not_stopping` | the node is not shutting down | `/readyz` |
//! | `not_repairing` | no WAL repair is in progress | `/readyz` |
//! | `non_learner` | the node is not a learner | `/readyz` |
//! | `data_corruption` | the CORRUPT alarm is not raised | `/readyz` |
//! | `serializable_read` | the node can read its local data | `/readyz` |
//! | `linearizable_read` | a quorum read succeeds | `/readyz` |
//!
//! A node that has no leader, or whose disk is full or slow, still passes the liveness check,
//! because restarting it would make things worse.

use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

use crate::lock::Mutex;
use crate::server::{Activity, Phase};
use crate::task;

/// A health check. The module documentation describes each one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Check {
    /// `turn`
    Turn,
    /// `started`
    Started,
    /// `not_stopping`
    NotStopping,
    /// `not_repairing`
    NotRepairing,
    /// `non_learner`
    NonLearner,
    /// `data_corruption`
    DataCorruption,
    /// `serializable_read`
    SerializableRead,
    /// `linearizable_read`
    LinearizableRead,
}

impl Check {
    /// The liveness checks.
    pub const ALIVE: &[Check] = &[Check::Turn];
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
pub struct Facts {
    /// The node's lifecycle phase.
    pub phase: Phase,
    /// Time since the node's thread last made progress.
    pub silence: Duration,
    /// The node's state in the cluster.
    pub condition: Condition,
}

/// A node's state in its cluster. All flags are false while the node is loading its data.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Condition {
    /// Whether the node knows a leader.
    pub has_leader: bool,
    /// Whether the node is a non-voting member.
    pub is_learner: bool,
    /// Whether the node can serve local reads.
    pub reads_own: bool,
    /// Whether a linearizable read succeeded.
    pub reads_newest: bool,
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

impl Facts {
    /// The inputs for a node that has not loaded its data yet.
    pub fn of(activity: &Activity) -> Facts {
        let condition = Condition::default();
        Facts { phase: activity.phase(), silence: activity.silence(), condition }
    }

    /// Evaluates one check.
    ///
    /// # Errors
    /// A human-readable reason if the check fails.
    pub fn judge(&self, check: Check) -> Result<(), &'static str> {
        let node = &self.condition;
        let (holds, otherwise) = match check {
            Check::Turn => (self.phase.goes_on(self.silence), "the node's event loop is stalled"),
            Check::Started => (self.phase.is_started(), "the node is joining or recovering"),
            Check::NotStopping => (self.phase != Phase::Stopping, "the node is shutting down"),
            Check::NotRepairing => {
                (self.phase != Phase::Repairing, "the node is repairing its WAL")
            }
            Check::NonLearner => (!node.is_learner, "the node is a learner"),
            Check::DataCorruption => (!node.alarms.corrupt, "the CORRUPT alarm is raised"),
            Check::SerializableRead => (node.reads_own, "the node has no data to read"),
            Check::LinearizableRead if node.alarms.no_space => {
                (node.reads_newest, "quorum read timed out, and the disk or the store is full")
            }
            Check::LinearizableRead => (node.reads_newest, "quorum read timed out"),
        };
        if holds { Ok(()) } else { Err(otherwise) }
    }
}

/// Caches the latest readiness probe, so that callers within a short time share one result.
#[derive(Default)]
pub(crate) struct Round(Mutex<Option<(Instant, Answer)>>);

type Answer = watch::Receiver<Option<Condition>>;

impl Round {
    /// Returns the cached or in-flight result, or starts a new probe. The probe continues if its
    /// caller is cancelled, so that callers with short timeouts do not each start another one.
    pub(crate) async fn answer<F>(&self, now: Instant, ask: impl FnOnce() -> F) -> Condition
    where
        F: Future<Output = Condition> + Send + 'static,
    {
        let (begun, mut answer) = {
            let mut last = self.0.lock();
            let is_current = |(begun, answer): &(Instant, Answer)| {
                let lasts = if answer.borrow().is_some() { ROUND_EVERY } else { ANSWER_PATIENCE };
                now < *begun + lasts
            };
            match &*last {
                Some(round) if is_current(round) => round.clone(),
                Some(_) | None => {
                    let (tell, answer) = watch::channel(None);
                    let asked = ask();
                    task::spawn(async move { tell.send_replace(Some(asked.await)) });
                    last.insert((now, answer)).clone()
                }
            }
        };
        let answered = timeout_at(begun + ANSWER_PATIENCE, answer.wait_for(Option::is_some)).await;
        answered.ok().and_then(|answer| *answer.ok()?).unwrap_or_default()
    }
}

/// How long a probe result is cached.
const ROUND_EVERY: Duration = Duration::from_millis(500);
/// Timeout for the quorum read.
pub(crate) const MAJORITY_PATIENCE: Duration = Duration::from_secs(2);
/// Timeout for a whole probe, in case the probing thread itself hangs.
const ANSWER_PATIENCE: Duration = Duration::from_millis(2500);

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use tokio::sync::Notify;
    use tokio::time::timeout;

    use super::*;

    #[tokio::test]
    async fn a_storm_of_probes_costs_one_round_in_half_a_second() {
        let (round, asked) = (Round::default(), Arc::new(AtomicUsize::new(0)));
        let good = Condition { reads_newest: true, ..Condition::default() };
        let end = Arc::new(Notify::new());
        let ask = |now| {
            let (asked, end) = (Arc::clone(&asked), Arc::clone(&end));
            round.answer(now, || async move {
                asked.fetch_add(1, Ordering::Relaxed);
                end.notified().await;
                good
            })
        };
        let begin = Instant::now();
        // Cancelled callers leave the probe running for later ones.
        for _ in 0..100 {
            assert!(timeout(Duration::ZERO, ask(begin)).await.is_err());
        }
        end.notify_one();
        for ms in 0..500 {
            assert_eq!(ask(begin + Duration::from_millis(ms)).await, good);
        }
        assert_eq!(asked.load(Ordering::Relaxed), 1);
        end.notify_one();
        assert_eq!(ask(begin + ROUND_EVERY).await, good);
        assert_eq!(asked.load(Ordering::Relaxed), 2);
    }

    #[tokio::test]
    async fn nobody_waits_for_ever_for_a_thread_that_hangs() {
        let round = Round::default();
        let long_ago = Instant::now() - ANSWER_PATIENCE;
        assert_eq!(round.answer(long_ago, std::future::pending).await, Condition::default());
    }
}
