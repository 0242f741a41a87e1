//! Lets a long-running command wait for a cluster that is down when the command starts.

use std::time::{Duration, Instant};

use tokio::time::sleep;

use super::failure::{Exit, Failure, Result};
use super::signals::Signals;
use super::stderr::eprint_line;

/// How long a command waits for a cluster that is unreachable or has no quorum.
#[derive(Clone, Copy, Debug)]
pub(crate) struct OutageWait {
    started: Instant,
    limit: Duration,
    is_quiet: bool,
}

impl OutageWait {
    /// A wait that starts now.
    pub(crate) fn new(limit: Duration) -> OutageWait {
        OutageWait { started: Instant::now(), limit, is_quiet: false }
    }

    pub(crate) fn none() -> OutageWait {
        OutageWait::new(Duration::ZERO)
    }

    pub(crate) fn unlimited() -> OutageWait {
        OutageWait::new(Duration::MAX)
    }

    pub(crate) fn quiet(self, is_quiet: bool) -> OutageWait {
        OutageWait { is_quiet, ..self }
    }

    pub(crate) fn remaining(&self) -> Duration {
        self.limit.saturating_sub(self.started.elapsed())
    }

    /// Repeats `attempt` while it fails because of an outage. It must be safe to repeat.
    pub(crate) async fn retry<T>(&self, mut attempt: impl AsyncFnMut() -> Result<T>) -> Result<T> {
        let mut delay = DELAY_MIN;
        let mut should_report = !self.is_quiet;
        loop {
            let failure = match attempt().await {
                Err(failure) if is_outage(&failure) && !self.remaining().is_zero() => failure,
                done => return done,
            };
            if std::mem::take(&mut should_report) {
                eprint_line(format_args!("waiting for the cluster: {failure}"));
            }
            sleep(delay.min(self.remaining())).await;
            delay = (2 * delay).min(DELAY_MAX);
        }
    }

    /// Like [`OutageWait::retry`], for a command that has no signal handlers yet. Without them, the
    /// first process of a container could not be stopped.
    pub(super) async fn retry_until_signal<T>(
        &self,
        attempt: impl AsyncFnMut() -> Result<T>,
    ) -> Result<T> {
        if self.limit.is_zero() {
            return self.retry(attempt).await;
        }
        let mut signals = Signals::unless_ignored()?;
        tokio::select! {
            biased;
            () = signals.next() => Err(Failure::interrupted()),
            done = self.retry(attempt) => done,
        }
    }
}

fn is_outage(failure: &Failure) -> bool {
    [Exit::UNAVAILABLE, Exit::UNKNOWN_OUTCOME].contains(&failure.exit())
}

const DELAY_MIN: Duration = Duration::from_millis(100);
const DELAY_MAX: Duration = Duration::from_secs(1);
