//! `KV/Put`: writes one key.

use tonic::Status;

use super::{Call, Result, errors, keys, lease_keys, pb};
use crate::proto::command::{Op, Outcome};
use crate::proto::lease::{LeaseId, LeaseReply, LeaseRequest};
use crate::proto::txn::{NewLease, NewValue, Step, Txn};
use crate::store::StepResult;

/// Writes the key.
pub(crate) async fn put(call: Call, request: pb::PutRequest) -> Result<pb::PutResponse> {
    let step = step(&request)?;
    if let Step::Put { key, value: NewValue::Set(value), lease: NewLease::None, previous: false } =
        step
    {
        let (header, _) = call.write(&Op::Put { key, value }).await?;
        return Ok(pb::PutResponse { header, prev_kv: None });
    }
    let txn = Txn { steps: vec![step] };
    lease_keys::check_txn(&call, &txn).await?;
    let (txn, view, done) = match call.try_transact(txn).await? {
        Ok(done) => done,
        Err(Outcome::KeyMissing) => return Err(missing_key_error(&call, &request).await),
        Err(outcome) => return Err(errors::of_outcome(outcome)),
    };
    let results = view.reader.results(&txn, done).ok_or(errors::UNKNOWN_OUTCOME)?;
    let prev_kv = match results.first() {
        Some(StepResult::Put(previous)) => previous.as_ref().map(keys::row),
        _ => None,
    };
    Ok(pb::PutResponse { header: Some(call.shared.header(done.revision)), prev_kv })
}

/// Chooses the error for a put whose key does not exist. If the lease does not exist either, etcd
/// reports the lease (but only outside transactions).
async fn missing_key_error(call: &Call, request: &pb::PutRequest) -> Status {
    let id = LeaseId(request.lease as u64);
    if id == LeaseId::NONE {
        return errors::KEY_UNKNOWN.into();
    }
    match lease_keys::query(call, LeaseRequest::Show { id }).await {
        Ok(LeaseReply::Lease(_)) | Err(_) => errors::KEY_UNKNOWN.into(),
        Ok(_) => errors::LEASE_UNKNOWN.into(),
    }
}

/// Converts a put request to the equivalent transaction step.
pub(crate) fn step(request: &pb::PutRequest) -> Result<Step<'_>> {
    keys::check(&request.key)?;
    if request.ignore_value && !request.value.is_empty() {
        return Err(errors::VALUE_PROVIDED.into());
    }
    if request.ignore_lease && request.lease != 0 {
        return Err(errors::LEASE_PROVIDED.into());
    }
    let value = if request.ignore_value { NewValue::Keep } else { NewValue::Set(&request.value) };
    let lease = match request.lease {
        _ if request.ignore_lease => NewLease::Keep,
        0 => NewLease::None,
        id => NewLease::Attach(LeaseId(id as u64)),
    };
    Ok(Step::Put { key: &request.key, value, lease, previous: request.prev_kv })
}
