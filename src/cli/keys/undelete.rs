//! `quicraft undelete`: restores deleted keys from an earlier revision.
//!
//! Keys are written with `--yes` or after confirmation, one transaction per page of keys. Keys that
//! had a lease are skipped by default (`leased`). Each write is conditional on the key being
//! absent, so an existing key is never overwritten, even if it is created concurrently.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;

use clap::Args;
use serde_json::json;

use crate::cli::console::{
    Failure, HistoryPoint, Leased, Output, Result, confirm, keys, terminal_text,
};
use crate::client::{Client, Error, Row, ScanMode, ScanRequest, ScanStream, StepResult, Txn, key};

/// Arguments of `quicraft undelete`.
#[derive(Clone, Debug, Args)]
pub(crate) struct UndeleteArgs {
    /// Restore deleted keys that start with PREFIX
    #[arg(long, value_name = "PREFIX")]
    prefix: OsString,
    /// Point to restore from: a revision, a timestamp (2026-01-31T12:00:00Z) or an age (10m)
    #[arg(long, value_name = "TIME|REVISION", value_parser = HistoryPoint::parse)]
    at: HistoryPoint,
    /// Restore the keys without asking for confirmation
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    leased: Leased,
}

pub(crate) async fn run(args: UndeleteArgs, client: &Client, output: &Output) -> Result {
    let revision = args.at.revision(client).await?;
    let prefix = args.prefix.into_vec();
    let find = async |mode| DeletedKeys::find(client, &prefix, revision, mode, args.leased).await;
    let report = |written: u64, Leased { skipped: left_out, .. }| {
        let json = || json!({"keys": written, "of_revision": revision, "left_out": left_out});
        output.line(|| format!("{} restored from revision {revision}", keys(written)), json)
    };
    if !args.yes {
        let mut missing = find(ScanMode::Keys).await?;
        let count = missing.count().await?;
        missing.leased.report();
        let all = keys(count);
        let prefix = terminal_text(&prefix);
        let action = || format!("restore {all} with prefix '{prefix}' from revision {revision}");
        if count == 0 || !confirm::prompt(&action()).await? {
            return report(0, missing.leased);
        }
    }
    let mut missing = find(ScanMode::Rows).await?;
    let written = write(client, &mut missing).await?;
    if args.yes {
        missing.leased.report();
    }
    report(written, missing.leased)
}

/// Restores the deleted keys page by page, and returns how many were written.
async fn write(client: &Client, missing: &mut DeletedKeys) -> Result<u64> {
    let mut written = 0;
    let stopped = |written, error| {
        Failure::after(written, format_args!("{} restored before an error", keys(written)), error)
    };
    loop {
        let page = missing.page().await.map_err(|error| stopped(written, error))?;
        if page.is_empty() {
            return Ok(written);
        }
        let mut parts = vec![page];
        while let Some(mut part) = parts.pop() {
            match restore(client, &part).await {
                Ok(count) => written += count,
                // The transaction may exceed the nodes' `txn_max`: split it in two and retry.
                Err(Error::Invalid { .. }) if part.len() > 1 => {
                    let rest = part.split_off(part.len() / 2);
                    parts.extend([rest, part]);
                }
                Err(error) => return Err(stopped(written, error)),
            }
        }
    }
}

/// Writes the keys of `page` that are still absent in one transaction, and returns their number.
async fn restore(client: &Client, page: &[Row]) -> Result<u64, Error> {
    let each = page.iter().map(|Row { key: name, value, .. }| {
        Txn::new().when(key(&**name).is_missing()).then(key(&**name).put(&**value))
    });
    let done = client.transact(&each.fold(Txn::new(), Txn::then)).await?;
    let Some(results) = done.results else {
        return Err(Error::ResultsLost { revision: done.revision });
    };
    let written = |result: &&StepResult| matches!(result, StepResult::Txn { succeeded: true, .. });
    Ok(results.iter().filter(written).count() as u64)
}

/// Yields the rows of an old revision whose keys no longer exist, by merging two sorted scans.
struct DeletedKeys {
    old: ScanStream,
    now: ScanStream,
    /// The next row from the scan of the latest revision.
    current: Option<Row>,
    leased: Leased,
}

impl DeletedKeys {
    async fn find(
        client: &Client,
        prefix: &[u8],
        revision: u64,
        mode: ScanMode,
        leased: Leased,
    ) -> Result<DeletedKeys, Error> {
        let range = ScanRequest::prefix(prefix);
        let old = ScanRequest { revision: Some(revision), mode, ..range.clone() };
        let old = client.scan(old).await?;
        let mut now = client.scan(ScanRequest { mode: ScanMode::Keys, ..range }).await?;
        let current = now.next().await?;
        Ok(DeletedKeys { old, now, current, leased })
    }

    async fn next(&mut self) -> Result<Option<Row>, Error> {
        while let Some(row) = self.old.next().await? {
            while self.current.as_ref().is_some_and(|current| current.key < row.key) {
                self.current = self.now.next().await?;
            }
            let is_missing = self.current.as_ref().is_none_or(|current| current.key != row.key);
            if is_missing && !self.leased.skips(row.lease.is_some()) {
                return Ok(Some(row));
            }
        }
        Ok(None)
    }

    async fn count(&mut self) -> Result<u64, Error> {
        let mut count = 0;
        while self.next().await?.is_some() {
            count += 1;
        }
        Ok(count)
    }

    /// Returns the next batch of rows to restore in one transaction.
    async fn page(&mut self) -> Result<Vec<Row>, Error> {
        let mut page = Vec::new();
        let mut bytes = 0;
        while page.len() < PAGE_KEYS && bytes < PAGE_BYTES {
            let Some(row) = self.next().await? else { break };
            bytes += row.key.len() + row.value.len();
            page.push(row);
        }
        Ok(page)
    }
}

/// Maximum number of keys per transaction: the default `txn_max`.
const PAGE_KEYS: usize = 128;
/// Size at which a batch of keys to restore is complete. Its last key and value may exceed it.
const PAGE_BYTES: usize = 256 << 10;
