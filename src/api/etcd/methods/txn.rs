//! `KV/Txn`: evaluates comparisons, and then applies one of two lists of operations.
//!
//! [`Flattener`] converts a request, which may contain nested transactions, to a flat list of
//! steps. [`Encode::encode_results`] rebuilds the nested response from the flat results.

use prost::Message;

use super::results::{self, Encode, Steps};
use super::{Call, Result, errors, keys, kv, large_responses, pb};
use crate::api::etcd::messages::etcdserverpb::compare::{
    CompareResult, CompareTarget, TargetUnion,
};
use crate::api::etcd::messages::etcdserverpb::request_op::Request;
use crate::api::etcd::wire::responses::UnaryResponse;
use crate::api::etcd::wire::rows::RowMessage;
use crate::proto::lease::LeaseId;
use crate::proto::txn::{self, Operand, Relation, Step, Txn};
use crate::server::Reservation;
use crate::store::StepView;

/// Runs a transaction. A read-only transaction does not go through the Raft log.
pub(crate) async fn txn(call: Call, request: pb::TxnRequest) -> Result<UnaryResponse> {
    let request_bytes = request.encoded_len();
    large_responses::run(request_bytes, move |output| async move {
        let (txn, is_serializable) = flatten(&request, call.service().limits.txn_operations_max)?;
        call.count_request(txn.first_key().unwrap_or_default(), !txn.is_read_only(), &request);
        let mut reservation = Reservation::default();
        let (txn, view, done) = if txn.is_read_only() {
            let (view, done) = call.query(&txn, is_serializable).await?;
            (txn, view, done)
        } else {
            reservation = results::reserve_before_write(&call, &txn, &request).await?;
            call.transact(txn).await?
        };
        results::send(&call, output, &txn, &request, (&view, done), reservation).await
    })
    .await
}

/// Flattens and validates a transaction. Also returns whether all its reads are serializable.
pub(crate) fn flatten(request: &pb::TxnRequest, operations_max: usize) -> Result<(Txn<'_>, bool)> {
    let mut flat = Flattener { steps: Vec::new(), is_serializable: true };
    flat.add(request, operations_max)?;
    let txn = Txn { steps: flat.steps };
    txn.check(operations_max).map_err(errors::of_txn)?;
    // Comparisons may read stale data only if there are range reads, and all are serializable.
    let has_reads = txn.steps.iter().any(|step| matches!(step, Step::Select(_)));
    Ok((txn, has_reads && flat.is_serializable))
}

/// Collects the steps of a nested transaction request in a flat list.
struct Flattener<'a> {
    steps: Vec<Step<'a>>,
    /// Whether all range requests so far are serializable.
    is_serializable: bool,
}

impl<'a> Flattener<'a> {
    /// Adds a transaction whose comparison and operation lists have at most `max` items each.
    fn add(&mut self, request: &'a pb::TxnRequest, max: usize) -> Result<()> {
        let lists = [request.compare.len(), request.success.len(), request.failure.len()];
        let longest = lists.into_iter().max().unwrap_or(0);
        if longest > max {
            return Err(errors::TOO_MANY_OPERATIONS.into());
        }
        let compares = request.compare.iter().map(compare).collect::<Result<Vec<_>, _>>()?;
        let at = self.steps.len();
        self.steps.push(Step::If { compares, then: 0, otherwise: 0 });
        let runs = [&request.success, &request.failure];
        let [mut first, mut second] = [0; 2];
        for (operations, length) in runs.into_iter().zip([&mut first, &mut second]) {
            let before = self.steps.len();
            operations.iter().try_for_each(|one| self.add_operation(one, max - longest))?;
            *length = u32::try_from(self.steps.len() - before).unwrap_or(u32::MAX);
        }
        if let Step::If { then, otherwise, .. } = &mut self.steps[at] {
            (*then, *otherwise) = (first, second);
        }
        Ok(())
    }

    fn add_operation(&mut self, operation: &'a pb::RequestOp, max: usize) -> Result<()> {
        let step = match &operation.request {
            Some(Request::RequestRange(request)) => {
                self.is_serializable &= request.serializable;
                // In a transaction, a negative revision fails as compacted (encoded as 0).
                let revision = (request.revision != 0)
                    .then(|| u64::try_from(request.revision).unwrap_or_default());
                Step::Select(txn::Select { revision, ..kv::store_query(request)? })
            }
            Some(Request::RequestPut(request)) => kv::put_step(request)?,
            Some(Request::RequestDeleteRange(request)) => kv::delete_step(request)?,
            Some(Request::RequestTxn(request)) => {
                // A nested transaction is never served from stale local state, as in etcd.
                self.is_serializable = false;
                return self.add(request, max);
            }
            None => return Err(errors::KEY_UNKNOWN.into()),
        };
        self.steps.push(step);
        Ok(())
    }
}

