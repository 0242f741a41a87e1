//! Waits for work that takes thousands of requests, and can exceed the harness's timeout.

use std::time::{Duration, Instant};

use harness::WAIT_TIMEOUT;

#[track_caller]
pub(crate) fn until(what: &str, mut condition: impl FnMut() -> bool) {
    let started = Instant::now();
    while !condition() {
        assert!(started.elapsed() < 10 * WAIT_TIMEOUT, "{what}: timed out");
        std::thread::sleep(Duration::from_secs(1));
    }
}
