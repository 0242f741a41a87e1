//! Tracks peer connections for metrics and health reports.
//!
//! The diallers and the peer listener register each connection, or the reason there is none. QUIC
//! counts the traffic per connection, and a scrape adds it up.
//!
//! Totals are cumulative across reconnects. If a member opens too many connections, its oldest one
//! is closed.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quinn::Connection;

use crate::health::Silence;
use crate::lock::Mutex;
use crate::metrics::{BUCKETS, Counter, Histogram};
use crate::proto::closing::Closing;
use crate::raft::NodeId;

/// The connections and traffic statistics of all peers.
#[derive(Default)]
pub struct Traffic(Mutex<BTreeMap<NodeId, Line>>);

/// The connections and traffic statistics of one peer.
#[derive(Default)]
struct Line {
    /// Open and recently closed connections, oldest first.
    open: Vec<Connection>,
    /// The outgoing connection, on which this node sends.
    link: Option<Connection>,
    /// Why the peer has been unreachable since it last responded.
    silence: Option<Silence>,
    snapshot: Transfer,
    /// Traffic totals of the closed connections.
    ended: Passed,
    rtt: Histogram,
    failures: Counter,
}

/// The state of the latest snapshot transfer to a peer.
#[derive(Clone, Debug, Default)]
pub(crate) enum Transfer {
    /// The transfer succeeded, or there has been none.
    #[default]
    Done,
    /// The transfer is in progress.
    Runs,
    /// The transfer failed for this reason.
    Failed(String),
}

/// Cumulative traffic between this node and one peer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Passed {
    /// UDP payload bytes sent, including QUIC overhead.
    pub sent_bytes: u64,
    /// UDP payload bytes received.
    pub received_bytes: u64,
    /// Packets that QUIC declared lost.
    pub lost_packets: u64,
}

/// Traffic statistics for one peer; see [`Traffic::read`].
#[derive(Clone, Copy, Debug)]
pub struct Peer {
    pub id: NodeId,
    /// Whether the outgoing connection to the peer is up.
    pub is_connected: bool,
    pub passed: Passed,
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
        let mut lines = self.0.lock();
        let line = lines.entry(peer).or_default();
        line.settle();
        line.open.push(connection.clone());
        if connection.side().is_client() {
            line.link = Some(connection.clone());
            line.silence = None;
        }
        let mut accepted = line.open.iter().filter(|open| open.side().is_server());
        if accepted.clone().count() > ACCEPTED_MAX
            && let Some(oldest) = accepted.next()
        {
            oldest.close(Closing::Replaced.into(), b"newer connections of this node");
        }
    }

    /// Records why a peer is unreachable, or `None` if it is reachable again.
    pub(crate) fn heard(&self, peer: NodeId, silence: Option<Silence>) {
        if let Some(line) = self.0.lock().get_mut(&peer) {
            let earlier = std::mem::replace(&mut line.silence, silence);
            if let (Some(silence), Some(earlier)) = (&mut line.silence, earlier) {
                silence.remember(&earlier);
            }
        }
    }

    /// Records the state of the snapshot transfer to a peer.
    pub(crate) fn transfers(&self, peer: NodeId, snapshot: Transfer) {
        if let Some(line) = self.0.lock().get_mut(&peer) {
            line.snapshot = snapshot;
        }
    }

    /// The state of the latest snapshot transfer to a peer.
    pub(crate) fn snapshot(&self, peer: NodeId) -> Transfer {
        self.0.lock().get(&peer).map(|line| line.snapshot.clone()).unwrap_or_default()
    }

    /// Why a peer is unreachable, or `None` if it is reachable.
    pub(crate) fn silence(&self, peer: NodeId) -> Option<Silence> {
        self.silences().into_iter().find(|(id, _)| *id == peer)?.1
    }

    /// All peers, each with the reason if it is unreachable.
    pub(crate) fn silences(&self) -> Vec<(NodeId, Option<Silence>)> {
        let mut lines = self.0.lock();
        let each = lines.iter_mut().map(|(&id, line)| {
            line.settle();
            let fresh = || Silence { is_closed: false, why: "not connected".to_owned() };
            (id, line.silence.clone().or_else(|| line.link.is_none().then(fresh)))
        });
        each.collect()
    }

    /// Counts a dropped message. Messages to removed peers are not counted.
    pub(crate) fn failed(&self, peer: NodeId) {
        if let Some(line) = self.0.lock().get(&peer) {
            line.failures.add(1);
        }
    }

    /// Sets the tracked peers, including any that have never been reached.
    pub(crate) fn follow(&self, peers: &BTreeSet<NodeId>) {
        let mut lines = self.0.lock();
        lines.retain(|id, _| peers.contains(id));
        for &id in peers {
            lines.entry(id).or_default();
        }
    }

    /// Samples the current round-trip times. Called once per second.
    pub(crate) fn sample(&self) {
        for line in self.0.lock().values_mut() {
            line.settle();
            if let Some(link) = &line.link {
                let rtt = u64::try_from(link.rtt().as_nanos()).unwrap_or(u64::MAX);
                line.rtt.observe(rtt, 1);
            }
        }
    }

    /// The outgoing connection to a peer, if it is up.
    pub(crate) fn link(&self, to: NodeId) -> Option<Connection> {
        let mut lines = self.0.lock();
        let line = lines.get_mut(&to)?;
        line.settle();
        line.link.clone()
    }

    /// The traffic statistics of each peer.
    pub fn read(&self) -> Vec<Peer> {
        let mut lines = self.0.lock();
        let read = lines.iter_mut().map(|(&id, line)| {
            line.settle();
            let mut passed = line.ended;
            line.open.iter().for_each(|connection| passed.add(connection));
            Peer {
                id,
                is_connected: line.link.is_some(),
                passed,
                failures: line.failures.get(),
                window_bytes: line.link.as_ref().map_or(0, |link| link.stats().path.cwnd),
                rtt: line.rtt.counts(),
                rtt_sum: line.rtt.sum(),
            }
        });
        read.collect()
    }
}

impl Line {
    /// Adds closed connections to the totals, and drops them.
    fn settle(&mut self) {
        let (open, ended) = (&mut self.open, &mut self.ended);
        open.retain(|connection| {
            let has_ended = connection.close_reason().is_some();
            if has_ended {
                ended.add(connection);
            }
            !has_ended
        });
        self.link.take_if(|link| link.close_reason().is_some());
    }
}

impl Passed {
    fn add(&mut self, connection: &Connection) {
        let stats = connection.stats();
        self.sent_bytes += stats.udp_tx.bytes;
        self.received_bytes += stats.udp_rx.bytes;
        self.lost_packets += stats.path.lost_packets;
    }
}

/// Maximum incoming connections per member: its link, a replacement, and abandoned attempts.
const ACCEPTED_MAX: usize = 8;
