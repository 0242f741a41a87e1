//! A member with its real endpoint, links, listener and forwarder, and a simple event loop in place
//! of the node. The first member is always the leader.

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quinn::Endpoint;
use tokio::time::{Instant, interval, sleep};

use super::super::accept::PeerListener;
use super::super::dialler::LinkContext;
use super::super::forward::Forwarder;
use super::super::links::Links;
use super::super::streams::{self, framed};
use super::observations::{Message as Kind, Observations};
use crate::lock::Mutex;
use crate::node::{
    Admission, ClientIdentity, Forward, Forwarded, Input, Origin, Peer, Responder, Response,
};
use crate::pki::{Credentials, Identity, Role};
use crate::proto;
use crate::proto::command::{Command, Op, Outcome};
use crate::proto::frame::FrameKind;
use crate::proto::lease::{LeaseId, LeaseRequest};
use crate::proto::peer::MEMBERS_BYTES_MAX;
use crate::proto::users::Login;
use crate::quic::Keyring;
use crate::raft::{Body, Bootstrap, DataId, EntryKind, Index, Membership, Message, NodeId, Term};
use crate::server::{self, Service};
use crate::wal::{Batch, BatchBuilder};

pub(super) const LEADER: usize = 0;

/// The bulk traffic, which a test may change at any time.
#[derive(Default)]
pub(super) struct Load {
    /// The bytes of entries that the leader keeps in flight to each of these followers.
    pub(super) entry_bytes: BTreeMap<usize, usize>,
    /// The followers that forward large writes without a pause.
    pub(super) forwarders: Vec<usize>,
}

/// What the members of a cluster share with the test.
pub(super) struct Shared {
    pub(super) addresses: Vec<SocketAddr>,
    pub(super) load: Mutex<Load>,
    pub(super) observations: Mutex<Observations>,
}

pub(super) fn id_of(member: usize) -> NodeId {
    NodeId(member as u64 + 1)
}

pub(super) fn name_of(member: usize) -> String {
    format!("n{}", id_of(member).0)
}

fn member_of(id: NodeId) -> usize {
    id.0 as usize - 1
}

pub(super) fn start(
    own: usize,
    endpoint: &Endpoint,
    credentials: Credentials,
    shared: Arc<Shared>,
) -> Arc<Service> {
    let client = Arc::new(client(&credentials.identity().cluster));
    let members = 0..shared.addresses.len();
    let names = members.clone().map(|member| (id_of(member), name_of(member)));
    let mut membership = Membership::initial(Bootstrap::of(names));
    membership.data = members.clone().map(id_of).map(|id| (id, DataId(id.0))).collect();
    let admission = Admission::of_members(id_of(own), DataId(id_of(own).0), &membership);
    let service = Arc::new(Service::without_node(Keyring::new(credentials)));
    service.membership.admission.send_replace(Arc::new(admission));
    service.membership.set_leader(Some((id_of(LEADER), TERM)));

    let mut links = Links::new(link_context(own, endpoint, &service, &shared));
    let peer = |member: usize| {
        let addresses = vec![shared.addresses[member].to_string()];
        (id_of(member), Peer { name: name_of(member), data: None, addresses })
    };
    links.follow(members.filter(|member| *member != own).map(peer).collect());

    let notified = Arc::clone(&service);
    let notifier = Arc::new(move || notified.inbox.notifier.notify_one());
    let member = Member {
        own,
        service: Arc::clone(&service),
        links,
        forwarder: Forwarder::new(64 << 20, notifier),
        client,
        in_flight: BTreeMap::new(),
        last_index: 0,
        large_writes: Arc::new(()),
        shared,
    };
    tokio::spawn(member.run());
    service
}

