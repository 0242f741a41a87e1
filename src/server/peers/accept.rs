//! Accepts connections from other nodes and reads their messages.
//!
//! The table in [`crate::raft::PeerMessage`] defines which messages are accepted from which sender.
//! The Raft core applies it to Raft messages, and this module applies it to all others.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use quinn::{Connection, Endpoint, RecvStream, SendStream};
use tokio::runtime::Handle;
use tokio::time::{sleep, timeout};

use super::intake::Receiver;
use super::streams::Frames;
use super::{
    addresses, discovery, etcd_members, fetch, fetch_snapshot, forwarded, remaining_etcd, reports,
    restored, top,
};
use crate::node::{PeerRejection, decode_message};
use crate::pki::IdentityKind;
use crate::proto::closing::Closing;
use crate::proto::frame::{Frame, FrameKind};
use crate::proto::handshake::{VERSIONS, Versions};
use crate::proto::limits::{CONTACT_BYTES_MAX, FRAME_BYTES_MAX};
use crate::proto::peer::PeerHello;
use crate::proto::{self, Malformed};
use crate::quic::network::canonical;
use crate::quic::{self, EtcdPeers, FrameReader, Purpose};
use crate::raft::{Contact, Message, NodeId, PeerMessage, PeerState};
use crate::server::admin::root_user::follow_root_announcement;
use crate::server::admin::signer_keys::record_absence;
use crate::server::admission::{RemotePeer, check_contact};
use crate::server::{Error, Service};
use crate::wal::Batch;
use crate::{task, text};

/// The listener on the peer port.
pub(crate) struct PeerListener {
    /// Reads and decodes the Raft messages.
    pub(crate) runtime: Handle,
    /// Receives snapshots; `None` during a repair.
    pub(crate) receiver: Option<Receiver>,
    pub(crate) service: Arc<Service>,
    /// Set if the node was started by `quicraft etcd`.
    pub(crate) etcd_peers: Option<EtcdPeers>,
    pub(crate) serve_relayed: ServeRelayed,
}

/// Responds to an administrative request that a peer relays.
pub(crate) type ServeRelayed =
    for<'a> fn(&'a Frame, SendStream, &'a Arc<Service>) -> task::Boxed<'a, ()>;

impl PeerListener {
    /// Accepts peer connections until the endpoint is closed.
    pub(crate) async fn accept(self: Arc<Self>, endpoint: Endpoint) {
        tokio::select! {
            () = self.accept_quic(&endpoint) => {}
            () = remaining_etcd::serve(&endpoint, self.etcd_peers.as_ref(), &self.service) => {}
        }
    }

    async fn accept_quic(self: &Arc<Self>, endpoint: &Endpoint) {
        while let Some(incoming) = endpoint.accept().await {
            let Some(admitted) = self.service.limits.gates.peer.admit(incoming) else { continue };
            let listener = Arc::clone(self);
            task::spawn(async move {
                if let Some(peers) = &listener.etcd_peers {
                    let accepted = admitted.accept_by_address().await;
                    let Some((connection, _permit)) = accepted else { return };
                    return listener.serve_etcd_peer(connection, peers).await;
                }
                let Some((connection, identity, _permit)) = admitted.accept().await else { return };
                match identity.who {
                    IdentityKind::Node { name } => {
                        let served = listener.serve_connection(connection.clone(), Some(name));
                        quic::while_valid(&connection, &listener.service.keyring, served).await;
                    }
                    IdentityKind::Client { .. } => {}
                }
            });
        }
    }

    /// Serves a connection to a node that `quicraft etcd` started.
    async fn serve_etcd_peer(self: &Arc<Self>, connection: Connection, peers: &EtcdPeers) {
        match peers.purpose_of(&connection) {
            Some(Purpose::Member) => {
                task::spawn(peers.clone().close_when_invalid(connection.clone()));
                self.serve_connection(connection, None).await;
            }
            Some(Purpose::Start) => {
                etcd_members::serve_start(&connection, peers, &self.service).await;
            }
            None => {
                let address = canonical(connection.remote_address()).to_string();
                let (code, name) = match timeout(HELLO_TIMEOUT, read_hello(&connection)).await {
                    Ok(Ok((hello, ..))) => {
                        let name = initial_name(&hello).unwrap_or_else(|| address.clone());
                        (self.on_other_cluster_name(address, &name, &hello), name)
                    }
                    Ok(Err(_)) | Err(_) => (Closing::BootstrapMismatch, address),
                };
                etcd_members::refuse_other_cluster(&connection, code, &name, &self.service);
            }
        }
    }

