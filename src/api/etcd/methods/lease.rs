//! `Lease/LeaseGrant`, `LeaseRevoke`, `LeaseTimeToLive` and `LeaseLeases`.

use aws_lc_rs::rand::{SecureRandom, SystemRandom};
use tonic::Status;

use super::lease_keys::{self, query};
use super::{Call, Result, errors, pb};
use crate::auth::Permissions;
use crate::proto::command::{Op, Outcome};
use crate::proto::lease::{LeaseId, LeaseInfo, LeaseReply, LeaseRequest};
use crate::proto::limits::LEASE_TTL_S_MAX;

/// Grants a lease, with a random ID if the client supplies none.
pub(crate) async fn grant(
    call: Call,
    request: pb::LeaseGrantRequest,
) -> Result<pb::LeaseGrantResponse> {
    let ttl_s = request.ttl.max(0) as u64;
    if ttl_s > LEASE_TTL_S_MAX {
        return Err(errors::LEASE_TTL.into());
    }
    let before = call.header().await?;
    loop {
        let id = if request.id == 0 { random_id()? } else { request.id };
        match call.apply(&Op::GrantLease { id: LeaseId(id as u64), ttl_s }).await? {
            Outcome::LeaseGranted { ttl_s } => {
                let header = Some(lease_keys::newest(&call, before));
                let ttl = ttl_s as i64;
                return Ok(pb::LeaseGrantResponse { header, id, ttl, error: String::new() });
            }
            Outcome::LeaseExists if request.id == 0 => {}
            outcome => return Err(errors::of_outcome(outcome)),
        }
    }
}

/// Revokes a lease and deletes its keys.
pub(crate) async fn revoke(
    call: Call,
    request: pb::LeaseRevokeRequest,
) -> Result<pb::LeaseRevokeResponse> {
    let id = LeaseId(request.id as u64);
    lease_keys::check(&call, id).await?;
    let (header, _) = call.write(&Op::RevokeLease { id }).await?;
    Ok(pb::LeaseRevokeResponse { header })
}

/// Returns the remaining TTL of a lease, and its keys if requested.
pub(crate) async fn time_to_live(
    call: Call,
    request: pb::LeaseTimeToLiveRequest,
) -> Result<pb::LeaseTimeToLiveResponse> {
    let id = LeaseId(request.id as u64);
    let before = call.header().await?;
    let reply = query(&call, LeaseRequest::Show { id }).await?;
    let header = Some(lease_keys::newest(&call, before));
    let LeaseReply::Lease(lease) = reply else {
        let unknown =
            pb::LeaseTimeToLiveResponse { header, id: request.id, ttl: -1, ..Default::default() };
        return Ok(unknown);
    };
    let keys = if request.keys { lease_keys::list(&call, id).await? } else { Vec::new() };
    Ok(pb::LeaseTimeToLiveResponse {
        header,
        id: request.id,
        // etcd clients expect the remaining TTL to be below the granted TTL right away.
        ttl: (lease.left_ms.saturating_sub(1) / 1000) as i64,
        granted_ttl: lease.ttl_s as i64,
        keys,
    })
}

/// Lists the leases, ordered by expiry. An etcd user needs read permission for all keys that are
/// attached to them.
pub(crate) async fn leases(
    call: Call,
    _: pb::LeaseLeasesRequest,
) -> Result<pb::LeaseLeasesResponse> {
    let before = call.header().await?;
    let mut all = if call.caller.user().is_none_or(Permissions::is_root) {
        all(&call).await?
    } else {
        // The queries below run as the frontend, so they would not recheck the user.
        call.confirm_auth().await?;
        let found = all(&call.as_frontend()).await?;
        for lease in found.iter().filter(|lease| lease.keys > 0) {
            lease_keys::list(&call, lease.id).await?;
        }
        found
    };
    all.sort_by_key(|lease| lease.left_ms);
    let leases = all.into_iter().map(|lease| pb::LeaseStatus { id: lease.id.0 as i64 }).collect();
    Ok(pb::LeaseLeasesResponse { header: Some(lease_keys::newest(&call, before)), leases })
}

/// Returns all leases, ordered by ID.
pub(crate) async fn all(call: &Call) -> Result<Vec<LeaseInfo>> {
    let mut all = Vec::<LeaseInfo>::new();
    let mut after = LeaseId::NONE;
    while let LeaseReply::Leases { leases, more } =
        query(call, LeaseRequest::List { after }).await?
    {
        after = leases.last().map_or(after, |last| last.id);
        all.extend(leases);
        if !more {
            break;
        }
    }
    Ok(all)
}

/// Generates a random lease ID that is positive as an `i64`.
fn random_id() -> Result<i64> {
    let mut bytes = [0; 8];
    let filled = SystemRandom::new().fill(&mut bytes);
    filled.map_err(|_| Status::internal("cannot generate random bytes"))?;
    Ok((i64::from_le_bytes(bytes) & i64::MAX).max(1))
}
