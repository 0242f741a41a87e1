//! Repeats a supervisor's check in the background. A check loads all data next to a running etcd,
//! so its frequency depends on its duration, and on whether a takeover is near. In that case
//! it keeps a copy of the data, and the following checks read only the changes.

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

    /// Checks that the member can be taken over, and updates its copy if `copies`, or else removes
    /// it. Returns the member's state, the warnings, and whether an earlier copy was extended.
    fn validate(&self, copies: bool) -> Result<(MemberState, Vec<String>, bool), String>;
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
    copy: CopyState,
}

#[derive(Clone, Copy)]
enum CopyState {
    /// This many consecutive checks have loaded all data for a copy, which is missing or behind.
    Loads(u32),
    Current,
}

impl CopyState {
    /// If etcd's compactions invalidate every copy, the takeover proceeds without one.
    fn allows_takeover(self) -> bool {
        matches!(self, CopyState::Current | CopyState::Loads(COPY_ATTEMPTS..))
    }
}

struct Outcome {
    state: Option<MemberState>,
    result: Result<Vec<String>, String>,
    duration: Duration,
    copy: CopyState,
}

impl Checks {
    pub(super) fn new(inspector: Arc<dyn Inspector>, state: Option<MemberState>) -> Checks {
        let (finished, duration) = (Instant::now(), Duration::ZERO);
        Checks {
            inspector,
            running: None,
            state,
            result: None,
            finished,
            duration,
            failures: 0,
            copy: CopyState::Loads(0),
        }
    }

    pub(super) fn readiness(&self) -> Readiness {
        match &self.result {
            Some(Err(why)) => Readiness::Blocked(why.clone()),
            Some(Ok(_)) if !self.copy.allows_takeover() => Readiness::Checking,
            Some(Ok(_)) if self.finished.elapsed() < self.validity() => Readiness::Ready,
            Some(Ok(_)) | None => Readiness::Checking,
        }
    }

    /// Collects a finished check, and starts the next one if it is due.
    pub(super) async fn advance(&mut self, is_takeover_near: bool) {
        if let Some(finished) = self.running.take_if(|it| it.is_finished()) {
            let (duration, copy) = (self.duration, self.copy);
            let failed = |why| Outcome { state: None, result: Err(why), duration, copy };
            self.record(finished.await.unwrap_or_else(|error| failed(error.to_string())));
        }
        let interval = match self.result {
            Some(Ok(_)) if is_takeover_near && !self.copy.allows_takeover() => Duration::ZERO,
            Some(Ok(_)) if is_takeover_near => RETRY_INTERVAL.max(self.duration),
            Some(Ok(_)) => 6 * self.validity().max(VALIDITY_MIN),
            Some(Err(_)) | None => RETRY_INTERVAL.max(self.duration) * self.failures.clamp(1, 30),
        };
        if self.running.is_none() && self.finished.elapsed() >= interval {
            let inspector = Arc::clone(&self.inspector);
            let copy = (is_takeover_near && self.failures < COPY_ATTEMPTS).then_some(self.copy);
            self.running = Some(task::spawn_blocking(move || check(&*inspector, copy)));
        }
    }

    /// Updates the state without a check.
    pub(super) async fn read_state(&mut self) {
        let inspector = Arc::clone(&self.inspector);
        let state = task::spawn_blocking(move || inspector.state()).await;
        self.state = state.ok().flatten().or(self.state.take());
    }

    /// How long a passed check allows a takeover. An overdue check may be replacing the copy.
    fn validity(&self) -> Duration {
        let is_current = matches!(self.copy, CopyState::Current);
        (5 * self.duration).max(if is_current { COPY_VALIDITY_MIN } else { VALIDITY_MIN })
    }

    fn record(&mut self, Outcome { state, result, duration, copy }: Outcome) {
        if let Ok(warnings) = &result
            && !matches!(self.result, Some(Ok(_)))
        {
            warnings.iter().for_each(|warning| warn!("{warning}"));
            info!("this member can be taken over");
        }
        self.copy = copy;
        self.failures = if result.is_ok() { 0 } else { self.failures.saturating_add(1) };
        self.state = state.or(self.state.take());
        (self.result, self.finished, self.duration) = (Some(result), Instant::now(), duration);
    }
}

/// `copy` is the state of the copy to update, if one is wanted.
fn check(inspector: &dyn Inspector, copy: Option<CopyState>) -> Outcome {
    let started = Instant::now();
    let (state, result, is_incremental) = match inspector.validate(copy.is_some()) {
        Ok((state, warnings, is_incremental)) => (Some(state), Ok(warnings), is_incremental),
        Err(why) => (inspector.state(), Err(why), false),
    };
    let copy = match copy.filter(|_| result.is_ok()) {
        Some(_) if is_incremental => CopyState::Current,
        Some(CopyState::Loads(count)) => CopyState::Loads(count.saturating_add(1)),
        Some(CopyState::Current) => CopyState::Loads(1),
        None => CopyState::Loads(0),
    };
    Outcome { state, result, duration: started.elapsed(), copy }
}

const COPY_ATTEMPTS: u32 = 3;
const COPY_VALIDITY_MIN: Duration = Duration::from_secs(3);
const VALIDITY_MIN: Duration = Duration::from_secs(10);
/// Also the delay of the first check, which may fail while etcd starts.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
