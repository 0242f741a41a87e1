//! The options of a target: cancellation, progress reports, timeouts and credentials.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use super::error::Error;

/// Options for all operations on a target. Not `Debug`, because `env` holds credentials.
#[derive(Clone)]
pub struct Options {
    /// A flag that makes operations fail with [`Error::Cancelled`] once it is set.
    pub cancel: Arc<AtomicBool>,
    /// Called during long operations, possibly from several threads.
    pub on_progress: Arc<dyn Fn(Progress) + Send + Sync>,
    /// Called with the cause of each temporary failure of an S3 request.
    pub on_retry: Arc<dyn Fn(&str) + Send + Sync>,
    /// How long an S3 request may go without a response, in addition to the time to send its body.
    pub timeout: Duration,
    /// How long an S3 request is retried after throttling, timeouts and server errors.
    pub retry_timeout: Duration,
    /// The number of names that a listing holds in memory. A longer listing is read in pages.
    pub names_max: usize,
    /// The `AWS_*` environment variables; by default, read from this process.
    pub env: Vec<(String, String)>,
}

impl Default for Options {
    fn default() -> Options {
        let env = std::env::vars_os()
            .filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok()))
            .filter(|(name, _)| name.starts_with("AWS_"));
        Options {
            cancel: Arc::default(),
            on_progress: Arc::new(|_| ()),
            on_retry: Arc::new(|_| ()),
            timeout: TIMEOUT,
            retry_timeout: RETRY_TIMEOUT,
            names_max: NAMES_MAX,
            env: env.collect(),
        }
    }
}

impl Options {
    pub(super) fn check_cancelled(&self) -> Result<(), Error> {
        if self.cancel.load(Ordering::Relaxed) { Err(Error::Cancelled) } else { Ok(()) }
    }

    pub(super) fn report(&self, phase: Phase, done: u64, total: u64) {
        (self.on_progress)(Progress { phase, done, total });
    }
}

/// The progress of one phase of an operation, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Progress {
    pub phase: Phase,
    pub done: u64,
    /// 0 if the total is unknown.
    pub total: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    Upload,
    Verify,
    Load,
    Replay,
}

impl fmt::Display for Phase {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Phase::Upload => "uploading",
            Phase::Verify => "verifying",
            Phase::Load => "loading the backup",
            Phase::Replay => "replaying the archive",
        })
    }
}

const TIMEOUT: Duration = Duration::from_secs(15);
/// A retry repeats the request's signature, and temporary credentials may expire after 5 minutes.
const RETRY_TIMEOUT: Duration = Duration::from_secs(240);
/// Six months of segments that were never merged.
const NAMES_MAX: usize = 8 << 20;
