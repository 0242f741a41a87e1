//! A scriptable fake node that speaks the client protocol, without consensus or a disk.

mod state;
mod watches;

use std::net::SocketAddr;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use quinn::crypto::rustls::QuicServerConfig;
use tokio::sync::Semaphore;

use self::state::{Shared, apply};
use crate::pki::{Authority, Credentials, Issue, Role};
use crate::proto::client::{
    ClusterFingerprint, Get, HelloReply, MemberInfo, Meta, Refusal, Reply, RoleName, Row, Scan,
    ScanMode, Status,
};
use crate::proto::command::{Command, Outcome, SessionId};
use crate::proto::frame::{Frame, FrameKind, encode_frame};
use crate::proto::handshake::TailWith;
use crate::proto::limits::{FRAME_BYTES_MAX, LARGE_BYTES, SMALL_BYTES};
use crate::proto::{decode, encode};
use crate::quic::{self, FrameReader, PortKind};
use crate::tls;

use crate::client::{Client, Options};

/// A timeout that no operation reaches, even on a heavily loaded machine.
pub(super) const LONG_TIMEOUT: Duration = Duration::from_secs(60);

/// What a fake node does with the next write or get request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Act {
    /// Serves the request normally.
    Serve,
    /// Rejects the request.
    Refuse(Refusal),
    /// Applies the request, then closes the connection without responding.
    ApplyAndDrop,
    /// Closes the connection without applying the request.
    Drop,
    /// Never responds.
    Ignore,
    /// Responds with this outcome.
    Respond(Outcome),
}

pub(super) struct Cluster {
    pub(super) shared: Arc<Mutex<Shared>>,
    pub(super) addresses: Vec<SocketAddr>,
    pub(super) endpoints: Vec<quinn::Endpoint>,
    members: Vec<MemberInfo>,
    pub(super) dir: tempfile::TempDir,
}

impl Cluster {
    /// Starts `nodes` nodes, with node 1 as the leader.
    pub(super) fn start(nodes: u64) -> Cluster {
        let dir = tempfile::tempdir().unwrap();
        let ca = Authority::create(dir.path(), "test").unwrap();
        ca.issue_client("client", Role::ReadWrite, Issue::default()).unwrap();
        let shared = Arc::new(Mutex::new(Shared { leader: 1, ..Shared::default() }));
        let mut endpoints = Vec::new();
        for id in 1..=nodes {
            let name = format!("n{id}");
            ca.issue_node(&name, &["127.0.0.1".into()], Issue::default()).unwrap();
            let credentials = Credentials::load(dir.path(), &name).unwrap();
            let any_port = "127.0.0.1:0".parse().unwrap();
            endpoints.push(
                quic::server_endpoint(
                    PortKind::Client,
                    any_port,
                    &credentials,
                    None,
                    &Default::default(),
                )
                .unwrap(),
            );
        }
        let addresses: Vec<_> =
            endpoints.iter().map(|endpoint| endpoint.local_addr().unwrap()).collect();
        let members: Vec<_> = (1..)
            .zip(&addresses)
            .map(|(id, address)| MemberInfo {
                id,
                name: format!("n{id}"),
                client_address: address.to_string(),
                peer_address: String::new(),
                kind: crate::proto::client::MemberKind::Voter,
            })
            .collect();
        let cluster = Cluster { shared, addresses, endpoints, members, dir };
        for (id, endpoint) in (1..).zip(&cluster.endpoints) {
            cluster.serve(id, endpoint.clone());
        }
        cluster
    }

    /// Runs node `id` on an endpoint.
    pub(super) fn serve(&self, id: u64, endpoint: quinn::Endpoint) {
        let shared = Arc::clone(&self.shared);
        let members = self.members.clone();
        tokio::spawn(Node { id, shared, members }.serve(endpoint));
    }

    /// Starts one node that accepts no QUIC datagrams, like a 0.1.4 node.
    pub(super) fn start_without_datagrams() -> Cluster {
        let (cluster, kind) = (Cluster::start(1), PortKind::Client);
        let credentials = Credentials::load(cluster.dir.path(), "n1").unwrap();
        let tls = tls::server(kind, kind.alpn(), &credentials).unwrap();
        let crypto = QuicServerConfig::try_from(tls).unwrap();
        let mut transport = quinn::TransportConfig::default();
        transport.datagram_receive_buffer_size(None);
        let mut config = quinn::ServerConfig::with_crypto(Arc::new(crypto));
        config.transport_config(Arc::new(transport));
        cluster.endpoints[0].set_server_config(Some(config));
        cluster
    }

