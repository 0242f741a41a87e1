//! Repeats a supervisor's check in the background. A check loads all data next to a running etcd,
//! so its frequency depends on its duration, and on whether a takeover is near. In that case
//! it keeps a copy of the data, and the following checks read only the changes.
//!
//! A member without a current copy is not ready, however often the copy is discarded, unless it
//! loads all data so quickly that a copy would save little.

use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinHandle;
use tokio::time::Instant;
use tracing::{info, warn};

use crate::migration::MemberState;
use crate::proto::standby::Readiness;
use crate::startup::takeover::etcd_check::copy::CopyState;
use crate::task;

/// Reads the member while etcd runs. Both methods block.
pub(crate) trait Inspector: Send + Sync {
    fn state(&self) -> Option<MemberState>;

    /// Checks that the member can be taken over, and updates its copy if `copies`, or else removes
    /// it. Returns the member's state, the warnings, and the state of the copy.
    fn validate(&self, copies: bool) -> Result<(MemberState, Vec<String>, CopyState), String>;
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
    /// The number of copies that were discarded since one was current, and the latest reason.
    discards: u32,
    discard_reason: Option<String>,
}

struct Outcome {
    state: Option<MemberState>,
    result: Result<Vec<String>, String>,
    duration: Duration,
    copy: CopyState,
}

impl Checks {
    pub(super) fn new(inspector: Arc<dyn Inspector>, state: Option<MemberState>) -> Checks {
        Checks {
            inspector,
            running: None,
            state,
            result: None,
            finished: Instant::now(),
            duration: Duration::ZERO,
            failures: 0,
            copy: CopyState::Missing,
            discards: 0,
            discard_reason: None,
        }
    }

    pub(super) fn readiness(&self) -> Readiness {
        match &self.result {
            Some(Err(why)) => Readiness::Blocked(why.clone()),
            Some(Ok(_)) if self.awaits_copy() => Readiness::Checking,
            Some(Ok(_)) if self.finished.elapsed() < self.validity() => Readiness::Ready,
            Some(Ok(_)) | None => Readiness::Checking,
        }
    }

    /// Why the member has no copy, if that may need the operator. The member still reports that it
    /// is checking, so that the other members keep their copies current.
    pub(super) fn copy_obstacle(&self) -> Option<String> {
        let why = self.discard_reason.as_ref()?;
        (self.discards >= COPY_ATTEMPTS && self.awaits_copy()).then(|| {
            format!(
                "its copy is discarded repeatedly: {why}. See `quicraft manual \
                 migrate-reference.md#supervisors`"
            )
        })
    }

    fn awaits_copy(&self) -> bool {
        let is_dispensable = self.discards >= COPY_ATTEMPTS && self.duration < SHORT_LOAD;
        self.copy != CopyState::Current && !is_dispensable
    }

    /// Collects a finished check, and starts the next one if it is due.
    pub(super) async fn advance(&mut self, is_takeover_near: bool) {
        if let Some(finished) = self.running.take_if(|it| it.is_finished()) {
            let outcome = finished.await.unwrap_or_else(|error| Outcome {
                state: None,
                result: Err(error.to_string()),
                duration: self.duration,
                copy: CopyState::Missing,
            });
            self.record(outcome);
        }
        if self.running.is_none() && self.finished.elapsed() >= self.interval(is_takeover_near) {
            let inspector = Arc::clone(&self.inspector);
            let copies = is_takeover_near && self.failures < COPY_ATTEMPTS;
            self.running = Some(task::spawn_blocking(move || check(&*inspector, copies)));
        }
    }

