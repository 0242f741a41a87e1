//! Serves transactions: each is applied like any other write, and its results are read afterwards.
//!
//! Results reflect the revision of the transaction, even if the request is a retry. Large results
//! are not sent on the shared stream: the client resends the transaction on a dedicated stream, and
//! it is not applied twice. Ranges with many keys are read on a blocking thread, so that they do
//! not stall the node's event loop.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::timeout;

use super::streams::{STREAM_REPLY_BYTES, Stream};
use super::{gets, rows};
use crate::auth::accesses;
use crate::batch_size::INLINE_READ_KEYS;
use crate::metrics;
use crate::node::{ReadView, Response};
use crate::proto::client::{Consistency, Query, Refusal, Reply, ScanMode};
use crate::proto::command::{Command, Op, Outcome, Revision};
use crate::proto::frame::{Frame, FrameKind};
use crate::proto::limits::{LARGE_BYTES, SMALL_BYTES};
use crate::proto::range::KeyRange;
use crate::proto::txn::{Operand, Select, Sort, Step, Txn};
use crate::proto::{self, Malformed};
use crate::server::{Caller, Reservation, Service, WorkClass, WorkPermit, invalid};
use crate::store::{ReadMode, StepResult, TxnOutcome, Unreadable};

/// Handles a transaction request, which is an encoded command or a read-only [`Query`].
pub(super) async fn run(frame: Frame, stream: Arc<Stream>) {
    let request_id = frame.request_id;
    let pending = &stream.caller.account.deferred;
    // Half of the memory is kept for small requests.
    let is_full = pending.has_reached(if frame.body.len() > SMALL_BYTES { 50 } else { 100 });
    let result = if is_full {
        stream.service.limits.accounts.count_busy();
        Err(Reply::Refused(Refusal::BUSY))
    } else {
        // Count the request against the client's memory limit until it has been replied to.
        let _memory_charge = pending.track(frame.body.len());
        respond(frame, &stream).await
    };
    stream.finish(request_id, metrics::Op::Transaction, result.err());
}

/// Decodes the transaction in a request frame.
fn txn_of(frame: &Frame) -> Result<Txn<'_>, Malformed> {
    if frame.kind == FrameKind::Query {
        return proto::decode(&frame.body, "query").map(|Query { txn, .. }| txn);
    }
    match proto::decode(&frame.body, "command")? {
        Command::Write { op: Op::Transact(txn), .. }
        | Command::WriteOnce { op: Op::Transact(txn), .. } => Ok(txn),
        _ => Err(Malformed("transaction")),
    }
}

/// Runs the transaction and sends its results. A reply without results is returned as the error.
async fn respond(frame: Frame, stream: &Arc<Stream>) -> Result<(), Reply<'static>> {
    let request_id = frame.request_id;
    let service = &stream.service;
    let applied = match frame.kind {
        FrameKind::Query => read(&frame.body, stream).await.map_err(Reply::Refused)?,
        _ => write(&frame, stream).await?,
    };
    let txn = txn_of(&frame).map_err(|error| Reply::Refused(invalid(error)))?;
    // Results on a dedicated stream can be large, so they wait for earlier replies to be read.
    let may_send = stream.is_shared() || stream.has_capacity(STREAM_REPLY_BYTES);
    if may_send && !is_long(&txn, &applied.view) && !applied.has_slow_values(&txn) {
        applied.send(request_id, &txn, stream);
        return Ok(());
    }
    let has_rows = txn.steps.iter().any(returns_rows);
    drop(txn);
    let Applied { view, done, succeeded } = applied;
    // Drop the read view, so that a stalled client does not keep obsolete store memory allocated.
    drop(view);
    let Some((permit, reservation)) = long_read_permit(stream, has_rows).await else {
        return Ok(());
    };
    let view = service.read_from(&stream.caller, done.revision).await;
    let view = view.map_err(|refusal| match succeeded {
        None => Reply::Refused(refusal),
        Some(_) => Reply::Refused(RESULTS_UNAVAILABLE),
    })?;
    // A read-only transaction uses the new view's revision; a write keeps its own revision.
    let revision = if succeeded.is_none() { view.at } else { done.revision };
    let applied = Applied { view, done: TxnOutcome { revision, ..done }, succeeded };
    let stream = Arc::clone(stream);
    let sent = permit.spawn(move || {
        let _reservation = reservation;
        if let Ok(txn) = txn_of(&frame) {
            applied.send(request_id, &txn, &stream);
        }
    });
    sent.await;
    Ok(())
}

