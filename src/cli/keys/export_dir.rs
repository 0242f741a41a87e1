//! `quicraft export --dir`: writes the keys under a prefix as files, once or after each change.
//!
//! Each version of the files comes from one scan, so a watch only signals that another scan is due.
//! The files are never switched while the reload command runs.

mod directory;
mod names;

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use clap::Args;
use serde_json::json;
use tokio::time::{sleep, timeout};

use self::directory::Directory;
use crate::cli::console::parent::Variables;
use crate::cli::console::{
    ChildCommand, ClientFlags, Exit, Failure, Forwarder, Leased, OutageWait, Output, Result,
    Signals, eprint_line, keys, print_line, terminal_text,
};
use crate::client::{Client, Error, Revision, ScanRequest, WatchStream, prefix};
use crate::task;

/// How long a replaced version stays readable, and so the minimum time between two switches.
const GRACE_PERIOD: Duration = Duration::from_secs(1);
const RETRY_DELAY_MIN: Duration = Duration::from_secs(1);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(30);

#[derive(Clone, Debug, Args)]
pub(super) struct DirectoryArgs {
    /// Write one file per key into DIR, which must be empty or from an earlier export of PREFIX
    #[arg(long, requires = "prefix", conflicts_with_all = ["file", "overwrite"])]
    pub(super) dir: Option<PathBuf>,
    /// Permissions of the files in DIR, in octal
    #[arg(long, default_value = "600", value_parser = parse_mode, requires = "dir")]
    mode: u32,
    /// Keep DIR current until Ctrl-C
    #[arg(long, requires = "dir", conflicts_with = "rev")]
    pub(super) watch: bool,
    /// Command to run at the start and after each change of DIR; it is retried until it succeeds
    #[arg(last = true, requires = "watch")]
    command: Vec<OsString>,
}

fn parse_mode(text: &str) -> Result<u32, &'static str> {
    let mode = u32::from_str_radix(text, 8).ok().filter(|mode| (0o400..=0o777).contains(mode));
    mode.ok_or("expected an octal number from 400 to 777, such as 640")
}

pub(super) struct DirectoryExport<'a> {
    args: &'a DirectoryArgs,
    request: ScanRequest,
    leased: Leased,
    directory: Arc<Directory>,
}

/// The keys of one revision.
struct Version {
    revision: Revision,
    /// The name and the content of each file, in order.
    files: Vec<(Bytes, Bytes)>,
    leased: Leased,
}

