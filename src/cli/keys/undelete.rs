//! `quicraft undelete`: restores deleted keys from an earlier revision.
//!
//! The command's own writes can make a nearly full store compact its history. It therefore copies
//! all old values to this machine (`staging`) and checks the space before the first write, and
//! keeps the copy unless it has finished.
//!
//! Without `--overwrite`, each write is conditional on the key being absent, so an existing key is
//! never replaced, even if it is created concurrently.

mod staging;

use std::ffi::OsString;

use clap::Args;
use serde_json::json;

use self::staging::Staging;
use super::jsonl::Line;
use super::scan::named_keys;
use super::window::Window;
use crate::cli::console::{
    ClientFlags, Failure, HistoryPoint, Leased, Output, Result, confirm, eprint_line, human_bytes,
    keys, terminal_text,
};
use crate::client::{Client, Error, Keys, ScanRequest, StepResult, Txn, key, range};
use crate::proto::mode::Mode;
use crate::proto::size::{PlainBytes, StoredBytes};
use crate::text::shell_quote;

/// Arguments of `quicraft undelete`.
#[derive(Clone, Debug, Args)]
pub(crate) struct UndeleteArgs {
    /// Key to restore
    #[arg(allow_negative_numbers = true, conflicts_with_all = ["prefix", "from", "to"])]
    #[arg(required_unless_present_any = ["prefix", "from", "to"])]
    key: Option<OsString>,
    /// Restore deleted keys that start with PREFIX
    #[arg(long, value_name = "PREFIX")]
    prefix: Option<OsString>,
    /// Start of the key range (inclusive)
    #[arg(long, value_name = "KEY", conflicts_with = "prefix")]
    from: Option<OsString>,
    /// End of the key range (exclusive)
    #[arg(long, value_name = "KEY", conflicts_with = "prefix")]
    to: Option<OsString>,
    /// Point to restore from: a revision, a timestamp (2026-01-31T12:00:00Z) or an age (10m)
    #[arg(long, value_name = "TIME|REVISION", value_parser = HistoryPoint::parse)]
    at: HistoryPoint,
    /// Also restore the keys that now have another value
    #[arg(long)]
    overwrite: bool,
    /// Restore the keys without asking for confirmation
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    leased: Leased,
}

pub(crate) async fn run(
    args: UndeleteArgs,
    client: &Client,
    flags: &ClientFlags,
    output: &Output,
) -> Result {
    let revision = args.at.revision(client).await?;
    let UndeleteArgs { key, prefix, from, to, overwrite, yes, leased, .. } = args;
    let scope = match (&key, &prefix) {
        (Some(key), _) => format!("named '{}'", terminal_text(key.as_encoded_bytes())),
        (_, Some(prefix)) => format!("with prefix '{}'", terminal_text(prefix.as_encoded_bytes())),
        _ => "in the range".to_owned(),
    };
    let mut plan = Plan { overwrite, leased, ..Plan::default() };
    let selected = match key.map(OsString::into_encoded_bytes) {
        // A scan needs an end, which `Keys::bounds` does not return for a single key.
        Some(key) => range(key.clone(), [key, vec![0]].concat()),
        None => named_keys(None, prefix, from, to),
    };
    plan.collect(client, &selected, revision).await?;
    let mut progress = Progress { written: 0, skipped: plan.changed.keys };
    let action = format!("restore {} {scope} from revision {revision}", keys(plan.wanted.keys));
    if plan.wanted.keys > 0 && (yes || confirm::prompt(&action, client, flags).await?) {
        if let Err(failure) = plan.execute(client, &mut progress).await {
            // A copy that cannot be saved must not hide the original failure.
            let _ = announce(&mut plan.wanted, "the keys to restore");
            return Err(failure);
        }
        if progress.skipped > plan.changed.keys {
            // Some keys were created concurrently, and only this copy has their old values.
            announce(&mut plan.wanted, "the keys to restore").map_err(Failure::after_change)?;
        } else {
            plan.wanted.discard();
        }
    }
    let (Progress { written, skipped }, left_out) = (progress, plan.leased.skipped);
    let json = json!({
        "keys": written, "of_revision": revision, "left_out": left_out, "skipped": skipped,
    });
    let in_cluster = flags.in_cluster(client, output).await;
    let text = format!("{} restored from revision {revision}{in_cluster}", keys(written));
    output.line(|| text, || json)
}

/// The old values that differ from the current state.
#[derive(Default)]
struct Plan {
    overwrite: bool,
    leased: Leased,
    /// The keys to write.
    wanted: Staging,
    /// The keys that are skipped because they have another value.
    changed: Staging,
    /// The keys that are skipped because they had a lease.
    with_lease: Staging,
    /// An estimate of what the writes add to the store, and of what they make reclaimable.
    added_bytes: PlainBytes,
    replaced_bytes: PlainBytes,
}

struct Progress {
    written: u64,
    /// The number of keys that keep another value.
    skipped: u64,
}