fn link_context(
    own: usize,
    endpoint: &Endpoint,
    service: &Arc<Service>,
    shared: &Shared,
) -> LinkContext {
    service.limits.gates.peer.listen_tcp(endpoint);
    let listener = Arc::new(PeerListener {
        runtime: tokio::runtime::Handle::current(),
        receiver: None,
        service: Arc::clone(service),
        etcd_peers: None,
        serve_relayed: |_, _, _| unreachable!("no request is relayed"),
    });
    tokio::spawn(Arc::clone(&listener).accept(endpoint.clone()));
    let address = shared.addresses[own].to_string();
    LinkContext {
        runtime: tokio::runtime::Handle::current(),
        endpoint: endpoint.clone(),
        etcd_peers: None,
        schemes: Default::default(),
        own: id_of(own),
        data: DataId(id_of(own).0),
        advertised: server::Member {
            id: id_of(own).0,
            name: name_of(own),
            peer_address: address.clone(),
            client_address: address,
        },
        promise_ms: 0,
        service: Arc::clone(service),
        serve_dialed: Box::new(move |connection, id, name| {
            tokio::spawn(Arc::clone(&listener).serve_dialed(connection, id, name));
        }),
    }
}

fn client(cluster: &str) -> ClientIdentity {
    let identity = Identity::client(cluster, "ann", Role::ReadWrite);
    ClientIdentity {
        principal: identity.principal(),
        uri: identity.to_string().into(),
        role: Some(Role::ReadWrite),
        owner: identity.owner(),
        issued_ms: None,
        login: Login::default(),
        origin: Origin::Direct,
    }
}

struct Member {
    own: usize,
    service: Arc<Service>,
    links: Links,
    forwarder: Forwarder,
    client: Arc<ClientIdentity>,
    /// The indexes of the unacknowledged entries of each follower.
    in_flight: BTreeMap<usize, VecDeque<u64>>,
    last_index: u64,
    /// Each pending large write holds a reference.
    large_writes: Arc<()>,
    shared: Arc<Shared>,
}

impl Member {
    async fn run(mut self) {
        let (started, mut ticks) = (Instant::now(), interval(HEARTBEAT_INTERVAL));
        loop {
            tokio::select! {
                biased;
                _ = ticks.tick() => self.on_tick(),
                () = self.service.inbox.notifier.notified() => {}
            }
            self.service.pulse.beat(started.elapsed().as_millis() as u64);
            self.turn();
        }
    }

    fn on_tick(&mut self) {
        if self.own == LEADER {
            for follower in 1..self.shared.addresses.len() {
                let round = self.shared.observations.lock().on_sent(follower, Kind::Heartbeat);
                self.send(follower, Body::Heartbeat { commit_index: Index(0), round }, None);
                self.request_report(follower);
            }
        } else {
            let keep_alive = LeaseRequest::KeepAlive { id: LeaseId(1) };
            self.forward_small(Kind::KeepAlive, Forwarded::Lease(keep_alive));
            if !self.forwards_large_writes() {
                self.forward_small(Kind::Write, Forwarded::Write(put(10)));
            }
        }
    }

    fn turn(&mut self) {
        let mut input = Input::default();
        self.service.take_input(&mut input);
        for peer in input.unreachable {
            self.in_flight.remove(&member_of(peer));
        }
        for (message, _) in input.messages {
            self.on_message(member_of(message.from), &message.body);
        }
        for request in input.requests {
            let outcome = Outcome::Written { revision: 1, existed: false };
            request.responder.respond(Response::Applied(outcome));
        }
        for (responder, response) in self.forwarder.take_responses() {
            responder.respond(response);
        }

        if self.own == LEADER {
            self.send_entries();
        } else if self.forwards_large_writes() {
            self.forward_large_writes();
        }
    }

    fn on_message(&mut self, from: usize, body: &Body) {
        match *body {
            Body::Heartbeat { round, .. } => {
                self.shared.observations.lock().on_done(round);
                self.send(from, Body::HeartbeatReply { round }, None);
            }
            Body::AppendEntries { prev_log_index, .. } => {
                self.shared.observations.lock().on_bulk(self.own, ENTRY_BYTES);
                self.send(from, Body::Appended { match_index: prev_log_index.next() }, None);
            }
            Body::Appended { match_index } => {
                let in_flight = self.in_flight.entry(from).or_default();
                while in_flight.pop_front_if(|index| *index <= match_index.0).is_some() {}
            }
            _ => {}
        }
    }

