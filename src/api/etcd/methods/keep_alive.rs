//! `Lease/LeaseKeepAlive`: renews any number of leases over one stream.

use tonic::Status;

use super::{Call, Requests, Responses, Result, errors, lease_keys, pb};
use crate::api::etcd::call::User;
use crate::node::Response;
use crate::proto::command::Outcome;
use crate::proto::lease::{LeaseId, LeaseRequest};
use crate::server::retry_until;

/// Responds to each keep-alive in order. An unknown lease gets a TTL of 0 rather than an error.
pub(crate) async fn keep_alive(
    mut call: Call,
    mut requests: Requests<pb::LeaseKeepAliveRequest>,
    responses: Responses<pb::LeaseKeepAliveResponse>,
) -> Result<()> {
    while let Some(pb::LeaseKeepAliveRequest { id }) = requests.message().await? {
        call.reset_deadline();
        call.confirm_auth().await?;
        call.auth_is_current = true;
        call.recheck_auth()?;
        if let Ok(Some(User { token: Some(token), .. })) = &call.user {
            // As in etcd, a keep-alive extends the auth token: some clients never reauthenticate.
            call.shared.tokens.refresh(token);
        }
        lease_keys::check(&call, LeaseId(id as u64)).await?;
        let ttl = renew(&call, LeaseId(id as u64)).await?;
        // As in etcd, the header has the local revision. No client waits for a revision here.
        let header = Some(call.shared.header_now());
        responses.send(pb::LeaseKeepAliveResponse { header, id, ttl }).await;
    }
    Ok(())
}

/// Resets the TTL of a lease and returns it in seconds, or 0 if the lease does not exist.
pub(crate) async fn renew(call: &Call, id: LeaseId) -> Result<i64> {
    let request = LeaseRequest::KeepAlive { id };
    let renewal =
        retry_until(call.deadline, || call.service().lease(&call.caller, request.clone()));
    match renewal.await.map_err(errors::of_read)? {
        Response::Applied(Outcome::LeaseGranted { ttl_s }) => Ok(ttl_s as i64),
        Response::Applied(Outcome::LeaseUnknown) => Ok(0),
        other => Err(Status::internal(format!("unexpected response: {other:?}"))),
    }
}
