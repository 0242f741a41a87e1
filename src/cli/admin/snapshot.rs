//! `quicraft snapshot`: saves, inspects, restores and converts backups, including etcd snapshots.
//!
//! A saved snapshot is fully verified before any of it reaches its destination, and a restore
//! verifies the whole file before it changes anything. The file format is defined in `store`.

mod convert;
mod etcd;

use std::fs::File;
use std::io::{self, IsTerminal, Seek};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use clap::{Arg, Args, Subcommand};
use indicatif::{ProgressBar, ProgressStyle};
use serde_json::json;

use super::health;
use crate::cli::console::{
    ClientFlags, Failure, Format, NodeFlags, Result, Target, Writer, eprint_line, human_bytes,
    print_line, source, terminal_text,
};
use crate::client::{Client, Error};
use crate::config::{KEYS, SKIPPED_REVISIONS};
use crate::disk::{PacedWriter, ReadDisk, parent};
use crate::migration::ImportSummary;
use crate::server;
use crate::store::snapshot::{Description, Dir};

/// Subcommands of `quicraft snapshot`.
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum SnapshotCommand {
    /// Save a point-in-time backup of a running cluster to a file
    Save {
        /// Output file, or - for standard output
        #[arg(value_name = "FILE|-")]
        file: PathBuf,
        /// Replace FILE if it exists, once the new backup is complete
        #[arg(long)]
        overwrite: bool,
        #[command(flatten, next_help_heading = "Cluster")]
        flags: ClientFlags,
    },
    /// Verify a snapshot's checksums and summarize its contents
    Inspect {
        /// A file from `quicraft snapshot save`, `etcdctl snapshot save` or a node's `snapshots`
        /// directory, or - for standard input
        #[arg(value_name = "FILE|-")]
        file: PathBuf,
        /// Accept `member/snap/db` from a stopped etcd, which has no checksum
        #[arg(long)]
        skip_hash_check: bool,
        /// Output format
        #[arg(short, long, value_enum, value_name = "FORMAT", default_value_t = Format::Text)]
        output: Format,
    },
    /// Initialize a node of a new cluster from a snapshot
    ///
    /// Run this instead of `quicraft node --init`, once on each node of the new cluster and with
    /// the same file. The new cluster needs its own CA and certificates: run `quicraft cert init`
    /// in an empty directory. Its revisions start above the old cluster's, and older revisions
    /// cannot be read. FILE can also be an etcd snapshot (`etcdctl snapshot save`), a backup from
    /// an older version, or the data directory of a stopped node.
    Restore(Box<RestoreArgs>),
    /// Convert a snapshot to etcd's format
    ///
    /// Use the result with `etcdutl snapshot restore` to bootstrap an etcd cluster. Keys keep their
    /// revisions, versions and leases.
    Convert {
        /// Snapshot to convert, or - for standard input
        #[arg(value_name = "FILE|-")]
        file: PathBuf,
        /// Output file, or - for standard output
        #[arg(value_name = "FILE|-")]
        to: PathBuf,
        /// Replace the output file if it exists, once the conversion is complete
        #[arg(long)]
        overwrite: bool,
    },
}

/// Arguments of `quicraft snapshot restore`.
#[derive(Clone, Debug, Args)]
#[command(mut_args(hide_node_setting))]
pub(crate) struct RestoreArgs {
    /// Snapshot to restore, or - for standard input
    #[arg(value_name = "FILE|-")]
    file: PathBuf,
    /// Number of revisions to skip, so that none is reused. Must exceed the number that the old
    /// cluster wrote after the snapshot, and be the same on all nodes
    #[arg(long, value_name = "N", default_value_t = SKIP_REVISIONS_DEFAULT,
          value_parser = SKIPPED_REVISIONS)]
    skip_revisions: u64,
    /// Accept `member/snap/db` from a stopped etcd, which has no checksum. Warning: this file lacks
    /// the writes that etcd had stored only in its WAL
    #[arg(long)]
    skip_hash_check: bool,
    #[command(flatten)]
    node: NodeFlags,
}

/// Hides a node setting from `snapshot restore --help` unless a restore uses it. It still parses.
fn hide_node_setting(arg: Arg) -> Arg {
    let is_setting = KEYS.iter().any(|key| arg.get_id() == key.name);
    let matters = ["name", "data", "certs", "store_max"].contains(&arg.get_id().as_str());
    if is_setting && !matters { arg.hide(true) } else { arg }
}

/// Runs a `quicraft snapshot` subcommand.
pub(crate) fn run(command: SnapshotCommand) -> Result {
    match command {
        SnapshotCommand::Save { file, overwrite, flags } => save(&file, overwrite, &flags),
        SnapshotCommand::Inspect { file, skip_hash_check, output } => {
            let (dir, found) = open_any(&file, skip_hash_check)?;
            let about = describe(&dir, &file)?;
            Ok(print_line(match found {
                Some(found) => etcd::summary(&file, &about, &found, output),
                None => summary(&file, &about, output),
            })?)
        }
        SnapshotCommand::Restore(args) => restore(*args),
        SnapshotCommand::Convert { file, to, overwrite } => {
            etcd::convert((&open(&file, false)?, &file), &to, overwrite)
        }
    }
}

