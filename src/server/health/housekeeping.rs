//! Work done once per second: wakes requests that are waiting for buffer space, and samples node
//! and peer statistics.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{MissedTickBehavior, interval};

use crate::server::Service;

/// Runs the housekeeping loop until dropped.
pub(crate) async fn run(service: Arc<Service>) {
    let mut ticker = interval(EVERY);
    ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticker.tick().await;
        service.accounts.ring();
        service.traffic.sample();
        service.record();
    }
}

const EVERY: Duration = Duration::from_secs(1);
