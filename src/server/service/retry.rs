//! Retries requests while the cluster has no leader or is overloaded.

use std::future::pending;
use std::time::Duration;

use tokio::time::{Instant, timeout, timeout_at};

use crate::proto::client::Refusal;

/// Exponential backoff between the attempts of one request.
pub(crate) struct Backoff(Duration);

impl Default for Backoff {
    fn default() -> Backoff {
        Backoff(BACKOFF_MIN)
    }
}

impl Backoff {
    /// Sleeps until the next attempt, or until `wake` completes. Returns false if the next attempt
    /// would be past the deadline.
    pub(crate) async fn wait(&mut self, until: Instant, wake: impl Future<Output = ()>) -> bool {
        if Instant::now() + self.0 >= until {
            return false;
        }
        let _ = timeout(self.0, wake).await;
        self.0 = (self.0 * 2).min(BACKOFF_MAX);
        true
    }
}

/// Retries a read-only request until it succeeds or the deadline passes.
///
/// # Errors
/// The last refusal, if it is permanent or the deadline has passed.
pub async fn retry_until<T, F: Future<Output = Result<T, Refusal>>>(
    until: Instant,
    mut attempt: impl FnMut() -> F,
) -> Result<T, Refusal> {
    let mut backoff = Backoff::default();
    loop {
        let refusal = match timeout_at(until, attempt()).await {
            Ok(Ok(response)) => return Ok(response),
            Ok(Err(refusal)) => refusal,
            Err(_) => return Err(Refusal::NotLeader { leader: None }),
        };
        if !is_transient(&refusal) || !backoff.wait(until, pending()).await {
            return Err(refusal);
        }
    }
}

/// Whether the refusal is transient, so that a retry may succeed.
pub(crate) fn is_transient(refusal: &Refusal) -> bool {
    matches!(refusal, Refusal::Unknown | Refusal::NotLeader { .. } | Refusal::Busy { .. })
}

const BACKOFF_MIN: Duration = Duration::from_millis(5);
const BACKOFF_MAX: Duration = Duration::from_millis(80);