/// Converts a comparison. An operand that is missing or of the wrong type counts as 0 or empty.
fn compare(compare: &pb::Compare) -> Result<txn::Compare<'_>> {
    let keys = keys::range(&compare.key, &compare.range_end)?;
    let relation = match compare.result() {
        CompareResult::Equal => Relation::Equal,
        CompareResult::Greater => Relation::Greater,
        CompareResult::Less => Relation::Less,
        CompareResult::NotEqual => Relation::NotEqual,
    };
    let target = compare.target();
    let operand = &compare.target_union;
    let value = match operand {
        Some(TargetUnion::Value(value)) => &value[..],
        _ => &[],
    };
    let number = match (target, operand) {
        (CompareTarget::Version, Some(TargetUnion::Version(number)))
        | (CompareTarget::Create, Some(TargetUnion::CreateRevision(number)))
        | (CompareTarget::Mod, Some(TargetUnion::ModRevision(number)))
        | (CompareTarget::Lease, Some(TargetUnion::Lease(number))) => *number,
        _ => 0,
    };
    let is_id =
        target == CompareTarget::Lease && ![Relation::Greater, Relation::Less].contains(&relation);
    if number < 0 && !is_id {
        // Stored revisions and versions are never negative, so the result is a constant.
        let relation = match relation {
            Relation::Greater | Relation::NotEqual => Relation::NotEqual,
            Relation::Less | Relation::Equal => Relation::Equal,
        };
        return Ok(txn::Compare { keys, relation, operand: Operand::Version(u64::MAX) });
    }
    let number = number as u64;
    let operand = match target {
        CompareTarget::Version => Operand::Version(number),
        CompareTarget::Create => Operand::CreateRevision(number),
        CompareTarget::Mod => Operand::Revision(number),
        CompareTarget::Value => Operand::Value(value),
        CompareTarget::Lease => Operand::Lease(LeaseId(number)),
    };
    Ok(txn::Compare { keys, relation, operand })
}

impl Encode for pb::TxnRequest {
    fn encode_results<'a>(
        &self,
        header: pb::ResponseHeader,
        steps: &mut Steps<'a>,
    ) -> Result<RowMessage<'a>> {
        let StepView::If(succeeded) = steps.next()? else { return Err(results::mismatch()) };
        let response = pb::TxnResponse { header: Some(header), succeeded, responses: Vec::new() };
        let mut message = RowMessage::of(&response);
        for operation in if succeeded { &self.success } else { &self.failure } {
            message.add_message(RESPONSES, encode_operation(operation, steps)?);
        }
        Ok(message)
    }

    fn sorts_after_reading(&self) -> bool {
        self.success.iter().chain(&self.failure).any(|operation| match &operation.request {
            Some(Request::RequestRange(request)) => kv::limits_before_sorting(request),
            Some(Request::RequestTxn(request)) => request.sorts_after_reading(),
            _ => false,
        })
    }
}

/// Builds the `ResponseOp` of one operation. Only the outermost transaction gets a full header.
fn encode_operation<'a>(
    operation: &pb::RequestOp,
    steps: &mut Steps<'a>,
) -> Result<RowMessage<'a>> {
    let header = |revision| pb::ResponseHeader { revision, ..pb::ResponseHeader::default() };
    let (tag, response) = match operation.request.as_ref().ok_or_else(results::mismatch)? {
        Request::RequestRange(request) => {
            let StepView::Rows(rows, query) = steps.next()? else {
                return Err(results::mismatch());
            };
            (RESPONSE_RANGE, kv::range_response(request, header(steps.now), rows, query)?)
        }
        Request::RequestPut(request) => {
            steps.now = steps.after;
            (RESPONSE_PUT, request.encode_results(header(steps.now), steps)?)
        }
        Request::RequestDeleteRange(_) => {
            let StepView::Deleted(rows, previous) = steps.next()? else {
                return Err(results::mismatch());
            };
            let deleted = rows.count();
            if deleted > 0 {
                steps.now = steps.after;
            }
            let previous = previous.then_some(rows);
            (RESPONSE_DELETE_RANGE, kv::delete_response(header(steps.now), deleted, previous))
        }
        Request::RequestTxn(request) => (RESPONSE_TXN, request.encode_results(header(0), steps)?),
    };
    let mut message = RowMessage::default();
    message.add_message(tag, response);
    Ok(message)
}

/// Protobuf field numbers: `TxnResponse.responses`, and the variants of `ResponseOp`.
const RESPONSES: u32 = 3;
const RESPONSE_RANGE: u32 = 1;
const RESPONSE_PUT: u32 = 2;
const RESPONSE_DELETE_RANGE: u32 = 3;
const RESPONSE_TXN: u32 = 4;

#[cfg(test)]
mod tests;
