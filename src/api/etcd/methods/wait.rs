//! Waits for key changes on behalf of the lock and election handlers.

use std::time::Duration;

use tokio::time::sleep;

use super::single_watch::event;
use super::{Call, Result, errors};
use crate::api::etcd::messages::mvccpb::Event;
use crate::api::subscription::Subscription;
use crate::proto::client::{ChangeKinds, Refusal, Watch};
use crate::proto::command::Revision;
use crate::proto::range::KeyRange;

/// Subscribes to changes of these keys, starting at revision `from`.
pub(crate) async fn subscribe(
    call: &Call,
    keys: KeyRange<'_>,
    from: Revision,
    kinds: ChangeKinds,
) -> Result<Subscription> {
    let watch = Watch { keys, from: Some(from.0), previous: false, kinds };
    let started = Subscription::start(call.service(), &call.caller, &watch).await;
    started.map_err(errors::of_read)
}

/// Waits for the next changes. The result is never empty.
pub(crate) async fn next(call: &Call, keys: &mut Subscription) -> Result<Vec<Event>> {
    loop {
        let events: Vec<Event> = match keys.read(call.service(), |news| {
            news.changes.iter().map(|change| event(change, false)).collect()
        }) {
            Ok(events) => events,
            Err(Refusal::NotLeader { .. }) if call.requires_leader => {
                return Err(errors::NO_LEADER.into());
            }
            // As in etcd, a queue entry survives a period without a leader.
            Err(Refusal::NotLeader { .. }) => {
                sleep(LEADER_POLL_INTERVAL).await;
                continue;
            }
            Err(refusal) => return Err(errors::of_read(refusal)),
        };
        // Check after the read, so that no change made after a permission was revoked is sent.
        call.recheck_auth()?;
        if !events.is_empty() {
            return Ok(events);
        }
        keys.changed().await;
    }
}

/// How often a waiting call checks whether the cluster has a leader again.
const LEADER_POLL_INTERVAL: Duration = Duration::from_millis(100);
