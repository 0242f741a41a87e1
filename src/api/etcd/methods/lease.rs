//! The `Lease` service: grants, renews, revokes and lists leases.
//!
//! Revoking a lease deletes its keys, so a user needs write permission for all of them. The same
//! applies to renewing the lease or attaching a key to it. The leader checks that for every client.

use std::sync::LazyLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use tokio::task::coop::consume_budget;
use tonic::Status;

use super::{Call, Requests, Responses, Result, errors, large_responses, pb};
use crate::api::etcd::call::StreamCatchUp;
use crate::api::etcd::stream_outage;
use crate::api::etcd::wire::responses::{self, UnaryResponse};
use crate::auth::{Access, Permissions, Verb};
use crate::node::Response;
use crate::proto::client::Refusal;
use crate::proto::command::{Op, Outcome, Revision};
use crate::proto::lease::{LeaseId, LeaseInfo, LeaseReply, LeaseRequest};
use crate::proto::limits::LEASE_TTL_S_MAX;
use crate::proto::usage::Load;
use crate::random;
use crate::server::{Reservation, retry_until};

/// Grants a lease, with a new ID if the client supplies none.
pub(crate) async fn grant(
    call: Call,
    request: pb::LeaseGrantRequest,
) -> Result<pb::LeaseGrantResponse> {
    let ttl_s = request.ttl.max(0) as u64;
    if ttl_s > LEASE_TTL_S_MAX {
        return Err(errors::LEASE_TTL.into());
    }
    loop {
        let id = if request.id == 0 { next_id() } else { request.id };
        let op = Op::GrantLease { id: LeaseId(id as u64), ttl_s };
        let catch_up = || async { Ok(call.catch_up_all().await.map_err(|_| errors::TIMED_OUT)?) };
        match call.with_catch_up(call.apply(&op), catch_up).await? {
            Outcome::LeaseGranted { ttl_s } => {
                let (header, ttl) = (Some(call.shared.current_header()), ttl_s as i64);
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
    let (header, _) = call.write(&Op::RevokeLease { id }).await?;
    Ok(pb::LeaseRevokeResponse { header })
}

/// Returns the remaining TTL of a lease, and its keys if requested.
pub(crate) async fn time_to_live(
    call: Call,
    request: pb::LeaseTimeToLiveRequest,
) -> Result<UnaryResponse> {
    let id = LeaseId(request.id as u64);
    let show = query(&call, LeaseRequest::Show { id });
    let reply = call.with_catch_up(show, || call.catch_up_all()).await?;
    call.recheck_auth()?;

    let mut reservation = Reservation::default();
    let (header, keys) = if request.keys && matches!(reply, LeaseReply::Lease(_)) {
        let (revision, keys) = list_keys(&call, id, &mut reservation).await?;
        (Some(call.shared.header(revision)), keys)
    } else {
        (Some(call.shared.current_header()), Some(Vec::new()))
    };
    let (LeaseReply::Lease(lease), Some(keys)) = (reply, keys) else {
        let unknown =
            pb::LeaseTimeToLiveResponse { header, id: request.id, ttl: -1, ..Default::default() };
        return responses::frame(&unknown).map(UnaryResponse::Whole);
    };

    let frame = responses::frame(&pb::LeaseTimeToLiveResponse {
        header,
        id: request.id,
        // etcd clients expect a remaining TTL below the granted TTL, even right after a grant.
        ttl: (lease.left_ms.saturating_sub(1) / 1000) as i64,
        granted_ttl: lease.ttl_s as i64,
        keys,
    })?;
    Ok(whole(&call, frame, reservation))
}

/// Wraps a response that was built in reserved memory, which the JSON gateway still needs.
fn whole(call: &Call, frame: Bytes, reservation: Reservation) -> UnaryResponse {
    UnaryResponse::Whole(if call.is_json {
        large_responses::holding(frame, reservation)
    } else {
        frame
    })
}

/// Lists the leases, ordered by expiry. An etcd user needs read permission for all keys that are
/// attached to them.
pub(crate) async fn leases(call: Call, _: pb::LeaseLeasesRequest) -> Result<UnaryResponse> {
    let header = Some(call.header().await?);
    let count = call.service().status().leases as usize;
    let bytes = count * LISTED_BYTES + large_responses::json_bytes(&call, 0, count);
    let mut reservation = Reservation::default();
    large_responses::reserve(&call, &mut reservation, bytes).await?;
    let mut all = if call.caller.user().is_none_or(Permissions::is_root) {
        all(&call).await?
    } else {
        // The queries below use admin permissions, so recheck the user's permissions first.
        call.confirm_auth().await?;
        let found = all(&call.as_frontend()).await?;
        // The leader omits the leases that the user may not read.
        let readable = all(&call).await?;
        for lease in found.iter().filter(|lease| lease.keys > 0) {
            if readable.binary_search_by_key(&lease.id, |it| it.id).is_err() {
                check_keys(&call, lease.id).await?;
            }
        }
        found
    };
    all.sort_by_key(|lease| lease.left_ms);
    let leases = all.into_iter().map(|lease| pb::LeaseStatus { id: lease.id.0 as i64 }).collect();
    large_responses::wait_for_space(&call, bytes, reservation.is_held()).await?;
    let response = pb::LeaseLeasesResponse { header, leases };
    Ok(whole(&call, responses::frame(&response)?, reservation))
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

/// Generates a lease ID that is positive as an `i64`. IDs ascend by random steps, so that leases
/// which expire in the same millisecond are listed in the order of their grants, as in etcd.
fn next_id() -> i64 {
    static NEXT: LazyLock<AtomicU64> = LazyLock::new(|| AtomicU64::new(random::number()));
    /// With this bit, every ID has 16 hex digits.
    const HIGHEST_BIT: i64 = 1 << 62;

    let step = (random::number() >> 32) + 1;
    (NEXT.fetch_add(step, Ordering::Relaxed).cast_signed() & i64::MAX) | HIGHEST_BIT
}

/// Responds to each keep-alive in order. An unknown lease gets a TTL of 0 rather than an error.
pub(crate) async fn keep_alive(
    mut call: Call,
    mut requests: Requests<pb::LeaseKeepAliveRequest>,
    responses: Responses<pb::LeaseKeepAliveResponse>,
) -> Result<()> {
    let mut catch_up = StreamCatchUp::default();
    let mut shortest_ttl: Option<Duration> = None;
    while let Some(batch) = requests.batch(call.caller.stream_memory()).await? {
        let outage = stream_outage::of_renewal(&call, shortest_ttl.unwrap_or_default());
        // Boxed, so that an idle stream does not retain the memory of this future.
        let renewed = Box::pin(async {
            tokio::select! {
                biased;
                renewed = renew(&mut call, &batch.requests, &mut catch_up) => renewed,
                reason = outage => Err(reason.into()),
            }
        });
        let renewals = renewed.await?;

        let header = Some(call.shared.current_header());
        for (request, renewal) in batch.requests.iter().zip(renewals) {
            let ttl_s = renewal.map_err(errors::of_read)?;
            if ttl_s > 0 {
                let ttl = Duration::from_secs(ttl_s);
                shortest_ttl = Some(shortest_ttl.map_or(ttl, |shortest| shortest.min(ttl)));
                call.shared.calls.renewals.add_shared(1);
            }
            let ttl = ttl_s as i64;
            responses.send(pb::LeaseKeepAliveResponse { header, id: request.id, ttl }).await;
        }
    }
    Ok(())
}

/// Renews the leases with one confirmation, and returns their TTLs in seconds.
async fn renew(
    call: &mut Call,
    requests: &[pb::LeaseKeepAliveRequest],
    catch_up: &mut StreamCatchUp,
) -> Result<Vec<Result<u64, Refusal>>> {
    call.reset_deadline();
    if !std::mem::replace(&mut call.auth_is_current, true) {
        Box::pin(call.catch_up_all()).await?;
    }
    call.refresh_auth()?;
    call.refresh_token();

    let call = &call.with_new_deadline();
    let ids: Vec<_> = requests.iter().map(|request| LeaseId(request.id as u64)).collect();
    for id in &ids {
        call.caller.load.add(Load::request(false, size_of_val(id)));
    }
    let renewals = call.service().renew_leases(&call.caller, &ids, call.deadline).map(Ok);
    call.with_catch_up(renewals, || catch_up.run(call).map(Ok)).await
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

/// Returns a revision and the keys that were attached to a lease at that revision, or `None` if it
/// did not exist. A long list is measured first, and read again once `reservation` covers it.
///
/// # Errors
/// If the caller lacks read permission for any of the keys, or the list does not fit in memory.
async fn list_keys(
    call: &Call,
    id: LeaseId,
    reservation: &mut Reservation,
) -> Result<(Revision, Option<Vec<Bytes>>)> {
    loop {
        let read = retry_until(call.deadline, || call.service().lease_keys(&call.caller, id));
        let (revision, attached) = read.await.map_err(errors::of_read)?;
        // The caller may have lost its access before these keys were attached.
        call.read_now(&[])?;
        let Some(attached) = attached else { return Ok((revision, None)) };

        let mut keys = Vec::new();
        let mut bytes = 0;
        for key in attached.iter() {
            call.caller.authorize(&[Access::key(Verb::Read, key)]).map_err(errors::of_read)?;
            bytes += LISTED_BYTES + 2 * key.len() + large_responses::json_bytes(call, key.len(), 0);
            if bytes <= reservation.bytes() {
                keys.push(Bytes::copy_from_slice(key));
            }
            consume_budget().await;
        }
        // While this call waits for memory, it must not retain keys that have been deleted.
        drop(attached);

        if bytes <= reservation.bytes() {
            large_responses::wait_for_space(call, bytes, reservation.is_held()).await?;
            return Ok((revision, Some(keys)));
        }
        drop(keys);
        *reservation = Reservation::default();
        large_responses::reserve(call, reservation, bytes).await?;
    }
}

/// Checks that the caller may read all keys attached to a lease, page by page.
async fn check_keys(call: &Call, id: LeaseId) -> Result<()> {
    let frontend = call.as_frontend();
    let mut after = Vec::new();
    while let LeaseReply::Keys { keys, more } =
        query(&frontend, LeaseRequest::Keys { id, after }).await?
    {
        let accesses: Vec<_> = keys.iter().map(|key| Access::key(Verb::Read, key)).collect();
        call.caller.authorize(&accesses).map_err(errors::of_read)?;
        after = keys.last().map_or_else(Vec::new, |key| key.to_vec());
        if !more {
            break;
        }
    }
    Ok(())
}

/// The memory that listing one lease or key needs, in addition to the bytes of the key.
const LISTED_BYTES: usize = 128;
