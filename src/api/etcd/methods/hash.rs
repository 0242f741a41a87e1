//! `Maintenance/HashKV` and `Hash`: checksums for comparing the key spaces of members.

use crc32fast::Hasher;

use super::{Call, Result, errors, long_reads, pb};
use crate::api::etcd::call::revision;
use crate::node::ReadView;
use crate::proto::command::Revision;
use crate::store::Range;

/// Hashes all keys at a revision. The hash is equal on all members, but differs from etcd's.
pub(crate) async fn hash_kv(call: Call, request: pb::HashKvRequest) -> Result<pb::HashKvResponse> {
    let view = read_view(&call)?;
    let at = revision(&view, request.revision)?;
    let compacted = match view.reader.oldest() {
        oldest if oldest == Revision::default() => -1,
        oldest => oldest.0 as i64,
    };
    let header = Some(call.shared.header(view.at));
    let hash = hash_at(view, at).await?;
    Ok(pb::HashKvResponse { header, hash, compact_revision: compacted, hash_revision: at.0 as i64 })
}

/// Hashes all keys at the latest revision.
pub(crate) async fn hash(call: Call, _: pb::HashRequest) -> Result<pb::HashResponse> {
    let view = read_view(&call)?;
    let at = view.at;
    let header = Some(call.shared.header(view.at));
    Ok(pb::HashResponse { header, hash: hash_at(view, at).await? })
}

fn read_view(call: &Call) -> Result<ReadView> {
    call.authorize_copy()?;
    call.service().read_now().map_err(errors::of_read)
}

/// Computes the hash by a full scan of the store on a blocking thread.
async fn hash_at(view: ReadView, at: Revision) -> Result<u32> {
    let work = move || {
        let mut hasher = Hasher::new();
        for row in view.reader.scan(Range::ALL, at) {
            let numbers = [row.revision.0, row.create_revision.0, row.version, row.lease];
            for number in numbers.into_iter().chain([row.key.len() as u64, row.value.len() as u64])
            {
                hasher.update(&number.to_le_bytes());
            }
            hasher.update(row.key);
            hasher.update(row.value);
        }
        // Clients interpret a hash of 0 as missing.
        hasher.finalize().max(1)
    };
    long_reads::full_scan(work).await
}
