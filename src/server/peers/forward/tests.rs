//! Tests both sides of forwarding over loopback, including hostile and faulty senders.

use std::sync::{Arc, Weak};
use std::time::Duration;

use quinn::crypto::rustls::QuicClientConfig;
use quinn::{Connection, Endpoint, SendStream};
use tempfile::TempDir;
use tokio::time::timeout;

use super::*;
use crate::node::{ClientIdentity, Input, Mailbox, Origin, Request, RequestBody};
use crate::pki::{Authority, Credentials, Identity, Issue, Role, node_dns_name};
use crate::proto::command::{Command, Outcome};
use crate::proto::frame::encode_frame;
use crate::proto::limits::FRAME_BYTES_MAX;
use crate::proto::peer::ForwardedClient;
use crate::proto::users::Login;
use crate::quic::{Keyring, PortKind, accept, client_endpoint, dial, server_endpoint};
use crate::server::Service;
use crate::server::peers::forwarded;
use crate::server::peers::streams::Frames;
use crate::test_size::test_size;
use crate::tls;

/// A leader without an event loop. Requests stay in its inbox until the test responds to them.
struct Leader {
    service: Arc<Service>,
    /// A follower's connection to this leader.
    connection: Connection,
    _endpoints: [Endpoint; 2],
    _certs: TempDir,
}

impl Leader {
    async fn start() -> Leader {
        Leader::with_stream_window(None).await
    }

    /// `window_bytes` replaces the follower's receive window for each stream.
    async fn with_stream_window(window_bytes: Option<u32>) -> Leader {
        let certs = tempfile::tempdir().unwrap();
        let authority = Authority::create(certs.path(), "demo").unwrap();
        let [own, other] = ["n1", "n2"].map(|name| {
            authority.issue_node(name, &[], Issue::default()).unwrap();
            Credentials::load(certs.path(), name).unwrap()
        });
        let service = Arc::new(Service::without_node(Keyring::new(own.clone())));
        let any_port = "127.0.0.1:0".parse().unwrap();
        let port = server_endpoint(PortKind::Peer, any_port, &own, None, &Default::default());
        let port = port.unwrap();
        tokio::spawn(serve(port.clone(), Arc::clone(&service)));
        let endpoint = client_endpoint().unwrap();
        let addr = port.local_addr().unwrap();
        let connection = match window_bytes {
            None => dial(&endpoint, addr, "n1", &other, PortKind::Peer).await.unwrap(),
            Some(bytes) => {
                let config = client_config(&other, bytes);
                let name = node_dns_name(&other.identity().cluster, "n1");
                endpoint.connect_with(config, addr, &name).unwrap().await.unwrap()
            }
        };
        Leader { service, connection, _endpoints: [endpoint, port], _certs: certs }
    }

    /// Waits for the requests that the leader's event loop would receive next.
    async fn turn(&self) -> Vec<Request> {
        let notified = self.service.inbox.notifier.notified();
        timeout(TIMEOUT, notified).await.expect("a request arrives");
        let mut input = Input::default();
        self.service.take_input(&mut input);
        input.requests
    }

    /// Opens a follower's stream, whose responses are delivered as soon as they arrive.
    fn forward_stream(&self) -> ForwardStream {
        let responses = Arc::new_cyclic(|own: &Weak<Responses>| {
            let own = own.clone();
            let notifier = Arc::new(move || {
                let arrived = own.upgrade().unwrap().take();
                arrived.into_iter().for_each(|(responder, response)| responder.respond(response));
            });
            Responses { arrived: Mutex::default(), notifier }
        });
        ForwardStream::open(NodeId(1), self.connection.clone(), FRAME_BYTES_MAX, responses)
    }

    /// Opens a raw stream for sending arbitrary frames.
    async fn stream(&self) -> (SendStream, FrameReader) {
        let (send, receive) = self.connection.open_bi().await.unwrap();
        (send, FrameReader::new(receive, FRAME_OVERHEAD_BYTES_MAX))
    }
}

fn client_config(credentials: &Credentials, stream_window_bytes: u32) -> quinn::ClientConfig {
    let verifier = Arc::new(tls::ServerVerifier::new(credentials, Some("n1")));
    let tls = tls::client(PortKind::Peer.alpn(), credentials, verifier).unwrap();
    let mut config = quinn::ClientConfig::new(Arc::new(QuicClientConfig::try_from(tls).unwrap()));
    let mut transport = quinn::TransportConfig::default();
    transport.stream_receive_window(stream_window_bytes.into());
    config.transport_config(Arc::new(transport));
    config
}

/// Accepts streams as the peer listener does.
async fn serve(port: Endpoint, service: Arc<Service>) {
    let (connection, _) = accept(port.accept().await.unwrap()).await.unwrap();
    quic::widen(&connection);
    while let Ok((send, receive)) = connection.accept_bi().await {
        let service = Arc::clone(&service);
        tokio::spawn(async move {
            let mut frames = Frames::of(receive, FRAME_BYTES_MAX);
            let Ok(first) = frames.next().await else { return };
            forwarded::receive(first, frames, send, "n2", &service, || true).await;
        });
    }
}

