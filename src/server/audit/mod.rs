//! Audits administrative actions and denied requests on the node that serves them.
//!
//! A frontend translates a request to an [`Action`] (`actions`), and holds an `Attempt` until it
//! knows the result (`attempt`). The [`Auditor`] logs the record immediately and queues it, and
//! `clients::audit` replicates the queue. `rate_limit` bounds the records of rejected requests.
//!
//! # Invariants
//!
//! - Recording never waits and never fails. A full queue drops the oldest record of the same quota.
//! - An attempt that is dropped without a result is recorded, so a client cannot avoid a record by
//!   disconnecting.
//! - Every text is sanitized, truncated, and has no credentials in a URL (`format`).

pub(super) mod actions;
pub(super) mod attempt;
pub(super) mod format;
mod rate_limit;

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep_until, timeout};

use self::actions::Action;
use self::format::{clean, record_json};
use self::rate_limit::RateLimit;
use super::activity::wall_clock_ms;
use crate::diagnostics::AUDIT_TARGET;
use crate::lock::Mutex;
use crate::proto::audit::{Actor, AuditQuota, AuditRecord, AuditResult};

/// Logs a node's audit records, and holds them until they are replicated.
pub struct Auditor {
    node: String,
    state: Mutex<State>,
    /// Whether a record is queued or is being replicated. Changed only while `state` is locked.
    is_busy: watch::Sender<bool>,
    /// Ends the pause between two batches.
    urgent: Notify,
    /// Notified when the rate limit has suppressed a record.
    suppressed: Notify,
}

#[derive(Default)]
struct State {
    queues: BTreeMap<AuditQuota, VecDeque<AuditRecord>>,
    rate_limit: RateLimit,
    /// When this node last recorded the start of its own removal.
    removal_started: Option<Instant>,
    has_reported_recovery: bool,
}

impl Auditor {
    pub(crate) fn new(node: &str) -> Auditor {
        Auditor {
            node: clean(node),
            state: Mutex::default(),
            is_busy: watch::Sender::new(false),
            urgent: Notify::new(),
            suppressed: Notify::new(),
        }
    }

    /// Records an action of the node itself.
    pub(crate) fn record_own(&self, action: &Action, error: Option<&str>) {
        let result = if error.is_some() { AuditResult::Failed } else { AuditResult::Ok };
        self.record(Actor::default(), action, result, error.unwrap_or_default());
    }

    /// Records an action, unless it is a query that was not denied or the rate limit suppresses it.
    fn record(&self, actor: Actor, action: &Action, result: AuditResult, error: &str) {
        let quota = match (result, action.quota) {
            (AuditResult::Denied, _) | (AuditResult::Failed, Some(_)) => AuditQuota::Rejection,
            (_, Some(quota)) => quota,
            (_, None) => return,
        };
        if quota == AuditQuota::Rejection && !self.state.lock().rate_limit.admit(&actor) {
            self.suppressed.notify_one();
            return;
        }
        let (action, target, error) = (clean(&action.name), clean(&action.target), clean(error));
        let rest = AuditRecord::default();
        self.emit(AuditRecord { actor, action, target, result, error, quota, ..rest });
    }

    fn emit(&self, record: AuditRecord) {
        let record = AuditRecord { time_ms: wall_clock_ms(), node: self.node.clone(), ..record };
        tracing::info!(target: AUDIT_TARGET, audit = %record_json(&record), "{}", record.action);
        let quota = record.quota;
        let mut state = self.state.lock();
        let queue = state.queues.entry(quota).or_default();
        if queue.len() >= quota.records_max() {
            queue.pop_front();
        }
        queue.push_back(record);
        self.is_busy.send_replace(true);
        if quota == AuditQuota::Change {
            self.urgent.notify_one();
        }
    }

    /// Ends each window of the rate limit in which a record was suppressed. Runs until dropped.
    pub(super) async fn report_suppressed(&self) {
        loop {
            self.suppressed.notified().await;
            let end = self.state.lock().rate_limit.report_at();
            if let Some(end) = end {
                sleep_until(end).await;
                self.end_window();
            }
        }
    }

    /// Records how many requests of each sender the rate limit has suppressed.
    pub(super) fn end_window(&self) {
        let counts = self.state.lock().rate_limit.end_window();
        for (actor, suppressed) in counts {
            self.emit(AuditRecord {
                actor,
                action: "suppressed".to_owned(),
                target: format!("{suppressed} more denied or failed requests"),
                result: AuditResult::Denied,
                suppressed,
                quota: AuditQuota::Rejection,
                ..AuditRecord::default()
            });
        }
    }

    /// Waits until a record is queued.
    pub(super) async fn until_queued(&self) {
        // Cannot fail: the sender lives as long as `self`.
        let _ = self.is_busy.subscribe().wait_for(|is_busy| *is_busy).await;
    }

    /// Removes the most important records from the queues, and returns them in order of time.
    pub(super) fn take_batch(&self) -> Vec<AuditRecord> {
        let mut batch = Vec::new();
        for queue in self.state.lock().queues.values_mut() {
            let count = queue.len().min(BATCH_RECORDS_MAX - batch.len());
            batch.extend(queue.drain(..count));
        }
        batch.sort_by_key(|record| record.time_ms);
        batch
    }

    /// Notes that a batch was replicated. Unless it was full, waits for more records to accumulate.
    pub(super) async fn finish_batch(&self, records: usize) {
        {
            let state = self.state.lock();
            self.is_busy.send_replace(state.queues.values().any(|queue| !queue.is_empty()));
        }
        if records < BATCH_RECORDS_MAX {
            let _ = timeout(BATCH_PAUSE, self.urgent.notified()).await;
        }
    }

    /// Waits until all records are replicated, for at most [`FLUSH_TIMEOUT`].
    pub(super) async fn flush(&self) {
        let mut is_busy = self.is_busy.subscribe();
        let flushed = async {
            while *is_busy.borrow_and_update() {
                self.urgent.notify_one();
                let _ = is_busy.changed().await;
            }
        };
        let _ = timeout(FLUSH_TIMEOUT, flushed).await;
    }

    /// Whether this node has not yet recorded the recovery that created its cluster.
    pub(super) fn is_new_recovery(&self) -> bool {
        !std::mem::replace(&mut self.state.lock().has_reported_recovery, true)
    }

    /// Whether a request for this node's own removal is new, rather than a retry.
    pub(super) fn is_new_removal(&self) -> bool {
        let started = &mut self.state.lock().removal_started;
        let is_new = started.is_none_or(|started| started.elapsed() >= REMOVAL_RETRY_WINDOW);
        if is_new {
            *started = Some(Instant::now());
        }
        is_new
    }
}

/// The number of records in one log entry, which keeps it below the limit for any request frame.
const BATCH_RECORDS_MAX: usize = 32;
/// The pause between two log entries that contain no changes by administrators.
const BATCH_PAUSE: Duration = Duration::from_secs(1);
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);
const REMOVAL_RETRY_WINDOW: Duration = Duration::from_secs(2);
