//! The writes of an import, and the report of how far they have come.
//!
//! Consecutive short lines share a transaction, because a request costs several times as much as
//! such a line. Many requests are in flight, but no two of them write the same key.

use std::collections::{BTreeMap, HashSet};
use std::path::Path;

use tokio::task::JoinSet;

use crate::batch_size::{IMPORT_BATCH_BYTES, IMPORT_BATCH_KEYS};
use crate::cli::console::{Failure, Result};
use crate::cli::keys::window::Window;
use crate::client::{Client, Error, Txn, key};

/// The most requests in flight, and the number of their lines from which the next request waits.
const REQUESTS_MAX: usize = 256;
const LINES_MAX: usize = 2048;
/// The most recent keys that an import remembers to keep the writes to one key in order.
const KEYS_MAX: usize = 8 * LINES_MAX;

pub(super) struct Writes<'a> {
    client: &'a Client,
    file: &'a Path,
    if_absent: bool,
    /// Whether lines may share a transaction. It is cleared once a node has rejected one.
    is_batching: bool,
    unsent: Batch,
    running: JoinSet<(Batch, Outcome)>,
    /// The number and the size of the writes in flight.
    running_lines: usize,
    running_bytes: usize,
    window: Window,
    /// Includes the keys of all writes that are unsent or in flight.
    keys: HashSet<Vec<u8>>,
    /// For each request that is in flight or has failed, the first line without an acknowledgment.
    unacknowledged: BTreeMap<u64, Unacknowledged>,
    /// The line of the last write that was sent.
    last_line: u64,
    sent: u64,
    done: u64,
    /// The part of `done` that was skipped because of `if_absent`.
    existing: u64,
    has_failed: bool,
}

struct Unacknowledged {
    /// The number of writes on earlier lines.
    before: u64,
    error: Option<Error>,
}

#[derive(Default)]
struct Batch {
    puts: Vec<Put>,
    bytes: usize,
}

struct Put {
    line: u64,
    key: Vec<u8>,
    value: Vec<u8>,
}

/// The result of a batch, of which the first `done` writes have succeeded.
#[derive(Default)]
struct Outcome {
    done: usize,
    existing: u64,
    is_transaction_rejected: bool,
    error: Option<Error>,
}

/// The numbers of keys of a complete import.
pub(super) struct Totals {
    pub(super) written: u64,
    pub(super) existing: u64,
}

/// What an import that stops at a line has done.
#[derive(Clone, Copy, Default)]
pub(super) struct Progress {
    /// The numbers of earlier and of later lines that were imported.
    before: u64,
    after: u64,
    /// Whether these numbers include existing keys that were skipped.
    has_skipped: bool,
    /// The last line that was sent, if the result of a write is unknown.
    unknown_up_to: Option<u64>,
}

