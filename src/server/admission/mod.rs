//! Shared state for admitting connections: the members, the leader, revoked certificates, and
//! whether this node is still a member.
//!
//! The event-loop driver writes this state, and connection tasks read it.
//!
//! `dial_back` verifies a joining node's addresses, and `path_probe` tests the network before the
//! node has a certificate.

pub(super) mod dial_back;
pub(super) mod path_probe;
pub(super) mod separate_peers;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::{Duration, Instant};

use aws_lc_rs::digest::{SHA256, digest};
use serde::Serialize;
use tokio::sync::{Notify, watch};

use self::separate_peers::SeparatePeers;
use crate::lock::Mutex;
use crate::node::{Admission, PeerRejection};
use crate::pki::{self, IdentityKind};
use crate::proto::address::check_address;
use crate::proto::client::ClusterFingerprint;
use crate::proto::limits::{CONTACT_BYTES_MAX, MEMBERS_MAX};
use crate::proto::peer::PeerHello;
use crate::proto::users::Revocations;
use crate::raft::{DataId, NodeId, PeerState, Term};
use crate::server::error::{Error, Stop};
use crate::{proto, text};

/// The cluster's members and leader, as seen by connection tasks.
pub struct AdmissionState {
    /// Decides which connections may act as which member.
    pub(super) admission: watch::Sender<Arc<Admission>>,
    /// The leader and its term, if known.
    leader: Mutex<Option<(NodeId, Term)>>,
    /// Notified when a new leader becomes known.
    pub(super) leader_elected: Notify,
    /// The revoked certificates.
    revocations: watch::Sender<Arc<Revocations>>,
    /// The reason this node must shut down, if another node has reported one.
    shutdown_reason: Mutex<Option<Stop>>,
    /// A peer whose cluster has completed the bootstrap that this node was waiting for.
    bootstrapped_peer: Mutex<Option<String>>,
    /// The peers that belong to another cluster, and when each last proved it.
    foreign_peers: Mutex<BTreeMap<String, Instant>>,
    pub(super) separate_peers: SeparatePeers,
    /// Whether this node was bootstrapped with a root password.
    pub(super) requires_password: AtomicBool,
    /// Whether a peer has announced a root password before this node had served a client.
    pub(super) peer_requires_password: AtomicBool,
}

/// The remote node of a peer connection.
#[derive(Clone)]
pub(super) struct RemotePeer {
    pub(super) hello: PeerHello,
    /// The name in the remote node's certificate. Without one, the name of the member that it
    /// claims to be, or its address.
    pub(super) name: String,
    /// Whether the certificate has the name. etcd's peer certificates have only hosts.
    pub(super) is_name_certified: bool,
}

impl RemotePeer {
    /// Authorizes the peer against a membership.
    pub(super) fn authorize(&self, admission: &Admission) -> Result<PeerState, PeerRejection> {
        let claimed = admission.name_of(self.hello.from).filter(|_| !self.is_name_certified);
        admission.authorize(&self.hello, claimed.unwrap_or(&self.name))
    }
}

impl AdmissionState {
    /// Creates the state with no known leader.
    pub(super) fn new(admission: Admission) -> AdmissionState {
        AdmissionState {
            admission: watch::Sender::new(Arc::new(admission)),
            leader: Mutex::default(),
            leader_elected: Notify::new(),
            revocations: watch::Sender::default(),
            shutdown_reason: Mutex::default(),
            bootstrapped_peer: Mutex::default(),
            foreign_peers: Mutex::default(),
            separate_peers: SeparatePeers::default(),
            requires_password: false.into(),
            peer_requires_password: false.into(),
        }
    }

    /// The leader and its term, if known. Unlike the node's published status, which is updated at
    /// the end of a turn, this changes before any request is forwarded to a new leader.
    pub fn leader(&self) -> Option<(NodeId, Term)> {
        *self.leader.lock()
    }

    pub(super) fn set_leader(&self, leader: Option<(NodeId, Term)>) {
        let previous = std::mem::replace(&mut *self.leader.lock(), leader);
        if leader.is_some() && leader != previous {
            self.leader_elected.notify_waiters();
        }
    }

