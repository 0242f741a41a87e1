//! `quicraft undelete`: restores deleted keys from an earlier revision.
//!
//! The command's own writes can make a nearly full store compact its history. It therefore copies
//! all old values to this machine (`staging`) and checks the space before the first write, and
//! keeps the copy unless it has finished.
//!
//! Without `--overwrite`, each write is conditional on the key being absent, so an existing key is
//! never replaced, even if it is created concurrently.

mod leases;
mod staging;

use std::ffi::OsString;

use clap::Args;
use serde_json::json;

use self::leases::{HAS_ENDED, OldLeases};
use self::staging::Staging;
use super::jsonl::Line;
use super::lease::parse_id;
use super::scan::named_keys;
use super::undo::command_line;
use super::window::Window;
use crate::batch_size::UNDELETE_PAGE_BYTES;
use crate::cli::console::{
    ClientFlags, Failure, HistoryPoint, Output, Result, confirm, eprint_line, human_bytes, keys,
    terminal_text,
};
use crate::client::{
    Action, Client, Error, Keys, LeaseId, Row, ScanRequest, StepResult, Txn, key, range,
};
use crate::proto::lease::FATES_MAX;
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
    /// Also restore expired keys, and those of locks and elections. A key whose lease has ended
    /// never expires
    #[arg(long)]
    leased: bool,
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
    let import = command_line("import".to_owned(), client, flags, output);
    let mut plan = Plan { overwrite, leased, import, ..Plan::default() };
    let selected = match key.map(OsString::into_encoded_bytes) {
        // A scan needs an end, which `Keys::bounds` does not return for a single key.
        Some(key) => range(key.clone(), [key, vec![0]].concat()),
        None => named_keys(None, prefix, from, to),
    };
    plan.collect(client, &selected, revision).await?;

    let mut progress =
        Progress { changed: plan.changed.keys, ended: plan.ended.keys, ..Progress::default() };
    let action = format!("restore {} {scope} from revision {revision}", keys(plan.wanted.keys));
    if plan.wanted.keys > 0 && (yes || confirm::prompt(&action, client, flags).await?) {
        if let Err(failure) = plan.execute(client, &mut progress).await {
            return Err(failure.despite(plan.announce_wanted()));
        }
        if plan.may_compact && progress.written < plan.wanted.keys {
            // Keys were created or have expired meanwhile, and only the copy has their old values.
            plan.announce_wanted()?;
        } else {
            plan.wanted.discard();
        }
    }

    let Progress { written, changed, ended, .. } = progress;
    let json =
        json!({"keys": written, "of_revision": revision, "left_out": ended, "skipped": changed});
    let in_cluster = flags.in_cluster(client, output).await;
    let text = format!("{} restored from revision {revision}{in_cluster}", keys(written));
    let printed = output.line(|| text, || json);
    match changed + ended {
        0 => printed,
        skipped => Err(Failure::Partial(format!("skipped {}", keys(skipped))).despite(printed)),
    }
}

/// The old values that differ from the current state.
#[derive(Default)]
struct Plan {
    overwrite: bool,
    leased: bool,
    leases: OldLeases,
    /// The command that writes a saved copy, without its file.
    import: String,
    /// Whether the writes may fill the store so far that it compacts its history.
    may_compact: bool,
    /// The keys to write.
    wanted: Staging,
    /// The keys that are skipped because they have another value.
    changed: Staging,
    /// The keys that are skipped because of their lease.
    ended: Staging,
    /// An estimate of what the writes add to the store, and of what they make reclaimable.
    added_bytes: PlainBytes,
    replaced_bytes: PlainBytes,
}

/// An old row, and the length of the key's current value if it has one.
struct Difference {
    row: Row,
    current_bytes: Option<usize>,
}