    /// Handles a hello from a cluster with another name, and returns the close code.
    fn on_other_cluster_name(&self, by: String, name: &str, hello: &PeerHello) -> Closing {
        let admission = self.service.membership.admission.borrow().clone();
        if admission.is_wiped_after_takeover(hello) {
            self.on_outgrown(by, hello);
        } else if admission.has_lost_data(hello, false) {
            self.service.membership.shut_down(Error::Superseded { by });
        }
        self.on_bootstrap_mismatch(name, hello)
    }

    /// Handles a hello from a cluster that was bootstrapped separately, and returns the close code.
    fn on_bootstrap_mismatch(&self, name: &str, hello: &PeerHello) -> Closing {
        let admission = self.service.membership.admission.borrow().clone();
        // Without etcd's flags, the sender cannot bootstrap without this node's vote.
        if self.etcd_peers.is_some() && admission.supersedes_bootstrap_of(hello) {
            return Closing::OtherData;
        }
        let are_both_bound =
            admission.is_bound() && hello.tail.0.bindings.contains_key(&hello.from);
        match hello.bootstrap.as_ref().and_then(|it| it.members.get(&hello.from)) {
            Some(name) if are_both_bound && admission.id_of(name).is_some() => {
                self.service.membership.record_foreign_peer(name);
                Closing::Foreign
            }
            Some(_) | None => {
                self.service.membership.separate_peers.on_hello(&admission, name, hello);
                Closing::BootstrapMismatch
            }
        }
    }

    /// Stops this node, because the node `by` belongs to the cluster whose data it has lost.
    fn on_outgrown(&self, by: String, hello: &PeerHello) {
        let at = text::sanitize_fragment(&hello.client_address);
        self.service.membership.shut_down(Error::Outgrown { by, at });
    }

    /// Waits for the peer's hello, then serves the connection while the peer remains a member.
    /// `certified` is the name in the peer's certificate, if it has one.
    async fn serve_connection(self: &Arc<Self>, connection: Connection, certified: Option<String>) {
        let is_name_certified = certified.is_some();
        let source = canonical(connection.remote_address());
        let name = certified.unwrap_or_else(|| source.to_string());
        let received = timeout(HELLO_TIMEOUT, read_hello(&connection)).await;
        let (hello, reader, frames) = match received {
            Ok(Ok(received)) => received,
            // The connection was lost or timed out. The peer retries with a new one.
            Ok(Err(quic::Error::Lost(_))) | Err(_) => {
                connection.close(Closing::Malformed.into(), b"no hello");
                return;
            }
            Ok(Err(quic::Error::OtherVersions(theirs))) => {
                let text = format!("rejected: {}", theirs.disagreement(&name, "this node"));
                self.service.limits.gates.peer.refusals.warn(&text.clone(), text);
                connection.close(Closing::VersionMismatch.into(), &VERSIONS.to_bytes());
                return;
            }
            Ok(Err(error)) => {
                self.on_malformed(&name, &error);
                connection.close(Closing::Malformed.into(), b"malformed hello");
                return;
            }
        };
        if self.service.activity.is_taking_over() && hello.to != NodeId(0) {
            // A former standby is still querying the membership. A rejection would delay the first
            // election until the peer dials again, and follows anyway after the timeout.
            let mut admission = self.service.membership.admission.subscribe();
            let is_known = admission.wait_for(|it| it.name_of(hello.from).is_some());
            let _ = timeout(HELLO_TIMEOUT, is_known).await;
        }
        let known = self.service.membership.admission.borrow().clone();
        // Member IDs are comparable only between nodes with the same initial members.
        let claimed = match known.bootstrap().zip(hello.bootstrap.as_ref()) {
            _ if is_name_certified => None,
            Some((own, theirs)) if own.members != theirs.members => initial_name(&hello),
            Some(_) | None => known.name_of(hello.from).map(str::to_owned),
        };
        let name = claimed.unwrap_or(name);
        let peer = Arc::new(RemotePeer { hello, name, is_name_certified });
        self.serve_peer(connection, peer, Some(source.ip()), reader, frames).await;
    }

