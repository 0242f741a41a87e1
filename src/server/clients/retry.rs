//! Retries requests while the cluster has no leader or is overloaded.

use std::time::Duration;

use tokio::time::{Instant, sleep, timeout_at};

use crate::proto::client::Refusal;

/// Exponential backoff between the attempts of one request.
pub(crate) struct Pause(Duration);

impl Default for Pause {
    fn default() -> Pause {
        Pause(PAUSE_MIN)
    }
}

impl Pause {
    /// Sleeps until the next attempt. Returns false if that would be past the deadline.
    pub(crate) async fn take(&mut self, until: Instant) -> bool {
        if Instant::now() + self.0 >= until {
            return false;
        }
        sleep(self.0).await;
        self.0 = (self.0 * 2).min(PAUSE_MAX);
        true
    }
}

/// Retries a read-only request until it succeeds or the deadline passes.
///
/// # Errors
/// The last refusal, if it is permanent or the deadline has passed.
pub async fn patiently<T, F: Future<Output = Result<T, Refusal>>>(
    until: Instant,
    mut ask: impl FnMut() -> F,
) -> Result<T, Refusal> {
    let mut pause = Pause::default();
    loop {
        let refusal = match timeout_at(until, ask()).await {
            Ok(Ok(answer)) => return Ok(answer),
            Ok(Err(refusal)) => refusal,
            Err(_) => return Err(Refusal::NotLeader { leader: None }),
        };
        if !passes(&refusal) || !pause.take(until).await {
            return Err(refusal);
        }
    }
}

/// Whether the refusal is transient, so that a retry may succeed.
pub(crate) fn passes(refusal: &Refusal) -> bool {
    matches!(refusal, Refusal::Unknown | Refusal::NotLeader { .. } | Refusal::Busy { .. })
}

const PAUSE_MIN: Duration = Duration::from_millis(5);
const PAUSE_MAX: Duration = Duration::from_millis(80);
