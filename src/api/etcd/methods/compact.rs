//! `KV/Compact`: discards the history older than a revision.

use super::{Call, Result, errors, pb};
use crate::proto::command::{Op, Outcome};

/// Compacts the history. Memory is reclaimed later, even if the client asks to wait for that.
pub(crate) async fn compact(
    call: Call,
    request: pb::CompactionRequest,
) -> Result<pb::CompactionResponse> {
    let revision = u64::try_from(request.revision).map_err(|_| errors::COMPACTED)?;
    match call.apply(&Op::Compact { revision }).await? {
        Outcome::Done => {
            // As in etcd, the responding node has applied the compaction: it cancels a watch from
            // an older revision, and the header is at least as new as the compaction.
            call.catch_up_all().await.map_err(|_| errors::UNKNOWN_OUTCOME)?;
            Ok(pb::CompactionResponse { header: Some(call.shared.header_now()) })
        }
        outcome => Err(errors::of_outcome(outcome)),
    }
}