    /// The time from the end of the latest check to the start of the next.
    fn interval(&self, is_takeover_near: bool) -> Duration {
        let retry = RETRY_INTERVAL.max(self.duration);
        // A new copy must be extended immediately, so the attempts are made in groups.
        let ends_group = matches!(self.copy, CopyState::Discarded(_))
            && self.discards.is_multiple_of(COPY_ATTEMPTS);
        match self.result {
            Some(Err(_)) | None => retry * self.failures.clamp(1, 30),
            Some(Ok(_)) if !is_takeover_near => 6 * self.validity().max(VALIDITY_MIN),
            Some(Ok(_)) if !self.awaits_copy() => retry,
            Some(Ok(_)) if ends_group => 5 * retry,
            Some(Ok(_)) => Duration::ZERO,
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
        match &copy {
            CopyState::Missing | CopyState::Current => self.discards = 0,
            CopyState::Behind => {}
            CopyState::Discarded(why) => {
                self.discards += 1;
                self.discard_reason = Some(why.clone());
            }
        }
        self.copy = copy;
        self.failures = if result.is_ok() { 0 } else { self.failures.saturating_add(1) };
        self.state = state.or(self.state.take());
        self.result = Some(result);
        self.finished = Instant::now();
        self.duration = duration;
    }
}

fn check(inspector: &dyn Inspector, copies: bool) -> Outcome {
    let started = Instant::now();
    let (state, result, copy) = match inspector.validate(copies) {
        Ok((state, warnings, copy)) => (Some(state), Ok(warnings), copy),
        Err(why) => (inspector.state(), Err(why), CopyState::Missing),
    };
    Outcome { state, result, duration: started.elapsed(), copy }
}

/// After this many failed checks or discarded copies, the cause is assumed to persist.
const COPY_ATTEMPTS: u32 = 3;
/// A load of this duration adds about as much to the pause as the rest of the takeover takes.
const SHORT_LOAD: Duration = Duration::from_secs(1);
const COPY_VALIDITY_MIN: Duration = Duration::from_secs(3);
const VALIDITY_MIN: Duration = Duration::from_secs(10);
/// Also the delay of the first check, which may fail while etcd starts.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

#[cfg(test)]
mod tests {
    use super::*;

    struct Unreadable;

    impl Inspector for Unreadable {
        fn state(&self) -> Option<MemberState> {
            None
        }

        fn validate(&self, _: bool) -> Result<(MemberState, Vec<String>, CopyState), String> {
            Err("unreadable".to_owned())
        }
    }

    fn pass(checks: &mut Checks, duration: Duration, copy: CopyState) -> Readiness {
        checks.record(Outcome { state: None, result: Ok(Vec::new()), duration, copy });
        checks.readiness()
    }

    fn discarded() -> CopyState {
        CopyState::Discarded("compacted".to_owned())
    }

    #[test]
    fn a_member_with_a_long_load_waits_for_its_copy_and_reports_why() {
        let mut checks = Checks::new(Arc::new(Unreadable), None);
        let load = Duration::from_secs(20);
        let mut idle = Duration::ZERO;
        for attempt in 1..=30 {
            assert_eq!(pass(&mut checks, load, discarded()), Readiness::Checking);
            let is_reported = checks.copy_obstacle().is_some_and(|it| it.contains("compacted"));
            assert_eq!(is_reported, attempt >= COPY_ATTEMPTS);
            idle += checks.interval(true);
        }
        assert!(idle > 30 * load, "the loads must leave most of the time to etcd");
        assert_eq!(pass(&mut checks, load, CopyState::Behind), Readiness::Checking);
        assert_eq!(checks.interval(true), Duration::ZERO);
        assert_eq!(pass(&mut checks, load, CopyState::Current), Readiness::Ready);
        assert_eq!(checks.copy_obstacle(), None);
    }

    #[test]
    fn a_member_with_a_short_load_proceeds_if_it_cannot_keep_a_copy() {
        let mut checks = Checks::new(Arc::new(Unreadable), None);
        let results = [(); 3].map(|()| pass(&mut checks, SHORT_LOAD / 2, discarded()));
        assert_eq!(results, [Readiness::Checking, Readiness::Checking, Readiness::Ready]);
        assert_eq!(checks.copy_obstacle(), None);
    }
}