fn client(role: Role) -> Identity {
    Identity::client(CLUSTER, "ann", role)
}

fn write(responder: Responder) -> Forward {
    let mut command = Vec::new();
    proto::encode(&Command::OpenSession, &mut command);
    let what = Forwarded::Write(command.into());
    Forward { to: NodeId(1), responder, client: Arc::new(sender()), what }
}

fn sender() -> ClientIdentity {
    let identity = client(Role::ReadWrite);
    ClientIdentity {
        principal: identity.principal(),
        uri: identity.to_string().into(),
        role: Some(Role::ReadWrite),
        owner: identity.owner(),
        issued_ms: Some(7),
        login: Login::User { name: "app".to_owned(), token: Some([3; 32]), auth_revision: 5 },
        origin: Origin::Direct,
    }
}

fn frame(kind: FrameKind, number: u64, client: &str, command: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::new();
    encode_frame(&mut bytes, kind, number, |body| {
        let client = ForwardedClient { uri: client, issued_ms: None, login: Login::Exempt };
        proto::encode(&(ForwardKind::Write, client), body);
        body.extend_from_slice(command);
    });
    bytes
}

fn written(revision: u64) -> Response {
    Response::Applied(Outcome::Written { revision, existed: false })
}

/// Waits for `count` responses.
async fn responses(mailbox: &Mailbox, count: usize) -> Vec<(u64, Response)> {
    let mut all = Vec::new();
    let mut mail = Vec::new();
    while all.len() < count {
        timeout(TIMEOUT, mailbox.notifier().notified()).await.expect("all responses arrive");
        mailbox.take(&mut mail);
        all.append(&mut mail);
    }
    all.sort_by_key(|&(number, _)| number);
    all
}

async fn replies(reader: &mut FrameReader, count: usize) -> Vec<Frame> {
    let mut frames = Vec::new();
    while frames.len() < count {
        let read = timeout(TIMEOUT, reader.read_batch(&mut frames)).await;
        assert!(read.expect("all responses arrive").unwrap());
    }
    frames
}

#[tokio::test]
async fn writes_arrive_as_a_batch_and_responses_reach_their_senders() {
    let leader = Leader::start().await;
    let mut stream = leader.forward_stream();
    let mailbox = Arc::<Mailbox>::default();
    (0..100).for_each(|number| stream.send(write(mailbox.responder(number))));
    let requests = leader.turn().await;
    assert_eq!(requests.len(), 100);
    for (revision, request) in requests.into_iter().enumerate().rev() {
        let RequestBody::Write { client, .. } = request.body else { panic!("not a write") };
        assert_eq!(*client, ClientIdentity { origin: Origin::Forwarded, ..sender() });
        request.responder.respond(written(revision as u64));
    }
    for (number, response) in responses(&mailbox, 100).await {
        let Response::Applied(Outcome::Written { revision, .. }) = response else {
            panic!("failed")
        };
        assert_eq!(revision, number);
    }
}

#[tokio::test]
async fn a_request_in_an_obsolete_frame_gets_busy() {
    let leader = Leader::start().await;
    let (mut send, mut reader) = leader.stream().await;
    let mut bytes = Vec::new();
    for kind in [FrameKind::Forward, FrameKind::ForwardLease, FrameKind::ForwardManage] {
        encode_frame(&mut bytes, kind, 1, |body| {
            proto::encode(&(client(Role::Admin).to_string(), Command::OpenSession), body);
        });
    }
    send.write_all(&bytes).await.unwrap();
    for frame in replies(&mut reader, 3).await {
        let reply: Reply<'_> = proto::decode(&frame.body, "reply").unwrap();
        assert!(matches!(reply, Reply::Refused(Refusal::Busy { .. })), "{reply:?}");
    }
}

#[tokio::test]
async fn pending_writes_are_unknown_when_the_leader_is_lost() {
    for is_lost in [true, false] {
        let leader = Leader::start().await;
        let mut forwarder = Forwarder::new(FRAME_BYTES_MAX, Arc::new(|| ()));
        forwarder.streams.insert(Class::Writes, leader.forward_stream());
        let mailbox = Arc::<Mailbox>::default();
        (0..3).for_each(|number| {
            forwarder
                .streams
                .get_mut(&Class::Writes)
                .unwrap()
                .send(write(mailbox.responder(number)));
        });
        let mut requests = leader.turn().await;
        requests.remove(0).responder.respond(written(7));
        assert!(matches!(responses(&mailbox, 1).await[..], [(0, Response::Applied(_))]));
        forwarder.follow(Some(NodeId(1)));
        if is_lost {
            leader.connection.close(0_u32.into(), b"");
        } else {
            forwarder.follow(Some(NodeId(2)));
        }
        let open = responses(&mailbox, 2).await;
        let is_unknown =
            |response: &Response| matches!(response, Response::Refused(Refusal::Unknown));
        assert!(open.iter().all(|(_, response)| is_unknown(response)), "{open:?}");
        // Late responses are discarded.
        requests.into_iter().for_each(|request| request.responder.respond(written(8)));
    }
}

