//! Waiting for a condition, within the timeout of the current step.

use std::cell::Cell;
use std::time::{Duration, Instant};

use crate::{Result, ensure};

const TIMEOUT: Duration = Duration::from_secs(120);
/// For the steps that `State::is_slow` lists.
const SLOW_STEP_TIMEOUT: Duration = Duration::from_secs(300);

thread_local! {
    /// Each run has its own thread.
    pub(crate) static IS_SLOW_STEP: Cell<bool> = const { Cell::new(false) };
}

/// The longest wait for a condition.
pub(crate) fn timeout() -> Duration {
    if IS_SLOW_STEP.get() { SLOW_STEP_TIMEOUT } else { TIMEOUT }
}

/// Repeats an attempt until it succeeds. After the timeout, returns its last error.
pub(crate) async fn eventually<T>(
    expected: &str,
    mut attempt: impl AsyncFnMut() -> Result<T>,
) -> Result<T> {
    let (started, timeout) = (Instant::now(), timeout());
    loop {
        let error = match attempt().await {
            Ok(value) => return Ok(value),
            Err(error) => error,
        };
        let elapsed = started.elapsed();
        ensure!(elapsed < timeout, "timed out after {timeout:?} waiting until {expected}: {error}");
        tokio::time::sleep(Duration::from_millis(20) + elapsed / 10).await;
    }
}
