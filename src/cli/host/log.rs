//! `quicraft log`: inspects and salvages the WAL of a stopped node.
//!
//! `dump` and `verify` are read-only; `verify` exits with code 1 if the WAL is corrupt. Only
//! `salvage --yes` discards entries.
//!
//! `salvage --keys` exports all keys without modifying the data, in the format of `scan -o json`,
//! which `quicraft import` accepts. Values from entries that may be uncommitted are marked with
//! `"uncommitted":true`.

mod dump;

use std::io::{BufWriter, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use bytes::Bytes;
use clap::{Args, Subcommand};
use serde_json::{Value as Json, json};

use crate::cli::console::{
    Failure, Format, Output, Result, Target, eprint_line, keys, terminal_text,
};
use crate::cli::keys::scan::json_row;
use crate::client::{LeaseId, Row};
use crate::datadir;
use crate::disk::{Disk, OsDisk, ReadDisk};
use crate::node::{self, Salvaged, Truncation};
use crate::store::{self, Range};
use crate::unix_time::unix_us;
use crate::wal::{self, Report};

/// Subcommands of `quicraft log`.
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum LogCommand {
    /// Print all WAL records, including corrupt ones
    Dump {
        #[command(flatten)]
        which: LogArgs,
        /// Also print the values in the entries
        #[arg(long)]
        bodies: bool,
    },
    /// Verify the WAL's checksums; exits with code 1 if it is corrupt
    Verify(LogArgs),
    /// Recover data that no other node has: export all keys, or truncate a corrupt WAL
    ///
    /// With --keys, exports all keys for `quicraft import` into a new cluster, and marks values
    /// that may be uncommitted. The data directory is not modified.
    ///
    /// With --yes, discards everything from the first lost entry onwards, and continues at a higher
    /// revision. Warning: this can lose acknowledged writes. Only a single-node cluster can discard
    /// entries. With neither flag, only reports what would be lost.
    Salvage {
        #[command(flatten)]
        which: LogArgs,
        /// Export all keys to this file, or - for standard output
        #[arg(long, value_name = "FILE|-", conflicts_with = "yes")]
        keys: Option<PathBuf>,
        /// Replace the output file if it exists, once the export is complete
        #[arg(long, requires = "keys")]
        overwrite: bool,
        /// Truncate the WAL, instead of only reporting what would be lost
        #[arg(long)]
        yes: bool,
    },
}

/// Arguments shared by the `quicraft log` subcommands.
#[derive(Clone, Debug, Args)]
pub(crate) struct LogArgs {
    /// Data directory of the node, such as data/n1
    #[arg(value_name = "DIR")]
    dir: PathBuf,
    /// Output format
    #[arg(short, long, value_enum, value_name = "FORMAT", default_value_t = Format::Text)]
    output: Format,
}

pub(crate) fn run(command: &LogCommand) -> Result {
    let (LogCommand::Dump { which, .. }
    | LogCommand::Verify(which)
    | LogCommand::Salvage { which, .. }) = command;
    let output = Output::stdout(which.output);
    let dir = datadir::node_dir(&which.dir);
    let log = datadir::wal_dir(&dir);
    if !datadir::has_wal(&ReadDisk::default(), &dir).map_err(Failure::refused)? {
        return Err(Failure::usage(no_data(&which.dir)));
    }
    match command {
        LogCommand::Dump { bodies, .. } => dump::run(&dir, *bodies, &output),
        LogCommand::Verify(_) => verify(&log, &output),
        LogCommand::Salvage { keys: Some(file), overwrite, .. } => {
            export_keys(&dir, file, *overwrite, &output)
        }
        LogCommand::Salvage { yes, .. } => salvage(&dir, &log, *yes, &output),
    }
}

/// A read-only disk, for subcommands that must not modify the data directory.
fn read_only_disk() -> Arc<dyn Disk> {
    Arc::new(ReadDisk::default())
}

fn damage_json(damage: &wal::Corruption) -> Json {
    let path = damage.path.display().to_string();
    json!({"path": path, "offset": damage.offset, "reason": damage.reason})
}

/// The error for a directory that is not a data directory. Lists any data directories inside it.
fn no_data(dir: &Path) -> String {
    let below = std::fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
    let is_node = |path: &PathBuf| datadir::has_wal(&ReadDisk::default(), path).unwrap_or(false);
    let mut nodes: Vec<_> = below.filter(is_node).map(|path| path.display().to_string()).collect();
    nodes.sort();
    match &nodes[..] {
        [] => format!("{} is not a node's data directory", dir.display()),
        [only] => format!("{} is not a node's data directory: specify {only}", dir.display()),
        nodes => format!(
            "{} contains the data directories of several nodes: specify one of {}",
            dir.display(),
            nodes.join(", ")
        ),
    }
}

/// Returns the text that `quicraft log verify` prints for a data directory.
pub(crate) fn verdict(data: &Path) -> String {
    match wal::verify(&read_only_disk(), &datadir::wal_dir(data)) {
        Ok(report) => report_text(&report),
        Err(error) => error.to_string(),
    }
}

fn verify(log: &Path, output: &Output) -> Result {
    let report = wal::verify(&read_only_disk(), log).map_err(Failure::refused)?;
    output.line(|| report_text(&report), || report_json(&report))?;
    if report.corruptions.is_empty() { Ok(()) } else { Err(Failure::NotFound) }
}

fn report_text(report: &Report) -> String {
    let hard = &report.hard_state;
    let mut text = format!(
        "{}: entries {} to {}, term {}, commit index at least {}",
        report.identity.node,
        report.base.0.next(),
        report.last,
        hard.term,
        hard.commit_index
    );
    let damages = report.corruptions.iter().map(ToString::to_string);
    let gaps = report.gaps.iter();
    let gaps = gaps.map(|gap| format!("entries {} to {} are lost", gap.first, gap.last));
    for line in report.torn.iter().cloned().chain(damages).chain(gaps) {
        text += &format!("\n{line}");
    }
    if report.has_unknown_loss {
        text += "\nfurther records were lost, but their extent is unknown";
    }
    text + if report.corruptions.is_empty() { "\nOK (checksums verified)" } else { "\nCORRUPT" }
}

fn report_json(report: &Report) -> Json {
    let damages: Vec<Json> = report.corruptions.iter().map(damage_json).collect();
    let gaps: Vec<Json> =
        report.gaps.iter().map(|gap| json!({"first": gap.first.0, "last": gap.last.0})).collect();
    json!({
        "node": report.identity.node.0,
        "first": report.base.0.next().0,
        "last": report.last.0,
        "term": report.hard_state.term.0,
        "commit_index": report.hard_state.commit_index.0,
        "torn": report.torn,
        "damages": damages,
        "lost": gaps,
        "unnamed_loss": report.has_unknown_loss,
        "whole": report.corruptions.is_empty(),
    })
}

/// Truncates a corrupt WAL at its first lost entry. Without `yes`, only reports what would be lost.
fn salvage(data: &Path, log: &Path, yes: bool, output: &Output) -> Result {
    let report = wal::verify(&read_only_disk(), log).map_err(Failure::refused)?;
    if report.corruptions.is_empty() {
        return output.line(
            || "the WAL is intact: there is nothing to salvage".to_owned(),
            || json!({"whole": true}),
        );
    }
    if !yes {
        output.line(|| report_text(&report), || report_json(&report))?;
        let Truncation { last, is_lossless, revision, has_lost_values } =
            node::check_truncation(&read_only_disk(), data).map_err(Failure::refused)?;
        if has_lost_values {
            eprint_line(format_args!(
                "{LOST_VALUES}. Copy the directory before the salvage, because `quicraft log dump \
                 {} --bodies` may still print them",
                data.display()
            ));
        }
        if is_lossless {
            return Err(Failure::refused(
                "nothing was changed. The snapshot and the intact records contain every entry: \
                 add --yes to repair the WAL; the corrupt files are kept as *.damaged",
            ));
        }
        return Err(Failure::refused(format!(
            "nothing was changed. Unless a backup has later data, add --yes to discard everything \
             after entry {last} (revision {revision}) and to compact the history. This can undo \
             acknowledged writes, revocations, permission changes and `auth enable`; the corrupt \
             files are kept as *.damaged"
        )));
    }
    let options = wal::Options::new(wal::LogIo::default());
    let disk: Arc<dyn Disk> = Arc::new(OsDisk);
    let now_us = unix_us(SystemTime::now());
    let Truncation { last, is_lossless, revision, has_lost_values } =
        node::truncate_log(&disk, data, options, now_us).map_err(Failure::refused)?;
    if has_lost_values {
        eprint_line(format_args!("{LOST_VALUES}"));
    }
    if !is_lossless {
        eprint_line(format_args!(
            "the node continues at revision {revision}. Repeat any revocations, permission \
             changes and `auth enable` that were discarded"
        ));
    }
    let which = if is_lossless { "no" } else { "later" };
    output
        .line(
            || format!("salvaged everything up to entry {last}; {which} entries were discarded"),
            || json!({"last": last.0}),
        )
        .map_err(Failure::after_change)
}

/// Exports the keys to `file`. If part of the WAL or of the snapshots is lost, exports what is
/// intact and then fails with a partial success.
fn export_keys(data: &Path, file: &Path, overwrite: bool, output: &Output) -> Result {
    let target = Target::open(file, overwrite)?;
    let found = node::salvage_intact(&read_only_disk(), data).map_err(Failure::refused)?;
    let staged = target.staging_file()?;
    let mut lines = BufWriter::new(staged);
    let (mut count, mut uncommitted) = (0_u64, 0_u64);
    let reader = found.store.reader();
    let at = found.store.revision();
    for row in reader.scan(Range::ALL, at) {
        let Some(mut line) = owned_row(&row).as_ref().map(json_row) else {
            eprint_line(format_args!("the value of {} is corrupt", terminal_text(row.key)));
            continue;
        };
        count += 1;
        if row.revision > found.committed_revision {
            line["uncommitted"] = true.into();
            uncommitted += 1;
        }
        writeln!(lines, "{line}")
            .map_err(|error| target.staging_failure(Failure::Output(error)))?;
    }
    let staged = lines.into_inner().map_err(|error| error.into_error());
    let staged = staged.map_err(|error| target.staging_failure(Failure::Output(error)))?;
    let unreadable = found.store.keys() - count;
    let Salvaged { last: (index, term), committed, corruption, loss, .. } = found;
    let text = format!("{} at revision {at}, up to entry {index} of term {term}", keys(count));
    let json = || {
        json!({
            "keys": count, "revision": at.0, "index": index.0, "term": term.0,
            "commit_index": committed.0, "uncommitted_keys": uncommitted,
        })
    };
    let summary = if target.is_stdout() { text } else { output.render(|| text, json) };
    target.publish_staged(staged, &summary)?;
    if index > committed {
        eprint_line(format_args!(
            "entries {} to {index} are not known to be committed: they may include both \
             acknowledged and unacknowledged writes. Their values are marked \"uncommitted\":true \
             ({}), and keys that they delete are omitted",
            committed.next(),
            keys(uncommitted)
        ));
    }
    let mut causes = Vec::from_iter(loss.into_iter().chain(corruption.map(|it| it.to_string())));
    if !causes.is_empty() {
        causes.push(format!("entries after {index} may be lost and were not exported"));
    }
    if unreadable > 0 {
        causes.push(format!("the export lacks {} with corrupt values", keys(unreadable)));
    }
    if causes.is_empty() { Ok(()) } else { Err(Failure::Partial(causes.join("; "))) }
}

fn owned_row(row: &store::Row<'_>) -> Option<Row> {
    Some(Row {
        key: Bytes::copy_from_slice(row.key),
        value: row.value.read().ok()?.to_vec().into(),
        revision: row.revision.0,
        create_revision: row.create_revision.0,
        version: row.version,
        lease: LeaseId(row.lease),
    })
}

const LOST_VALUES: &str =
    "some values are unreadable (see `quicraft manual recover.md#values-are-unreadable`)";
