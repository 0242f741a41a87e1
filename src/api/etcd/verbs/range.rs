//! `KV/Range`: reads keys.

use bytes::Bytes;

use super::{Call, Result, long_reads, pb, select};
use crate::api::etcd::call::revision;
use crate::api::etcd::wire::rows;
use crate::auth::{Access, Verb};

/// Returns a framed `RangeResponse` with the keys at the requested revision. Its header has the
/// latest revision.
pub(crate) async fn range(call: Call, request: pb::RangeRequest) -> Result<Bytes> {
    let wanted = select::of(&request)?;
    let accesses = [Access::range(Verb::Read, wanted.keys)];
    let ticket = call.ticket(&accesses, request.serializable).await?;
    let at = revision(&ticket, request.revision)?;
    let header = call.shared.header(ticket.at);
    let select = || ticket.reader.select(&wanted, at);
    let ranges = [wanted.keys];
    if call.held.replies.is_full() {
        let bytes =
            || select().rows.iter().map(|row| row.key.len() + row.value.len()).sum::<usize>();
        if long_reads::read(&ticket.reader, ranges, bytes) >= LONG_BYTES {
            // Copy nothing until the response fits in the connection's budget.
            call.room().await?;
        }
    }
    let answer = || rows::frame(header, &select::arrange(&request, select()));
    long_reads::read(&ticket.reader, ranges, answer)
}

/// Responses of at least this size wait while the connection's response budget is exhausted.
const LONG_BYTES: usize = 256 << 10;
