//! Logs requests that were slow because the client sent the request or read the response slowly.
//! Network delay to the client is attributed to the client.
//!
//! Frontends report how long they waited for a client. Time during which this node itself was
//! stalled is not attributed to the client.

use std::sync::Arc;
use std::time::Duration;

use super::{LineLimiter, ms};
use crate::lock::Mutex;
use crate::metrics::{Cause, Metrics};
use crate::node::run::clock_ns;
use crate::pki::Identity;
use crate::server::Activity;

/// What the node was waiting for from a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Awaited {
    /// The remainder of a partially received request.
    Request,
    /// Send capacity for the remainder of a response, because the client is not reading.
    Response,
}

/// Detects and logs slow clients.
pub struct SlowClients {
    /// The slow-request threshold; 0 disables the log.
    limit: Duration,
    metrics: Arc<Metrics>,
    activity: Arc<Activity>,
    lines: Mutex<LineLimiter>,
}

impl SlowClients {
    /// Creates the slow-client log with the given slow-request threshold; 0 disables it.
    pub(in crate::server) fn new(
        limit: Duration,
        metrics: &Arc<Metrics>,
        activity: &Arc<Activity>,
    ) -> SlowClients {
        let metrics = Arc::clone(metrics);
        let activity = Arc::clone(activity);
        SlowClients { limit, metrics, activity, lines: Mutex::default() }
    }

    /// Counts and logs a wait for this client if it exceeded the threshold.
    pub fn waited(&self, client: &Identity, awaited: Awaited, took: Duration) {
        if self.limit.is_zero() || took < self.limit {
            return;
        }
        // Subtract the node's own stalls, during which it was not reading from the client.
        let late = Duration::from_nanos(self.metrics.turns.late_ns.get());
        if took.saturating_sub(late.max(self.activity.stall_time())) < self.limit {
            return;
        }
        self.metrics.slow.count(Cause::Client, 1);
        let Some(also) = self.lines.lock().take(clock_ns(), 1) else { return };
        let took_ms = ms(u64::try_from(took.as_nanos()).unwrap_or(u64::MAX));
        let cause = Cause::Client;
        let client = client.name();
        let what = match awaited {
            Awaited::Request => "request upload",
            Awaited::Response => "response download",
        };
        tracing::warn!(took_ms, %cause, %client, also, "slow {what}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pki::Role;

    #[test]
    fn a_client_is_not_blamed_while_the_node_is_stalled() {
        let metrics = Arc::default();
        let activity = Arc::default();
        let slow = SlowClients::new(Duration::from_millis(100), &metrics, &activity);
        let client = Identity::client("demo", "a", Role::Admin);
        let count = |late_ms: u64, took_ms| {
            metrics.turns.late_ns.set(late_ms * 1_000_000);
            activity.turn(clock_ns() / 1_000_000);
            slow.waited(&client, Awaited::Request, Duration::from_millis(took_ms));
            metrics.slow.counts().map(|(_, count)| count).sum::<u64>()
        };
        assert_eq!(
            [count(0, 99), count(0, 3000), count(2950, 3000), count(900, 3000)],
            [0, 1, 1, 2]
        );
    }
}
