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
mod writes;

use std::ffi::OsString;
use std::fs::File;
use std::io::{IsTerminal, Seek, SeekFrom};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::{fs, io};

use clap::Args;
use futures_util::FutureExt;
use serde::Serialize;
use serde_json::json;

pub(super) use self::line::{Line, parse};
use self::writes::{Progress, Totals, Writes, stopped};
use super::export_dir::{DirectoryArgs, DirectoryExport};
use super::scan::unless_zero;
use super::tree::check_prefix;
use crate::cli::console::{
    ClientFlags, Failure, JsonBytes, Leased, Output, Result, Signals, Target, eprint_line, keys,
    source, write_rows,
};
use crate::client::{Client, Error, Row, ScanRequest};
use crate::config::REVISION;
use crate::proto::limits::limited_bytes;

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
    let mut writes = Writes::new(client, &args.file, args.if_absent);
    tokio::select! {
        biased;
        () = interrupted => {}
        result = import_lines(&args, &mut writes, client, flags, output) => return result,
    }
    Err(writes.interrupt().await)
}

async fn import_lines(
    args: &ImportArgs,
    writes: &mut Writes<'_>,
    client: &Client,
    flags: &ClientFlags,
    output: &Output,
) -> Result {
    let unreadable = Failure::io("read", &args.file);
    let mut file = open_input(&args.file, output)?;
    let limit = client.value_bytes_max();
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
    while !writes.has_failed() {
        match rows.next_or_flush(writes).await {
            Ok(Some(Line { key, value, .. })) => writes.put(rows.number, key, value).await,
            ended => {
                invalid = ended.err().map(|cause| (rows.number, cause));
                break;
            }
        }
    }
    let finished = writes.finish(invalid).await;
    rows.leased.report();

    let Totals { written, existing } = finished?;
    if existing > 0 {
        eprint_line(format_args!("skipped {} with a current value", keys(existing)));
    }
    let json = || json!({"keys": written, "left_out": rows.leased.skipped, "skipped": existing});
    let in_cluster = flags.in_cluster(client, output).await;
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

    /// Like [`Rows::next`], but sends the queued writes before it waits for more input. It does not
    /// wait after a failed write.
    async fn next_or_flush(&mut self, writes: &mut Writes<'_>) -> Result<Option<Line>> {
        let mut next = pin!(self.next());
        if let Some(row) = next.as_mut().now_or_never() {
            return row;
        }
        writes.flush().await;
        tokio::select! {
            biased;
            () = writes.until_failed() => Ok(None),
            row = next => row,
        }
    }

    /// Reads all rows, and returns their number.
    async fn validate(&mut self) -> Result<u64> {
        let mut count = 0;
        loop {
            match self.next().await {
                Ok(Some(_)) => count += 1,
                Ok(None) => return Ok(count),
                Err(cause) => {
                    return Err(stopped(self.path, self.number, cause, Progress::default()));
                }
            }
        }
    }
}