    /// Serves a connection that this node has dialed to the member `id`, which sends a hello on it
    /// if it follows this node or cannot dial it.
    pub(crate) async fn serve_dialed(
        self: Arc<Self>,
        connection: Connection,
        id: NodeId,
        name: String,
    ) {
        // The member probes the connection with empty streams, which count against its limit.
        let discard_probes = async { while connection.accept_bi().await.is_ok() {} };
        let received = tokio::select! {
            biased;
            received = read_hello(&connection) => received,
            () = discard_probes => return,
        };
        match received {
            Ok((hello, reader, frames)) if hello.from == id => {
                let is_name_certified = self.etcd_peers.is_none();
                let peer = Arc::new(RemotePeer { hello, name, is_name_certified });
                let served = self.serve_peer(connection.clone(), peer, None, reader, frames);
                if is_name_certified {
                    // The dialler would close the connection only after trying to replace it.
                    quic::while_valid(&connection, &self.service.keyring, served).await;
                } else {
                    served.await;
                }
            }
            Err(quic::Error::Lost(_)) => {}
            Ok(_) | Err(_) => connection.close(Closing::Malformed.into(), b"malformed hello"),
        }
    }

    /// Authorizes a peer that has sent its hello, and serves it. `source` is the address of an
    /// incoming connection; the dial has verified the host of any other.
    async fn serve_peer(
        self: &Arc<Self>,
        connection: Connection,
        peer: Arc<RemotePeer>,
        source: Option<IpAddr>,
        mut reader: FrameReader,
        frames: Vec<Frame>,
    ) {
        if let Some(offer) = restored::on_hello(&self.service, &peer.hello).await {
            return connection.close(Closing::OtherRestore.into(), offer.encode().as_bytes());
        }
        let membership = &self.service.membership;
        let mut admission = membership.admission.subscribe();
        let known = admission.borrow_and_update().clone();
        if known.has_lost_data(&peer.hello, true) {
            membership.shut_down(Error::Superseded { by: peer.name.clone() });
            let own = self.service.name();
            let why = format!("{own} is empty, but is registered with a different data directory");
            return connection.close(Closing::Misdirected.into(), why.as_bytes());
        }
        if known.has_missed_bootstrap(&peer.hello) {
            membership.set_bootstrapped_peer(&peer.name);
        }
        match peer.authorize(&known) {
            Err(rejection) => return self.refuse(&connection, &peer, &rejection),
            Ok(PeerState::Unknown) => return self.serve_unknown_peer(&connection).await,
            Ok(_) => {}
        }
        if let Some(peers) = &self.etcd_peers
            && let Some(source) = source
            && !etcd_members::check_host(&connection, source, &peer, peers, &self.service).await
        {
            return;
        }
        follow_root_announcement(&self.service, &peer.hello);
        self.register(&connection, &peer);
        reader.set_frame_bytes_max(PEER_FRAME_BYTES_MAX);
        self.spawn_read(&connection, reader, frames, &peer);
        let changed = async {
            loop {
                if admission.changed().await.is_err() {
                    std::future::pending::<()>().await;
                }
                let verdict = peer.authorize(&admission.borrow_and_update());
                if let Err(rejection) = verdict {
                    return rejection;
                }
            }
        };
        tokio::select! {
            () = self.serve(&connection, &peer) => {}
            rejection = changed => {
                if rejection == PeerRejection::Removed {
                    // This peer may have forwarded its own removal, so let it get the response.
                    sleep(REMOVAL_GRACE).await;
                }
                self.refuse(&connection, &peer, &rejection);
            }
        }
    }