    /// Requests shutdown for this reason. A peer's claim that this member is bound to another data
    /// directory is ignored if the local Raft log proves otherwise.
    pub(in crate::server) fn shut_down(&self, reason: impl Into<Stop>) {
        let reason = reason.into();
        if matches!(reason, Stop::Failure(Error::Superseded { .. }))
            && self.admission.borrow().is_bound()
        {
            return;
        }
        *self.shutdown_reason.lock() = Some(reason);
    }

    /// Whether this node is waiting for the other initial members to bootstrap the cluster. May
    /// also be true during a repair.
    pub fn is_bootstrapping(&self) -> bool {
        self.admission.borrow().is_bootstrapping()
    }

    /// Whether a member is a learner that is promoted as soon as it has caught up.
    pub fn is_future_voter(&self, id: u64) -> bool {
        self.admission.borrow().is_future_voter(NodeId(id))
    }

    /// Requests shutdown because the other nodes bootstrapped the cluster without this one.
    pub fn missed_bootstrap(&self) {
        self.shut_down(Error::Superseded { by: "the already bootstrapped cluster".to_owned() });
    }

    pub(super) fn bootstrapped_peer(&self) -> Option<String> {
        self.bootstrapped_peer.lock().clone()
    }

    pub(super) fn set_bootstrapped_peer(&self, name: &str) {
        *self.bootstrapped_peer.lock() = Some(name.to_owned());
    }

    /// Records that a peer has the data of another cluster, unless this node has no cluster yet or
    /// the table is full.
    pub(super) fn record_foreign_peer(&self, name: &str) {
        let is_bound = self.admission.borrow().is_bound();
        let mut peers = self.foreign_peers.lock();
        if is_bound && (peers.len() < MEMBERS_MAX || peers.contains_key(name)) {
            peers.insert(name.to_owned(), Instant::now());
        }
    }

    /// The peers that belong to another cluster, except namesakes of connected members. An initial
    /// member stays listed after it has stopped, because it would appear never to have started.
    pub(super) fn foreign_peers(&self, is_connected: impl Fn(NodeId) -> bool) -> Vec<String> {
        let admission = self.admission.borrow().clone();
        let mut peers = self.foreign_peers.lock();
        peers.retain(|name, seen| match admission.id_of(name) {
            Some(id) if id == admission.own() || is_connected(id) => false,
            Some(id) if admission.is_unstarted(id) => true,
            Some(_) | None => seen.elapsed() < FOREIGN_TTL,
        });
        peers.keys().cloned().collect()
    }

    /// Takes the pending shutdown reason, if any.
    pub(super) fn take_shutdown_reason(&self) -> Option<Stop> {
        self.shutdown_reason.lock().take()
    }

    /// Publishes the revocation list if it has changed.
    pub(super) fn set_revocations(&self, new: &Arc<Revocations>) {
        self.revocations.send_if_modified(|known| {
            // A received snapshot has a copy of the list, which must not cause reconnections.
            !Arc::ptr_eq(known, new) && std::mem::replace(known, Arc::clone(new)) != *new
        });
    }

    /// Subscribes to changes of the revocation list.
    pub(super) fn revocations(&self) -> watch::Receiver<Arc<Revocations>> {
        self.revocations.subscribe()
    }

    /// Whether a peer that was just rejected as unknown appears in the membership shortly. During a
    /// join, connections can arrive before that membership, on both the new node and its peers.
    pub(super) fn is_admitted_soon(
        &self,
        peer: &RemotePeer,
        rejection: &PeerRejection,
    ) -> impl Future<Output = bool> + use<> {
        let is_unknown = matches!(rejection, PeerRejection::Unknown | PeerRejection::Fenced);
        let peer = peer.clone();
        let mut admission = self.admission.subscribe();
        async move {
            let admitted = admission.wait_for(|it| peer.authorize(it).is_ok());
            is_unknown && matches!(tokio::time::timeout(UNKNOWN_GRACE, admitted).await, Ok(Ok(_)))
        }
    }

    /// The names of the removed members.
    pub fn fenced_names(&self) -> Vec<String> {
        self.admission.borrow().fenced_names()
    }