#[tokio::test]
async fn writes_beyond_the_pending_limit_get_busy() {
    let leader = Leader::start().await;
    let mut stream = leader.forward_stream();
    let mailbox = Arc::<Mailbox>::default();
    (0..=PENDING_MAX as u64).for_each(|number| stream.send(write(mailbox.responder(number))));
    let refused = responses(&mailbox, 1).await;
    let [(last, Response::Refused(Refusal::Busy { .. }))] = refused[..] else {
        panic!("{refused:?}")
    };
    assert_eq!(last, PENDING_MAX as u64);
    drop(stream);
    assert_eq!(responses(&mailbox, PENDING_MAX).await.len(), PENDING_MAX);
}

#[tokio::test]
async fn malformed_unauthorized_and_node_owned_writes_are_rejected() {
    let leader = Leader::start().await;
    let (mut send, mut reader) = leader.stream().await;
    let node = Identity::node(CLUSTER, "n2").to_string();
    let [reader_only, writer] =
        [Role::ReadOnly, Role::ReadWrite].map(|role| client(role).to_string());
    let mut open = Vec::new();
    proto::encode(&Command::OpenSession, &mut open);
    let bytes = [
        frame(FrameKind::ForwardRequest, 1, &node, &open),
        frame(FrameKind::ForwardRequest, 2, &reader_only, &open),
        frame(FrameKind::ForwardRequest, 3, "nobody", &open),
        frame(FrameKind::ForwardRequest, 4, &writer, &[0xFF; 20]),
        frame(FrameKind::Get, 5, &writer, &open),
        // A duplicate request ID gets two responses.
        frame(FrameKind::ForwardRequest, 6, &writer, &open),
        frame(FrameKind::ForwardRequest, 6, &writer, &open),
    ];
    send.write_all(&bytes.concat()).await.unwrap();
    for frame in replies(&mut reader, 5).await {
        let reply: Reply<'_> = proto::decode(&frame.body, "reply").unwrap();
        match (frame.request_id, reply) {
            (2, Reply::Refused(Refusal::Denied { .. })) => {}
            (1 | 3..=5, Reply::Refused(Refusal::Invalid { .. })) => {}
            other => panic!("{other:?}"),
        }
    }
    let requests = leader.turn().await;
    assert_eq!(requests.len(), 2, "only authorized requests reach the node");
    requests.into_iter().for_each(|request| request.responder.respond(written(1)));
    assert!(replies(&mut reader, 2).await.iter().all(|frame| frame.request_id == 6));
}

#[tokio::test]
async fn unread_responses_are_bounded_and_block_no_other_stream() {
    let leader = Leader::with_stream_window(test_size(Some(64 << 10), None)).await;
    let (mut send, _unread) = leader.stream().await;
    let invalid =
        frame(FrameKind::ForwardRequest, 1, &Identity::node(CLUSTER, "n2").to_string(), b"");
    let burst = invalid.repeat(1000);
    // Filling the default window is slow on a busy machine, so the timeout applies to each burst.
    let flood = async {
        for _ in 0..BURSTS_MAX {
            let written = timeout(TIMEOUT, send.write_all(&burst)).await;
            written.expect("the leader reads requests").expect("the stream stays open");
        }
    };
    let account = leader.service.limits.accounts.of("forwarded by n2");
    let fills = async {
        while account.replies.bytes() < 1 << 20 {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        // The leader stops reading requests, so its unsent responses should stop growing.
        tokio::time::sleep(Duration::from_millis(500)).await;
    };
    tokio::select! {
        () = flood => panic!("the leader never stops reading requests"),
        () = fills => {}
    }
    assert!(account.replies.bytes() < 4 << 20, "{}", account.replies.bytes());
    assert!(account.request_capacity() > 100_000, "completed requests are no longer pending");

    let mut stream = leader.forward_stream();
    let mailbox = Arc::<Mailbox>::default();
    stream.send(write(mailbox.responder(1)));
    leader.turn().await.remove(0).responder.respond(written(1));
    assert!(matches!(responses(&mailbox, 1).await[..], [(1, Response::Applied(_))]));
}

/// Generous enough for a heavily loaded machine.
const TIMEOUT: Duration = Duration::from_secs(60);
/// Several times the requests and responses that the default stream windows can hold.
const BURSTS_MAX: usize = 10_000;
const CLUSTER: &str = "demo-0123abcd";
