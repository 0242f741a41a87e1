//! `quicraft export` and `quicraft import`: keys and values as JSON lines.
//!
//! Each line is `{"key": …, "value": …}`, where a field is a string, or `{"b64": "…"}` if it is not
//! valid UTF-8. `import` also accepts the output of `scan -o json`. Keys with a lease are skipped
//! by default (`leased`). To preserve revisions, sessions and history, use `quicraft snapshot`.
//!
//! An export reads a single revision. If an import contains a key twice, the later line wins. An
//! import validates a regular file before it writes. It stops at the first line that fails and
//! reports it; all earlier lines have been written.

mod line;

use std::collections::{BTreeMap, HashSet};
use std::ffi::OsString;
use std::fs::File;
use std::io::{IsTerminal, Seek, SeekFrom};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

use clap::Args;
use serde::Serialize;
use serde_json::json;
use tokio::task::JoinSet;

pub(super) use self::line::{Line, parse};
use super::export_dir::{DirectoryArgs, DirectoryExport};
use super::scan::unless_zero;
use super::tree::check_prefix;
use super::window::Window;
use crate::cli::console::{
    ClientFlags, Failure, JsonBytes, Leased, Output, Result, Signals, Target, eprint_line, keys,
    source, write_rows,
};
use crate::client::{Client, Error, Row, ScanRequest};
use crate::config::REVISION;
use crate::proto::limits::limited_bytes;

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
    #[command(flatten)]
    directory: DirectoryArgs,
}

impl ExportArgs {
    /// Checks that the output file can be written, before connecting to the cluster.
    pub(crate) fn check(&self) -> Result {
        if self.directory.dir.is_some() {
            return check_prefix(&self.prefix)
                .map_err(|it| Failure::usage(format!("with --dir, {it}")));
        }
        Target::open(&self.file, self.overwrite).map(drop)
    }

    pub(crate) fn is_watch(&self) -> bool {
        self.directory.watch
    }
}

/// Arguments of `quicraft import`.
#[derive(Clone, Debug, Args)]
pub(crate) struct ImportArgs {
    /// Input file, or - for standard input
    #[arg(value_name = "FILE|-")]
    file: PathBuf,
    /// Write only the keys that do not exist
    #[arg(long)]
    if_absent: bool,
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
}

/// Opens the file of an import, or standard input.
pub(super) fn open_input(path: &Path, output: &Output) -> Result<File> {
    if source::is_stdin(path) && output.in_shell {
        return Err(Failure::usage(
            "'-' is standard input, which is already used for commands: specify a file",
        ));
    }
    source::open_or_stdin(path).map_err(Failure::io("read", path))
}

/// One line of an export.
#[derive(Serialize)]
pub(super) struct ExportedRow<'a> {
    key: JsonBytes<'a>,
    #[serde(skip_serializing_if = "Option::is_none")]
    lease: Option<String>,
    value: JsonBytes<'a>,
}

impl ExportedRow<'_> {
    pub(super) fn of(row: &Row) -> ExportedRow<'_> {
        ExportedRow {
            key: JsonBytes(&row.key),
            lease: row.lease.is_some().then(|| row.lease.to_string()),
            value: JsonBytes(&row.value),
        }
    }
}

/// Runs `quicraft export`. On failure no new file is created, and the last line in a pipe or device
/// is incomplete.
pub(crate) async fn export(
    args: ExportArgs,
    client: &Client,
    flags: &ClientFlags,
    output: &Output,
) -> Result {
    let revision = unless_zero(args.rev);
    let request = ScanRequest { revision, ..ScanRequest::prefix(args.prefix.as_bytes()) };
    if let Some(dir) = &args.directory.dir {
        args.check()?;
        let export = DirectoryExport::open(dir, &args.directory, request, args.leased)?;
        return export.run(client, flags, output).await;
    }

    let target = Target::open(&args.file, args.overwrite)?;
    let mut stream = client.scan(request).await?;
    let mut leased = args.leased;
    let writer = target.writer()?.unclosed_until_finished();
    let written = write_rows(&mut stream, writer, |line, row| {
        if leased.skips(row.lease.is_some()) {
            return;
        }
        output.push_json(line, &ExportedRow::of(row));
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
            Some(mut signals) => signals.next().await,
            None if io::stdin().is_terminal() => drop(tokio::signal::ctrl_c().await),
            None => std::future::pending().await,
        }
    };
    let file = args.file.clone();
    let mut writes = PendingWrites::new(client, args.if_absent);
    tokio::select! {
        biased;
        () = interrupted => {}
        result = import_lines(args, &mut writes, flags, output) => return result,
    }
    Err(writes.interrupt(&file).await)
}

