//! `quicraft export` and `quicraft import`: keys and values as JSON lines.
//!
//! Each line is `{"key": …, "value": …}`, where a field is a string, or `{"b64": "…"}` if it is not
//! valid UTF-8. `import` also accepts the output of `scan -o json`. Keys with a lease are skipped
//! by default (`leased`). To preserve revisions, sessions and history, use `quicraft snapshot`.
//!
//! An export reads a single revision. If an import contains a key twice, the later line wins. An
//! import stops at the first line that fails and reports it; all earlier lines have been written.

mod line;

use std::collections::{BTreeMap, HashSet};
use std::ffi::OsString;
use std::io::IsTerminal;
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

use clap::Args;
use serde::Serialize;
use serde_json::json;
use tokio::task::JoinSet;

pub(super) use self::line::{Line, parse};
use super::scan::unless_zero;
use super::window::Window;
use crate::cli::console::{
    ClientFlags, Failure, JsonBytes, Leased, Output, Result, Signals, Target, keys, source, stderr,
    terminate_by, write_rows,
};
use crate::client::{Client, Error, ScanRequest};
use crate::config::REVISION;

/// Maximum number of recent keys that an import remembers to keep writes to one key in order.
const KEYS_MAX: usize = 64 * WRITES_MAX;
/// Maximum number of in-flight writes during an import.
const WRITES_MAX: usize = 256;

/// Arguments of `quicraft export`.
#[derive(Clone, Debug, Args)]
pub(crate) struct ExportArgs {
    /// Output file, or - for standard output
    #[arg(value_name = "FILE|-", default_value = "-")]
    file: PathBuf,
    /// Replace FILE if it exists, once the export is complete
    #[arg(long)]
    overwrite: bool,
    /// Export only keys that start with PREFIX
    #[arg(long, value_name = "PREFIX", default_value = "")]
    prefix: OsString,
    /// Export at this revision; 0 means the latest
    #[arg(long, value_name = "REVISION", value_parser = REVISION)]
    rev: Option<u64>,
    #[command(flatten)]
    leased: Leased,
}

impl ExportArgs {
    /// Checks that the output file can be written, before connecting to the cluster.
    pub(crate) fn check(&self) -> Result {
        Target::open(&self.file, self.overwrite).map(drop)
    }
}

/// Arguments of `quicraft import`.
#[derive(Clone, Debug, Args)]
pub(crate) struct ImportArgs {
    /// Input file, or - for standard input
    #[arg(value_name = "FILE|-")]
    file: PathBuf,
    /// Validate the input without writing anything
    #[arg(long)]
    pub(crate) dry_run: bool,
    #[command(flatten)]
    leased: Leased,
}

impl ImportArgs {
    /// Checks that the input file exists, before connecting to the cluster.
    pub(crate) fn check(&self) -> Result {
        if source::is_stdin(&self.file) {
            return Ok(());
        }
        // Do not open the file yet: opening and closing a pipe would lose its writer's data.
        let metadata = fs::metadata(&self.file);
        metadata.map(drop).map_err(Failure::io("read", &self.file))
    }

    fn lines(&self, stdin: bool) -> Result<source::Lines> {
        let lines = match (source::is_stdin(&self.file), stdin) {
            (true, true) => source::Lines::start(io::stdin()),
            (true, false) => {
                return Err(Failure::usage(
                    "'-' is standard input, which is already used for commands: specify a file",
                ));
            }
            (false, _) => source::open(&self.file).and_then(source::Lines::start),
        };
        lines.map_err(Failure::io("read", &self.file))
    }
}

/// One line of an export.
#[derive(Serialize)]
struct ExportedRow<'a> {
    key: JsonBytes<'a>,
    #[serde(skip_serializing_if = "Option::is_none")]
    lease: Option<String>,
    value: JsonBytes<'a>,
}

/// Runs `quicraft export`. On failure no new file is created; lines already written to a pipe or
/// device are valid.
pub(crate) async fn export(args: ExportArgs, client: &Client, output: &Output) -> Result {
    let target = Target::open(&args.file, args.overwrite)?;
    let revision = unless_zero(args.rev);
    let request = ScanRequest { revision, ..ScanRequest::prefix(args.prefix.into_vec()) };
    let mut stream = client.scan(request).await?;
    let mut leased = args.leased;
    let written = write_rows(&mut stream, target.writer()?, |line, row| {
        if leased.skips(row.lease.is_some()) {
            return;
        }
        let exported = ExportedRow {
            key: JsonBytes(&row.key),
            lease: row.lease.is_some().then(|| row.lease.to_string()),
            value: JsonBytes(&row.value),
        };
        output.push_json(line, &exported);
        line.push(b'\n');
    });
    written.await.map_err(|failure| target.failure(failure))?;
    leased.report();
    let end = stream.finish().await?;
    let left_out = leased.skipped;
    let rows = end.rows - leased.skipped;
    let is_stdout = target.is_stdout();
    target.publish()?;
    if is_stdout {
        return Ok(());
    }
    let json = || json!({"keys": rows, "revision": end.revision, "left_out": left_out});
    let printed = output.line(|| format!("{} at revision {}", keys(rows), end.revision), json);
    printed.map_err(Failure::after_change)
}