#[derive(Default)]
struct Progress {
    written: u64,
    /// The number of keys that keep another value.
    changed: u64,
    /// The number of keys that were skipped because of their lease.
    ended: u64,
    /// Whether a page has had existing keys between those to restore.
    has_met_keys: bool,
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
        let (mut page, mut page_bytes) = (Vec::new(), 0);
        while let Some(row) = old.next().await? {
            while next.as_ref().is_some_and(|it| it.key < row.key) {
                next = latest.next().await?;
            }
            let current = next.as_ref().filter(|it| it.key == row.key).map(|it| &it.value);
            if current == Some(&row.value) {
                continue;
            }
            page_bytes += row.key.len() + row.value.len();
            page.push(Difference { row, current_bytes: current.map(|value| value.len()) });
            if page.len() == FATES_MAX || page_bytes >= UNDELETE_PAGE_BYTES.get() {
                self.add(client, &std::mem::take(&mut page)).await?;
                page_bytes = 0;
            }
        }
        self.add(client, &page).await
    }

    async fn add(&mut self, client: &Client, page: &[Difference]) -> Result {
        let rows: Vec<&Row> = page.iter().map(|it| &it.row).collect();
        self.leases.fetch(client, &rows).await?;
        for Difference { row, current_bytes } in page {
            if let Some(reason) = self.leases.objection(row).filter(|_| !self.leased) {
                report_skipped(&row.key, reason);
                self.ended.push(row)?;
            } else if current_bytes.is_some() && !self.overwrite {
                report_skipped(&row.key, HAS_CHANGED);
                self.changed.push(row)?;
            } else {
                let bytes = |value: usize| PlainBytes((row.key.len() + value) as u64) + KEY_BYTES;
                self.added_bytes += bytes(row.value.len());
                self.replaced_bytes += current_bytes.map(bytes).unwrap_or_default();
                self.wanted.push(row)?;
            }
        }
        Ok(())
    }

    async fn execute(&mut self, client: &Client, progress: &mut Progress) -> Result {
        self.may_compact = self.check_space(client).await?;
        if self.may_compact {
            self.keep_copies()?;
        }

        let mut window = Window::new(client.timeout());
        for page in self.wanted.pages()? {
            let mut parts = vec![page?];
            while let Some(part) = parts.pop() {
                let bytes = part.iter().map(|line| Window::size_of(&line.key, &line.value)).sum();
                // Keys that fit in one transaction are restored atomically, even on a slow link.
                if self.wanted.is_large && part.len() > 1 && bytes > window.bytes() {
                    parts.extend(halves(part));
                    continue;
                }
                match self.restore(client, &part, progress).await {
                    Ok(()) => window.on_acknowledged(bytes),
                    // The transaction may exceed the nodes' limits, or one of its leases has ended.
                    Err(Error::Invalid { .. } | Error::TooLarge { .. } | Error::LeaseUnknown)
                        if part.len() > 1 =>
                    {
                        parts.extend(halves(part));
                    }
                    Err(Error::LeaseUnknown) if self.leases.forget(lease_of(&part[0])) => {
                        parts.push(part);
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

    fn keep_copies(&mut self) -> Result {
        if self.changed.keys > 0 {
            announce(&mut self.changed, "the skipped keys", &self.import)?;
        }
        if self.ended.keys > 0 {
            let import = self.guarded_import();
            announce(&mut self.ended, "the keys that had a lease", &import)?;
        }
        let path = self.wanted.keep()?;
        eprint_line(format_args!(
            "restoring may compact the history: until it has finished, the old values are kept in \
             {}",
            path.display()
        ));
        Ok(())
    }

    fn announce_wanted(&mut self) -> Result {
        let import = self.guarded_import();
        announce(&mut self.wanted, "the keys to restore", &import)
    }

    /// The import that replaces current values only if this command may.
    fn guarded_import(&self) -> String {
        let if_absent = if self.overwrite { "" } else { " --if-absent" };
        format!("{}{if_absent}", self.import)
    }

    /// Writes a page of keys in one transaction.
    async fn restore(
        &self,
        client: &Client,
        page: &[Line],
        progress: &mut Progress,
    ) -> Result<(), Error> {
        let (mut puts, mut sent, mut expired) = (Vec::new(), Vec::new(), Vec::new());
        for line in page {
            let plain = || key(&*line.key).put(&*line.value);
            let leased = line.lease.as_ref().map(|_| self.leases.attach(plain(), lease_of(line)));
            if leased == Some(None) && !self.leased {
                expired.push(line);
            } else {
                puts.push(leased.flatten().unwrap_or_else(plain));
                sent.push(line);
            }
        }

        let mut txn = puts.into_iter().fold(Txn::new(), Txn::then);
        if let Some((first, last)) = sent.first().zip(sent.last())
            && !self.overwrite
        {
            // One condition costs much less than one per key, and holds after a range delete.
            txn = txn.when(range(&*first.key, [&*last.key, &[0]].concat()).is_missing());
        }
        let is_written = !progress.has_met_keys && client.transact(&txn).await?.succeeded;
        progress.has_met_keys = !is_written;
        let existing =
            if is_written { Vec::new() } else { restore_missing(client, txn.then, &sent).await? };

        progress.written += (sent.len() - existing.len()) as u64;
        progress.changed += existing.len() as u64;
        existing.iter().for_each(|line| report_skipped(&line.key, HAS_CHANGED));
        progress.ended += expired.len() as u64;
        expired.iter().for_each(|line| report_skipped(&line.key, HAS_ENDED));
        Ok(())
    }

    /// Fails if the keys do not fit in the store. Returns whether they may fill it so far that it
    /// compacts its history.
    async fn check_space(&self, client: &Client) -> Result<bool> {
        let leader = match client.leader_report().await {
            // A confined client may not read the size of the store.
            Err(Error::Denied { .. }) => {
                if self.wanted.is_large {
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
        // Only a full store discards history, but other clients write too.
        // The values may be incompressible.
        let size_max = StoredBytes(leader.status.store_bytes) + self.added_bytes.stored(0);
        let is_tight = size_max > StoredBytes(leader.store_bytes_max / 2);
        Ok(is_tight || leader.store_limited_by.is_some())
    }
}

/// Executes each put whose key is missing, in one transaction. Returns the other lines.
async fn restore_missing<'a>(
    client: &Client,
    puts: Vec<Action>,
    lines: &[&'a Line],
) -> Result<Vec<&'a Line>, Error> {
    let if_missing =
        |(put, line): (Action, &&Line)| Txn::new().when(key(&*line.key).is_missing()).then(put);
    let txn = puts.into_iter().zip(lines).map(if_missing).fold(Txn::new(), Txn::then);
    let done = client.transact(&txn).await?;

    let mut existing = Vec::new();
    for (index, &line) in lines.iter().enumerate() {
        let is_written = match done.results.as_ref().and_then(|results| results.get(index)) {
            Some(result) => matches!(result, StepResult::Txn { succeeded: true, .. }),
            // A compaction has discarded the results.
            None => client.get(&line.key).await?.is_some_and(|it| it.bytes == line.value),
        };
        if !is_written {
            existing.push(line);
        }
    }
    Ok(existing)
}

/// The second and the first half of the keys, in the order for a stack.
fn halves(mut lines: Vec<Line>) -> [Vec<Line>; 2] {
    [lines.split_off(lines.len() / 2), lines]
}

/// Keeps a copy, and prints how to use it.
fn announce(staging: &mut Staging, what: &str, import: &str) -> Result {
    let path = shell_quote(&staging.keep()?.to_string_lossy());
    let leased = if staging.has_leases { " --leased" } else { "" };
    eprint_line(format_args!(
        "the old values of {what} were saved: if the history has been compacted, write them with \
         `{import} {path}{leased}`"
    ));
    Ok(())
}

fn lease_of(line: &Line) -> LeaseId {
    let id = line.lease.as_ref().and_then(|id| parse_id(id.as_str()?).ok());
    id.unwrap_or(LeaseId::NONE)
}

fn report_skipped(key: &[u8], reason: &str) {
    eprint_line(format_args!("skipped {}: {reason}", terminal_text(key)));
}

const HAS_CHANGED: &str = "it has another value (use --overwrite to replace it)";
/// The approximate memory of a key in the store, in addition to its name and value.
const KEY_BYTES: PlainBytes = PlainBytes(96);