    /// Registers a member's connection, feature level and advertised addresses.
    fn register(&self, connection: &Connection, peer: &RemotePeer) {
        let PeerHello { from, peer_address, client_address, level, .. } = peer.hello.clone();
        if connection.side().is_server() {
            quic::widen(connection);
            self.service.monitoring.traffic.opened(from, connection);
        }
        self.service.inbox.update(|input| {
            input.levels.push((from, level));
            // The peer has dropped its responses while it had no connection.
            input.unreachable.push(from);
        });
        if self.etcd_peers.is_some() {
            // Only `MemberUpdate` changes the URLs of these members.
            return;
        }
        let name = peer.name.clone();
        if let Err(why) = check_contact([&peer_address, &client_address]) {
            let text = format!("ignoring the address advertised by {name}: {why}");
            return self.service.limits.gates.peer.refusals.warn(&format!("{name}: address"), text);
        }
        let contact = Contact { name, peer_address, client_address };
        task::spawn(addresses::track(Arc::clone(&self.service), connection.clone(), from, contact));
    }

    /// Logs an invalid frame. The sender either runs an incompatible version or is faulty.
    fn on_malformed(&self, name: &str, error: &quic::Error) {
        let text = format!("disconnecting {name}: {error}");
        self.service.limits.gates.peer.refusals.warn(&text.clone(), text);
    }

    fn refuse(&self, connection: &Connection, peer: &RemotePeer, rejection: &PeerRejection) {
        let RemotePeer { hello: PeerHello { from, .. }, name, .. } = peer;
        let own = self.service.name();
        let mut why = rejection.describe(name, &own);
        let admission = self.service.membership.admission.borrow().clone();
        if self.etcd_peers.is_none() && admission.must_be_joined_by(&peer.hello) {
            // The advice comes first, because the peer truncates a long reason.
            why =
                format!("{name} has no data, and must join {own} with --join and --rejoin: {why}");
        }
        let text = format!("rejected node {name}, which claims ID {}: {why}", from.0);
        let code = self.on_rejection(peer, rejection);
        if *rejection == PeerRejection::Misdirected {
            // The peer has an outdated member list, and retries until it gets a newer one.
            tracing::debug!("{text}");
        } else {
            // Rate-limit by name rather than by ID, because a node can claim any number of IDs.
            let key = why.clone();
            let gate = Arc::clone(&self.service.limits.gates.peer);
            let is_joining = self.service.membership.is_admitted_soon(peer, rejection);
            task::spawn(async move {
                if !is_joining.await {
                    gate.refusals.warn(&key, text);
                }
            });
        }
        connection.close(code.into(), why.as_bytes());
    }

    /// Acts on what a rejection proves, and returns the close code.
    fn on_rejection(&self, peer: &RemotePeer, rejection: &PeerRejection) -> Closing {
        match rejection {
            PeerRejection::Unknown | PeerRejection::Fenced => Closing::Unknown,
            PeerRejection::Outgrown => {
                self.on_outgrown(peer.name.clone(), &peer.hello);
                Closing::Unknown
            }
            PeerRejection::Removed => {
                if peer.is_name_certified && peer.hello.tail.0.lacks_signer_key {
                    task::spawn(record_absence(Arc::clone(&self.service), peer.name.clone()));
                }
                Closing::Removed
            }
            PeerRejection::Misdirected => Closing::Misdirected,
            PeerRejection::OtherData => Closing::OtherData,
            PeerRejection::BootstrapMismatch { .. } | PeerRejection::OtherRestore => {
                self.on_bootstrap_mismatch(&peer.name, &peer.hello)
            }
            PeerRejection::Foreign => {
                self.service.membership.record_foreign_peer(&peer.name);
                Closing::Foreign
            }
            PeerRejection::BelowFloor { .. } => Closing::BelowFloor,
            PeerRejection::TooOld { .. } => Closing::TooOld,
        }
    }

    /// Serves an unknown peer, which is allowed a single membership query.
    async fn serve_unknown_peer(&self, connection: &Connection) {
        let served = timeout(HELLO_TIMEOUT, async {
            let Ok((send, recv)) = connection.accept_bi().await else { return };
            let request = Frames::of(recv, UNKNOWN_PEER_BYTES_MAX).next().await;
            if request.is_ok_and(|frame| frame.kind == FrameKind::GetMembers) {
                let admission = self.service.membership.admission.borrow().clone();
                discovery::receive(send, &admission).await;
            }
        });
        // On timeout, the peer sends its query again.
        let _ = served.await;
        connection.close(Closing::Unknown.into(), b"answered");
    }