impl<'a> Writes<'a> {
    pub(super) fn new(client: &'a Client, file: &'a Path, if_absent: bool) -> Writes<'a> {
        Writes {
            client,
            file,
            if_absent,
            // Conditions would need nested transactions, which etcd's flags limit more strictly.
            is_batching: !if_absent,
            unsent: Batch::default(),
            running: JoinSet::new(),
            running_lines: 0,
            running_bytes: 0,
            window: Window::new(client.timeout()),
            keys: HashSet::new(),
            unacknowledged: BTreeMap::new(),
            last_line: 0,
            sent: 0,
            done: 0,
            existing: 0,
            has_failed: false,
        }
    }

    pub(super) fn has_failed(&self) -> bool {
        self.has_failed
    }

    /// Queues the write for one line, after any earlier write to the same key has completed.
    pub(super) async fn put(&mut self, line: u64, key: Vec<u8>, value: Vec<u8>) {
        if self.keys.contains(&key) || self.keys.len() >= KEYS_MAX {
            self.flush().await;
            self.drain(0).await;
        }

        let bytes = Window::size_of(&key, &value);
        let keys_max = if self.is_batching { IMPORT_BATCH_KEYS.get() } else { 1 };
        let is_full = self.unsent.puts.len() >= keys_max;
        if is_full || self.unsent.bytes + bytes > IMPORT_BATCH_BYTES.get() {
            self.flush().await;
        }

        self.keys.insert(key.clone());
        self.unsent.bytes += bytes;
        self.unsent.puts.push(Put { line, key, value });
    }

    /// Sends the queued writes once they fit in the window. A larger write is sent on its own.
    pub(super) async fn flush(&mut self) {
        if self.unsent.puts.is_empty() {
            return;
        }
        self.drain(REQUESTS_MAX - 1).await;
        while !self.running.is_empty()
            && (self.running_lines >= LINES_MAX
                || self.running_bytes + self.unsent.bytes > self.window.bytes())
        {
            self.drain(self.running.len() - 1).await;
        }

        let mut batch = std::mem::take(&mut self.unsent);
        if self.has_failed {
            return;
        }
        let count = batch.puts.len();
        let first = Unacknowledged { before: self.sent, error: None };
        self.unacknowledged.insert(batch.puts[0].line, first);
        self.last_line = batch.puts[count - 1].line;
        self.sent += count as u64;
        self.running_lines += count;
        self.running_bytes += batch.bytes;
        let (client, if_absent) = (self.client.clone(), self.if_absent);
        self.running.spawn(async move {
            let outcome = batch.write(&client, if_absent).await;
            (batch, outcome)
        });
    }

    /// Collects completed requests, and returns only once one has failed.
    pub(super) async fn until_failed(&mut self) {
        while !self.has_failed {
            if self.running.is_empty() {
                std::future::pending::<()>().await;
            }
            self.drain(self.running.len() - 1).await;
        }
    }

    /// Completes all writes. `invalid` is the line at which the input has failed, with the cause.
    pub(super) async fn finish(&mut self, invalid: Option<(u64, Failure)>) -> Result<Totals> {
        self.flush().await;
        self.drain(0).await;
        // Ctrl-C also stops the writer of a pipe, which must not look like the end of the input.
        tokio::task::yield_now().await;

        // A failed write is reported rather than an invalid line, because its line came first.
        let progress = self.progress();
        let failed = self.unacknowledged.pop_first().and_then(|(line, it)| Some((line, it.error?)));
        match failed.map(|(line, error)| (line, error.into())).or(invalid) {
            Some((line, cause)) => Err(stopped(self.file, line, cause, progress)),
            None => Ok(Totals { written: self.done - self.existing, existing: self.existing }),
        }
    }

    /// Reports the progress, without waiting for the writes in flight.
    pub(super) async fn interrupt(mut self) -> Failure {
        self.drain(usize::MAX).await;
        let line = self.unacknowledged.keys().next().copied().unwrap_or(self.last_line + 1);
        self.progress().failure(self.file, line, Failure::interrupted())
    }

    fn progress(&self) -> Progress {
        let before = self.unacknowledged.values().next().map_or(self.done, |first| first.before);
        let is_unknown =
            |it: &Unacknowledged| it.error.as_ref().is_none_or(Error::may_have_happened);
        let unknown_up_to = self.unacknowledged.values().any(is_unknown).then_some(self.last_line);
        Progress {
            before,
            after: self.done - before,
            has_skipped: self.existing > 0,
            unknown_up_to,
        }
    }

    /// Collects completed requests, waiting until at most `count` are in flight.
    async fn drain(&mut self, count: usize) {
        loop {
            let joined = if self.running.len() > count {
                self.running.join_next().await
            } else {
                self.running.try_join_next()
            };
            match joined {
                Some(Ok((batch, outcome))) => self.record(&batch, outcome),
                Some(Err(panic)) => std::panic::resume_unwind(panic.into_panic()),
                None => break,
            }
        }
        if self.running.is_empty() && self.unsent.puts.is_empty() {
            self.keys.clear();
        }
    }

    fn record(&mut self, batch: &Batch, outcome: Outcome) {
        let Outcome { done, existing, is_transaction_rejected, error } = outcome;
        self.is_batching &= !is_transaction_rejected;
        self.running_lines -= batch.puts.len();
        self.running_bytes -= batch.bytes;
        self.done += done as u64;
        self.existing += existing;

        let first = self.unacknowledged.remove(&batch.puts[0].line).expect("the batch was sent");
        if error.is_none() {
            self.window.on_acknowledged(batch.bytes);
        } else {
            let failed = Unacknowledged { before: first.before + done as u64, error };
            self.unacknowledged.insert(batch.puts[done].line, failed);
            self.has_failed = true;
        }
    }
}