    pub(super) async fn client(&self) -> Client {
        Client::connect(self.options(1)).await.unwrap()
    }

    /// Client options with this node as the only endpoint.
    pub(super) fn options(&self, node: usize) -> Options {
        Options {
            endpoints: vec![self.addresses[node - 1].to_string()],
            certs: Path::to_path_buf(self.dir.path()),
            name: "client".into(),
            timeout: LONG_TIMEOUT,
        }
    }

    pub(super) fn act(&self, node: u64, acts: impl IntoIterator<Item = Act>) {
        self.with(|shared| shared.acts.entry(node).or_default().extend(acts));
    }

    /// Waits until the shared state satisfies the predicate.
    pub(super) async fn until(&self, predicate: impl Fn(&mut Shared) -> bool) {
        let waited = async {
            while !self.with(&predicate) {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        tokio::time::timeout(LONG_TIMEOUT, waited).await.expect("the condition becomes true");
    }

    pub(super) fn with<T>(&self, f: impl FnOnce(&mut Shared) -> T) -> T {
        f(&mut self.shared.lock().unwrap())
    }
}

#[derive(Clone)]
struct Node {
    id: u64,
    shared: Arc<Mutex<Shared>>,
    members: Vec<MemberInfo>,
}

impl Node {
    async fn serve(self, endpoint: quinn::Endpoint) {
        while let Some(incoming) = endpoint.accept().await {
            let node = self.clone();
            tokio::spawn(async move {
                let Ok((connection, _)) = quic::accept(incoming).await else { return };
                tokio::spawn(node.clone().datagrams(connection.clone()));
                let mut first = true;
                while let Ok((send, receive)) = connection.accept_bi().await {
                    if !std::mem::take(&mut first) {
                        node.shared.lock().unwrap().own_streams += 1;
                    }
                    tokio::spawn(node.clone().stream(connection.clone(), send, receive));
                }
            });
        }
    }

    async fn datagrams(self, connection: quinn::Connection) {
        while let Ok(datagram) = connection.read_datagram().await {
            let frame = Frame::from_datagram(&datagram).unwrap();
            let (node, connection) = (self.clone(), connection.clone());
            tokio::spawn(async move {
                node.wait_while(|shared| shared.frozen.contains(&node.id)).await;
                let bytes = node.respond(&frame).unwrap();
                let takes = node.shared.lock().unwrap().keep_alive_takes;
                tokio::time::sleep(takes).await;
                if !bytes.is_empty() {
                    let _ = connection.send_datagram(bytes.into());
                }
            });
        }
    }

    async fn wait_while(&self, condition: impl Fn(&Shared) -> bool) {
        while condition(&self.shared.lock().unwrap()) {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    async fn stream(
        self,
        connection: quinn::Connection,
        mut send: quinn::SendStream,
        mut receive: quinn::RecvStream,
    ) {
        if self.shared.lock().unwrap().unread {
            if let Ok(Some(_)) = receive.received_reset().await {
                self.shared.lock().unwrap().resets += 1;
            }
            return;
        }
        if self.shared.lock().unwrap().holds_bulk {
            // Like a node, grant a connection window that one unread stream cannot fill.
            connection.set_receive_window((1_u32 << 20).into());
        }
        let mut reader = FrameReader::new(receive, FRAME_BYTES_MAX);
        let mut frames = Vec::new();
        let one_writer = Semaphore::new(1);
        loop {
            self.wait_while(|shared| shared.is_stopped).await;
            let Ok(true) = reader.read_batch(&mut frames).await else { break };
            for frame in frames.drain(..) {
                let is_bulk = frame.body.len() > SMALL_BYTES;
                self.wait_while(|it| it.frozen.contains(&self.id) || (is_bulk && it.holds_bulk))
                    .await;
                if frame.kind == FrameKind::Watch {
                    return watches::serve(&self.shared, self.id, &frame, &mut send).await;
                }
                if frame.body.len() > LARGE_BYTES {
                    let takes = self.shared.lock().unwrap().large_takes;
                    tokio::time::sleep(takes).await;
                }
                let Some(bytes) = self.respond(&frame) else {
                    connection.close(7u32.into(), b"scripted");
                    return;
                };
                let _writing = one_writer.acquire().await.unwrap();
                if send.write_all(&bytes).await.is_err() {
                    return;
                }
            }
        }
        let _ = send.finish();
    }

    /// Returns the bytes to send back, or `None` to close the connection.
    fn respond(&self, frame: &Frame) -> Option<Vec<u8>> {
        let mut shared = self.shared.lock().unwrap();
        let mut out = Vec::new();
        let id = frame.request_id;
        if frame.kind == FrameKind::Hello {
            let leader = Some(shared.leader).filter(|&leader| leader > 0);
            reply(&mut out, id, &Reply::Hello(self.hello(leader, &shared)));
            return Some(out);
        }
        if shared.mute.contains(&self.id) {
            return Some(out);
        }
        if frame.kind == FrameKind::Status {
            shared.pings.push(self.id);
            reply(&mut out, id, &Reply::Status(Box::new(self.status(&shared))));
            return Some(out);
        }
        let node = self.reached(&shared, frame);
        let opens = matches!(decode(&frame.body, "c"), Ok(Command::OpenSession));
        let ends = matches!(decode(&frame.body, "c"), Ok(Command::CloseSession(_)));
        let act = if is_write(frame) && (opens || ends) {
            None
        } else {
            shared.acts.get_mut(&node).and_then(|acts| acts.pop_front())
        };
        match act {
            Some(Act::Refuse(refusal)) => reply(&mut out, id, &Reply::Refused(refusal)),
            Some(Act::Ignore) => self.note(&mut shared, frame),
            Some(Act::Drop) => {
                self.note(&mut shared, frame);
                return None;
            }
            Some(Act::ApplyAndDrop) => {
                self.serve_one(&mut shared, frame, &mut out);
                return None;
            }
            Some(Act::Respond(outcome)) => {
                self.note(&mut shared, frame);
                reply(&mut out, id, &Reply::Outcome(outcome));
            }
            None | Some(Act::Serve) if shared.leader != node && !is_local(frame) => {
                let leader = Some(shared.leader).filter(|&leader| leader > 0);
                reply(&mut out, id, &Reply::Refused(Refusal::NotLeader { leader }));
            }
            None | Some(Act::Serve) => self.serve_one(&mut shared, frame, &mut out),
        }
        if shared.reverse_batch > 0 && frame.kind == FrameKind::Get {
            shared.buffered.push((id, std::mem::take(&mut out)));
            if shared.buffered.len() == shared.reverse_batch {
                out = shared.buffered.drain(..).rev().flat_map(|(_, bytes)| bytes).collect();
            }
        }
        Some(out)
    }

    /// The node that handles the request: the leader for a forwarded write, otherwise this node.
    fn reached(&self, shared: &Shared, frame: &Frame) -> u64 {
        let is_forwarded = frame.kind == FrameKind::WriteAnywhere && shared.leader > 0;
        if is_forwarded { shared.leader } else { self.id }
    }

    fn note(&self, shared: &mut Shared, frame: &Frame) {
        let (session, seq, below) = match decode(&frame.body, "c") {
            Ok(Command::Write { session, seq, acked_below, .. }) => (session, seq, acked_below),
            Ok(Command::WriteOnce { id, since_index, .. }) => (SessionId(id), 0, since_index),
            _ => return,
        };
        shared.writes.push((self.reached(shared, frame), session, seq, below));
    }

    fn serve_one(&self, shared: &mut Shared, frame: &Frame, out: &mut Vec<u8>) {
        self.note(shared, frame);
        let id = frame.request_id;
        match frame.kind {
            FrameKind::Write | FrameKind::WriteAnywhere => {
                let command: Command<'_> = decode(&frame.body, "command").unwrap();
                let outcome = apply(shared, &command);
                reply(out, id, &Reply::Outcome(outcome));
            }
            FrameKind::Get => {
                let get: Get<'_> = decode(&frame.body, "get").unwrap();
                match shared.store.get(get.key) {
                    Some((value, revision)) => {
                        let meta = Meta { revision: *revision, ..Meta::default() };
                        reply(out, id, &Reply::Value { meta, value });
                    }
                    None => reply(out, id, &Reply::NotFound),
                }
            }
            FrameKind::Scan => {
                let request: Scan<'_> = decode(&frame.body, "scan").unwrap();
                shared.scans_at.push(request.revision);
                scan(shared, &request, id, out);
            }
            FrameKind::Transact => reply(out, id, &state::transact(shared, &frame.body)),
            FrameKind::Lease => reply(out, id, &state::lease_request(shared, &frame.body)),
            _ => panic!("a client sent {:?}", frame.kind),
        }
    }

    fn hello(&self, leader: Option<u64>, shared: &Shared) -> HelloReply {
        let mut members = self.members.clone();
        let is_standalone = shared.standalone == Some(self.id);
        members.retain(|member| {
            if is_standalone { member.id == self.id } else { !shared.gone.contains(&member.id) }
        });
        let is_behind = shared.behind == Some(self.id);
        if is_behind {
            members.pop();
        }
        if let Some(address) = &shared.address {
            members[0].client_address.clone_from(address);
        }
        let leader = if is_standalone { Some(self.id) } else { leader };
        let mark = ClusterFingerprint {
            bootstrap: 1 + u64::from(is_standalone),
            ..ClusterFingerprint::default()
        };
        let node_id = self.id;
        let value_bytes_max = 4 << 20;
        HelloReply {
            version: 1,
            node_id,
            leader,
            members,
            value_bytes_max,
            applied_index: if is_behind { 6 } else { 7 },
            tail: TailWith(mark),
        }
    }

    fn status(&self, shared: &Shared) -> Status {
        let leads = shared.leader == self.id;
        Status {
            node_id: self.id,
            name: format!("n{}", self.id),
            cluster: "test".into(),
            version: "0".into(),
            role: if leads { RoleName::Leader } else { RoleName::Follower },
            term: if shared.partitioned == Some(self.id) { 0 } else { shared.leader },
            leader: Some(shared.leader),
            commit_index: shared.revision,
            applied_index: shared.revision,
            last_log_index: shared.revision,
            durable_index: shared.revision,
            keys: shared.store.len() as u64,
            revision: shared.revision,
            ..Status::default()
        }
    }
}

fn is_write(frame: &Frame) -> bool {
    matches!(frame.kind, FrameKind::Write | FrameKind::WriteAnywhere)
}

fn is_local(frame: &Frame) -> bool {
    use crate::proto::client::Consistency::Local;
    match frame.kind {
        FrameKind::Get => decode::<Get<'_>>(&frame.body, "get").unwrap().consistency == Local,
        FrameKind::Scan => decode::<Scan<'_>>(&frame.body, "scan").unwrap().consistency == Local,
        _ => false,
    }
}

fn scan(shared: &Shared, scan: &Scan<'_>, id: u64, out: &mut Vec<u8>) {
    let to = scan.to.map(|to| to.to_vec());
    let inside = |key: &[u8]| key >= scan.from && to.as_deref().is_none_or(|to| key < to);
    let mut rows: Vec<_> = shared.store.iter().filter(|(key, _)| inside(key)).collect();
    if scan.reverse {
        rows.reverse();
    }
    let more = rows.len() as u64 > scan.limit;
    rows.truncate(usize::try_from(scan.limit).unwrap_or(usize::MAX));
    let revision = scan.revision.unwrap_or(shared.revision);
    reply(out, id, &Reply::ScanStart { revision });
    // As a node does among long keys. The client must still resume at the first revision.
    reply(out, id, &Reply::ScanStart { revision: u64::MAX - 1 });
    for (number, page) in rows.chunks(10).enumerate() {
        if shared.pages_max == Some(number) {
            return;
        }
        let rows = page.iter().map(|(key, (value, revision))| Row {
            key,
            value: if scan.mode == ScanMode::Keys { Default::default() } else { value.into() },
            meta: Meta { revision: *revision, ..Meta::default() },
        });
        if scan.mode != ScanMode::Count {
            reply(out, id, &Reply::Rows(rows.collect()));
        }
    }
    let rows = rows.len() as u64;
    reply(out, id, &Reply::ScanEnd { rows, revision, more });
}

fn reply(out: &mut Vec<u8>, id: u64, reply: &Reply<'_>) {
    encode_frame(out, FrameKind::Reply, id, |body| encode(reply, body));
}
