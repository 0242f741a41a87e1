//! Serves the history of a key range on a dedicated stream, page by page, at the client's pace.
//!
//! No store reader is held while the client is slow. Pages share the CPU time of watches, so that a
//! long search does not slow down writes.

use std::sync::Arc;

use super::read_ahead::read_ahead;
use super::streams::Stream;
use super::watch;
use crate::auth::{Access, Verb};
use crate::metrics::Op;
use crate::proto;
use crate::proto::client::{Consistency, History, Refusal, Reply};
use crate::proto::limits::KEY_BYTES_MAX;
use crate::server::invalid;
use crate::store::{Change, HistoryCursor};

/// Decodes and serves a request, and then closes its stream.
pub(super) async fn run(request_id: u64, request: Vec<u8>, stream: Arc<Stream>) {
    let last = respond(request_id, request, &stream).await;
    stream.finish(request_id, Op::Scan, last.unwrap_or_else(|it| Some(Reply::Refused(it))));
    stream.end();
}

/// Sends the pages and returns the final reply, or `None` if the client has disconnected.
async fn respond(
    request_id: u64,
    request: Vec<u8>,
    stream: &Stream,
) -> Result<Option<Reply<'static>>, Refusal> {
    if request.len() > REQUEST_BYTES_MAX {
        return Err(Refusal::TooLarge { limit: KEY_BYTES_MAX as u64 });
    }
    let History { keys, mut limit } =
        proto::decode(&request, "history request").map_err(invalid)?;
    let (service, caller) = (&stream.service, &stream.caller);
    let accesses = [Access::range(Verb::Read, keys)];
    let newest = service.read(caller, &accesses, Consistency::Linearizable).await?.at;
    let mut cursor = HistoryCursor::new(newest);
    while stream.wait_for_capacity(QUEUED_BYTES_MAX).await.is_ok() {
        let view = service.read_from(caller, newest).await?;
        caller.authorize_at(&view, &accesses)?;
        let reader = &view.reader;
        let end = |more| Ok(Some(Reply::HistoryEnd { oldest: reader.oldest().0, more }));
        if cursor.is_finished(reader) {
            return end(false);
        }
        let permit = service.watch_permit().await;
        // When the limit is reached, look for one more change.
        let page = cursor.page(reader, &keys, limit.max(1));
        let Some(left) = limit.checked_sub(page.len() as u64) else { return end(true) };
        limit = left;
        let mut stamps = reader.stamps(page.iter().map(Change::revision));
        view.metadata.certificates.resolve_common_names(&mut stamps);
        permit.end().await;
        let (loaded, _permit) = read_ahead(service, watch::start_reads(&page, false)).await;
        let changes = watch::changes(&page, false, &loaded)?;
        if stream.reply(request_id, &Reply::History { changes, stamps }).is_err() {
            break;
        }
    }
    Ok(None)
}

/// The size of a request whose range is bounded by two of the longest keys.
const REQUEST_BYTES_MAX: usize = 2 * KEY_BYTES_MAX + 32;
/// The next page is built only when the send queue is below this size.
const QUEUED_BYTES_MAX: usize = 64 << 10;
