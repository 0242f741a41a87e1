//! Checks advertised addresses against the network: those that peers announce, and this node's own.
//!
//! The event loop decides which announced addresses to accept and to record in the Raft log.

use std::sync::Arc;
use std::time::Duration;

use quinn::Connection;
use tokio::time::sleep;

use crate::node::AddressEvent;
use crate::proto::address::check_address;
use crate::raft::{Contact, NodeId};
use crate::server::{Member, Service};
use crate::text;

/// Reports a member's announced addresses to the event loop for as long as its connection is open.
pub(super) async fn track(
    service: Arc<Service>,
    connection: Connection,
    member: NodeId,
    contact: Contact,
) {
    let id = connection.stable_id() as u64;
    let report = |event| service.inbox.update(|input| input.addresses.push((id, event)));
    report(AddressEvent::Announced(member, contact.clone()));
    tokio::select! {
        () = verify(&service, member, &contact) => {
            report(AddressEvent::Verified);
            connection.closed().await;
        }
        _ = connection.closed() => {}
    }
    report(AddressEvent::Closed);
}

/// Completes once the member has been reached at its announced peer address, or the committed
/// membership has that address.
async fn verify(service: &Service, member: NodeId, contact: &Contact) {
    let Contact { name, peer_address, .. } = contact;
    for attempt in 1_u64.. {
        let admission = service.membership.admission.borrow().clone();
        let logged = admission.committed().membership.contacts.get(&member);
        if logged.is_some_and(|logged| logged.peer_address == *peer_address) {
            return;
        }
        let credentials = service.credentials();
        let reached = service.enrollment.dial_back.reach(&credentials, name, peer_address).await;
        let Err(why) = reached else { return };
        if attempt == ATTEMPTS_BEFORE_WARNING && logged.is_some() {
            tracing::warn!(
                "keeping the previous address of {name}, because it is unreachable at the address \
                 that it advertises, {}: {why}. Correct `peer` in the [[members]] entry on {name}",
                text::sanitize_fragment(peer_address)
            );
        }
        sleep(RETRY_INTERVAL).await;
    }
}

/// Verifies this node's own addresses, and watches for their loss. Runs until dropped.
pub(crate) async fn watch_own(service: Arc<Service>, own: Member) {
    let Member { name, peer_address, client_address, .. } = own;
    let contact = Contact { name, peer_address, client_address };
    tokio::join!(announce_own(&service, &contact), watch_for_loss(&service, &contact));
}

async fn announce_own(service: &Service, contact: &Contact) {
    if check_address(&contact.peer_address).is_err() {
        return;
    }
    let own = service.membership.admission.borrow().own();
    let report =
        |event| service.inbox.update(|input| input.addresses.push((OWN_CONNECTION, event)));
    report(AddressEvent::Announced(own, contact.clone()));
    verify(service, own, contact).await;
    report(AddressEvent::Verified);
}

/// Keeps track of whether this machine has lost the node's peer address.
///
/// An address that is not assigned to the machine may still be forwarded to it. It is therefore
/// considered lost only if no peer is connected and the node cannot reach itself there.
async fn watch_for_loss(service: &Service, Contact { name, peer_address, .. }: &Contact) {
    let dial_back = &service.enrollment.dial_back;
    loop {
        let is_lost = !service.monitoring.traffic.has_incoming()
            && dial_back.is_unassigned(peer_address).await
            && dial_back.reach(&service.credentials(), name, peer_address).await.is_err();
        *service.monitoring.lost_address.lock() = is_lost.then(|| peer_address.clone());
        sleep(OWN_CHECK_INTERVAL).await;
    }
}

/// The connection ID of this node's own announcement. The IDs of real connections are never 0.
const OWN_CONNECTION: u64 = 0;
/// The delay between attempts to reach a member at its announced address.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// A new DNS name or route may need a few seconds to work.
const ATTEMPTS_BEFORE_WARNING: u64 = 3;
const OWN_CHECK_INTERVAL: Duration = Duration::from_secs(3);
