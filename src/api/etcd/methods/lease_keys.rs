//! Lists the keys attached to a lease and checks the caller's permissions for them.
//!
//! Revoking a lease deletes its keys, so a user needs write permission for all of them. The same
//! applies to renewing the lease or attaching a key to it. Permissions are checked when the request
//! arrives: a key that is attached later is not considered.

use bytes::Bytes;
use tonic::Status;

use super::{Call, Result, errors, pb};
use crate::auth::{Access, Permissions, Verb};
use crate::node::Response;
use crate::proto::lease::{LeaseId, LeaseReply, LeaseRequest};
use crate::proto::txn::{NewLease, Step, Txn};
use crate::server::retry_until;

/// Returns the newer of `before` and the current header. A new leader may learn only during the
/// call which writes were acknowledged before it.
pub(crate) fn newest(call: &Call, before: pb::ResponseHeader) -> pb::ResponseHeader {
    let now = call.shared.header_now();
    if now.revision > before.revision { now } else { before }
}

/// Sends a lease query to the leader.
pub(crate) async fn query(call: &Call, request: LeaseRequest) -> Result<LeaseReply> {
    call.confirm_auth().await?;
    let response =
        retry_until(call.deadline, || call.service().lease(&call.caller, request.clone()));
    match response.await.map_err(errors::of_read)? {
        Response::Lease(reply) => Ok(reply),
        other => Err(Status::internal(format!("unexpected response: {other:?}"))),
    }
}

/// Returns all keys attached to a lease.
///
/// # Errors
/// If the caller lacks read permission for any of the keys.
pub(crate) async fn list(call: &Call, id: LeaseId) -> Result<Vec<Bytes>> {
    all(call, id, Verb::Read).await
}

/// Checks that the caller may revoke a lease.
///
/// # Errors
/// If the caller lacks write permission for any key attached to the lease.
pub(crate) async fn check(call: &Call, id: LeaseId) -> Result<()> {
    if call.caller.user().is_none_or(Permissions::is_root) {
        // Root and callers without an etcd user may write either all keys or none.
        return Ok(());
    }
    all(call, id, Verb::Write).await.map(drop)
}

/// Checks that the caller may revoke every lease to which a transaction attaches a key.
pub(crate) async fn check_txn(call: &Call, txn: &Txn<'_>) -> Result<()> {
    for step in &txn.steps {
        if let Step::Put { lease: NewLease::Attach(id), .. } = step {
            check(call, *id).await?;
        }
    }
    Ok(())
}

/// Returns all keys attached to a lease, if the caller has the given permission for each.
async fn all(call: &Call, id: LeaseId, verb: Verb) -> Result<Vec<Bytes>> {
    let frontend = call.as_frontend();
    let mut keys = Vec::<Bytes>::new();
    loop {
        let after = keys.last().map_or_else(Vec::new, |key| key.to_vec());
        let page = query(&frontend, LeaseRequest::Keys { id, after }).await?;
        let LeaseReply::Keys { keys: found, more } = page else { break };
        keys.extend(found.into_iter().map(|key| Bytes::from(key.into_vec())));
        if !more {
            break;
        }
    }
    let accesses: Vec<_> = keys.iter().map(|key| Access::key(verb, key)).collect();
    call.caller.authorize(&accesses).map_err(errors::of_read)?;
    Ok(keys)
}
