//! Sends the results of a transaction, or of a put or delete that runs as one.
//!
//! A write cannot be rejected once it is applied. Its response is therefore first measured against
//! the current state, and its memory is reserved, before the write is proposed.

use bytes::Bytes;
use tonic::Status;

use super::{Call, Result, errors, large_responses, long_reads, pb};
use crate::api::etcd::large_responses::Output;
use crate::api::etcd::wire::rows::RowMessage;
use crate::auth::accesses;
use crate::batch_size::INLINE_READ_KEYS;
use crate::node::ReadView;
use crate::proto::client::ScanMode;
use crate::proto::range::End;
use crate::proto::txn::{Select, Sort, Step, Txn};
use crate::server::Reservation;
use crate::store::{StepView, TxnOutcome};

/// A request whose response is built from the results of transaction steps.
pub(super) trait Encode: Sync {
    /// Builds the response from the next steps.
    fn encode_results<'a>(
        &self,
        header: pb::ResponseHeader,
        steps: &mut Steps<'a>,
    ) -> Result<RowMessage<'a>>;

    /// Whether some range must be collected although its query reads the rows in key order.
    fn sorts_after_reading(&self) -> bool {
        false
    }
}

/// The results of the executed steps, in order.
pub(super) struct Steps<'a> {
    left: std::vec::IntoIter<StepView<'a, 'a>>,
    /// The store revision that the transaction's next operation sees.
    pub(super) now: i64,
    /// The revision after the transaction.
    pub(super) after: i64,
}

impl<'a> Steps<'a> {
    pub(super) fn new(views: Vec<StepView<'a, 'a>>, done: TxnOutcome) -> Steps<'a> {
        let now = done.before().0 as i64;
        Steps { left: views.into_iter(), now, after: done.revision.0 as i64 }
    }

    pub(super) fn next(&mut self) -> Result<StepView<'a, 'a>> {
        self.left.next().ok_or_else(mismatch)
    }
}

/// Reserves the memory for the response to a write that has not been proposed yet.
///
/// # Errors
/// If the response would not fit, or memory does not become available in time.
pub(super) async fn reserve_before_write(
    call: &Call,
    txn: &Txn<'_>,
    request: &dyn Encode,
) -> Result<Reservation> {
    let mut reservation = Reservation::default();
    let has_many_rows = |step: &Step<'_>| match step {
        Step::Select(Select { keys, limit, mode, .. }) => {
            keys.to != End::One && *mode != ScanMode::Count && *limit > FEW_ROWS
        }
        Step::Delete { keys, previous } => *previous && keys.to != End::One,
        Step::Put { .. } | Step::If { .. } => false,
    };
    if txn.steps.iter().any(has_many_rows) {
        call.confirm_auth().await?;
        let view = call.read_view(&accesses::of_txn(txn), false).await?;
        let unchanged = TxnOutcome { revision: view.at, has_changed: false };
        let measured = measure(call, txn, request, (&view, unchanged), &mut reservation).await?;
        // Without a message, the transaction reads a compacted revision and will be rejected.
        if let Some((message, _)) = measured {
            large_responses::wait_for_space(call, message.bytes(), true).await?;
        }
    }
    Ok(reservation)
}

/// Sends the response to a transaction that was evaluated with the given view and outcome.
///
/// # Errors
/// If the response does not fit. If the transaction changed a key, the error is an unknown outcome.
pub(super) async fn send(
    call: &Call,
    output: Output,
    txn: &Txn<'_>,
    request: &dyn Encode,
    evaluated: (&ReadView, TxnOutcome),
    mut reservation: Reservation,
) -> Result<Bytes> {
    let sent = async {
        let measured = measure(call, txn, request, evaluated, &mut reservation).await?;
        let gone = if txn.is_read_only() { errors::COMPACTED } else { errors::UNKNOWN_OUTCOME };
        let (message, sort_bytes) = measured.ok_or(gone)?;
        call.count_response(txn.first_key().unwrap_or_default(), message.bytes());
        output.send(call, &message, reservation, sort_bytes).await
    };
    let (_, done) = evaluated;
    sent.await
        .map_err(|status| if done.has_changed { errors::UNKNOWN_OUTCOME.into() } else { status })
}

/// Builds the response without copying its rows, and returns it with the memory that its sorted
/// rows take. Returns `None` if a revision that it needs is no longer in memory.
async fn measure<'a>(
    call: &Call,
    txn: &Txn<'a>,
    request: &dyn Encode,
    (view, done): (&'a ReadView, TxnOutcome),
    reservation: &mut Reservation,
) -> Result<Option<(RowMessage<'a>, usize)>> {
    let is_long = view.reader.has_many(long_reads::ranges(txn), INLINE_READ_KEYS.get());
    let compares = long_reads::compares_many_values(txn);
    let find = || view.reader.step_views(txn, done);
    let Some(views) = long_reads::run_limited(call.service(), is_long, compares, find).await else {
        return Ok(None);
    };
    let collects_all = request.sorts_after_reading();
    let sort_bytes = |step: &StepView<'_, '_>| match step {
        StepView::Rows(rows, query) if query.sort != Sort::Key || collects_all => {
            rows.select_bytes(query)
        }
        _ => 0,
    };
    let sort_bytes = views.iter().map(sort_bytes).sum();
    large_responses::reserve(call, reservation, sort_bytes).await?;
    let header = call.shared.header(done.revision);
    let may_sort_values = collects_all
        || views.iter().any(|it| matches!(it, StepView::Rows(_, Select { sort: Sort::Value, .. })));
    let encode = || request.encode_results(header, &mut Steps::new(views, done));
    let message = long_reads::run_limited(call.service(), is_long, may_sort_values, encode).await?;
    Ok(Some((message, sort_bytes)))
}

/// The error for results that do not match the request's structure, which indicates a bug.
pub(super) fn mismatch() -> Status {
    Status::internal("the transaction's results do not match its operations")
}

/// A range with a limit up to this needs no working memory, even if it is sorted.
const FEW_ROWS: u64 = 256;
