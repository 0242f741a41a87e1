//! Lists all keys of a lease at one revision, on a dedicated stream, at the client's pace.
//!
//! The pages are read from a clone of the lease's keys. The clone shares its memory with the store
//! until the keys are deleted, so the list reserves working memory for that case.

use std::sync::Arc;

use tokio::task::yield_now;

use super::streams::Stream;
use crate::auth::{Access, Verb};
use crate::metrics::Op;
use crate::node::Response;
use crate::proto::client::{Refusal, Reply};
use crate::proto::lease::{LeaseId, LeaseReply, LeaseRequest, next_page};
use crate::server::Reservation;
use crate::store::Keys;

/// Sends the list, and then closes its stream.
pub(super) async fn run(request_id: u64, id: LeaseId, stream: Arc<Stream>) {
    let last = tokio::select! {
        biased;
        last = respond(request_id, id, &stream) => last,
        // Waiting for fewer than 0 queued bytes ends only when the stream is closed.
        () = stream.writer.wait_for_capacity(0) => Ok(None),
    };
    stream.finish(request_id, Op::Scan, last.unwrap_or_else(|it| Some(Reply::Refused(it))));
    stream.end();
}

/// Sends the pages and returns the last one, or `None` if the client has disconnected.
async fn respond(
    request_id: u64,
    id: LeaseId,
    stream: &Stream,
) -> Result<Option<Reply<'static>>, Refusal> {
    let (service, caller) = (&stream.service, &stream.caller);
    // Only the leader can authorize access to the lease itself.
    match service.lease(caller, LeaseRequest::Keys { id, after: Vec::new() }).await? {
        Response::Lease(LeaseReply::Keys { more: true, .. }) => {}
        Response::Lease(complete) => return Ok(Some(Reply::Lease(complete))),
        _ => return Err(Refusal::Unknown),
    }

    let mut reservation = Reservation::default();
    let Some(attached) = read(id, stream, &mut reservation).await? else {
        return Ok(Some(Reply::Lease(LeaseReply::Unknown)));
    };
    // Keys may have been attached since the leader's check, or the caller's access withdrawn.
    service.read_now(caller, &[])?;

    let mut rest = attached.iter().peekable();
    while stream.wait_for_capacity(QUEUED_BYTES_MAX).await.is_ok() {
        let keys = next_page(&mut rest);
        if caller.has_ranges() {
            keys.iter().try_for_each(|key| caller.authorize(&[Access::key(Verb::Read, key)]))?;
        }
        let more = rest.peek().is_some();
        let page = Reply::Lease(LeaseReply::Keys { keys, more });
        if !more {
            return Ok(Some(page));
        }
        if stream.reply(request_id, &page).is_err() {
            break;
        }
        // Yield between pages, so that a list does not delay heartbeats.
        yield_now().await;
    }
    Ok(None)
}

/// Reads the keys of a lease, once `reservation` covers them; `None` if the lease does not exist.
/// A list reserves at most half of the working memory, so it has no size limit.
async fn read(
    id: LeaseId,
    stream: &Stream,
    reservation: &mut Reservation,
) -> Result<Option<Keys>, Refusal> {
    let working = &stream.service.limits.working;
    let bytes_max = working.bytes_max() / 2;
    loop {
        let (_, attached) = stream.service.lease_keys(&stream.caller, id).await?;
        let Some(attached) = attached else { return Ok(None) };
        let bytes = measure(&attached, bytes_max).await;
        if bytes <= reservation.bytes() {
            return Ok(Some(attached));
        }

        // While this list waits for memory, it must not retain keys that have been deleted.
        drop(attached);
        *reservation = Reservation::default();
        let with_growth = bytes_max.min(bytes + bytes / 4);
        working.reserve(reservation, with_growth).await.map_err(|_| Refusal::BUSY)?;
    }
}

/// The memory of the keys, or `bytes_max` if they take more.
async fn measure(keys: &Keys, bytes_max: usize) -> usize {
    let mut bytes = 0;
    for (number, key) in (1_usize..).zip(keys.iter()) {
        bytes += key.len() + KEY_OVERHEAD_BYTES;
        if bytes >= bytes_max {
            return bytes_max;
        }
        if number.is_multiple_of(MEASURED_KEYS_MAX) {
            yield_now().await;
        }
    }
    bytes
}

/// The next page is built only when the send queue is below this size.
const QUEUED_BYTES_MAX: usize = 64 << 10;
/// The memory of a lease's key in addition to its bytes.
const KEY_OVERHEAD_BYTES: usize = 40;
/// The keys that are measured before other tasks run.
const MEASURED_KEYS_MAX: usize = 1 << 16;
