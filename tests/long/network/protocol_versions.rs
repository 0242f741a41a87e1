//! Protocol version negotiation. The tests simulate newer and older nodes and clients, on both ends
//! of a connection.

use std::time::Duration;

use harness::{Bootstrap, Cluster, WAIT_TIMEOUT, test_native_and_etcd, until};
use quicraft::client::Error;
use quicraft::pki::Credentials;
use quicraft::proto::client::Reply;
use quicraft::proto::closing::Closing;
use quicraft::proto::command::Level;
use quicraft::proto::frame::FrameKind;
use quicraft::proto::handshake::{TailWith, VERSIONS, Versions};
use quicraft::proto::peer::PeerHello;
use quicraft::proto::{decode, encode};
use quicraft::quic::{self, PortKind};
use quicraft::raft::{DataId, MembershipAt, NodeId};
use quinn::{Connection, ConnectionError};
use tokio::time::timeout;

use super::malformed_frames::{assert_serving, exchange, frame};

test_native_and_etcd! {
    a_newer_hello_is_accepted_if_the_version_ranges_overlap,
    an_incompatible_client_receives_the_reason,
}

const NEWER: Versions = Versions { min: VERSIONS.max + 1, max: VERSIONS.max + 2 };
const OLDER: Versions = Versions { min: 0, max: VERSIONS.min - 1 };
const BOTH: Versions = Versions { min: VERSIONS.min, max: VERSIONS.max + 5 };

/// Encodes a hello message with a long extension tail, which is empty in the current version.
fn hello_bytes(versions: Versions, fields: &[u8]) -> Vec<u8> {
    let mut bytes = versions.to_bytes();
    bytes.extend(fields);
    encode(&serde_bytes::Bytes::new(&[0xA5; 3000]), &mut bytes);
    bytes
}

/// Encodes the hello of a node that contacts an arbitrary peer to request the member list.
fn peer_hello_bytes(versions: Versions) -> Vec<u8> {
    let hello = PeerHello {
        versions,
        from: NodeId(3),
        data: DataId(3),
        to: NodeId(0),
        to_data: None,
        bootstrap: None,
        peer_address: String::new(),
        client_address: String::new(),
        level: Level::FIRST,
        tail: TailWith::default(),
    };
    let mut bytes = Vec::new();
    encode(&hello, &mut bytes);
    // Strip the version range and the empty tail.
    let fields = &bytes[versions.to_bytes().len()..bytes.len() - 1];
    hello_bytes(versions, fields)
}

async fn send_peer_hello(connection: &Connection, versions: Versions, then: &[u8]) {
    let bytes = [frame(FrameKind::PeerHello, &peer_hello_bytes(versions)), then.to_vec()].concat();
    let mut stream = connection.open_uni().await.unwrap();
    stream.write_all(&bytes).await.unwrap();
}

/// Waits for a version-mismatch close, whose format is the same in all protocol versions.
/// Returns `None` after a stateless reset, which a stalled client can see instead of the close
/// (RFC 9000 10.2). On the etcd port, the equivalent is a local close after the TCP stream ends.
async fn rejection(connection: &Connection) -> Option<()> {
    let closed = match timeout(WAIT_TIMEOUT, connection.closed()).await.unwrap() {
        ConnectionError::ApplicationClosed(closed) => closed,
        ConnectionError::Reset | ConnectionError::LocallyClosed => return None,
        other => panic!("{other}"),
    };
    assert_eq!(closed.error_code, Closing::VersionMismatch.into());
    assert_eq!(Versions::at_start_of(&closed.reason), Ok(VERSIONS));
    Some(())
}

fn count(cluster: &Cluster, line: &str) -> usize {
    cluster.log(0).matches(line).count()
}

async fn a_newer_hello_is_accepted_if_the_version_ranges_overlap(mode: Bootstrap) {
    let cluster = Cluster::builder().mode(mode).start().await;
    let client = cluster.connect(0, PortKind::Client, "client").await;
    let replies = exchange(&client, &frame(FrameKind::Hello, &hello_bytes(BOTH, &[]))).await;
    let Reply::Hello(hello) = decode(&replies[0].body, "reply").unwrap() else {
        panic!("expected a hello reply");
    };
    assert_eq!(hello.version, VERSIONS.max);

    let node = cluster.connect(0, PortKind::Peer, "n1").await;
    send_peer_hello(&node, BOTH, &[]).await;
    let replies = exchange(&node, &frame(FrameKind::GetMembers, &[])).await;
    let members: MembershipAt = decode(&replies[0].body, "members").unwrap();
    assert!(members.membership.name_of(NodeId(1)) == Some("n1"));
}

async fn an_incompatible_client_receives_the_reason(mode: Bootstrap) {
    let cluster = Cluster::builder().mode(mode).start().await;
    reject_client(&cluster, NEWER).await;
}

