//! Outgoing connections (links) to other nodes.
//!
//! Each node dials every peer and sends on the connection that it dialed, so simultaneous dials
//! need no tie-break. It sends on an accepted connection only to its leader, and to a peer that it
//! cannot dial.
//!
//! A link has two streams: `control` has priority and carries the hello, votes, heartbeats and read
//! confirmations, while `append` carries entries, their acknowledgements and commit notices.
//!
//! A message to a disconnected peer is dropped, as a network would drop it. Raft retransmits.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use quinn::Connection;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::sleep;

use super::dialler::{Dialler, Established, LinkContext, LinkState};
use crate::lock::Mutex;
use crate::node::Peer;
use crate::proto;
use crate::proto::closing::Closing;
use crate::proto::frame::{FrameKind, HEADER_BYTES, encode_frame, encode_header};
use crate::proto::peer::{ResourceReport, StateHash, SyncTime, encode_message};
use crate::quic::fallback::{self, Routes};
use crate::quic::{FrameWriter, PushError};
use crate::raft::{Body, DataId, Message, NOTICE_ROUND, NodeId};
use crate::task;
use crate::wal::Batch;

/// The outgoing links to all peers.
pub(crate) struct Links {
    links: BTreeMap<NodeId, Link>,
    context: Arc<LinkContext>,
    routes: Arc<Routes>,
}

struct Link {
    name: String,
    data: Option<DataId>,
    /// The peer's addresses, most likely first.
    addresses: Arc<Mutex<Vec<String>>>,
    up: Arc<Mutex<LinkState>>,
    task: JoinHandle<()>,
}

impl Links {
    pub(crate) fn new(context: LinkContext) -> Links {
        let routes = fallback::routes(&context.endpoint).expect("`quic` has opened the endpoint");
        Links { links: BTreeMap::new(), context: Arc::new(context), routes }
    }

    /// Updates the links to exactly these peers and their current addresses.
    pub(crate) fn follow(&mut self, mut peers: BTreeMap<NodeId, Peer>) {
        let LinkContext { own, advertised, etcd_peers, .. } = &*self.context;
        if etcd_peers.is_none() {
            // The member that a rejoined node replaces has this node's name and address.
            peers.retain(|id, peer| id > own || peer.name != advertised.name);
        }
        let ids: BTreeSet<NodeId> = peers.keys().copied().collect();
        self.context.service.monitoring.traffic.follow(&ids);
        self.links.retain(|id, link| {
            peers.get(id).is_some_and(|peer| peer.name == link.name && link.targets(peer.data))
        });
        for (id, Peer { name, data, addresses }) in peers {
            if let Some(link) = self.links.get_mut(&id) {
                // Keep an open connection. The new addresses are used for the next reconnect.
                *link.addresses.lock() = addresses;
                link.data = data;
                continue;
            }
            let up = Arc::default();
            let addresses = Arc::new(Mutex::new(addresses));
            let dialler = Dialler {
                context: Arc::clone(&self.context),
                routes: Arc::clone(&self.routes),
                to: id,
                name: name.clone(),
                data,
                addresses: Arc::clone(&addresses),
                up: Arc::clone(&up),
                is_dialed: watch::Sender::new(false),
            };
            let task = task::spawn(dialler.run());
            self.links.insert(id, Link { name, data, addresses, up, task });
        }
    }

    /// State shared by all links.
    pub(crate) fn context(&self) -> &Arc<LinkContext> {
        &self.context
    }

    /// Names of the peers that are not connected.
    pub(crate) fn missing(&self) -> Vec<&str> {
        let missing = self.links.values().filter(|link| link.up().is_none());
        missing.map(|link| link.name.as_str()).collect()
    }

    /// Queues messages for sending. Everything queued on a stream is written in one batch.
    pub(crate) fn send(&self, messages: impl Iterator<Item = (Message, Vec<Batch>)>) {
        for (message, batches) in messages {
            let traffic = &self.context.service.monitoring.traffic;
            let Some(up) = self.links.get(&message.to).and_then(Link::up) else {
                traffic.failed(message.to);
                continue;
            };
            let stream = match message.body {
                Body::AppendEntries { .. }
                | Body::Heartbeat { round: NOTICE_ROUND, .. }
                | Body::Appended { .. }
                | Body::AppendRejected { .. } => &up.append,
                _ => &up.control,
            };
            if queue(stream, &message, &batches).is_err() {
                // The peer is reading too slowly. Drop the message; Raft retransmits.
                tracing::debug!("the send queue to {} is full", message.to);
                traffic.failed(message.to);
            }
        }
    }

