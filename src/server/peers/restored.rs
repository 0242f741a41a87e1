//! Lets members that were restored independently agree on one origin and first revision.
//!
//! Each restore takes its first revision from the clock, so every member starts as a cluster of its
//! own. A node offers its origin to a member with the same state if the node was restored after
//! that member, or has had a quorum since. A member that accepts rewrites its snapshot, and
//! restarts. A node that is left from an earlier restore meets neither condition.
//!
//! # Invariants
//!
//! - A member with log entries accepts only the origin of a cluster that has committed one. A
//!   majority has then left the member's own origin without acknowledging any entry.
//! - A member keeps its term, its vote and its data directory ID, because it may return to an
//!   origin under which it has voted.
//! - The ranks that a process accepts increase, so members do not exchange origins indefinitely.

use std::sync::atomic::Ordering;

use crate::node::{Admission, Node};
use crate::proto::audit::AuditQuery;
use crate::proto::peer::PeerHello;
use crate::proto::restore::{OriginOffer, RestoreOrigin};
use crate::raft::Index;
use crate::server::{Error, Service};

/// Returns the origin on which this node and the sender of `hello` should agree, if they differ.
pub(super) async fn on_hello(service: &Service, hello: &PeerHello) -> Option<OriginOffer> {
    let admission = service.membership.admission.borrow().clone();
    let (origin, bootstrap) = (origin_of(&admission)?, hello.bootstrap.as_ref()?);
    let theirs = RestoreOrigin::from_bytes(bootstrap.origin)?;
    let may_join = origin.is_alternative(theirs)
        && admission.bootstrap()?.members == bootstrap.members
        && hello.tail.0.bindings.is_empty()
        && admission.data_of(hello.from).is_none_or(|data| data == hello.data);
    if !may_join {
        return None;
    }
    let restored_us = theirs.revision().0;
    let rank = origin.revision().0.max(service.membership.elected_us());
    if !admission.bindings().is_empty() {
        let is_current = rank > restored_us
            || has_audit_record_after(service, restored_us)
            || service.has_quorum().await;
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
    let own = origin_of(&service.membership.admission.borrow());
    if own.is_some_and(|own| own.is_alternative(offer.origin)) {
        service.membership.shut_down(Error::OtherRestore(offer));
    }
}

/// Whether the node stops to adopt the offered origin. It must then process no further message.
pub(crate) fn accept(service: &Service, node: &Node, offer: OriginOffer) -> bool {
    let admission = Admission::of(node);
    let is_committed = offer.rank == OriginOffer::COMMITTED;
    let may_leave = admission.is_bootstrapping() || is_committed && admission.bindings().is_empty();
    let accepted = &service.activity.restore_rank;
    may_leave && (accepted.fetch_max(offer.rank, Ordering::Relaxed) < offer.rank || is_committed)
}

/// The node's origin, if it is that of a restore and the node is not repairing its data.
fn origin_of(admission: &Admission) -> Option<RestoreOrigin> {
    let bootstrap = admission.bootstrap().filter(|_| admission.committed().index > Index(0))?;
    RestoreOrigin::from_bytes(bootstrap.origin)
}

/// Unlike the time of an election, this evidence of a quorum survives a restart. The first leader
/// records the restore.
fn has_audit_record_after(service: &Service, time_us: u64) -> bool {
    let query = AuditQuery { since_ms: time_us / 1000 + 1, ..AuditQuery::default() };
    service.users().is_some_and(|users| !users.audit.page(&query).records.is_empty())
}
