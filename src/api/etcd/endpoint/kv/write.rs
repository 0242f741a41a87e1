//! Writes of `/kv`, which may be conditional.

use std::time::Duration;

use http::{Response, StatusCode};
use http_body_util::{BodyExt, Limited};
use tokio::time::timeout;
use tonic::Status;
use tonic::body::Body;

use super::request::Condition;
use super::response::{self, Error, Result};
use crate::api::etcd::call::Call;
use crate::api::etcd::errors;
use crate::proto::command::{Op, Outcome, Revision};
use crate::proto::lease::LeaseId;
use crate::proto::range::KeyRange;
use crate::proto::txn::{Compare, NewLease, NewValue, Operand, Relation, Step, Txn};
use crate::proto::usage::Load;
use crate::random;

/// How long the rest of an oversized value is read.
const DISCARD_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) async fn put(
    call: &mut Call,
    key: &[u8],
    mut body: Body,
    ttl_s: Option<u64>,
    condition: Option<Condition>,
) -> Result<Response<Body>> {
    let bytes_max = call.service().limits.value_bytes_max;
    let value = Limited::new(&mut body, bytes_max).collect().await;
    if value.is_err() {
        // Some clients report a network error if the response interrupts their upload.
        let discard = async { while let Some(Ok(_)) = body.frame().await {} };
        let _ = timeout(DISCARD_TIMEOUT, discard).await;
    }
    // An error that is not a `Status` can only come from the size limit.
    let value = value.map_err(|error| {
        let text = format!("a value is limited to {bytes_max} bytes");
        let too_large = |_| Error::new(StatusCode::PAYLOAD_TOO_LARGE, text);
        error.downcast::<Status>().map_or_else(too_large, |status| (*status).into())
    })?;
    let value = value.to_bytes();
    call.caller.load.add(Load { received_bytes: value.len() as u64, ..Load::default() });
    call.count_request(key, true, &value);
    // The timeout starts after the upload, during which the permissions may have changed.
    call.reset_deadline();
    call.recheck_auth()?;

    let op = if ttl_s.is_none() && condition.is_none() {
        Op::Put { key, value: &value }
    } else {
        // The IDs of etcd clients are signed.
        let id = LeaseId((random::number() >> 1).max(1));
        let lease = ttl_s.map_or(NewLease::None, |ttl_s| NewLease::Own { id, ttl_s });
        let put = Step::Put { key, value: NewValue::Set(&value), lease, previous: false };
        conditional(key, condition, put)
    };
    Ok(match apply(call, &op).await? {
        (revision, Effect::Rejected) => response::precondition_failed(revision),
        (revision, _) => response::with_tag(written(revision), revision),
    })
}

pub(super) async fn delete(
    call: &Call,
    key: &[u8],
    condition: Option<Condition>,
) -> Result<Response<Body>> {
    call.count_request(key, true, &());
    let delete = Step::Delete { keys: KeyRange::key(key), previous: false };
    Ok(match apply(call, &conditional(key, condition, delete)).await? {
        (revision, Effect::Changed) => written(revision),
        (revision, Effect::None) => response::not_found(revision),
        (revision, Effect::Rejected) => response::precondition_failed(revision),
    })
}

fn conditional<'a>(key: &'a [u8], condition: Option<Condition>, step: Step<'a>) -> Op<'a> {
    let compare = |Condition { must_match, revision }| {
        // A missing key has revision 0, so `*` matches every other revision.
        let is_equal = must_match == revision.is_some();
        let relation = if is_equal { Relation::Equal } else { Relation::NotEqual };
        let operand = Operand::Revision(revision.unwrap_or(0));
        Compare { keys: KeyRange::key(key), relation, operand }
    };
    let compares = Vec::from_iter(condition.map(compare));
    Op::Transact(Txn { steps: vec![Step::If { compares, then: 1, otherwise: 0 }, step] })
}

enum Effect {
    Changed,
    None,
    /// The condition was not met.
    Rejected,
}

async fn apply(call: &Call, op: &Op<'_>) -> Result<(Revision, Effect)> {
    let (revision, effect) = match call.apply(op).await? {
        Outcome::Written { revision, .. } => (revision, Effect::Changed),
        Outcome::Transacted { revision, succeeded: false, .. } => (revision, Effect::Rejected),
        Outcome::Transacted { revision, has_changed: false, .. } => (revision, Effect::None),
        Outcome::Transacted { revision, .. } => (revision, Effect::Changed),
        outcome => return Err(errors::of_outcome(outcome).into()),
    };
    Ok((Revision(revision), effect))
}

fn written(revision: Revision) -> Response<Body> {
    let body = format!("{{\"revision\":{}}}\n", revision.0);
    response::at(revision, StatusCode::OK, Body::new(body))
}