/// Waits for a thread, for working memory and for space for the reply. Returns `None` if the client
/// has disconnected.
async fn long_read_permit(stream: &Stream, has_rows: bool) -> Option<(WorkPermit, Reservation)> {
    let working = &stream.service.limits.working;
    // The rows are collected, converted and encoded.
    let bytes = if has_rows { 3 * rows_bytes_max(&stream.service) } else { 0 };
    loop {
        stream.wait_for_capacity(STREAM_REPLY_BYTES).await.ok()?;
        let mut reservation = Reservation::default();
        let reserved = working.reserve(&mut reservation, bytes.min(working.bytes_max()));
        if timeout(RESERVE_TIMEOUT, reserved).await.is_err() {
            continue;
        }
        let permit = stream.service.limits.slow_work.acquire(WorkClass::LongRead).await;
        // Other replies may have used up the space in the meantime.
        if stream.has_capacity(STREAM_REPLY_BYTES) {
            return Some((permit, reservation));
        }
    }
}

fn returns_rows(step: &Step<'_>) -> bool {
    match step {
        Step::Select(select) => select.mode != ScanMode::Count,
        Step::Put { previous, .. } | Step::Delete { previous, .. } => *previous,
        Step::If { .. } => false,
    }
}

/// The memory limit for result rows, which allows at least one value of the maximum size.
fn rows_bytes_max(service: &Service) -> usize {
    let limits = &service.limits;
    ROWS_BYTES_MAX.min((limits.working.bytes_max() / 4).max(limits.value_bytes_max + LARGE_BYTES))
}

/// Whether reading the transaction's results could take long enough to delay heartbeats.
fn is_long(txn: &Txn<'_>, view: &ReadView) -> bool {
    // Sorting by value can be slow, because values may share long prefixes.
    let is_by_value = |step: &Step<'_>| matches!(step, Step::Select(it) if it.sort == Sort::Value);
    if txn.steps.iter().any(is_by_value) {
        return true;
    }
    let ranges = accesses::of_txn(txn).into_iter().map(|access| access.range);
    // Allow fewer keys in a longer transaction: each row is checked against its earlier writes.
    let keys_max = INLINE_READ_KEYS.get() / (1 + txn.steps.len() / 16);
    view.reader.has_many(ranges, keys_max)
}

/// An applied transaction, whose results can be read.
struct Applied {
    view: ReadView,
    done: TxnOutcome,
    /// Whether the comparisons succeeded; `None` for a read-only query, which is evaluated later.
    succeeded: Option<bool>,
}

impl Applied {
    /// Whether the results may depend on a value in a file, or need much decompression. The ranges
    /// must be short.
    fn has_slow_values(&self, txn: &Txn<'_>) -> bool {
        let before = self.done.before();
        let mut bytes = 0;
        let mut is_slow = |keys, at| {
            self.view.reader.range(keys, at).rows(false).any(|row| {
                bytes += row.value.read_bytes();
                bytes > ReadMode::INLINE_BYTES || row.value.is_in_file()
            })
        };
        txn.steps.iter().any(|step| match *step {
            Step::If { ref compares, .. } => compares
                .iter()
                .any(|it| matches!(it.operand, Operand::Value(_)) && is_slow(it.keys, before)),
            Step::Put { key, previous, .. } => previous && is_slow(KeyRange::key(key), before),
            Step::Delete { keys, previous } => previous && is_slow(keys, before),
            Step::Select(Select { keys, mode, revision, .. }) => {
                mode == ScanMode::Rows && is_slow(keys, revision.map_or(before, Revision))
            }
        })
    }

    /// Reads the results, and sends them.
    fn send(&self, request_id: u64, txn: &Txn<'_>, stream: &Stream) {
        let Applied { view, done, succeeded } = self;
        let succeeded = succeeded.map_or_else(|| check_at(txn, view, &stream.caller), Ok);
        let reply = match succeeded {
            Ok(succeeded) => {
                let budget = rows_bytes_max(&stream.service);
                match view.reader.results_within(txn, *done, budget) {
                    None if view.reader.has_corrupt_files() && examines_values(txn) => {
                        unreadable(*done)
                    }
                    results => reply(*done, succeeded, results, stream.is_shared()),
                }
            }
            Err(refusal) => Reply::Refused(refusal),
        };
        let key = txn.first_key().unwrap_or_default();
        // Ignore the error: the client has disconnected.
        let _ = stream.push_for(key, |buffer| gets::reply(buffer, request_id, &reply));
    }
}

/// Checks that a read-only transaction is still authorized, and that every revision that its chosen
/// branch reads is available. Returns whether its top-level comparisons succeeded.
fn check_at(txn: &Txn<'_>, view: &ReadView, caller: &Caller) -> Result<bool, Refusal> {
    if caller.is_restricted_at(view) {
        caller.authorize_at(view, &accesses::of_txn(txn))?;
    }
    let chosen = view.reader.txn_path(txn, view.at)?;
    for &at in &chosen.steps {
        if let Step::Select(Select { revision, .. }) = &txn.steps[at] {
            view.at(*revision)?;
        }
    }
    Ok(chosen.succeeded)
}

