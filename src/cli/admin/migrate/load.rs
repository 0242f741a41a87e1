//! Copies a snapshot of the source to the target, skipping the revisions that the target has.
//!
//! The snapshot is stored in an unnamed temporary file, because its pages are not in key order.

use std::fs::File;
use std::io::{self, Write};
use std::panic::resume_unwind;
use std::path::Path;

use aws_lc_rs::digest::{Context, SHA256};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

use super::error::{Error, Result};
use super::progress::Progress;
use super::source::Source;
use super::target::Target;
use crate::api::etcd::messages::etcdserverpb::SnapshotResponse;
use crate::cli::console::Failure;
use crate::client::{ScanMode, ScanRequest};
use crate::disk::ReadDisk;
use crate::migration::{Batch, EtcdDatabase};
use crate::proto::migration::Record;
use crate::task::spawn_blocking;

/// Brings the target's keys, history and users up to a new snapshot of the source.
pub(super) async fn run(source: &Source, target: &mut Target, progress: &mut Progress) -> Result {
    let path = Path::new("etcd.db");
    let disk = ReadDisk::with(path, download(source, progress).await?);
    let database = EtcdDatabase::open(&disk, path)?;
    let mut batch = Batch::new(target.revision);
    batch.push(&Record::Loading(true));
    if (2..database.oldest()?).contains(&target.revision) {
        delete_outdated(&database, target, &mut batch).await?;
    }
    let (sender, mut batches) = mpsc::channel(1);
    let send = move |batch| sender.blocking_send(batch).map_err(|_| io::Error::other("cancelled"));
    let replayed = spawn_blocking(move || database.replay(batch, send));
    let mut bytes = 0;
    while let Some(batch) = batches.recv().await {
        bytes += batch.bytes.len() as u64;
        target.apply(batch).await?;
        progress.loading(target.revision, bytes);
    }
    Ok(joined(replayed).await?)
}

/// Downloads a snapshot, and verifies the checksum that etcd sends as its last message.
async fn download(source: &Source, progress: &mut Progress) -> Result<File> {
    let temporary = |error: io::Error| {
        Failure::usage(format!(
            "cannot store etcd's snapshot in {}: {error}; set TMPDIR to use another directory",
            std::env::temp_dir().display()
        ))
    };
    let mut file = tempfile::tempfile().map_err(temporary)?;
    let mut responses = source.snapshot().await?;
    let mut hash = Context::new(&SHA256);
    let mut last = SnapshotResponse::default();
    let mut bytes = 0;
    while let Some(next) = responses.next().await.map_err(|status| source.error(&status))? {
        let SnapshotResponse { blob, .. } = std::mem::replace(&mut last, next);
        hash.update(&blob);
        file.write_all(&blob).map_err(temporary)?;
        bytes += blob.len() as u64;
        let rest = last.remaining_bytes.saturating_add(last.blob.len() as u64);
        progress.downloading(bytes, bytes.saturating_add(rest));
    }
    if hash.finish().as_ref() != &last.blob[..] {
        return Err(Error::Transient("etcd's snapshot has a wrong checksum".to_owned()));
    }
    Ok(file)
}

/// Deletes the target's keys whose successors etcd may have compacted away. The deletions get the
/// target's next revision, which the snapshot's own compaction makes unreadable.
async fn delete_outdated(database: &EtcdDatabase, target: &Target, batch: &mut Batch) -> Result {
    let (database, revision) = (database.clone(), target.revision);
    let known = joined(spawn_blocking(move || database.versions(revision))).await?;
    let request = ScanRequest { mode: ScanMode::Keys, ..ScanRequest::default() };
    let mut rows = target.client.scan(request).await?;
    batch.advance(revision + 1);
    while let Some(row) = rows.next().await? {
        if known.is_outdated(&row.key, row.revision) {
            batch.change(&Record::Delete { key: &row.key })?;
        }
        if batch.records > OUTDATED_KEYS_MAX || batch.bytes.len() > OUTDATED_BYTES_MAX {
            return Err(Error::refused(
                "too many keys have changed in etcd since the last copied revision: migrate into a \
                 new cluster",
            ));
        }
    }
    Ok(())
}

async fn joined<T>(task: JoinHandle<T>) -> T {
    task.await.unwrap_or_else(|error| resume_unwind(error.into_panic()))
}

/// Limits on the outdated keys, which every node deletes in one iteration of its event loop.
const OUTDATED_KEYS_MAX: u32 = 250_000;
const OUTDATED_BYTES_MAX: usize = 64 << 20;
