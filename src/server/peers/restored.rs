//! Lets members that were restored independently agree on one origin and first revision.
//!
//! Each restore takes its first revision from the clock, so every member starts as a cluster of its
//! own. A node offers its origin to a member with the same state if the node was restored or formed
//! its cluster after that member's restore, or has a quorum now. A member that accepts rewrites its
//! snapshot, and restarts. A minority that is left from an earlier restore meets no condition. A
//! past quorum does not suffice, because the old cluster may have run during the member's restore.
//!
//! # Invariants
//!
//! - A member with log entries accepts only the origin of a cluster that has committed one. A
//!   majority has then left the member's own origin without acknowledging any entry.
//! - A member keeps its term, its vote and its data directory ID, because it may return to an
//!   origin under which it has voted.
//! - The ranks that a process accepts increase, so members do not exchange origins indefinitely.

use std::sync::atomic::Ordering;
use std::time::SystemTime;

use crate::datadir;
use crate::node::Admission;
use crate::proto::peer::PeerHello;
use crate::proto::restore::{OriginOffer, RestoreOrigin};
use crate::server::Service;
use crate::server::error::Restart;
use crate::unix_time::unix_time;

/// Returns the origin on which this node and the sender of `hello` should agree, if they differ.
pub(super) async fn on_hello(service: &Service, hello: &PeerHello) -> Option<OriginOffer> {
    let admission = service.membership.admission.borrow().clone();
    let (origin, bootstrap) = (admission.restore_origin()?, hello.bootstrap.as_ref()?);
    let theirs = RestoreOrigin::from_bytes(bootstrap.origin)?;
    if origin == theirs && admission.is_bootstrapping() {
        record_formation(service);
    }
    let may_join = origin.is_alternative(theirs)
        && admission.bootstrap()?.members == bootstrap.members
        && hello.tail.0.bindings.is_empty()
        && admission.data_of(hello.from).is_none_or(|data| data == hello.data);
    if !may_join {
        return None;
    }
    let restored_us = theirs.restored_us();
    let formed_us = datadir::formed_us(&service.node_dir).filter(|_| !admission.is_bootstrapping());
    let rank = origin.restored_us().max(formed_us.unwrap_or(0));
    if !admission.bindings().is_empty() {
        let is_current = rank > restored_us || service.has_quorum().await;
        return is_current.then_some(OriginOffer { origin, rank: OriginOffer::COMMITTED });
    }
    if rank > restored_us {
        return Some(OriginOffer { origin, rank });
    }
    // This node may be unable to dial the sender, and would then never receive its offer.
    let offer = OriginOffer { origin: theirs, rank: restored_us };
    on_offer(service, offer);
    Some(offer)
}

/// Passes an offer to the event loop, which decides with [`accept`].
pub(super) fn on_offer(service: &Service, offer: OriginOffer) {
    let own = service.membership.admission.borrow().restore_origin();
    if own.is_some_and(|own| own.is_alternative(offer.origin)) {
        service.membership.shut_down(Restart::AdoptOrigin(offer));
    }
}

/// Whether the node stops to adopt the offered origin. It must then process no further message.
pub(crate) fn accept(service: &Service, admission: &Admission, offer: OriginOffer) -> bool {
    let is_committed = offer.rank == OriginOffer::COMMITTED;
    let may_leave = admission.is_bootstrapping() || is_committed && admission.bindings().is_empty();
    let accepted = &service.activity.restore_rank;
    may_leave && (accepted.fetch_max(offer.rank, Ordering::Relaxed) < offer.rank || is_committed)
}

/// Persists the time before any vote or entry is read from a peer, so that a member with entries
/// knows it after every crash. Blocking is harmless, because the node has no cluster to serve yet.
fn record_formation(service: &Service) {
    let now_us = unix_time(SystemTime::now()).as_micros() as u64;
    let owned = service.disk.guard().check();
    if let Err(error) = owned.and_then(|()| datadir::mark_formed(&service.node_dir, now_us)) {
        tracing::warn!("restored members that start late will need a running quorum: {error}");
    }
}