    /// Sends this node's state hash to all peers.
    pub(crate) fn send_state_hash(&self, hash: StateHash) {
        for up in self.links.values().filter_map(Link::up) {
            // Ignore a full queue: the peer gets the next hash.
            let _ = up.control.push(|buffer| {
                encode_frame(buffer, FrameKind::StateHash, 0, |body| proto::encode(&hash, body));
            });
        }
    }

    /// Sends the leader the fsync duration for the entries that are acknowledged next.
    pub(crate) fn send_sync_time(&self, leader: NodeId, time: SyncTime) {
        if let Some(up) = self.links.get(&leader).and_then(Link::up) {
            // Ignore a full queue: the leader then assumes that the fsync was fast.
            let _ = up.append.push(|buffer| {
                encode_frame(buffer, FrameKind::SyncTime, 0, |body| proto::encode(&time, body));
            });
        }
    }

    /// Sends this node's resources to a peer, ahead of the next acknowledgment.
    pub(crate) fn send_resources(&self, to: NodeId, resources: &ResourceReport) {
        if let Some(up) = self.links.get(&to).and_then(Link::up) {
            // Ignore a full queue: the peer gets the next report.
            let _ = up.append.push(|buffer| {
                let kind = FrameKind::Resources;
                encode_frame(buffer, kind, 0, |body| resources.encode(body));
            });
        }
    }

    /// The connections that are up.
    pub(crate) fn connections(&self) -> Vec<Connection> {
        self.links.values().filter_map(Link::up).map(|up| up.connection).collect()
    }

    /// The connection to a peer, if it is up.
    pub(crate) fn connection(&self, peer: NodeId) -> Option<Connection> {
        self.links.get(&peer).and_then(Link::up).map(|up| up.connection)
    }

    /// Like [`Links::connection`], but prefers the dialed connection even to the leader.
    pub(crate) fn own_connection(&self, peer: NodeId) -> Option<Connection> {
        let up = self.links.get(&peer)?.up.lock();
        up.own().or(up.current()).map(|up| up.connection.clone())
    }

    /// Waits briefly for queued messages to be sent before shutdown.
    pub(crate) async fn flush(&self) {
        for _ in 0..FLUSH_ROUNDS {
            let waits = |link: &Link| {
                link.up().is_some_and(|up| up.control.queued_bytes() + up.append.queued_bytes() > 0)
            };
            if !self.links.values().any(waits) {
                break;
            }
            sleep(Duration::from_millis(1)).await;
        }
    }
}

impl Drop for Link {
    fn drop(&mut self) {
        self.task.abort();
        if let Some(up) = &self.up.lock().dialed {
            up.connection.close(Closing::Done.into(), b"not needed any more");
        }
    }
}

impl Link {
    /// Whether this link's peer has the data directory ID `data`. True if its ID is not yet known.
    fn targets(&self, data: Option<DataId>) -> bool {
        self.data.is_none() || self.data == data
    }

    fn up(&self) -> Option<Established> {
        self.up.lock().current().cloned()
    }
}

/// Queues a Raft message with its log entries. A single large batch of entries, typical for new
/// proposals, is queued by reference instead of being copied.
fn queue(stream: &FrameWriter, message: &Message, batches: &[Batch]) -> Result<(), PushError> {
    if let [batch] = batches
        && batch.byte_len() >= SHARE_BYTES_MIN
    {
        let mut head = vec![0; HEADER_BYTES];
        encode_message(message, &mut head);
        let body_bytes = head.len() - HEADER_BYTES + batch.byte_len();
        head[..HEADER_BYTES].copy_from_slice(&encode_header(FrameKind::Raft, 0, body_bytes));
        return stream.push_shared(&head, batch.bytes());
    }
    stream.push(|buffer| {
        encode_frame(buffer, FrameKind::Raft, 0, |body| {
            encode_message(message, body);
            for batch in batches {
                body.extend_from_slice(&batch.bytes());
            }
        });
    })
}

const FLUSH_ROUNDS: usize = 50;
/// Minimum size of an entry batch that is queued by reference. Copying a smaller one is cheaper.
const SHARE_BYTES_MIN: usize = 4 << 10;