    /// Whether `who` has the name of a removed member. Always false for a client.
    pub fn is_fenced(&self, who: &IdentityKind) -> bool {
        matches!(who, IdentityKind::Node { name } if self.admission.borrow().is_fenced(name))
    }

    /// Completes when the node `who` is removed from the cluster. Never completes for a client.
    pub async fn fenced(&self, who: &IdentityKind) {
        let mut admission = self.admission.subscribe();
        let IdentityKind::Node { name } = who else { return std::future::pending().await };
        if admission.borrow_and_update().is_fenced(name) {
            // Allow time for one request, so that the removed node learns why it is rejected.
            return tokio::time::sleep(FENCED_GRACE).await;
        }
        // Cannot fail, because `self` owns the channel's sender.
        let _ = admission.wait_for(|admission| admission.is_fenced(name)).await;
    }

    /// The digests that identify this cluster; empty until it has registered this data directory.
    pub fn fingerprint(&self) -> ClusterFingerprint {
        let admission = self.admission.borrow().clone();
        if admission.is_bound() {
            fingerprint_of(&admission)
        } else {
            ClusterFingerprint::default()
        }
    }
}

/// Checks that a member's advertised addresses can be dialed.
///
/// # Errors
/// Describes the first invalid address.
pub(super) fn check_contact<const N: usize>(addresses: [&String; N]) -> Result<(), String> {
    for address in addresses {
        let bad = |why| format!("cannot connect to {}: {why}", text::sanitize_fragment(address));
        check_address(address).map_err(bad)?;
    }
    Ok(())
}

/// Validates the name and addresses in a join request. A caller with a node certificate may only
/// join under the name in that certificate.
///
/// # Errors
/// Describes the invalid name or address.
pub fn check_joining(
    name: &str,
    addresses: [&String; 2],
    who: &IdentityKind,
) -> Result<(), String> {
    pki::check_name(name).map_err(|error| error.to_string())?;
    if let IdentityKind::Node { name: own } = who
        && own != name
    {
        return Err(format!("{own} cannot join as {name}"));
    }
    check_contact(addresses)
}

/// Validates the name of a member of `quicraft etcd`, which appears in logs and in member lists.
///
/// # Errors
/// Describes the invalid name.
pub fn check_member_name(name: &str) -> Result<(), String> {
    let is_valid = (1..=CONTACT_BYTES_MAX).contains(&name.len())
        && name.chars().all(text::is_plain)
        && !name.contains("://");
    is_valid.then_some(()).ok_or_else(|| {
        format!(
            "invalid member name \"{}\": use 1 to {CONTACT_BYTES_MAX} bytes of printable text that \
             is not a URL",
            text::sanitize_fragment(name)
        )
    })
}

/// The fingerprint that distinguishes this cluster from others with the same CA: digests of its
/// bootstrap record and of each member's data directory ID (none before bootstrap). Digests are
/// used because the IDs themselves are disclosed only to other nodes.
pub(crate) fn fingerprint_of(admission: &Admission) -> ClusterFingerprint {
    let members = &admission.committed().membership;
    let bootstrap = admission.bootstrap().map_or(0, |bootstrap| short_digest(bootstrap).max(1));
    let bindings = members.data.iter().map(|(id, data)| binding(id, data)).collect();
    ClusterFingerprint { bootstrap, bindings }
}

/// Returns a member's ID, and a digest of that ID together with its data directory ID.
pub(crate) fn binding(id: &NodeId, data: &DataId) -> (u64, u64) {
    (id.0, short_digest(&(id, data)))
}

/// A 64-bit digest of the value's Raft log encoding, which is stable across versions.
fn short_digest(value: &impl Serialize) -> u64 {
    let mut bytes = Vec::new();
    proto::encode(value, &mut bytes);
    let digest = digest(&SHA256, &bytes);
    u64::from_le_bytes(*digest.as_ref().first_chunk().expect("SHA-256 digest is 32 bytes"))
}

/// How long a peer of another cluster is reported after its last connection.
const FOREIGN_TTL: Duration = Duration::from_secs(5);
/// How long a new connection from a removed node stays open.
const FENCED_GRACE: Duration = Duration::from_secs(2);
/// How long a node must remain unknown before its rejection is logged.
const UNKNOWN_GRACE: Duration = Duration::from_secs(5);