impl Batch {
    async fn write(&mut self, client: &Client, if_absent: bool) -> Outcome {
        if self.puts.len() == 1 {
            return self.write_separately(client, if_absent).await;
        }

        let puts = self.puts.iter().map(|put| key(&*put.key).put(&*put.value));
        let txn = puts.fold(Txn::new(), Txn::then);
        match client.transact(&txn).await {
            Ok(_) => Outcome { done: self.puts.len(), ..Outcome::default() },
            // Separate writes either succeed, or identify the line that is at fault.
            Err(
                Error::Invalid { .. }
                | Error::TooLarge { .. }
                | Error::Denied { .. }
                | Error::NoSpace,
            ) => {
                let outcome = self.write_separately(client, if_absent).await;
                Outcome { is_transaction_rejected: true, ..outcome }
            }
            Err(error) => Outcome { error: Some(error), ..Outcome::default() },
        }
    }

    /// Writes one line at a time, up to the first failure. Takes the keys and values.
    async fn write_separately(&mut self, client: &Client, if_absent: bool) -> Outcome {
        let mut outcome = Outcome::default();
        for put in &mut self.puts {
            let (name, value) = (std::mem::take(&mut put.key), std::mem::take(&mut put.value));
            let is_written = if if_absent {
                // Unlike `Write::if_absent`, this does not fetch the value of an existing key.
                let txn = Txn::new().when(key(&*name).is_missing()).then(key(name).put(value));
                client.transact(&txn).await.map(|done| done.succeeded)
            } else {
                client.put(name, value).await.map(|_| true)
            };
            match is_written {
                Ok(is_written) => outcome.existing += u64::from(!is_written),
                Err(error) => return Outcome { error: Some(error), ..outcome },
            }
            outcome.done += 1;
        }
        outcome
    }
}

impl Progress {
    fn failure(self, file: &Path, line: u64, cause: Failure) -> Failure {
        let Progress { before, after, has_skipped, unknown_up_to } = self;
        let or_skipped = if has_skipped { " or skipped" } else { "" };
        let earlier = format!("all earlier lines were imported{or_skipped} ({before})");
        let rest = match unknown_up_to {
            Some(last) => format!("{earlier}, and the lines up to {last} may have been"),
            None if after > 0 => format!("{earlier}, and {after} of the later lines"),
            None if before > 0 => earlier,
            None => "no lines were imported".to_owned(),
        };
        let location = format!("{} line {line}", file.display());
        Failure::At { location, cause: Box::new(cause), rest }
    }
}

/// The failure of an import that has stopped at `line`.
pub(super) fn stopped(file: &Path, line: u64, cause: Failure, progress: Progress) -> Failure {
    let failure = progress.failure(file, line, cause);
    match progress.before + progress.after {
        0 => failure,
        _ if failure.is_out_of_space() => Failure::PartialNoSpace(failure.to_string()),
        _ => Failure::Partial(failure.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_import_reports_what_was_written() {
        let stop = |cause, before, after, unknown_up_to| {
            let progress = Progress { before, after, has_skipped: false, unknown_up_to };
            let failure = stopped(Path::new("f"), 9, cause, progress);
            (failure.code(), failure.to_string())
        };
        let late = || Failure::Client(Error::Timeout { may_have_happened: true, last: None });
        let bad = || Failure::usage("bad");
        assert_eq!(stop(bad(), 0, 0, None), (2, "f line 9: bad; no lines were imported".into()));
        let text = "f line 9: bad; all earlier lines were imported (8)";
        assert_eq!(stop(bad(), 8, 0, None), (7, text.into()));
        assert_eq!(stop(bad(), 8, 3, None), (7, format!("{text}, and 3 of the later lines")));

        assert_eq!(stop(late(), 0, 0, Some(20)).0, 5);
        let (code, text) = stop(late(), 8, 3, Some(20));
        assert!(code == 7 && text.ends_with("(8), and the lines up to 20 may have been"), "{text}");
    }
}
