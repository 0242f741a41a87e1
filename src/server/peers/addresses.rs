//! Checks advertised addresses against the network: those that peers announce, and this node's own.
//!
//! The event loop decides which announced addresses to accept and to record in the Raft log.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use quinn::Connection;
use tokio::time::sleep;

use crate::node::AddressEvent;
use crate::proto::address::{check_address, url_address};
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
        // The outgoing link usually provides the proof, which saves a handshake.
        for _ in 0..POLLS_PER_ATTEMPT {
            let is_logged = logged_address(service, member).as_ref() == Some(peer_address);
            if is_logged || is_linked_at(service, member, peer_address) {
                return;
            }
            sleep(POLL_INTERVAL).await;
        }
        let credentials = service.credentials();
        let reached = service.enrollment.dial_back.reach(&credentials, name, peer_address).await;
        let Err(why) = reached else { return };
        if attempt == ATTEMPTS_BEFORE_WARNING && logged_address(service, member).is_some() {
            tracing::warn!(
                "keeping the previous address of {name}, because it is unreachable at the address \
                 that it advertises, {}: {why}. Correct `peer` in the [[members]] entry on {name}",
                text::sanitize_fragment(peer_address)
            );
        }
    }
}

/// A member's peer address in the committed membership.
fn logged_address(service: &Service, member: NodeId) -> Option<String> {
    let admission = service.membership.admission.borrow();
    admission.committed().membership.contacts.get(&member).map(|it| it.peer_address.clone())
}

/// Whether the outgoing link to a member is connected to `address`, if that is an IP address.
fn is_linked_at(service: &Service, member: NodeId, address: &str) -> bool {
    let canonical = |addr: SocketAddr| (addr.ip().to_canonical(), addr.port());
    let link = service.monitoring.traffic.link(member).filter(|link| link.side().is_client());
    let linked = link.map(|link| canonical(link.remote_address()));
    address.parse::<SocketAddr>().is_ok_and(|address| Some(canonical(address)) == linked)
}

/// Verifies this node's own addresses, and watches for their loss. Runs until dropped.
pub(crate) async fn watch_own(service: Arc<Service>, own: Member) {
    let Member { name, peer_address, client_address, .. } = own;
    let contact = Contact { name, peer_address, client_address };
    if url_address(&contact.peer_address).is_none() {
        tokio::join!(announce_own(&service, &contact), watch_for_loss(&service, &contact));
    }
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
/// How often, and how many times before each dial, an announced address is compared with the link.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
const POLLS_PER_ATTEMPT: usize = 10;
/// A new DNS name or route may need a few seconds to work.
const ATTEMPTS_BEFORE_WARNING: u64 = 5;
const OWN_CHECK_INTERVAL: Duration = Duration::from_secs(3);
