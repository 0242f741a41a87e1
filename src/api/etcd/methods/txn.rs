//! `KV/Txn`: evaluates comparisons, and then applies one of two lists of operations.
//!
//! [`Flattener`] converts a request, which may contain nested transactions, to a flat list of
//! steps. [`Results`] rebuilds the nested response from the flat results.

use tonic::Status;

use super::{Call, Result, errors, keys, kv, lease, long_reads, pb};
use crate::api::etcd::messages::etcdserverpb::compare::{
    CompareResult, CompareTarget, TargetUnion,
};
use crate::api::etcd::messages::etcdserverpb::request_op::Request;
use crate::api::etcd::messages::etcdserverpb::response_op::Response;
use crate::proto::lease::LeaseId;
use crate::proto::range::End;
use crate::proto::txn::{self, Operand, Relation, Step, Txn};
use crate::store::{StepResult, TxnOutcome};

/// Runs a transaction. A read-only transaction does not go through the Raft log.
pub(crate) async fn txn(call: Call, request: pb::TxnRequest) -> Result<pb::TxnResponse> {
    let (txn, is_serializable) = flatten(&request, call.service().limits.txn_operations_max)?;
    if txn.steps.iter().any(has_many_rows) {
        // Wait for memory for the response now: once applied, the transaction cannot be rejected.
        call.wait_for_capacity().await?;
    }
    let (txn, view, done) = if txn.is_read_only() {
        let (view, done) = call.query(&txn, is_serializable).await?;
        (txn, view, done)
    } else {
        lease::check_txn(&call, &txn).await?;
        call.transact(txn).await?
    };
    let response = || {
        let results = view.reader.results_within(&txn, done, RESPONSE_BYTES_MAX);
        let results = results.ok_or_else(|| {
            // A write has already been applied, so report an unknown outcome, not a rejection.
            if txn.is_read_only() { errors::RESPONSE_TOO_LARGE } else { errors::UNKNOWN_OUTCOME }
        })?;
        Results::new(results, done).respond(&request)
    };
    let response = long_reads::read(&view.reader, long_reads::ranges(&txn), response)?;
    Ok(pb::TxnResponse { header: Some(call.shared.header(done.revision)), ..response })
}

/// Whether a step can return an unbounded number of rows.
fn has_many_rows(step: &Step<'_>) -> bool {
    match step {
        Step::Select(txn::Select { keys, .. }) | Step::Delete { keys, previous: true } => {
            keys.to != End::One
        }
        Step::Delete { .. } | Step::Put { .. } | Step::If { .. } => false,
    }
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

/// The results of the executed steps, in order, from which the response is built.
struct Results<'a> {
    left: std::vec::IntoIter<StepResult<'a>>,
    /// The store revision that the transaction's next operation sees.
    now: i64,
    /// The revision after the transaction.
    after: i64,
}

impl<'a> Results<'a> {
    fn new(results: Vec<StepResult<'a>>, done: TxnOutcome) -> Results<'a> {
        let after = done.revision.0 as i64;
        Results { left: results.into_iter(), now: after - i64::from(done.has_changed), after }
    }

    fn respond(&mut self, request: &pb::TxnRequest) -> Result<pb::TxnResponse> {
        let Some(StepResult::If(succeeded)) = self.left.next() else { return Err(mismatch()) };
        let operations = if succeeded { &request.success } else { &request.failure };
        let responses = operations.iter().map(|one| self.respond_to_op(one));
        let responses = responses.collect::<Result<_, _>>()?;
        // Only the outermost transaction gets a populated header.
        Ok(pb::TxnResponse { header: Some(pb::ResponseHeader::default()), succeeded, responses })
    }

    fn respond_to_op(&mut self, operation: &pb::RequestOp) -> Result<pb::ResponseOp> {
        if let Some(Request::RequestTxn(request)) = &operation.request {
            let response = Some(Response::ResponseTxn(self.respond(request)?));
            return Ok(pb::ResponseOp { response });
        }
        let response = match (&operation.request, self.left.next()) {
            (Some(Request::RequestRange(request)), Some(StepResult::Rows(found))) => {
                Response::ResponseRange(kv::range_response(request, self.header(), found))
            }
            (Some(Request::RequestPut(_)), Some(StepResult::Put(previous))) => {
                self.now = self.after;
                let prev_kv = previous.as_ref().map(keys::row);
                Response::ResponsePut(pb::PutResponse { header: Some(self.header()), prev_kv })
            }
            (Some(Request::RequestDeleteRange(_)), Some(StepResult::Deleted(count, rows))) => {
                if count > 0 {
                    self.now = self.after;
                }
                Response::ResponseDeleteRange(pb::DeleteRangeResponse {
                    header: Some(self.header()),
                    deleted: count as i64,
                    prev_kvs: rows.iter().map(keys::row).collect(),
                })
            }
            _ => return Err(mismatch()),
        };
        Ok(pb::ResponseOp { response: Some(response) })
    }

    fn header(&self) -> pb::ResponseHeader {
        pb::ResponseHeader { revision: self.now, ..pb::ResponseHeader::default() }
    }
}

/// The error for results that do not match the request's structure, which indicates a bug.
fn mismatch() -> Status {
    Status::internal("the transaction's results do not match its operations")
}

/// The limit on the total size of a transaction's results: each operation could read every key.
const RESPONSE_BYTES_MAX: usize = 256 << 20;

#[cfg(test)]
mod tests;