/// Applies a transaction. The error is the reply to send instead of results.
async fn write(frame: &Frame, stream: &Stream) -> Result<Applied, Reply<'static>> {
    let caller = &stream.caller;
    let service = &stream.service;
    let anywhere = frame.kind == FrameKind::TransactAnywhere;
    let outcome = match service.write(caller, frame.body.clone(), anywhere).await {
        Response::Applied(outcome) => outcome,
        Response::Refused(refusal) => return Err(Reply::Refused(refusal)),
        _ => return Err(Reply::Refused(Refusal::Unknown)),
    };
    let Outcome::Transacted { revision, succeeded, has_changed } = outcome else {
        return Err(Reply::Outcome(outcome));
    };
    let done = TxnOutcome { revision: Revision(revision), has_changed };
    let view = service.read_from(caller, done.revision).await;
    let view = view.map_err(|_| Reply::Refused(RESULTS_UNAVAILABLE))?;
    Ok(Applied { view, done, succeeded: Some(succeeded) })
}

async fn read(query: &[u8], stream: &Stream) -> Result<Applied, Refusal> {
    let consistency = check_query(query, &stream.caller, &stream.service)?;
    let view = stream.service.read(&stream.caller, &[], consistency).await?;
    let done = TxnOutcome { revision: view.at, has_changed: false };
    Ok(Applied { view, done, succeeded: None })
}

/// Validates and authorizes a read-only transaction, except for its revisions. The decoded form is
/// discarded while the request waits, because it takes much more memory than the encoded form.
fn check_query(query: &[u8], caller: &Caller, service: &Service) -> Result<Consistency, Refusal> {
    let Query { consistency, txn } = proto::decode(query, "query").map_err(invalid)?;
    if !txn.is_read_only() {
        return Err(invalid("a query must be read-only"));
    }
    txn.check(service.limits.txn_operations_max).map_err(invalid)?;
    caller.authorize(&accesses::of_txn(&txn))?;
    Ok(consistency)
}

/// Builds the reply, or [`Reply::Large`] if the results are too large for a shared stream.
fn reply<'a>(
    done: TxnOutcome,
    succeeded: bool,
    results: Option<Vec<StepResult<'a>>>,
    is_shared: bool,
) -> Reply<'a> {
    let bytes = results.iter().flatten().map(bytes_of).sum::<usize>();
    if is_shared && bytes > LARGE_BYTES {
        return Reply::Large;
    }
    let results = results.filter(|_| bytes <= RESULTS_BYTES_MAX);
    let results = results.map(|results| results.into_iter().map(rows::result).collect());
    let Ok::<_, Unreadable>(results) = results.transpose() else { return unreadable(done) };
    Reply::Transacted { revision: done.revision.0, succeeded, results }
}

/// Whether the choice of the results depends on values, so that it fails if one is unreadable.
fn examines_values(txn: &Txn<'_>) -> bool {
    txn.steps.iter().any(|step| match step {
        Step::If { compares, .. } => {
            compares.iter().any(|it| matches!(it.operand, Operand::Value(_)))
        }
        Step::Select(select) => select.sort == Sort::Value,
        Step::Put { .. } | Step::Delete { .. } => false,
    })
}

fn unreadable(done: TxnOutcome) -> Reply<'static> {
    Reply::Refused(if done.has_changed { RESULTS_UNAVAILABLE } else { Unreadable.into() })
}

/// The approximate encoded size of a step's result.
fn bytes_of(result: &StepResult<'_>) -> usize {
    let rows = match result {
        StepResult::If(_) => &[][..],
        StepResult::Put(previous) => previous.as_slice(),
        StepResult::Deleted(_, previous) => previous,
        StepResult::Rows(found) => &found.rows,
    };
    rows.iter().map(|row| row.key.len() + row.value.len() + ROW_OVERHEAD_BYTES).sum()
}

/// The error for a transaction that was applied but whose results cannot be read now. Any other
/// error would imply that it was not applied. The client retries with the same sequence number.
const RESULTS_UNAVAILABLE: Refusal = Refusal::Unknown;
/// The size limit for a transaction's results. Larger ones are omitted; use a scan instead.
const RESULTS_BYTES_MAX: usize = 16 << 20;
/// The memory limit for result rows. A row without a value takes almost 4 × its encoded size.
const ROWS_BYTES_MAX: usize = 4 * RESULTS_BYTES_MAX;
/// How long a transaction waits for working memory before it lets smaller requests go first.
const RESERVE_TIMEOUT: Duration = Duration::from_secs(1);
/// The approximate encoded size of a row's revisions and length prefixes.
const ROW_OVERHEAD_BYTES: usize = 24;