    fn send(&self, to: usize, body: Body, batch: Option<Batch>) {
        let from = id_of(self.own);
        let message = Message { from, data: DataId(from.0), to: id_of(to), term: TERM, body };
        self.links.send([(message, Vec::from_iter(batch))].into_iter());
    }

    fn send_entries(&mut self) {
        let windows = self.shared.load.lock().entry_bytes.clone();
        for (follower, window_bytes) in windows {
            while self.in_flight.entry(follower).or_default().len() * ENTRY_BYTES < window_bytes {
                let body = Body::AppendEntries {
                    prev_log_index: Index(self.last_index),
                    prev_log_term: TERM,
                    commit_index: Index(0),
                    entries: Vec::new(),
                };
                self.last_index += 1;
                let mut batch = BatchBuilder::new(Index(self.last_index));
                batch.push(TERM, EntryKind::Command, &[0; ENTRY_BYTES]);
                self.send(follower, body, Some(batch.finish()));
                self.in_flight.entry(follower).or_default().push_back(self.last_index);
            }
        }
    }

    /// Sends a request on a stream of its own, as for a health report. At most one is pending.
    fn request_report(&self, follower: usize) {
        let Some(link) = self.service.monitoring.traffic.link(id_of(follower)) else { return };
        let Some(number) = self.start_request(follower, Kind::Report) else { return };
        self.observe(number, async move {
            let request = framed(FrameKind::GetMembers, &());
            streams::request(&link, &request, MEMBERS_BYTES_MAX).await.is_ok()
        });
    }

    fn forward_small(&mut self, kind: Kind, what: Forwarded) {
        if let Some(number) = self.start_request(self.own, kind) {
            let response = self.forward(what);
            self.observe(number, response);
        }
    }

    fn forwards_large_writes(&self) -> bool {
        self.shared.load.lock().forwarders.contains(&self.own)
    }

    fn forward_large_writes(&mut self) {
        while Arc::strong_count(&self.large_writes) <= LARGE_WRITES {
            let response = self.forward(Forwarded::Write(put(ENTRY_BYTES)));
            let (own, shared) = (self.own, Arc::clone(&self.shared));
            let pending = Arc::clone(&self.large_writes);
            tokio::spawn(async move {
                if response.await {
                    shared.observations.lock().on_bulk(own, ENTRY_BYTES);
                } else {
                    sleep(RETRY_DELAY).await;
                }
                drop(pending);
            });
        }
    }

    /// The result is whether the leader has applied the request.
    fn forward(&mut self, what: Forwarded) -> impl Future<Output = bool> + use<> {
        let (responder, response) = Responder::oneshot();
        let (to, client) = (id_of(LEADER), Arc::clone(&self.client));
        let forward = Forward { to, responder, client, what };
        self.forwarder.send(&self.links, &mut vec![forward]);
        async { matches!(response.await, Ok(Response::Applied(_))) }
    }

    fn start_request(&self, follower: usize, kind: Kind) -> Option<u64> {
        let mut observations = self.shared.observations.lock();
        if observations.is_pending(follower, kind) {
            return None;
        }
        Some(observations.on_sent(follower, kind))
    }

    fn observe(&self, number: u64, response: impl Future<Output = bool> + Send + 'static) {
        let shared = Arc::clone(&self.shared);
        tokio::spawn(async move {
            if response.await {
                shared.observations.lock().on_done(number);
            } else {
                shared.observations.lock().on_failed(number);
            }
        });
    }
}

fn put(value_bytes: usize) -> Bytes {
    let mut command = Vec::new();
    let op = Op::Put { key: b"k", value: &vec![0; value_bytes] };
    proto::encode(&Command::WriteOnce { id: 1, since_index: 0, op }, &mut command);
    command.into()
}

const TERM: Term = Term(1);
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(50);
const RETRY_DELAY: Duration = Duration::from_millis(200);
const ENTRY_BYTES: usize = 16 << 10;
const LARGE_WRITES: usize = 256;