/// Downloads a snapshot to a staging file, verifies it, and only then moves or copies it to `path`.
fn save(path: &Path, overwrite: bool, flags: &ClientFlags) -> Result {
    let target = Target::open(path, overwrite)?;
    if target.is_stdout() && io::stdout().is_terminal() {
        return Err(Failure::usage("refusing to write a snapshot to a terminal: specify a file"));
    }
    let mut staged = target.staging_file()?;
    let saved =
        flags.with_client(false, async |client, _| match download(client, &mut staged).await {
            Err(Failure::Client(Error::NoSpace)) => Err(snapshot_failed(client)),
            Err(failure) => Err(health::explain(failure, client, true).await),
            done => done,
        });
    saved.map_err(|failure| target.staging_failure(failure))?;
    let copy = staged.try_clone()?;
    let about = describe(&dir_of(path, copy), path)?;
    target.publish_staged(staged, &summary(path, &about, flags.output))
}

/// The failure to report when the leader cannot write the snapshot file for a download.
fn snapshot_failed(client: &Client) -> Failure {
    let leader = client.leader();
    let leader = client.members().into_iter().find(|member| Some(member.id) == leader);
    let name = leader.map(|member| terminal_text(member.name.as_bytes()));
    let name = name.as_deref().unwrap_or("the leader");
    Failure::refused(format!(
        "{name} cannot write a snapshot: free space on its disk, or check its logs for another \
         cause"
    ))
}

/// Downloads a snapshot into the file. Restarts with a new snapshot if the node fails mid-transfer.
async fn download(client: &Client, staged: &mut File) -> Result {
    let bar = ProgressBar::new_spinner();
    bar.enable_steady_tick(Duration::from_millis(200));
    let mut tries = 1;
    loop {
        bar.set_message("waiting for the cluster to take a snapshot");
        staged.set_len(0)?;
        staged.rewind()?;
        match download_once(client, staged, &bar).await {
            Err(Failure::Client(Error::ScanBroken { .. })) if tries < TRIES_MAX => tries += 1,
            result => {
                bar.finish_and_clear();
                return result;
            }
        }
    }
}

async fn download_once(client: &Client, staged: &File, bar: &ProgressBar) -> Result {
    let mut stream = client.snapshot().await?;
    let (_, bytes) = stream.header().await?;
    let style = ProgressStyle::with_template(
        "{bar:30} {bytes} of {total_bytes}, {bytes_per_sec}, {eta} left",
    );
    bar.set_style(style.expect("invalid progress bar template"));
    bar.set_length(bytes);
    bar.set_position(0);
    let file = staged.try_clone()?;
    let mut writer = Writer::start(move || Ok(PacedWriter::new(file)))?;
    while let Some(chunk) = stream.next().await? {
        writer.write(&chunk).await?;
        bar.inc(chunk.len() as u64);
    }
    Ok(writer.finish().await?)
}

fn restore(args: RestoreArgs) -> Result {
    let RestoreArgs { file, skip_revisions, skip_hash_check, node } = args;
    let config = node.load()?;
    let settings = config.settings;
    let dir = open(&file, skip_hash_check)?;
    let revision = server::restore(&settings, &dir, &file, skip_revisions)
        .map_err(|error| Failure::init_failed(&error))?;
    let text = format!(
        "initialized {} from {} at revision {revision}; start the node with `quicraft node`",
        settings.data.display(),
        file.display()
    );
    print_line(text).map_err(Failure::after_change)
}

/// Opens any supported backup format as a snapshot directory. For an etcd snapshot, reports what is
/// not imported; `skip_hash_check` also accepts an etcd database without a checksum.
pub(crate) fn open(path: &Path, skip_hash_check: bool) -> Result<Dir> {
    let (dir, found) = open_any(path, skip_hash_check)?;
    if let Some(parts) = found.as_ref().and_then(etcd::not_imported) {
        eprint_line(format!("{}: {parts}", path.display()));
    }
    Ok(dir)
}

fn open_any(path: &Path, skip_hash_check: bool) -> Result<(Dir, Option<ImportSummary>)> {
    if path.is_dir() {
        return Ok((dir_of(path, convert::from_directory(path)?), None));
    }
    let file = source::open_seekable(path)?;
    source::check_uncompressed(path, &file)?;
    let (file, found) = convert::from_file(path, file, skip_hash_check)?;
    Ok((dir_of(path, file), found))
}

fn dir_of(path: &Path, file: File) -> Dir {
    Dir::new(Arc::new(ReadDisk::with(path, file)), parent(path).to_owned())
}

fn describe(dir: &Dir, path: &Path) -> Result<Description> {
    dir.describe(path).map_err(Failure::refused)
}

/// Formats the summary of a snapshot as text or JSON.
fn summary(path: &Path, about: &Description, format: Format) -> String {
    let Description { meta, keys, live_bytes, revision, oldest, level, state_hash, bytes } = about;
    let cluster: String = meta.cluster.iter().map(|byte| format!("{byte:02x}")).collect();
    match format {
        Format::Text => format!(
            "{}: OK (checksums verified)\nrevision {revision} (oldest readable: {oldest}); Raft \
             index {}, term {}\n{keys} keys, {} of keys and values, file size {}\ncluster \
             {cluster}, feature level {level}, state hash {state_hash:016x}",
            path.display(),
            meta.index,
            meta.term,
            human_bytes(*live_bytes),
            human_bytes(*bytes)
        ),
        Format::Json => json!({
            "file": path.display().to_string(), "revision": revision.0,
            "oldest_revision": oldest.0, "index": meta.index.0, "term": meta.term.0,
            "level": level.0, "keys": keys, "live_bytes": live_bytes, "bytes": bytes,
            "cluster": cluster, "state_hash": format!("{state_hash:016x}"),
        })
        .to_string(),
    }
}

/// Default for `--skip-revisions`: more than three hours of writes at 90,000 per second.
pub(crate) const SKIP_REVISIONS_DEFAULT: u64 = 1_000_000_000;
/// Maximum number of download attempts. Each attempt gets a new snapshot, so it cannot resume the
/// previous one.
const TRIES_MAX: u32 = 3;
