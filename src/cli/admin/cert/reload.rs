//! Runs the command that makes a program load its renewed certificate.

use std::convert::Infallible;
use std::ffi::OsString;
use std::process::Stdio;
use std::time::Duration;

use rustix::process::Signal;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

use crate::cli::console::{ChildCommand, Failure, Result, eprint_line};
use crate::text::sanitize_line;

/// The command after `--`. Without one, running it does nothing.
pub(super) struct ReloadCommand<'a> {
    words: &'a [OsString],
    running: Option<ChildCommand>,
}

impl ReloadCommand<'_> {
    pub(super) fn new(words: &[OsString]) -> ReloadCommand<'_> {
        ReloadCommand { words, running: None }
    }

    /// Runs the command after each notification until it succeeds. A run that lasts until the next
    /// notification is stopped.
    pub(super) async fn follow(&mut self, changed: &Notify) -> Infallible {
        changed.notified().await;
        loop {
            tokio::select! {
                _ = self.retry(u32::MAX) => changed.notified().await,
                () = changed.notified() => self.stop().await,
            }
        }
    }

    /// Runs the command after a single renewal.
    pub(super) async fn run_with_retries(&mut self) -> Result {
        let partial = |why| Failure::Partial(format!("the certificate was renewed, but {why}"));
        self.retry(ATTEMPTS).await.map_err(partial)
    }

    /// Terminates the command if it is running.
    pub(super) async fn stop(&mut self) {
        if let Some(running) = &self.running {
            running.signal(Signal::TERM);
            let _ = timeout(STOP_TIMEOUT, running.all_exited()).await;
        }
        if let Some(running) = self.running.take() {
            running.kill().await;
        }
    }

    async fn retry(&mut self, attempts: u32) -> Result<(), String> {
        let mut delay = RETRY_DELAY_MIN;
        for _ in 1..attempts {
            let Err(why) = self.run().await else { return Ok(()) };
            let why = sanitize_line(&why);
            eprint_line(format_args!("warning: {why}; retrying in {} s", delay.as_secs()));
            sleep(delay).await;
            delay = (delay * 2).min(RETRY_DELAY_MAX);
        }
        self.run().await
    }

    async fn run(&mut self) -> Result<(), String> {
        let Some(program) = self.words.first().map(|it| it.to_string_lossy()) else {
            return Ok(());
        };
        let child = ChildCommand::start(self.words, &[], Stdio::null());
        self.running.insert(child.map_err(|failure| failure.to_string())?).exited().await;
        match self.running.take().map(ChildCommand::exit_code) {
            None | Some(Ok(0)) => Ok(()),
            Some(Ok(code)) => Err(format!("{program} exited with code {code}")),
            Some(Err(error)) => Err(format!("cannot wait for {program}: {error}")),
        }
    }
}

/// How often the command is tried without `--watch`.
const ATTEMPTS: u32 = 3;
const RETRY_DELAY_MIN: Duration = Duration::from_secs(1);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(60);
/// How long the command has to exit after SIGTERM.
const STOP_TIMEOUT: Duration = Duration::from_secs(2);
