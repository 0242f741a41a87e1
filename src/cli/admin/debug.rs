//! `quicraft debug`: collects a diagnostics bundle from a running node.
//!
//! The bundle is a gzipped tar archive ([`Archive`]) with the node's report, its metrics and the
//! status of all nodes. `quicraft node --report` creates a bundle for a node that does not start. A
//! bundle contains node and client names, addresses and logs, but no private keys, passwords or
//! client data.

use std::fs::File;
use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use clap::Args;
use flate2::Compression;
use flate2::write::GzEncoder;
use serde_json::json;

use super::{member, status};
use crate::cli::console::{ClientFlags, Exit, Failure, Output, Result, Target, human_bytes};
use crate::client::Client;
use crate::config::TIMEOUT_OR_ZERO;
use crate::unix_time::unix_time;

/// Arguments of `quicraft debug`.
#[derive(Clone, Debug, Args)]
pub(crate) struct DebugArgs {
    /// Name of the node
    node: String,
    /// Output file, or - for standard output [default: NODE.tar.gz]
    #[arg(long, value_name = "FILE|-")]
    file: Option<PathBuf>,
    /// Replace the output file if it exists
    #[arg(long)]
    overwrite: bool,
    /// Interval between the two metrics samples in the bundle
    #[arg(long, value_name = "TIME", default_value = "5s", value_parser = TIMEOUT_OR_ZERO)]
    wait: Duration,
}

pub(crate) fn run(args: &DebugArgs, flags: &ClientFlags) -> Result {
    let work = async |client: &Client, output: &Output| collect(args.clone(), client, output).await;
    flags.with_client(false, work).map_err(|failure| match failure.exit() {
        // Suggest the command that needs no running node.
        Exit::UNAVAILABLE if !flags.uses_etcd_port() => Failure::unavailable(format!(
            "{failure}. If {} does not start, run `quicraft node --report FILE` on its machine",
            args.node
        )),
        _ => failure,
    })
}

async fn collect(args: DebugArgs, client: &Client, output: &Output) -> Result {
    let DebugArgs { node, file, overwrite, wait } = args;
    let id = member::named(&client.members(), &node, |_| true)?.id;
    let archive = Archive::open(node, file, overwrite)?;
    let metrics = client.metrics(id).await?;
    let mut files = client.report(id).await?;
    let all = status::json(client).await;
    files.push(("status.json".to_owned(), format!("{all:#}\n").into()));
    tokio::time::sleep(wait).await;
    files.push(("metrics-1.txt".to_owned(), metrics));
    files.push(("metrics-2.txt".to_owned(), client.metrics(id).await?));
    archive.write(&files, output)
}

/// A diagnostics bundle being written. The file appears only when it is complete.
pub(crate) struct Archive {
    /// Name of the node that the bundle describes.
    node: String,
    file: PathBuf,
    target: Target,
    staged: File,
}

impl Archive {
    /// Opens the output file, so that an unwritable path fails before anything is collected.
    pub(crate) fn open(node: String, file: Option<PathBuf>, overwrite: bool) -> Result<Archive> {
        let file = file.unwrap_or_else(|| format!("{node}.tar.gz").into());
        let target = Target::open(&file, overwrite)?;
        let staged = target.staging_file()?;
        Ok(Archive { node, file, target, staged })
    }

    /// Writes `files` to the tar archive, moves it to its destination, and prints a summary.
    pub(crate) fn write(self, files: &[(String, Bytes)], output: &Output) -> Result {
        let Archive { node, file, target, staged } = self;
        let failed = |error| target.staging_failure(Failure::Output(error));
        let mut archive = tar::Builder::new(GzEncoder::new(staged, Compression::default()));
        let now = unix_time(SystemTime::now()).as_secs();
        let mut bytes = 0;
        for (name, content) in files {
            let mut header = tar::Header::new_gnu();
            header.set_size(content.len() as u64);
            header.set_mode(0o600);
            header.set_mtime(now);
            let added = archive.append_data(&mut header, format!("{node}/{name}"), &content[..]);
            added.map_err(failed)?;
            bytes += content.len() as u64;
        }
        let staged = archive.into_inner().and_then(GzEncoder::finish).map_err(failed)?;
        let count = files.len();
        let shown = file.display().to_string();
        let text = format!("{shown}: {count} files, {} uncompressed", human_bytes(bytes));
        let json = || json!({"file": shown, "files": count, "bytes": bytes});
        let summary = if target.is_stdout() { text } else { output.render(|| text, json) };
        target.publish_staged(staged, &summary)
    }
}