    /// Accepts a peer's streams until its connection is closed.
    async fn serve(self: &Arc<Self>, connection: &Connection, peer: &Arc<RemotePeer>) {
        loop {
            tokio::select! {
                stream = connection.accept_uni() => {
                    let Ok(stream) = stream else { return };
                    let reader = FrameReader::new(stream, PEER_FRAME_BYTES_MAX);
                    self.spawn_read(connection, reader, Vec::new(), peer);
                }
                stream = connection.accept_bi() => {
                    let Ok((send, recv)) = stream else { return };
                    let listener = Arc::clone(self);
                    let peer = Arc::clone(peer);
                    task::spawn(async move { listener.serve_request(send, recv, &peer).await });
                }
            }
        }
    }

    /// Serves one request or transfer on a bidirectional stream.
    async fn serve_request(&self, send: SendStream, recv: RecvStream, peer: &RemotePeer) {
        let from = &peer.name;
        let mut frames = Frames::of(recv, PEER_FRAME_BYTES_MAX);
        let first = match frames.next().await {
            Ok(first) => first,
            Err(error) => return tracing::debug!("stream from {from} failed: {error}"),
        };
        let kind = match first.kind {
            FrameKind::ForwardRequest
            | FrameKind::Relay
            | FrameKind::Forward
            | FrameKind::ForwardLease
            | FrameKind::ForwardManage => PeerMessage::Forward,
            FrameKind::Fetch
            | FrameKind::FetchKeys
            | FrameKind::FetchRange
            | FrameKind::FetchValue
            | FrameKind::FetchSnapshot => PeerMessage::Fetch,
            FrameKind::GetMembers => PeerMessage::GetMembers,
            FrameKind::GetReport => PeerMessage::GetReport,
            _ => PeerMessage::Snapshot,
        };
        if !self.is_allowed(kind, peer) {
            // Drop the stream without a response.
            return tracing::debug!("{from} is not allowed to send {kind:?} messages");
        }
        match (kind, &self.receiver) {
            _ if first.kind == FrameKind::Relay => {
                (self.serve_relayed)(&first, send, &self.service).await
            }
            (PeerMessage::Forward, _) => {
                let is_allowed = || self.is_allowed(kind, peer);
                forwarded::receive(first, frames, send, from, &self.service, is_allowed).await;
            }
            _ if first.kind == FrameKind::FetchSnapshot => {
                fetch_snapshot::receive(&first, frames, send, from, &self.service).await;
            }
            (PeerMessage::Fetch, _) => fetch::receive(&first, send, from, &self.service).await,
            (PeerMessage::GetReport, _) => match top::request_in(&first) {
                Some(request) => top::respond(request, send, &self.service).await,
                None => reports::receive(&first, send, &self.service).await,
            },
            (PeerMessage::GetMembers, _) => {
                let admission = self.service.membership.admission.borrow().clone();
                discovery::receive(send, &admission).await;
            }
            (_, Some(receiver)) => {
                receiver.receive(first, frames, send, peer, &self.service).await;
            }
            (_, None) => tracing::debug!("ignoring a snapshot from {from} during repair"),
        }
    }

    /// Whether to accept a non-Raft message of this kind from this peer.
    fn is_allowed(&self, kind: PeerMessage, peer: &RemotePeer) -> bool {
        let leader = self.service.membership.leader().map(|(leader, _)| leader);
        let leads = leader == Some(peer.hello.from);
        self.service.membership.admission.borrow().is_allowed(kind, &peer.hello, leads)
    }

    /// Spawns a task that processes the frames already received, and then the rest of the stream.
    fn spawn_read(
        self: &Arc<Self>,
        connection: &Connection,
        reader: FrameReader,
        frames: Vec<Frame>,
        peer: &Arc<RemotePeer>,
    ) {
        let connection = connection.clone();
        let listener = Arc::clone(self);
        let peer = Arc::clone(peer);
        task::spawn_on(&self.runtime, async move {
            // Other stream errors mean that the connection was lost, which the dialler reports.
            let read = listener.read(reader, frames, &peer, connection.side().is_client()).await;
            if let Err(error @ quic::Error::Malformed(_)) = read {
                listener.on_malformed(&peer.name, &error);
                connection.close(Closing::Malformed.into(), b"malformed message");
            }
        });
    }

