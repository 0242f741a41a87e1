//! `quicraft snapshot`: snapshots of a running cluster, and new clusters from them.
//!
//! **In and out:** a cluster or a file goes in. A file, a description or a data directory comes
//! out. The file may be a snapshot of etcd.
//!
//! **Always:** every byte of a snapshot is checked before any of it reaches its target. A restore
//! checks all bytes before it changes anything.
//!
//! **Left out:** the format of a snapshot (`store`), the kinds of files (`target`, `source`).

mod etcd;
mod foreign;

use std::fs::File;
use std::io::{self, IsTerminal, Seek};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use clap::{Args, Subcommand};
use indicatif::{ProgressBar, ProgressStyle};
use serde_json::json;

use super::health;
use crate::cli::tools::{
    ClientFlags, Failure, Format, NodeKeys, Result, Target, Writer, human_bytes, print_line, say,
    source, terminal_text,
};
use crate::client::{Client, Error};
use crate::config::SKIPPED_REVISIONS;
use crate::disk::{ReadDisk, Steady, parent};
use crate::migration::Found;
use crate::server;
use crate::store::snapshot::{Description, Dir};

/// What to do with a snapshot.
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum SnapshotCommand {
    /// Write all data of the running cluster, as of now, to a file
    Save {
        /// The file, - for standard output
        #[arg(value_name = "FILE|-")]
        file: PathBuf,
        /// Replace the file if it exists, when the new one is complete
        #[arg(long)]
        overwrite: bool,
        #[command(flatten, next_help_heading = "Cluster")]
        flags: ClientFlags,
    },
    /// Check every byte of a snapshot file and say what it holds
    Inspect {
        /// A file of `snapshot save`, of a node's directory `snapshots`, or of `etcdctl snapshot
        /// save`; - for standard input
        #[arg(value_name = "FILE|-")]
        file: PathBuf,
        /// The file is `member/snap/db` of a stopped etcd, which has no checksum
        #[arg(long)]
        skip_hash_check: bool,
        /// How results are written
        #[arg(short, long, value_enum, value_name = "FORMAT", default_value_t = Format::Text)]
        output: Format,
    },
    /// Make a node's data directory for a new cluster that begins with the data of a file
    ///
    /// Run it once for each node of the new cluster, with the same file, instead of `quicraft node
    /// --init`. The new cluster has an authority and certificates of its own (`quicraft cert init`
    /// in an empty directory). Revisions go on after those of the old cluster; older ones cannot be
    /// read there. The file may be one of `etcdctl snapshot save`, a backup of an older version, or
    /// the data directory of a stopped node.
    Restore(Box<RestoreArgs>),
    /// Convert a snapshot for etcd
    ///
    /// `etcdutl snapshot restore` begins a new cluster of etcd with it. Keys keep their revisions,
    /// versions and leases.
    Convert {
        /// The snapshot file, - for standard input
        #[arg(value_name = "FILE|-")]
        file: PathBuf,
        /// The new file, - for standard output
        #[arg(value_name = "FILE|-")]
        to: PathBuf,
        /// Replace the file if it exists, when the new one is complete
        #[arg(long)]
        overwrite: bool,
    },
}

/// The options of a restore.
#[derive(Clone, Debug, Args)]
pub(crate) struct RestoreArgs {
    /// The snapshot file, - for standard input
    #[arg(value_name = "FILE|-")]
    file: PathBuf,
    /// How many revisions are left out, more than the old cluster can have made since the snapshot.
    /// The same on all nodes
    #[arg(long, value_name = "N", default_value_t = SKIPPED_USUALLY,
          value_parser = SKIPPED_REVISIONS)]
    skip_revisions: u64,
    /// The file is `member/snap/db` of a stopped etcd, which has no checksum. Writes that etcd had
    /// only in its log are missing there
    #[arg(long)]
    skip_hash_check: bool,
    #[command(flatten)]
    node: NodeKeys,
}

/// Runs the subcommand.
///
/// # Errors
/// [`Failure`] with the exit code that fits.
pub(crate) fn run(command: SnapshotCommand) -> Result {
    match command {
        SnapshotCommand::Save { file, overwrite, flags } => save(&file, overwrite, &flags),
        SnapshotCommand::Inspect { file, skip_hash_check, output } => {
            let (dir, found) = open_any(&file, skip_hash_check)?;
            let about = describe(&dir, &file)?;
            Ok(print_line(match found {
                Some(found) => etcd::shown(&file, &about, &found, output),
                None => shown(&file, &about, output),
            })?)
        }
        SnapshotCommand::Restore(args) => restore(*args),
        SnapshotCommand::Convert { file, to, overwrite } => {
            etcd::convert((&open(&file, false)?, &file), &to, overwrite)
        }
    }
}

