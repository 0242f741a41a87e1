//! Decides when an open stream ends because of its member's outage.
//!
//! A client moves a stream to another member only when that stream fails. Some clients never open
//! it again, so a stream stays open unless its client has asked for a leader (`hasleader`), or etcd
//! would have exited.
//!
//! | Streams | Condition | Error |
//! |---|---|---|
//! | All that require a leader | No leader for three election timeouts, as in etcd | `no leader` |
//! | Such keep-alives | No quorum, and the stream is new or a renewal is overdue | A timeout |
//! | Watches that require a leader | Other members apply writes that this one does not | A timeout |
//! | All watches | This member lacks the space to apply writes | A timeout |

use std::future::pending;
use std::time::Duration;

use tokio::time::{sleep, timeout};

use super::call::Call;
use super::errors::{self, Error, Result};
use crate::server::{LeaderContact, WatchOutage};

/// Lets a new stream that requires a leader wait for an election in progress. The clients of a
/// stopped leader open their streams again during that election, and many end on `no leader`.
pub(super) async fn wait_for_election(call: &Call) {
    let service = call.service();
    let mut contact = service.watches.leader_contact();
    let has_ended =
        |it: &LeaderContact| *it == LeaderContact::Lost || service.position().leader.is_some();
    let _ = timeout(ELECTION_TIME, contact.wait_for(has_ended)).await;
}

/// Returns the error with which any stream must end. The future does not borrow the call.
pub(super) fn of_any_stream(call: &Call) -> impl Future<Output = Error> + use<> {
    let contact = call.requires_leader.then(|| call.service().watches.leader_contact());
    async move {
        if let Some(mut contact) = contact
            && contact.wait_for(|it| *it == LeaderContact::Lost).await.is_ok()
        {
            return errors::NO_LEADER;
        }
        pending().await
    }
}

/// Returns the error with which a renewal that starts now must end, so that its client has time to
/// repeat it at another member. `ttl` is the shortest TTL on its stream.
///
/// A client sends its keep-alive after a third of the TTL, and etcd's three election timeouts would
/// outlast a short lease. The error is not `no leader`, on which some clients give up the lease,
/// because the cluster may be about to elect one.
pub(super) fn of_renewal(call: &Call, ttl: Duration) -> impl Future<Output = Error> + use<> {
    let contact = call.requires_leader.then(|| call.service().watches.leader_contact());
    async move {
        let Some(mut contact) = contact else { return pending().await };
        sleep((ttl / 4).max(ELECTION_TIME)).await;
        let _ = contact.wait_for(|it| *it != LeaderContact::Present).await;
        errors::TIMED_OUT
    }
}

/// The error for a new keep-alive stream that requires a leader. Its client may be repeating a
/// renewal after [`of_renewal`], and must not get `no leader` earlier than its first stream would.
pub(super) fn of_new_keep_alives(call: &Call) -> Result<()> {
    match *call.service().watches.leader_contact().borrow() {
        LeaderContact::Interrupted => Err(errors::TIMED_OUT.into()),
        LeaderContact::Present | LeaderContact::Lost => Ok(()),
    }
}

/// The error with which a watch stream must end now. The hub wakes its watches when this changes.
pub(super) fn of_watches(call: &Call) -> Option<Error> {
    match call.service().watch_outage()? {
        WatchOutage::Full => Some(errors::TIMED_OUT),
        WatchOutage::Stalled if call.requires_leader => Some(errors::TIMED_OUT),
        WatchOutage::Stalled | WatchOutage::NoLeader => None,
    }
}

/// With the default timeouts, an election ends within this time after the leader has failed.
const ELECTION_TIME: Duration = Duration::from_millis(1250);