async fn import_lines(
    args: ImportArgs,
    writes: &mut PendingWrites<'_>,
    flags: &ClientFlags,
    output: &Output,
) -> Result {
    let unreadable = Failure::io("read", &args.file);
    let mut file = open_input(&args.file, output)?;
    let limit = writes.client.value_bytes_max();
    let rows_of = |file| Rows::start(file, &args.file, args.leased, limit);
    let is_regular = file.metadata().map_err(&unreadable)?.is_file();
    if is_regular || args.dry_run {
        let start = is_regular.then(|| file.stream_position()).transpose().map_err(&unreadable)?;
        let mut rows = rows_of(file.try_clone().map_err(&unreadable)?)?;
        let count = rows.validate().await?;
        let Some(start) = start.filter(|_| !args.dry_run) else {
            rows.leased.report();
            let json = || json!({"keys": 0, "checked": count, "left_out": rows.leased.skipped});
            return output.line(|| format!("{} can be written", keys(count)), json);
        };
        file.seek(SeekFrom::Start(start)).map_err(&unreadable)?;
    }

    let mut rows = rows_of(file)?;
    let mut invalid = None;
    while writes.failed.is_none() {
        match rows.next().await {
            Ok(Some(Line { key, value, .. })) => writes.put(rows.number, key, value).await,
            ended => {
                invalid = ended.err();
                break;
            }
        }
    }
    writes.drain(0).await;
    // Ctrl-C also stops the writer of a pipe, which must not look like the end of the input.
    tokio::task::yield_now().await;
    rows.leased.report();

    // Report a failed write rather than an invalid input line, because the write's line came first.
    let (done, existing) = (writes.done, writes.existing);
    if let Some((first, error)) = writes.failed.take() {
        let location = location(&args.file, first.line);
        return Err(stopped(location, error.into(), first.before, done - first.before));
    }
    if let Some(cause) = invalid {
        return Err(stopped(location(&args.file, rows.number), cause, done, 0));
    }
    if existing > 0 {
        eprint_line(format_args!("skipped {} with a current value", keys(existing)));
    }
    let written = done - existing;
    let json = || json!({"keys": written, "left_out": rows.leased.skipped, "skipped": existing});
    let in_cluster = flags.in_cluster(writes.client, output).await;
    output.line(|| format!("{} written{in_cluster}", keys(written)), json)
}

/// The rows that an import is to write.
pub(super) struct Rows<'a> {
    path: &'a Path,
    lines: source::Lines,
    /// The number of the line that was read last.
    pub(super) number: u64,
    pub(super) leased: Leased,
    value_bytes_max: u64,
}

impl<'a> Rows<'a> {
    pub(super) fn start(
        file: File,
        path: &'a Path,
        leased: Leased,
        value_bytes_max: Option<u64>,
    ) -> Result<Rows<'a>> {
        let lines = source::Lines::start(file).map_err(Failure::io("read", path))?;
        let value_bytes_max = value_bytes_max.unwrap_or(u64::MAX);
        Ok(Rows { path, lines, number: 0, leased, value_bytes_max })
    }

    pub(super) async fn next(&mut self) -> Result<Option<Line>> {
        loop {
            self.number += 1;
            let text = self.lines.next().await;
            let text =
                text.map_err(|error| Failure::usage(format!("cannot read the line: {error}")));
            let Some(text) = text? else { return Ok(None) };
            if text.trim_ascii().is_empty() {
                continue;
            }
            let line = parse(&text).map_err(Failure::usage)?;
            if self.leased.skips(line.lease.is_some()) {
                continue;
            }
            if limited_bytes(&line.key, line.value.len()) as u64 > self.value_bytes_max {
                return Err(Error::TooLarge { limit: self.value_bytes_max }.into());
            }
            return Ok(Some(line));
        }
    }

    /// Reads all rows, and returns their number.
    async fn validate(&mut self) -> Result<u64> {
        let mut count = 0;
        loop {
            match self.next().await {
                Ok(Some(_)) => count += 1,
                Ok(None) => return Ok(count),
                Err(cause) => return Err(stopped(location(self.path, self.number), cause, 0, 0)),
            }
        }
    }
}

fn location(file: &Path, line: u64) -> String {
    format!("{} line {line}", file.display())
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
    if_absent: bool,
    running: JoinSet<(PendingWrite, Result<(), Error>)>,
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
    /// The part of `done` that was skipped because of `if_absent`.
    existing: u64,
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
    fn new(client: &Client, if_absent: bool) -> PendingWrites<'_> {
        let running = JoinSet::new();
        let keys = HashSet::new();
        PendingWrites {
            client,
            if_absent,
            running,
            bytes: 0,
            window: Window::new(client.timeout()),
            keys,
            unacknowledged: BTreeMap::new(),
            last_line: 0,
            started: 0,
            done: 0,
            existing: 0,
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
        let (client, if_absent) = (self.client.clone(), self.if_absent);
        self.running.spawn(async move {
            if if_absent {
                (pending, client.write(key).if_absent().put(value).await.map(drop))
            } else {
                (pending, client.put(key, value).await.map(drop))
            }
        });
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
        Failure::At {
            location: location(file, line),
            cause: Box::new(Failure::interrupted()),
            rest,
        }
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
                Ok(()) | Err(Error::ConditionFailed { .. }) => {
                    self.existing += u64::from(written.is_err());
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
