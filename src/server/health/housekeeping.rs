//! Work done once per second: wakes requests that are waiting for buffer space, and samples node
//! and peer statistics.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{MissedTickBehavior, interval};

use crate::server::Service;

/// Runs the housekeeping loop until dropped.
pub(crate) async fn run(service: Arc<Service>) {
    let mut ticker = interval(INTERVAL);
    ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticker.tick().await;
        service.limits.accounts.notify_all();
        service.monitoring.traffic.sample();
        service.record();
    }
}

const INTERVAL: Duration = Duration::from_secs(1);
