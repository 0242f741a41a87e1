//! Tracks peer connections for metrics and health reports.
//!
//! The diallers and the peer listener register each connection, or the reason there is none. QUIC
//! counts the traffic per connection, and a scrape adds it up.
//!
//! Totals are cumulative across reconnects. If a member opens too many connections, its oldest one
//! is closed.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use quinn::Connection;

use crate::health::Unreachable;
use crate::lock::Mutex;
use crate::metrics::{BUCKETS, Counter, Histogram};
use crate::proto::closing::Closing;
use crate::raft::NodeId;

/// The connections and traffic statistics of all peers.
#[derive(Default)]
pub struct Traffic(Mutex<BTreeMap<NodeId, PeerConnections>>);

/// The connections and traffic statistics of one peer.
#[derive(Default)]
struct PeerConnections {
    /// Open and recently closed connections, oldest first.
    open: Vec<Connection>,
    /// The outgoing connection, on which this node sends.
    link: Option<Connection>,
    /// The incoming connection that replaces `link` while the peer cannot be dialed.
    reverse: Option<Connection>,
    /// Why the peer has been unreachable since it last responded.
    unreachable_reason: Option<Unreachable>,
    /// The first of the consecutive samples at which the peer was unreachable.
    unreachable_since: Option<Instant>,
    /// Since when the peer has been reachable at every sample.
    connected_since: Option<Instant>,
    snapshot: TransferState,
    /// Traffic totals of the closed connections.
    ended: TrafficTotals,
    rtt: Histogram,
    failures: Counter,
}

/// The state of the latest snapshot transfer to a peer.
#[derive(Clone, Debug, Default)]
pub(crate) enum TransferState {
    /// The transfer succeeded, or there has been none.
    #[default]
    Done,
    /// The transfer is in progress.
    Running,
    /// The transfer failed for this reason.
    Failed(String),
}

/// Cumulative traffic between this node and one peer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TrafficTotals {
    /// Datagram bytes sent, including QUIC overhead.
    pub sent_bytes: u64,
    /// Datagram bytes received.
    pub received_bytes: u64,
    /// Packets that QUIC declared lost.
    pub lost_packets: u64,
}

/// Traffic statistics for one peer; see [`Traffic::read`].
#[derive(Clone, Copy, Debug)]
pub struct PeerTraffic {
    pub id: NodeId,
    /// Whether the outgoing connection to the peer is up.
    pub is_connected: bool,
    pub totals: TrafficTotals,
    /// Messages dropped because there was no connection or the send queue was full.
    pub failures: u64,
    /// The current QUIC congestion window.
    pub window_bytes: u64,
    /// Round-trip time samples per [`Histogram`] bucket.
    pub rtt: [u64; BUCKETS + 1],
    pub rtt_sum: Duration,
}

impl Traffic {
    /// Registers a new peer connection. If this node dialed it, it becomes the outgoing link.
    pub(crate) fn opened(&self, peer: NodeId, connection: &Connection) {
        let mut states = self.0.lock();
        let peer_state = states.entry(peer).or_default();
        peer_state.reap_closed();
        peer_state.open.push(connection.clone());
        peer_state.connected_since.get_or_insert_with(Instant::now);
        if connection.side().is_client() {
            peer_state.link = Some(connection.clone());
            peer_state.unreachable_reason = None;
            peer_state.unreachable_since = None;
        }
        let mut accepted = peer_state.open.iter().filter(|open| open.side().is_server());
        if accepted.clone().count() > ACCEPTED_MAX
            && let Some(oldest) = accepted.next()
        {
            oldest.close(Closing::Replaced.into(), b"replaced by newer connections");
        }
    }

    /// The newest open connection that the peer has dialed, on which it also accepts messages.
    pub(crate) fn reversible(&self, peer: NodeId) -> Option<Connection> {
        let mut states = self.0.lock();
        let peer_state = states.get_mut(&peer)?;
        peer_state.reap_closed();
        peer_state.open.iter().rfind(|open| open.side().is_server()).cloned()
    }

    /// Records on which incoming connection this node sends to a peer, if any.
    pub(crate) fn set_reverse(&self, peer: NodeId, connection: Option<Connection>) {
        if let Some(peer_state) = self.0.lock().get_mut(&peer) {
            peer_state.unreachable_since.take_if(|_| connection.is_some());
            peer_state.reverse = connection;
        }
    }

    /// Records why a peer is unreachable, or `None` if it is reachable again.
    pub(crate) fn set_unreachable(&self, peer: NodeId, unreachable_reason: Option<Unreachable>) {
        if let Some(peer_state) = self.0.lock().get_mut(&peer) {
            let earlier = std::mem::replace(&mut peer_state.unreachable_reason, unreachable_reason);
            if let (Some(unreachable_reason), Some(earlier)) =
                (&mut peer_state.unreachable_reason, earlier)
            {
                unreachable_reason.remember(&earlier);
            }
        }
    }

    /// Records the state of the snapshot transfer to a peer.
    pub(crate) fn set_transfer(&self, peer: NodeId, snapshot: TransferState) {
        if let Some(peer_state) = self.0.lock().get_mut(&peer) {
            peer_state.snapshot = snapshot;
        }
    }

    /// The state of the latest snapshot transfer to a peer.
    pub(crate) fn snapshot(&self, peer: NodeId) -> TransferState {
        self.0.lock().get(&peer).map(|peer_state| peer_state.snapshot.clone()).unwrap_or_default()
    }