async fn reject_client(cluster: &Cluster, versions: Versions) {
    until("a rejection on the client port", async || {
        let client = cluster.connect(0, PortKind::Client, "client").await;
        exchange(&client, &frame(FrameKind::Hello, &hello_bytes(versions, b"future fields"))).await;
        rejection(&client).await
    })
    .await;
}

// Modes: native only, because the log lines have the names in the native certificates.
#[tokio::test]
async fn an_incompatible_version_is_rejected_and_logged_once() {
    let cluster = Cluster::start(1).await;
    for (versions, older) in [(NEWER, ["this node"; 2]), (OLDER, ["client", "n1"])] {
        for _ in 0..3 {
            reject_client(&cluster, versions).await;
            until("a rejection on the peer port", async || {
                let node = cluster.connect(0, PortKind::Peer, "n1").await;
                // The bytes after the hello are not a valid frame in this version.
                send_peer_hello(&node, versions, &[20, 0, 0, 0, 200, 7]).await;
                rejection(&node).await
            })
            .await;
        }
        for (who, older) in ["client", "n1"].into_iter().zip(older) {
            let line = format!(
                "rejected: {who} speaks protocol versions {versions}, this node speaks {VERSIONS}: \
                 upgrade {older}"
            );
            until(&line, async || (count(&cluster, &line) > 0).then_some(())).await;
            assert_eq!(count(&cluster, &line), 1, "{line}\n{}", cluster.log(0));
        }
    }
    assert_serving(&cluster, "after").await;
}

/// Simulates a newer node that rejects every connection until the test binary exits. It runs on a
/// separate thread, because the test blocks while it waits for subprocesses.
fn reject_all(cluster: &Cluster, name: &str, kind: PortKind, address: &str) {
    let credentials = Credentials::load(&cluster.path("certs"), name).unwrap();
    let address = address.parse().unwrap();
    let (ready, listens) = std::sync::mpsc::sync_channel(1);
    let serve = async move {
        let endpoint =
            quic::server_endpoint(kind, address, &credentials, None, &Default::default());
        let endpoint = endpoint.unwrap();
        ready.send(()).unwrap();
        while let Some(incoming) = endpoint.accept().await {
            tokio::spawn(async move {
                // Ignore an abandoned handshake: the other side will retry.
                let Ok((connection, _)) = quic::accept(incoming).await else { return };
                let reason = [NEWER.to_bytes(), b" and more".to_vec()].concat();
                connection.close(Closing::VersionMismatch.into(), &reason);
            });
        }
    };
    std::thread::spawn(|| {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        runtime.unwrap().block_on(serve);
    });
    listens.recv().unwrap();
}

// Modes: native only, because the simulated node has only the native handshake.
#[tokio::test]
async fn rejected_nodes_and_clients_report_both_version_ranges() {
    let mut cluster = Cluster::start(3).await;
    assert_serving(&cluster, "before").await;
    cluster.kill9(2);
    let peer = cluster.peer_endpoint(2);
    let client = cluster.endpoint(2);
    reject_all(&cluster, "n3", PortKind::Peer, &peer);
    let line = format!(
        "the peer speaks protocol versions {NEWER}, this side speaks {VERSIONS}: upgrade \
         this side"
    );
    until("the log line", async || cluster.log(0).contains(&line).then_some(())).await;
    assert_serving(&cluster, "meanwhile").await;
    // The node is redialed several times per second, but the mismatch is logged at most twice.
    assert!(count(&cluster, &line) <= 2, "{}", cluster.log(0));

    reject_all(&cluster, "n3", PortKind::Client, &client);
    let output = cluster.cli(&["--timeout", "30s", "--endpoints", &client, "get", "before"]);
    let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
    let expected = format!(
        "{client}: the node speaks protocol versions {NEWER}, this client speaks {VERSIONS}: \
         upgrade this client"
    );
    assert!(stderr.contains(&expected) && stderr.lines().count() == 1, "{stderr}");
    assert_eq!(output.status.code(), Some(4));
    // A client that contacts the incompatible node first falls back to the other nodes.
    let both = format!("{client},{}", cluster.endpoint(0));
    assert!(
        cluster.cli(&["--timeout", "30s", "--endpoints", &both, "get", "before"]).status.success()
    );

    // All nodes are upgraded while a client runs.
    let running = cluster.client_for(vec![cluster.endpoint(0)], Duration::from_secs(30)).await;
    assert!(running.get("before").await.unwrap().is_some());
    for (i, name) in ["n1", "n2"].into_iter().enumerate() {
        cluster.kill9(i);
        reject_all(&cluster, name, PortKind::Client, &cluster.endpoint(i));
    }
    let error = running.get("before").await.unwrap_err();
    assert!(matches!(error, Error::OtherVersions { theirs: NEWER, .. }), "{error}");
}