impl<'a> DirectoryExport<'a> {
    /// `request` is a scan of a prefix.
    pub(super) fn open(
        dir: &Path,
        args: &'a DirectoryArgs,
        request: ScanRequest,
        leased: Leased,
    ) -> Result<DirectoryExport<'a>> {
        let directory = Arc::new(Directory::open(dir, &request.from, args.mode)?);
        Ok(DirectoryExport { args, request, leased, directory })
    }

    pub(super) async fn run(
        &self,
        client: &Client,
        flags: &ClientFlags,
        output: &Output,
    ) -> Result {
        let done = if self.args.watch {
            self.follow(client, flags, output).await
        } else {
            self.export_once(client, output).await
        };
        done.and(self.on_disk(Directory::remove_old_versions).await)
    }

    async fn export_once(&self, client: &Client, output: &Output) -> Result {
        let version = self.read(client).await?;
        version.leased.report();
        self.check(&version)?;
        let summary = version.summary(output);
        let had_files = self.directory.has_files();
        if self.write(version).await? && had_files {
            sleep(GRACE_PERIOD).await;
        }
        print_line(summary)
    }

    /// Keeps the directory current until a signal arrives.
    async fn follow(&self, client: &Client, flags: &ClientFlags, output: &Output) -> Result {
        let mut reload = Reload {
            words: &self.args.command,
            variables: flags.child_variables(client)?,
            forwarder: Forwarder::new(Signals::for_command(&self.args.command)?),
            // An earlier process may have exited before its reload.
            is_due: self.directory.has_files(),
        };
        let mut warning = None;
        let mut is_first = true;
        loop {
            let Some(read) = reload.unless_stopped(self.read_and_watch(client)).await else {
                return Ok(());
            };
            let (version, mut changes) = read?;
            if is_first {
                version.leased.report();
            }
            match self.check(&version) {
                Ok(()) => {
                    warning = None;
                    let summary = version.summary(output);
                    if self.write(version).await? {
                        reload.is_due = true;
                        print_line(summary)?;
                    }
                }
                Err(failure) if is_first && !version.files.is_empty() => return Err(failure),
                Err(failure) => {
                    let text = Some(failure.to_string());
                    if text != warning {
                        eprint_line(format_args!("warning: {failure}"));
                    }
                    warning = text;
                }
            }
            is_first = false;

            let next_change = async {
                sleep(GRACE_PERIOD).await;
                self.on_disk(Directory::remove_old_versions).await?;
                // After an error, the next scan shows what has happened.
                let _ = changes.next().await;
                Ok(())
            };
            let Some(waited) = reload.run_until(next_change).await else { return Ok(()) };
            waited?;
        }
    }

    async fn read_and_watch(&self, client: &Client) -> Result<(Version, WatchStream)> {
        let attempt = async || {
            let version = match self.read(client).await {
                Err(Failure::Client(error @ Error::Compacted { .. })) => {
                    return Err(Failure::unavailable(error));
                }
                read => read?,
            };
            let watch = client.watch(prefix(&*self.request.from)).since(version.revision + 1);
            Ok((version, watch.start().await?))
        };
        OutageWait::unlimited().retry(attempt).await
    }

    async fn read(&self, client: &Client) -> Result<Version> {
        let mut rows = client.scan(self.request.clone()).await?;
        let mut leased = self.leased;
        let mut files = Vec::new();
        while let Some(row) = rows.next().await? {
            if !leased.skips(row.lease.is_some()) {
                files.push((row.key.slice(self.request.from.len()..), row.value));
            }
        }
        Ok(Version { revision: rows.finish().await?.revision, files, leased })
    }

    /// Fails if the directory must keep its files.
    fn check(&self, version: &Version) -> Result {
        let prefix = terminal_text(&self.request.from);
        let unchanged = format!("{} was not changed", self.directory.path().display());
        if version.files.is_empty() && self.directory.has_files() {
            let text = format!("{unchanged}, because there are no keys under {prefix}");
            return Err(Failure::new(Exit::FAILED, text));
        }
        names::check(version.files.iter().map(|(name, _)| &name[..])).map_err(|(name, reason)| {
            let name = terminal_text(name);
            Failure::refused(format!(
                "{unchanged}, because the key {prefix}{name} cannot be a file: {reason}"
            ))
        })
    }

    /// Returns whether the files have changed.
    async fn write(&self, version: Version) -> Result<bool> {
        self.on_disk(move |directory| directory.publish(&version.files, version.revision)).await
    }

    /// Runs on another thread, so that the connection stays alive.
    async fn on_disk<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Directory) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let directory = Arc::clone(&self.directory);
        task::spawn_blocking(move || work(&directory)).await.map_err(Failure::failed)?
    }
}

impl Version {
    fn summary(&self, output: &Output) -> String {
        let (count, revision) = (self.files.len() as u64, self.revision);
        let json = || json!({"keys": count, "revision": revision, "left_out": self.leased.skipped});
        output.render(|| format!("{} at revision {revision}", keys(count)), json)
    }
}

/// The command that makes an application load the files.
struct Reload<'a> {
    words: &'a [OsString],
    variables: Variables,
    forwarder: Forwarder,
    /// Whether the command has yet to succeed with the current files.
    is_due: bool,
}

impl Reload<'_> {
    /// Returns `None` if a termination signal arrives first.
    async fn unless_stopped<T>(&mut self, work: impl Future<Output = T>) -> Option<T> {
        if Forwarder::is_stopping() {
            return None;
        }
        tokio::select! {
            biased;
            () = self.forwarder.signals.next() => None,
            done = work => Some(done),
        }
    }

    /// Runs the command until it succeeds or `next` completes, and waits for `next`. New files may
    /// be what the command needs to succeed. Returns `None` after a termination signal.
    async fn run_until(&mut self, next: impl Future<Output = Result>) -> Option<Result> {
        let mut next = pin!(next);
        let mut delay = RETRY_DELAY_MIN;
        while self.is_due && !Forwarder::is_stopping() {
            let Err(reason) = self.run().await else { break };
            if !Forwarder::is_stopping() {
                eprint_line(format_args!("warning: {reason}; retrying in {} s", delay.as_secs()));
            }
            if let Ok(done) = self.unless_stopped(timeout(delay, &mut next)).await? {
                return Some(done);
            }
            delay = (2 * delay).min(RETRY_DELAY_MAX);
        }
        self.unless_stopped(next).await
    }

    async fn run(&mut self) -> Result {
        if let Some(program) = self.words.first() {
            let running = ChildCommand::start_dependent(self.words, &self.variables)?;
            self.forwarder.wait(&running).await;
            if let code @ 1.. = running.exit_code()? {
                return Err(Failure::failed(format!(
                    "{} exited with code {code}",
                    program.display()
                )));
            }
        }
        self.is_due = false;
        Ok(())
    }
}
