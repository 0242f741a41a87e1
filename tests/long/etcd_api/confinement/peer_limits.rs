//! etcd's PR 22147: everything that a node reads from a peer has a size limit.
//!
//! The tests send only a frame header and keep the stream open, so a node without the limit would
//! wait for the body. They retry, because a peer connection can time out on a busy machine.

use harness::{Cluster, WAIT_TIMEOUT, until};
use quicraft::pki::Credentials;
use quicraft::proto::frame::{FrameKind, encode_header};
use quicraft::proto::limits::FRAME_BYTES_MAX;
use quicraft::quic::{PortKind, client_endpoint, dial};
use quinn::{Connection, SendStream};
use tokio::time::timeout;

/// Connects to n1 as n2, and sends each of `contents` on a separate unidirectional stream.
async fn connect(cluster: &Cluster, contents: &[&[u8]]) -> Option<(Connection, Vec<SendStream>)> {
    let credentials = Credentials::load(&cluster.path("certs"), "n2").unwrap();
    let address = cluster.peer_endpoint(0).parse().unwrap();
    let endpoint = client_endpoint().unwrap();
    let connection = dial(&endpoint, address, "n1", &credentials, PortKind::Peer).await.ok()?;
    let mut streams = Vec::new();
    for bytes in contents {
        let mut stream = connection.open_uni().await.ok()?;
        stream.write_all(bytes).await.ok()?;
        streams.push(stream);
    }
    Some((connection, streams))
}

async fn assert_closes(cluster: &Cluster, contents: &[&[u8]], reason: &str) {
    until(reason, async || {
        let (connection, _streams) = connect(cluster, contents).await?;
        let closed = timeout(WAIT_TIMEOUT, connection.closed()).await.ok()?;
        closed.to_string().contains(reason).then_some(())
    })
    .await;
}

#[tokio::test]
async fn an_oversized_frame_from_a_peer_is_rejected_by_its_header() {
    let mut cluster = Cluster::start(3).await;
    let hello = cluster.peer_hello(1, 0);
    cluster.kill9(1);

    let long_hello = encode_header(FrameKind::PeerHello, 0, 1 << 20);
    assert_closes(&cluster, &[&long_hello[..]], "malformed hello").await;
    let message = encode_header(FrameKind::Raft, 0, 2 * FRAME_BYTES_MAX);
    assert_closes(&cluster, &[&hello[..], &message[..]], "malformed message").await;

    let request = encode_header(FrameKind::ForwardRequest, 1, 2 * FRAME_BYTES_MAX);
    until("a stopped request stream", async || {
        let (connection, _streams) = connect(&cluster, &[&hello[..]]).await?;
        let (mut send, _receive) = connection.open_bi().await.ok()?;
        send.write_all(&request).await.ok()?;
        timeout(WAIT_TIMEOUT, send.stopped()).await.ok()?.ok()?
    })
    .await;
}