/// Takes a snapshot. The target gets it when it is complete and checked.
fn save(path: &Path, overwrite: bool, flags: &ClientFlags) -> Result {
    let target = Target::open(path, overwrite)?;
    if target.is_stdout() && io::stdout().is_terminal() {
        return Err(Failure::usage("a snapshot is nothing for a terminal: give a file"));
    }
    let mut whole = target.whole()?;
    let saved =
        flags.with_client(false, async |client, _| match download(client, &mut whole).await {
            Err(Failure::Client(Error::NoSpace)) => Err(not_made(client)),
            Err(failure) => Err(health::explain(failure, client, true).await),
            done => done,
        });
    saved.map_err(|failure| target.whole_failure(failure))?;
    let copy = whole.try_clone()?;
    let about = describe(&dir_of(path, copy), path)?;
    target.publish_whole(whole, &shown(path, &about, flags.output))
}

/// The leader could not write the file of its own from which it sends a snapshot.
fn not_made(client: &Client) -> Failure {
    let leader = client.leader();
    let leader = client.members().into_iter().find(|member| Some(member.id) == leader);
    let name = leader.map(|member| terminal_text(member.name.as_bytes()));
    let name = name.as_deref().unwrap_or("the leader");
    Failure::refused(format!(
        "{name} cannot write a snapshot: free some space on its disk, or see its log for another \
         cause"
    ))
}

/// Fills the file with a snapshot. Begins again with another one if the node is lost on the way.
async fn download(client: &Client, whole: &mut File) -> Result {
    let bar = ProgressBar::new_spinner();
    bar.enable_steady_tick(Duration::from_millis(200));
    let mut tries = 1;
    loop {
        bar.set_message("the cluster makes a snapshot");
        whole.set_len(0)?;
        whole.rewind()?;
        match download_once(client, whole, &bar).await {
            Err(Failure::Client(Error::ScanBroken { .. })) if tries < TRIES_MAX => tries += 1,
            result => {
                bar.finish_and_clear();
                return result;
            }
        }
    }
}

async fn download_once(client: &Client, whole: &File, bar: &ProgressBar) -> Result {
    let mut stream = client.snapshot().await?;
    let (_, bytes) = stream.begin().await?;
    let style = ProgressStyle::with_template(
        "{bar:30} {bytes} of {total_bytes}, {bytes_per_sec}, {eta} left",
    );
    bar.set_style(style.expect("the template is sound"));
    bar.set_length(bytes);
    bar.set_position(0);
    let file = whole.try_clone()?;
    let mut writer = Writer::start(move || Ok(Steady::new(file)))?;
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
        .map_err(|error| Failure::unmade(&error))?;
    let text = format!(
        "{} holds the data of {} now, at revision {revision}; start it with `quicraft node`",
        settings.data.display(),
        file.display()
    );
    print_line(text).map_err(Failure::after_change)
}

/// A directory from which the snapshot at `path` can be read, whatever kind of file it is. Says
/// which parts of a snapshot of etcd are left out. With `skip_hash_check` that may be a database of
/// etcd without a checksum.
///
/// # Errors
/// [`Failure`] that names the file.
pub(crate) fn open(path: &Path, skip_hash_check: bool) -> Result<Dir> {
    let (dir, found) = open_any(path, skip_hash_check)?;
    if let Some(parts) = found.as_ref().and_then(etcd::left_out) {
        say(format!("{}: {parts}", path.display()));
    }
    Ok(dir)
}

fn open_any(path: &Path, skip_hash_check: bool) -> Result<(Dir, Option<Found>)> {
    if path.is_dir() {
        return Ok((dir_of(path, foreign::of_directory(path)?), None));
    }
    let file = source::open_whole(path)?;
    source::check_unpacked(path, &file)?;
    let (file, found) = foreign::of_file(path, file, skip_hash_check)?;
    Ok((dir_of(path, file), found))
}

fn dir_of(path: &Path, file: File) -> Dir {
    Dir::new(Arc::new(ReadDisk::with(path, file)), parent(path).to_owned())
}

fn describe(dir: &Dir, path: &Path) -> Result<Description> {
    dir.describe(path).map_err(Failure::refused)
}

/// The description of a snapshot, as text or JSON.
fn shown(path: &Path, about: &Description, format: Format) -> String {
    let Description { meta, keys, live_bytes, revision, oldest, level, state_hash, bytes } = about;
    let cluster: String = meta.cluster.iter().map(|byte| format!("{byte:02x}")).collect();
    match format {
        Format::Text => format!(
            "{}: whole\nrevision {revision}, readable from {oldest} on; log index {}, of term {}\n\
             {keys} keys, {} of keys and values, {} in the file\n\
             cluster {cluster}, feature level {level}, state hash {state_hash:016x}",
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

/// More revisions than a cluster makes in three hours at ninety thousand a second.
pub(crate) const SKIPPED_USUALLY: u64 = 1_000_000_000;
/// How often a transfer is begun. Each try gets another snapshot, so it cannot use the bytes of the
/// last one.
const TRIES_MAX: u32 = 3;