/// Runs `quicraft import`. A failure reports the first line that was not written and how many were.
pub(crate) async fn import(
    args: ImportArgs,
    client: &Client,
    flags: &ClientFlags,
    output: &Output,
) -> Result {
    // Handlers stay installed, so in the shell they would also affect the following commands.
    let signals = if output.in_shell { None } else { Some(Signals::unless_ignored()?) };
    let interrupted = async {
        match signals {
            Some(mut signals) => return Some(signals.recv().await),
            None if io::stdin().is_terminal() => drop(tokio::signal::ctrl_c().await),
            None => std::future::pending().await,
        }
        None
    };
    let file = args.file.clone();
    let mut writes = PendingWrites::new(client);
    let signal = tokio::select! {
        biased;
        signal = interrupted => signal,
        result = import_lines(args, &mut writes, flags, output) => return result,
    };
    let failure = writes.interrupt(&file).await;
    if let Some(signal) = signal {
        stderr::error(&failure);
        // A calling script stops only if the signal terminates this process.
        terminate_by(signal);
    }
    Err(failure)
}

async fn import_lines(
    args: ImportArgs,
    writes: &mut PendingWrites<'_>,
    flags: &ClientFlags,
    output: &Output,
) -> Result {
    let mut lines = args.lines(!output.in_shell)?;
    let mut leased = args.leased;
    let mut checked = 0_u64;
    let mut number = 0;
    let bad = loop {
        number += 1;
        let line = match lines.next().await {
            Ok(Some(line)) => line,
            Ok(None) => break None,
            Err(error) => break Some(format!("cannot read the line: {error}")),
        };
        if line.trim_ascii().is_empty() {
            continue;
        }
        match parse(&line) {
            Ok(line) if leased.skips(line.has_lease) => {}
            Ok(_) if args.dry_run => checked += 1,
            Ok(Line { key, value, .. }) => writes.put(number, key, value).await,
            Err(reason) => break Some(reason),
        }
        if writes.failed.is_some() {
            break None;
        }
    };
    writes.drain(0).await;
    // Ctrl-C also stops the writer of a pipe, which must not look like the end of the input.
    tokio::task::yield_now().await;
    leased.report();
    let done = writes.done;
    // Report a failed write rather than an invalid input line, because the write's line came first.
    let (line, before, cause) = match (writes.failed.take(), bad) {
        (Some((first, error)), _) => (first.line, first.before, Failure::Client(error)),
        (None, Some(reason)) => (number, done, Failure::usage(reason)),
        (None, None) if args.dry_run => {
            let json = || json!({"keys": 0, "checked": checked, "left_out": leased.skipped});
            return output.line(|| format!("{} can be written", keys(checked)), json);
        }
        (None, None) => {
            let json = || json!({"keys": done, "left_out": leased.skipped});
            let in_cluster = flags.in_cluster(writes.client, output).await;
            return output.line(|| format!("{} written{in_cluster}", keys(done)), json);
        }
    };
    let location = format!("{} line {line}", args.file.display());
    Err(stopped(location, cause, before, done - before))
}

/// Builds the failure of an import, given the number of lines written before and after `location`.
fn stopped(location: String, cause: Failure, before: u64, after: u64) -> Failure {
    let written = match (before, after) {
        (0, 0) => "no other lines were imported".to_owned(),
        (before, 0) => format!("all earlier lines were imported ({before})"),
        (before, after) => {
            format!("all earlier lines were imported ({before}), and {after} of the later lines")
        }
    };
    let failure = Failure::At { location, cause: Box::new(cause), rest: written };
    match before + after {
        0 => failure,
        _ if failure.is_out_of_space() => Failure::PartialNoSpace(failure.to_string()),
        _ => Failure::Partial(failure.to_string()),
    }
}

