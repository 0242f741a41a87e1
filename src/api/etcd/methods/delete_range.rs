//! `KV/DeleteRange`: deletes keys.

use super::{Call, Result, errors, keys, long_reads, pb};
use crate::proto::command::Op;
use crate::proto::range::{End, KeyRange};
use crate::proto::txn::{Step, Txn};
use crate::store::StepResult;

/// Deletes the keys in a range.
pub(crate) async fn delete_range(
    call: Call,
    request: pb::DeleteRangeRequest,
) -> Result<pb::DeleteRangeResponse> {
    let step = step(&request)?;
    if let Step::Delete { keys: KeyRange { from: key, to: End::One }, previous: false } = step {
        let (header, existed) = call.write(&Op::Delete { key }).await?;
        return Ok(pb::DeleteRangeResponse {
            header,
            deleted: existed.into(),
            prev_kvs: Vec::new(),
        });
    }
    let (txn, view, done) = call.transact(Txn { steps: vec![step] }).await?;
    let header = Some(call.shared.header(done.revision));
    let respond = || {
        let results = view.reader.results(&txn, done).ok_or(errors::UNKNOWN_OUTCOME)?;
        let (deleted, rows) = match results.into_iter().next() {
            Some(StepResult::Deleted(count, rows)) => (count as i64, rows),
            _ => (0, Vec::new()),
        };
        let prev_kvs = rows.iter().map(keys::row).collect();
        Ok(pb::DeleteRangeResponse { header, deleted, prev_kvs })
    };
    long_reads::read(&view.reader, long_reads::ranges(&txn), respond)
}

/// Converts a delete request to the equivalent transaction step.
pub(crate) fn step(request: &pb::DeleteRangeRequest) -> Result<Step<'_>> {
    let keys = keys::range(&request.key, &request.range_end)?;
    Ok(Step::Delete { keys, previous: request.prev_kv })
}
