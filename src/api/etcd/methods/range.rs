//! `KV/Range`: reads keys.

use bytes::Bytes;

use super::{Call, Result, long_reads, pb, select};
use crate::api::etcd::call::revision;
use crate::api::etcd::wire::rows;
use crate::auth::{Access, Verb};

/// Returns a framed `RangeResponse` with the keys at the requested revision. Its header has the
/// latest revision.
pub(crate) async fn range(call: Call, request: pb::RangeRequest) -> Result<Bytes> {
    let query = select::of(&request)?;
    let accesses = [Access::range(Verb::Read, query.keys)];
    let view = call.read_view(&accesses, request.serializable).await?;
    let at = revision(&view, request.revision)?;
    let header = call.shared.header(view.at);
    let select = || view.reader.select(&query, at);
    let ranges = [query.keys];
    if call.budget.replies.is_full() {
        let bytes =
            || select().rows.iter().map(|row| row.key.len() + row.value.len()).sum::<usize>();
        if long_reads::read(&view.reader, ranges, bytes) >= LONG_BYTES {
            // Copy nothing until the response fits in the connection's budget.
            call.ready().await?;
        }
    }
    let encode = || rows::frame(header, &select::arrange(&request, select()));
    long_reads::read(&view.reader, ranges, encode)
}

/// Responses of at least this size wait while the connection's response budget is exhausted.
const LONG_BYTES: usize = 256 << 10;