/// The in-flight writes of an import. No two of them are for the same key.
struct PendingWrites<'a> {
    client: &'a Client,
    running: JoinSet<(PendingWrite, Result<u64, Error>)>,
    /// Total size of the keys and values in flight.
    bytes: usize,
    window: Window,
    keys: HashSet<Vec<u8>>,
    /// The line of each write that is in flight or has failed, by the number of earlier writes.
    unacknowledged: BTreeMap<u64, u64>,
    /// The line of the last write that was started.
    last_line: u64,
    started: u64,
    done: u64,
    /// The failed write with the lowest line number so far, and its error.
    failed: Option<(PendingWrite, Error)>,
}

/// An in-flight write: its line number, the number of writes started before it, and its size.
#[derive(Clone, Copy)]
struct PendingWrite {
    line: u64,
    before: u64,
    bytes: usize,
}

impl PendingWrites<'_> {
    fn new(client: &Client) -> PendingWrites<'_> {
        let running = JoinSet::new();
        let keys = HashSet::new();
        PendingWrites {
            client,
            running,
            bytes: 0,
            window: Window::new(client.timeout()),
            keys,
            unacknowledged: BTreeMap::new(),
            last_line: 0,
            started: 0,
            done: 0,
            failed: None,
        }
    }

    /// Starts the write for one line, after any earlier write to the same key has completed.
    async fn put(&mut self, line: u64, key: Vec<u8>, value: Vec<u8>) {
        if self.keys.contains(&key) || self.keys.len() >= KEYS_MAX {
            self.drain(0).await;
        }
        self.drain(WRITES_MAX - 1).await;
        let bytes = Window::size_of(&key, &value);
        // Wait until the write fits in the window. A larger write is sent on its own.
        while self.bytes + bytes > self.window.bytes() && !self.running.is_empty() {
            self.drain(self.running.len() - 1).await;
        }
        if self.failed.is_some() {
            return;
        }
        self.keys.insert(key.clone());
        let pending = PendingWrite { line, before: self.started, bytes };
        self.unacknowledged.insert(pending.before, line);
        self.last_line = line;
        self.started += 1;
        self.bytes += bytes;
        let client = self.client.clone();
        self.running.spawn(async move { (pending, client.put(key, value).await) });
    }

    /// Reports the progress, without waiting for the writes in flight.
    async fn interrupt(mut self, file: &Path) -> Failure {
        self.drain(usize::MAX).await;
        let imported = |count| format!("all earlier lines were imported ({count})");
        let (line, rest) = match self.unacknowledged.pop_first() {
            Some((before, line)) => {
                let last = self.last_line;
                (line, format!("{}, and the lines up to {last} may have been", imported(before)))
            }
            None if self.done == 0 => (1, "no lines were imported".to_owned()),
            None => (self.last_line + 1, imported(self.done)),
        };
        let location = format!("{} line {line}", file.display());
        Failure::At { location, cause: Box::new(Failure::interrupted()), rest }
    }

    /// Collects completed writes, waiting until at most `count` are in flight.
    async fn drain(&mut self, count: usize) {
        loop {
            let joined = if self.running.len() > count {
                self.running.join_next().await
            } else {
                self.running.try_join_next()
            };
            let (pending, written) = match joined {
                Some(Ok(written)) => written,
                Some(Err(panic)) => std::panic::resume_unwind(panic.into_panic()),
                None => break,
            };
            self.bytes -= pending.bytes;
            match written {
                Ok(_) => {
                    self.unacknowledged.remove(&pending.before);
                    self.window.on_acknowledged(pending.bytes);
                    self.done += 1;
                }
                Err(error) => {
                    if self.failed.as_ref().is_none_or(|(first, _)| pending.before < first.before) {
                        self.failed = Some((pending, error));
                    }
                }
            }
        }
        if self.running.is_empty() {
            self.keys.clear();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_import_reports_what_was_written() {
        let stop = |cause, before, after| {
            let failure = stopped("f line 9".into(), cause, before, after);
            (failure.code(), failure.to_string())
        };
        let late = || Failure::Client(Error::Timeout { may_have_happened: true, last: None });
        let bad = || Failure::usage("bad");
        assert_eq!(stop(bad(), 0, 0), (2, "f line 9: bad; no other lines were imported".into()));
        assert_eq!(stop(late(), 0, 0).0, 5);
        let text = "f line 9: bad; all earlier lines were imported (8)";
        assert_eq!(stop(bad(), 8, 0), (7, text.into()));
        assert_eq!(stop(late(), 8, 3).0, 7);
        assert!(stop(late(), 8, 3).1.ends_with("(8), and 3 of the later lines"));
    }
}
