//! Measures the data in this node's store by prefix, for `quicraft du`.
//!
//! A measurement runs on a blocking thread, one at a time. It takes a new store reader for each
//! step, so it delays neither the event loop nor the release of compacted memory.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::time::timeout;

use crate::auth::{Access, Verb};
use crate::batch_size::DU_STEPS;
use crate::proto::client::{Consistency, Refusal};
use crate::proto::command::Revision;
use crate::proto::range::{KeyRange, prefix_end};
use crate::proto::usage::{Du, Grouping, Ranking, Size};
use crate::server::usage::groups;
use crate::server::usage::sizes::SizeTable;
use crate::server::{Caller, Service, WorkClass};
use crate::store::SizeCursor;

/// Measures the keys with a prefix. Without a quorum, it measures this node's state.
///
/// # Errors
/// If the caller may not read all of these keys, the node has no readable state, or other
/// measurements take too long.
pub(crate) async fn measure_data(
    service: &Arc<Service>,
    caller: &Caller,
    grouping: Grouping,
) -> Result<Du, Refusal> {
    groups::check(&grouping)?;
    let end = prefix_end(&grouping.prefix);
    let keys = KeyRange::between(&grouping.prefix, end.as_deref());
    let accesses = [Access::range(Verb::Read, keys)];
    caller.authorize(&accesses)?;
    let permit = service.limits.slow_work.acquire(WorkClass::Measurement);
    let permit = timeout(QUEUE_TIMEOUT, permit).await.map_err(|_| Refusal::BUSY)?;
    let confirmed = service.read(caller, &accesses, Consistency::Linearizable);
    let (at, may_be_stale) = match timeout(QUORUM_TIMEOUT, confirmed).await {
        Ok(Ok(view)) => (view.at, false),
        Ok(Err(denied @ Refusal::Denied { .. })) => return Err(denied),
        Ok(Err(_)) | Err(_) => {
            (service.read(caller, &accesses, Consistency::Local).await?.at, true)
        }
    };
    let shared = Arc::clone(service);
    let caller = caller.clone();
    // Dropping the receiver cancels the measurement.
    let (sender, _receiver) = oneshot::channel::<()>();
    let measured =
        permit.spawn(move || measure(&shared, &caller, grouping, at, || sender.is_closed()));
    let prefixes = measured.await.unwrap_or(Err(Refusal::BUSY))?;
    let node = service.published().status.name.clone();
    Ok(Du { node, revision: at.0, may_be_stale, prefixes })
}

fn measure(
    service: &Service,
    caller: &Caller,
    grouping: Grouping,
    at: Revision,
    is_cancelled: impl Fn() -> bool,
) -> Result<Ranking<Vec<u8>, Size>, Refusal> {
    let prefix = grouping.prefix.clone();
    let end = prefix_end(&prefix);
    let accesses = [Access::range(Verb::Read, KeyRange::between(&prefix, end.as_deref()))];
    // Unlike `store_max`, etcd's quota counts the values that are only on disk.
    let is_quota_lower = service.store_size().stored_bytes_max.0 < service.limits.store_bytes_max;
    let counted = if is_quota_lower { 1000 } else { service.stats().cached_permille };
    let mut table = SizeTable::new(grouping);
    let mut cursor = Some(SizeCursor::at(&prefix));
    while let Some(from) = cursor {
        if is_cancelled() {
            return Err(Refusal::BUSY);
        }
        let reader = service.read_now(caller, &accesses)?.reader;
        let steps = DU_STEPS.get();
        cursor =
            reader.measure(&prefix, &from, at, steps, counted, |key, size| table.add(key, size));
        drop(reader);
        // On a machine without an idle CPU, let the event loop and the WAL writer go first.
        std::thread::yield_now();
    }
    Ok(table.finish())
}

/// How long a request waits for earlier measurements.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a request waits for a quorum to confirm that this node's state is current.
const QUORUM_TIMEOUT: Duration = Duration::from_millis(500);
