//! Repeats a request of a joining node.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::time::{Duration, Instant};

/// Repeats `attempt` until it succeeds, fails permanently, or fails after the deadline. Each
/// distinct failure is logged once.
pub(super) async fn retry<T, E: Display>(
    deadline: Option<Instant>,
    is_permanent: fn(&E) -> bool,
    mut attempt: impl AsyncFnMut() -> Result<T, E>,
) -> Result<T, E> {
    let mut reported = BTreeSet::new();
    loop {
        let error = match attempt().await {
            Ok(response) => return Ok(response),
            Err(error) => error,
        };
        if is_permanent(&error) || deadline.is_some_and(|at| Instant::now() >= at) {
            return Err(error);
        }
        if reported.len() == REPORTED_MAX {
            reported.clear();
        }
        if reported.insert(error.to_string()) {
            tracing::warn!("not yet joined: {error}");
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

pub(super) const RETRY_INTERVAL: Duration = Duration::from_millis(250);
/// Maximum number of distinct failures to remember.
const REPORTED_MAX: usize = 64;