impl Plan {
    /// Merges a scan of the old revision with one of the latest, and names the skipped keys.
    async fn collect(&mut self, client: &Client, range: &Keys, revision: u64) -> Result {
        let (from, to) = range.bounds();
        let range = ScanRequest { to: to.map(<[u8]>::to_vec), ..ScanRequest::prefix(from) };
        let mut old =
            client.scan(ScanRequest { revision: Some(revision), ..range.clone() }).await?;
        let mut latest = client.scan(range).await?;
        let mut next = latest.next().await?;
        while let Some(row) = old.next().await? {
            while next.as_ref().is_some_and(|it| it.key < row.key) {
                next = latest.next().await?;
            }
            let current = next.as_ref().filter(|it| it.key == row.key).map(|it| &it.value);
            if current == Some(&row.value) {
                continue;
            }
            if self.leased.skips(row.lease.is_some()) {
                report_skipped(&row.key, "it had a lease");
                self.with_lease.push(&row)?;
            } else if current.is_some() && !self.overwrite {
                report_skipped(&row.key, HAS_CHANGED);
                self.changed.push(&row)?;
            } else {
                let bytes =
                    |value: &[u8]| PlainBytes((row.key.len() + value.len()) as u64) + KEY_BYTES;
                self.added_bytes += bytes(&row.value);
                self.replaced_bytes += current.map(|value| bytes(value)).unwrap_or_default();
                self.wanted.push(&row)?;
            }
        }
        self.leased.report();
        Ok(())
    }

    async fn execute(&mut self, client: &Client, progress: &mut Progress) -> Result {
        let may_compact = self.check_space(client).await?;
        if may_compact && self.changed.keys > 0 {
            announce(&mut self.changed, "the skipped keys")?;
        }
        if may_compact && self.with_lease.keys > 0 {
            announce(&mut self.with_lease, "the keys that had a lease")?;
        }
        if may_compact {
            let path = self.wanted.keep()?;
            eprint_line(format_args!(
                "restoring may compact the history: until it has finished, the old values are \
                 kept in {}",
                path.display()
            ));
        }
        let mut window = Window::new(client.timeout());
        for page in self.wanted.pages()? {
            let mut parts = vec![page?];
            while let Some(part) = parts.pop() {
                let bytes = part.iter().map(|line| Window::size_of(&line.key, &line.value)).sum();
                // Keys that fit in one transaction are restored atomically, even on a slow link.
                if self.wanted.is_large() && part.len() > 1 && bytes > window.bytes() {
                    parts.extend(halves(part));
                    continue;
                }
                match restore(client, &part, self.overwrite, progress).await {
                    Ok(()) => window.on_acknowledged(bytes),
                    // The transaction may exceed the nodes' limits: split it in two and retry.
                    Err(Error::Invalid { .. } | Error::TooLarge { .. }) if part.len() > 1 => {
                        parts.extend(halves(part));
                    }
                    Err(error) => {
                        let done = format!("{} restored before an error", keys(progress.written));
                        return Err(Failure::after(progress.written, done, error));
                    }
                }
            }
        }
        Ok(())
    }

    /// Fails if the keys do not fit in the store. Returns whether they may fill it so far that it
    /// compacts its history.
    async fn check_space(&self, client: &Client) -> Result<bool> {
        let leader = match client.leader_report().await {
            // A confined client may not read the size of the store.
            Err(Error::Denied { .. }) => {
                if self.wanted.is_large() {
                    eprint_line("warning: this client cannot check whether the keys fit");
                }
                return Ok(true);
            }
            report => report?,
        };
        let needed = self.added_bytes.saturating_sub(self.replaced_bytes);
        if let Some(available) = leader.restorable_bytes.filter(|it| *it < needed) {
            return Err(Failure::refused(format!(
                "nothing was restored, because the keys need {} and the store has space for {}: \
                 raise {}, delete other keys, or restore a smaller range",
                human_bytes(needed.0),
                human_bytes(available.0),
                Mode::of(client.members().iter()).store_limits()
            )));
        }
        // The threshold is 75%, but other clients write too. The values may be incompressible.
        let size_max = StoredBytes(leader.status.store_bytes) + self.added_bytes.stored(0);
        let is_tight = size_max > StoredBytes(leader.store_bytes_max / 2);
        Ok(is_tight || leader.store_limited_by.is_some())
    }
}

/// The second and the first half of the keys, in the order for a stack.
fn halves(mut lines: Vec<Line>) -> [Vec<Line>; 2] {
    [lines.split_off(lines.len() / 2), lines]
}

/// Keeps a copy, and prints how to use it.
fn announce(staging: &mut Staging, what: &str) -> Result {
    let path = shell_quote(&staging.keep()?.to_string_lossy());
    eprint_line(format_args!(
        "the old values of {what} were saved: if the history has been compacted, write them with \
         `quicraft import {path}`"
    ));
    Ok(())
}

/// Writes a page of keys in one transaction.
async fn restore(
    client: &Client,
    page: &[Line],
    overwrite: bool,
    progress: &mut Progress,
) -> Result<(), Error> {
    let each = page.iter().map(|Line { key: name, value, .. }| {
        let put = Txn::new().then(key(&**name).put(&**value));
        if overwrite { put } else { put.when(key(&**name).is_missing()) }
    });
    let done = client.transact(&each.fold(Txn::new(), Txn::then)).await?;
    for (index, line) in page.iter().enumerate() {
        let is_written = match done.results.as_ref().and_then(|results| results.get(index)) {
            _ if overwrite => true,
            Some(result) => matches!(result, StepResult::Txn { succeeded: true, .. }),
            // A compaction has discarded the results.
            None => client.get(&line.key).await?.is_some_and(|it| it.bytes == line.value),
        };
        if is_written {
            progress.written += 1;
        } else {
            progress.skipped += 1;
            report_skipped(&line.key, HAS_CHANGED);
        }
    }
    Ok(())
}

fn report_skipped(key: &[u8], reason: &str) {
    eprint_line(format_args!("skipped {}: {reason}", terminal_text(key)));
}

const HAS_CHANGED: &str = "it has another value (use --overwrite to replace it)";
/// The approximate memory of a key in the store, in addition to its name and value.
const KEY_BYTES: PlainBytes = PlainBytes(128);