    /// Why a peer is unreachable, or `None` if it is reachable.
    pub(crate) fn unreachable_reason(&self, peer: NodeId) -> Option<Unreachable> {
        self.unreachable_reasons().into_iter().find(|(id, _)| *id == peer)?.1
    }

    /// All peers, each with the reason if it is unreachable.
    pub(crate) fn unreachable_reasons(&self) -> Vec<(NodeId, Option<Unreachable>)> {
        let mut states = self.0.lock();
        let each = states.iter_mut().map(|(&id, peer_state)| {
            peer_state.reap_closed();
            (id, peer_state.unreachable())
        });
        each.collect()
    }

    /// For how long a peer has been unreachable, to within a second.
    pub(crate) fn unreachable_for(&self, peer: NodeId) -> Option<Duration> {
        Some(self.0.lock().get(&peer)?.unreachable_since?.elapsed())
    }

    /// For how long a peer has been reachable, to within a second; `None` if it is unreachable.
    pub fn connected_for(&self, peer: NodeId) -> Option<Duration> {
        let since = self.0.lock().get(&peer)?.connected_since;
        let is_connected = self.unreachable_reason(peer).is_none() || self.is_dialed_by(peer);
        is_connected.then(|| since.map_or(Duration::ZERO, |since| since.elapsed()))
    }

    /// Whether a peer has just started, so that only its own connection is open so far.
    fn is_dialed_by(&self, peer: NodeId) -> bool {
        self.0.lock().get(&peer).is_some_and(|it| it.link.is_none() && !it.open.is_empty())
    }

    /// Whether any peer has an open connection to this node.
    pub(crate) fn has_incoming(&self) -> bool {
        let is_incoming = |it: &Connection| it.side().is_server() && it.close_reason().is_none();
        self.0.lock().values().any(|peer_state| peer_state.open.iter().any(is_incoming))
    }

    /// Counts a dropped message. Messages to removed peers are not counted.
    pub(crate) fn failed(&self, peer: NodeId) {
        if let Some(peer_state) = self.0.lock().get(&peer) {
            peer_state.failures.add(1);
        }
    }

    /// Sets the tracked peers, including any that have never been reached.
    pub(crate) fn follow(&self, peers: &BTreeSet<NodeId>) {
        let mut states = self.0.lock();
        states.retain(|id, _| peers.contains(id));
        for &id in peers {
            states.entry(id).or_default();
        }
    }

    /// Samples the current round-trip times. Called once per second.
    pub(crate) fn sample(&self) {
        for peer_state in self.0.lock().values_mut() {
            peer_state.reap_closed();
            let is_down = peer_state.unreachable().is_some();
            let since = peer_state.connected_since;
            peer_state.connected_since = (!is_down).then(|| since.unwrap_or_else(Instant::now));
            let since = peer_state.unreachable_since;
            peer_state.unreachable_since = is_down.then(|| since.unwrap_or_else(Instant::now));
            if let Some(link) = peer_state.sending() {
                let rtt = u64::try_from(link.rtt().as_nanos()).unwrap_or(u64::MAX);
                peer_state.rtt.observe(rtt, 1);
            }
        }
    }

    /// The connection on which this node sends to a peer, if it is up.
    pub(crate) fn link(&self, to: NodeId) -> Option<Connection> {
        let mut states = self.0.lock();
        let peer_state = states.get_mut(&to)?;
        peer_state.reap_closed();
        peer_state.sending().cloned()
    }

    /// The traffic statistics of each peer.
    pub fn read(&self) -> Vec<PeerTraffic> {
        let mut states = self.0.lock();
        let read = states.iter_mut().map(|(&id, peer_state)| {
            peer_state.reap_closed();
            let mut totals = peer_state.ended;
            peer_state.open.iter().for_each(|connection| totals.add(connection));
            PeerTraffic {
                id,
                is_connected: peer_state.sending().is_some(),
                totals,
                failures: peer_state.failures.get(),
                window_bytes: peer_state.sending().map_or(0, |link| link.stats().path.cwnd),
                rtt: peer_state.rtt.counts(),
                rtt_sum: peer_state.rtt.sum(),
            }
        });
        read.collect()
    }
}

impl PeerConnections {
    fn sending(&self) -> Option<&Connection> {
        self.reverse.as_ref().or(self.link.as_ref())
    }

    fn unreachable(&self) -> Option<Unreachable> {
        let fresh = || Unreachable { is_closed: false, why: "not connected".to_owned() };
        let reason = self.unreachable_reason.clone().or_else(|| self.link.is_none().then(fresh));
        reason.filter(|_| self.reverse.is_none())
    }

    /// Adds closed connections to the totals, and drops them.
    fn reap_closed(&mut self) {
        let open = &mut self.open;
        let ended = &mut self.ended;
        open.retain(|connection| {
            let has_ended = connection.close_reason().is_some();
            if has_ended {
                ended.add(connection);
            }
            !has_ended
        });
        self.reverse.take_if(|link| link.close_reason().is_some());
        self.link.take_if(|link| link.close_reason().is_some());
    }
}

impl TrafficTotals {
    fn add(&mut self, connection: &Connection) {
        let stats = connection.stats();
        self.sent_bytes += stats.udp_tx.bytes;
        self.received_bytes += stats.udp_rx.bytes;
        self.lost_packets += stats.path.lost_packets;
    }
}

/// Maximum incoming connections per member: one in use, a replacement, and abandoned attempts.
const ACCEPTED_MAX: usize = 8;