    async fn read(
        &self,
        mut reader: FrameReader,
        mut frames: Vec<Frame>,
        peer: &RemotePeer,
        is_reverse: bool,
    ) -> Result<(), quic::Error> {
        let from = peer.hello.from;
        let data = peer.hello.data;
        let mut messages: Vec<(Message, Option<Batch>)> = Vec::new();
        loop {
            for frame in frames.drain(..) {
                // A reverse link repeats its hello when it returns to a connection.
                if frame.kind == FrameKind::PeerHello && is_reverse {
                    continue;
                }
                if frame.kind == FrameKind::StateHash {
                    let value = proto::decode(&frame.body, "state hash")?;
                    if self.is_allowed(PeerMessage::StateHash, peer) {
                        self.service.inbox.push_state_hash(from, value);
                    }
                    continue;
                }
                if frame.kind == FrameKind::Resources {
                    let value = proto::peer::ResourceReport::decode(&frame.body)?;
                    if self.is_allowed(PeerMessage::Appended, peer) {
                        self.service.inbox.update(|input| {
                            input.resources.retain(|(id, _)| *id != from);
                            input.resources.push((from, value));
                        });
                    }
                    continue;
                }
                if frame.kind == FrameKind::SyncTime {
                    let value = proto::decode(&frame.body, "fsync duration")?;
                    // Accept an fsync time only from a peer that may send append responses.
                    if self.is_allowed(PeerMessage::Appended, peer) {
                        self.service.monitoring.slow_syncs.record(from, value);
                    }
                    continue;
                }
                let (message, batch) = decode_message(&frame.body)?;
                let is_its_own = message.from == from && message.data == data;
                if frame.kind != FrameKind::Raft || !is_its_own {
                    return Err(Malformed("message: wrong kind or sender").into());
                }
                messages.push((message.with_promise(peer.hello.promise_ms()), batch));
            }
            if !messages.is_empty() {
                self.service.inbox.receive(&mut messages).await;
            }
            if !reader.read_batch(&mut frames).await? {
                return Ok(());
            }
        }
    }
}

/// The name of a hello's sender, if it is an initial member of its cluster.
fn initial_name(hello: &PeerHello) -> Option<String> {
    Some(text::sanitize_fragment(hello.bootstrap.as_ref()?.members.get(&hello.from)?))
}

/// Reads the hello from the first stream. Also returns the stream and any further frames.
async fn read_hello(
    connection: &Connection,
) -> Result<(PeerHello, FrameReader, Vec<Frame>), quic::Error> {
    let lost = |error| quic::Error::Lost(quic::explain(&error));
    let stream = connection.accept_uni().await.map_err(lost)?;
    let mut reader = FrameReader::new(stream, HELLO_BYTES_MAX);
    let mut frames = Vec::new();
    let mut read = Ok(true);
    while frames.is_empty() {
        if !read? {
            return Err(quic::Error::Truncated);
        }
        read = reader.read_batch(&mut frames).await;
    }
    let first = frames.remove(0);
    if first.kind != FrameKind::PeerHello {
        return Err(Malformed("peer hello").into());
    }
    let theirs = Versions::at_start_of(&first.body)?;
    VERSIONS.common(theirs).ok_or(quic::Error::OtherVersions(theirs))?;
    // Report a read error only after the version check: other versions may frame data differently.
    read?;
    let hello: PeerHello = proto::decode(&first.body, "peer hello")?;
    if hello.peer_address.len().max(hello.client_address.len()) > CONTACT_BYTES_MAX {
        return Err(Malformed("peer address").into());
    }
    Ok((hello, reader, frames))
}

/// Timeout for the hello on a new connection.
const HELLO_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a removed member's connection stays open. Its messages are already ignored.
const REMOVAL_GRACE: Duration = Duration::from_millis(200);
/// Maximum peer frame size: the largest entry, preceded by a full message of small entries.
const PEER_FRAME_BYTES_MAX: usize = FRAME_BYTES_MAX + (1 << 20);
/// Maximum hello size. A hello lists all initial members, but its sender may be an unknown peer.
const HELLO_BYTES_MAX: usize = 64 << 10;
/// Frame size limit for unknown peers. A membership query has no body.
const UNKNOWN_PEER_BYTES_MAX: usize = 64;
