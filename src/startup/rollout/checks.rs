//! Repeats a supervisor's check in the background. A check loads all data next to a running etcd,
//! so its frequency depends on its duration, and on whether a takeover is near.

use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinHandle;
use tokio::time::Instant;
use tracing::{info, warn};

use crate::migration::MemberState;
use crate::proto::standby::Readiness;
use crate::task;

/// Reads the member while etcd runs. Both methods block.
pub(crate) trait Inspector: Send + Sync {
    fn state(&self) -> Option<MemberState>;

    /// Checks that the member can be taken over, and returns its state and the warnings.
    fn validate(&self) -> Result<(MemberState, Vec<String>), String>;
}

pub(super) struct Checks {
    inspector: Arc<dyn Inspector>,
    running: Option<JoinHandle<Outcome>>,
    /// The latest state that was readable.
    pub(super) state: Option<MemberState>,
    /// The warnings or the error of the latest check.
    result: Option<Result<Vec<String>, String>>,
    finished: Instant,
    duration: Duration,
    /// The number of consecutive checks that have failed.
    failures: u32,
}

struct Outcome {
    state: Option<MemberState>,
    result: Result<Vec<String>, String>,
    duration: Duration,
}

impl Checks {
    pub(super) fn new(inspector: Arc<dyn Inspector>, state: Option<MemberState>) -> Checks {
        let (finished, duration) = (Instant::now(), Duration::ZERO);
        Checks { inspector, running: None, state, result: None, finished, duration, failures: 0 }
    }

    pub(super) fn readiness(&self) -> Readiness {
        match &self.result {
            Some(Err(why)) => Readiness::Blocked(why.clone()),
            Some(Ok(_)) if self.finished.elapsed() < self.validity() => Readiness::Ready,
            Some(Ok(_)) | None => Readiness::Checking,
        }
    }

    /// Collects a finished check, and starts the next one if it is due.
    pub(super) async fn advance(&mut self, is_takeover_near: bool) {
        if let Some(finished) = self.running.take_if(|it| it.is_finished()) {
            let duration = self.duration;
            let failed = |why| Outcome { state: None, result: Err(why), duration };
            self.record(finished.await.unwrap_or_else(|error| failed(error.to_string())));
        }
        let interval = match self.result {
            Some(Ok(_)) if is_takeover_near => self.validity(),
            Some(Ok(_)) => 6 * self.validity(),
            Some(Err(_)) | None => RETRY_INTERVAL.max(self.duration) * self.failures.clamp(1, 30),
        };
        if self.running.is_none() && self.finished.elapsed() >= interval {
            let inspector = Arc::clone(&self.inspector);
            self.running = Some(task::spawn_blocking(move || check(&*inspector)));
        }
    }

    /// Updates the state without a check.
    pub(super) async fn read_state(&mut self) {
        let inspector = Arc::clone(&self.inspector);
        let state = task::spawn_blocking(move || inspector.state()).await;
        self.state = state.ok().flatten().or(self.state.take());
    }

    /// How long a passed check allows a takeover.
    fn validity(&self) -> Duration {
        VALIDITY_MIN.max(5 * self.duration)
    }

    fn record(&mut self, Outcome { state, result, duration }: Outcome) {
        if let Ok(warnings) = &result
            && !matches!(self.result, Some(Ok(_)))
        {
            warnings.iter().for_each(|warning| warn!("{warning}"));
            info!("this member can be taken over");
        }
        self.failures = if result.is_ok() { 0 } else { self.failures.saturating_add(1) };
        self.state = state.or(self.state.take());
        (self.result, self.finished, self.duration) = (Some(result), Instant::now(), duration);
    }
}

fn check(inspector: &dyn Inspector) -> Outcome {
    let started = Instant::now();
    let (state, result) = match inspector.validate() {
        Ok((state, warnings)) => (Some(state), Ok(warnings)),
        Err(why) => (inspector.state(), Err(why)),
    };
    Outcome { state, result, duration: started.elapsed() }
}

const VALIDITY_MIN: Duration = Duration::from_secs(10);
/// Also the delay of the first check, which may fail while etcd starts.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
