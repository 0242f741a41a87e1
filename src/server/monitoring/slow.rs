//! The slow-request log. Each line shows the time per stage, and names the longest as the cause.
//!
//! | cause | time spent |
//! |---|---|
//! | `queue` | waiting behind earlier requests, until a turn picks the request up |
//! | `disk` | in the fsync of the member `at`, whose acknowledgement completed the quorum |
//! | `network` | in the round trip to that member, including its CPU time |
//! | `cpu` | processing the request in the event loop |
//! | `client` | waiting for the client; see `slow/clients.rs` |
//!
//! At most [`LINES_MAX`] lines are logged per second, and the next line reports how many requests
//! were suppressed. Keys are truncated, and values are never logged.

mod clients;
pub(crate) mod lasting;

use std::sync::Arc;

use super::stages::Stages;
use crate::metrics::{Cause, Metrics};
use crate::node::Node;
use crate::proto::command::{Command, Op, decode_entry};
use crate::raft::{Index, NodeId};
use crate::server::Accounts;

pub use clients::{Awaited, SlowClients};

/// Detects and logs slow requests.
pub(super) struct SlowLog {
    /// The slow-request threshold; 0 disables the log.
    limit_ns: u64,
    metrics: Arc<Metrics>,
    lines: LineLimiter,
}

impl SlowLog {
    /// Creates the slow-request log with the threshold `limit_ns`; 0 disables it.
    pub(super) fn new(limit_ns: u64, metrics: &Arc<Metrics>) -> SlowLog {
        SlowLog { limit_ns, metrics: Arc::clone(metrics), lines: LineLimiter::default() }
    }

    /// Counts and logs a completed batch of requests if it was slow. For writes, `entry` is the
    /// index of the batch's last entry.
    pub(super) fn observe(
        &mut self,
        stages: &Stages,
        entry: Option<Index>,
        node: &Node,
        accounts: &Accounts,
    ) {
        if self.limit_ns == 0 || stages.took_ns() < self.limit_ns {
            return;
        }
        let times = StageTimes::of(stages, node.core().id());
        let cause = times.cause();
        self.metrics.slow.count(cause, stages.requests);
        let Some(also) = self.lines.take(stages.written_ns, stages.requests) else { return };
        let at = stages.decisive.filter(|_| matches!(cause, Cause::Disk | Cause::Network));
        let body = entry.and_then(|index| node.entry(index).ok()).map(|entry| entry.body);
        let (owner, command) = body.as_ref().and_then(|body| decode_entry(body).ok()).unzip();
        let client = owner.and_then(|owner| accounts.name_of(owner));
        tracing::warn!(
            took_ms = ms(stages.took_ns()),
            %cause,
            at = at.map(|at| tracing::field::display(node.name_of(at.by))),
            queue_ms = ms(times.queue_ns),
            disk_ms = ms(times.disk_ns),
            network_ms = ms(times.network_ns),
            cpu_ms = ms(times.cpu_ns),
            bytes = body.as_ref().map(|body| body.len()),
            key = command.as_ref().and_then(key).map(tracing::field::display),
            client = client.map(tracing::field::display),
            term = entry.map(|_| node.term().0),
            index = entry.map(|index| index.0),
            batch = stages.requests,
            also,
            "slow {}",
            command.as_ref().map_or(if entry.is_some() { "write" } else { "read" }, name)
        );
    }
}

/// How long requests took in each stage.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct StageTimes {
    queue_ns: u64,
    disk_ns: u64,
    network_ns: u64,
    cpu_ns: u64,
}

impl StageTimes {
    /// Computes the stage durations of requests served by the local node.
    fn of(stages: &Stages, own: NodeId) -> StageTimes {
        let queue_ns = stages.proposed_ns.saturating_sub(stages.arrived_ns);
        let majority_ns = stages.committed_ns.saturating_sub(stages.appended_ns);
        // Cap the fsync time at the quorum wait, as one fsync may also cover earlier requests.
        let disk_ns = stages.decisive.map_or(0, |it| it.disk_ns.min(majority_ns));
        let is_here = stages.decisive.is_some_and(|it| it.by == own);
        let network_ns = if is_here { 0 } else { majority_ns - disk_ns };
        let cpu_ns = stages.took_ns().saturating_sub(queue_ns + disk_ns + network_ns);
        StageTimes { queue_ns, disk_ns, network_ns, cpu_ns }
    }

    /// The longest stage, which is reported as the cause.
    fn cause(&self) -> Cause {
        let mut stages = [
            (self.queue_ns, Cause::Queue),
            (self.cpu_ns, Cause::Cpu),
            (self.network_ns, Cause::Network),
            (self.disk_ns, Cause::Disk),
        ];
        stages.sort_by_key(|&(ns, _)| ns);
        let [.., (_, longest)] = stages;
        longest
    }
}

/// The rate limiter for slow-request log lines.
#[derive(Default)]
struct LineLimiter {
    second: u64,
    lines: u32,
    /// Slow requests suppressed since the last logged line.
    suppressed: u64,
}

impl LineLimiter {
    /// If a line may be logged now, returns the number of requests suppressed since the last one.
    fn take(&mut self, now_ns: u64, requests: u64) -> Option<u64> {
        let second = now_ns / 1_000_000_000;
        if second != self.second {
            (self.second, self.lines) = (second, 0);
        }
        if self.lines == LINES_MAX {
            self.suppressed += requests;
            return None;
        }
        self.lines += 1;
        Some(std::mem::take(&mut self.suppressed))
    }
}

/// The operation name to log for a command.
fn name(command: &Command<'_>) -> &'static str {
    match command {
        Command::Write { op, .. } | Command::WriteOnce { op, .. } => match op {
            Op::Put { .. } | Op::PutCompressed { .. } => "put",
            Op::AddDictionary { .. } => "dictionary",
            Op::Append { .. } => "append",
            Op::Delete { .. } => "del",
            Op::Transact(_) => "txn",
            Op::GrantLease { .. } | Op::RevokeLease { .. } | Op::RevokeUnused { .. } => "lease",
            Op::Compact { .. } => "compact",
            Op::Migrate { .. } => "migrate",
            Op::Users(_) => "auth change",
        },
        _ => "write",
    }
}

/// The key that a command writes, truncated for logging.
fn key(command: &Command<'_>) -> Option<String> {
    let (Command::Write { op, .. } | Command::WriteOnce { op, .. }) = command else { return None };
    let key = op.key()?;
    let prefix = String::from_utf8_lossy(&key[..key.len().min(KEY_BYTES_SHOWN)]).into_owned();
    Some(if key.len() > KEY_BYTES_SHOWN { prefix + "…" } else { prefix })
}

/// Converts to milliseconds with one decimal place.
fn ms(ns: u64) -> f64 {
    (ns / 100_000) as f64 / 10.0
}

/// Maximum log lines per second.
const LINES_MAX: u32 = 10;
const KEY_BYTES_SHOWN: usize = 64;

#[cfg(test)]
mod tests;
