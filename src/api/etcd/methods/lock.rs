//! `Lock/Lock` and `Unlock`: named distributed locks.

use tonic::{Code, Status};

use super::queue::QueueEntry;
use super::{Call, Result, keys};
use crate::api::etcd::messages::v3lockpb as pb;
use crate::proto::command::Op;

/// Waits until the client holds the lock.
pub(crate) async fn lock(call: Call, request: pb::LockRequest) -> Result<pb::LockResponse> {
    call.count_request(&request.name, true, &request);
    loop {
        let mut entry = QueueEntry::enqueue(&call, &request.name, request.lease, None).await?;
        match entry.wait_until_first().await? {
            Some(at) => {
                let header = Some(call.shared.header(at));
                return Ok(pb::LockResponse { header, key: entry.key.clone() });
            }
            // The waiter's key was deleted, but the client supplied no lease: queue again.
            None if request.lease == 0 => {}
            None => return Err(Status::new(Code::Unknown, "mutex: session is expired")),
        }
    }
}

/// Releases a lock. Releasing a lock that is not held is not an error.
pub(crate) async fn unlock(call: Call, request: pb::UnlockRequest) -> Result<pb::UnlockResponse> {
    call.count_request(&request.key, true, &request);
    keys::check(&request.key)?;
    let (header, _) = call.write(&Op::Delete { key: &request.key }).await?;
    Ok(pb::UnlockResponse { header })
}
