//! Malformed frames from a client or peer with a valid certificate. The node rejects the request or
//! closes the connection, and other clients are not affected.

use std::time::Duration;

use harness::rng::Rng;
use harness::{Bootstrap, Cluster, WAIT_TIMEOUT, test_native_and_etcd, until};
use quicraft::proto::client::{Consistency, Get, Refusal, Reply};
use quicraft::proto::frame::{Frame, FrameKind, encode_frame};
use quicraft::proto::peer::SnapshotDone;
use quicraft::proto::{decode, encode};
use quicraft::quic::{FrameReader, PortKind};
use quinn::Connection;
use tokio::time::timeout;

test_native_and_etcd! {
    a_malformed_frame_closes_the_connection,
    resetting_a_stream_mid_request_does_not_affect_other_requests,
    an_invalid_request_is_rejected_with_a_reason,
    a_key_above_value_max_does_not_close_the_connection,
    garbage_from_a_peer_does_not_affect_the_cluster,
    a_large_value_does_not_block_small_ones,
}

/// Sends `bytes` on a new stream. Returns the frames received until the stream or the connection
/// closes.
pub(crate) async fn exchange(connection: &Connection, bytes: &[u8]) -> Vec<Frame> {
    let Ok((mut send, receive)) = connection.open_bi().await else { return Vec::new() };
    // The write fails if the node has already closed the connection, which is allowed.
    let _ = send.write_all(bytes).await;
    let _ = send.finish();
    let mut reader = FrameReader::new(receive, 1 << 24);
    let mut frames = Vec::new();
    let read = async { while let Ok(true) = reader.read_batch(&mut frames).await {} };
    timeout(WAIT_TIMEOUT, read).await.expect("the node should respond or close");
    frames
}

pub(crate) fn frame(kind: FrameKind, body: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::new();
    encode_frame(&mut bytes, kind, 7, |buffer| buffer.extend_from_slice(body));
    bytes
}

pub(crate) async fn assert_serving(cluster: &Cluster, key: &str) {
    let client = cluster.client().await;
    until("a write", async || client.put(key, "yes").await.ok()).await;
    assert_eq!(&client.get(key).await.unwrap().unwrap().bytes[..], b"yes");
}

async fn a_malformed_frame_closes_the_connection(mode: Bootstrap) {
    let cluster = Cluster::builder().mode(mode).start().await;
    let valid = frame(FrameKind::Status, b"");
    let mut wrong_kind = valid.clone();
    wrong_kind[4] = 200;
    let mut flagged = valid.clone();
    flagged[5] = 1;
    let mut endless = valid.clone();
    endless[..4].copy_from_slice(&u32::MAX.to_le_bytes());
    let mut empty = valid.clone();
    empty[..4].copy_from_slice(&0_u32.to_le_bytes());
    let cases = [wrong_kind, flagged, endless, empty, valid[..valid.len() - 1].to_vec()];
    for bytes in &cases {
        let connection = cluster.connect(0, PortKind::Client, "client").await;
        assert_eq!(exchange(&connection, bytes).await.len(), 0, "{bytes:?}");
        timeout(WAIT_TIMEOUT, connection.closed()).await.expect("not disconnected");
    }
    assert_serving(&cluster, "frames").await;
}

async fn resetting_a_stream_mid_request_does_not_affect_other_requests(mode: Bootstrap) {
    let cluster = Cluster::builder().mode(mode).start().await;
    let connection = cluster.connect(0, PortKind::Client, "client").await;
    for _ in 0..3 {
        let (mut send, _receive) = connection.open_bi().await.unwrap();
        let put = frame(FrameKind::Write, &[0; 1000]);
        send.write_all(&put[..500]).await.unwrap();
        tokio::time::sleep(Duration::from_millis(50)).await;
        send.reset(0_u32.into()).unwrap();
        tokio::time::sleep(Duration::from_millis(50)).await;
        let frames = exchange(&connection, &frame(FrameKind::Status, b"")).await;
        assert_eq!(frames.len(), 1, "the connection was closed");
    }
}

async fn an_invalid_request_is_rejected_with_a_reason(mode: Bootstrap) {
    let cluster = Cluster::builder().mode(mode).settings("value_max = \"4MiB\"").start().await;
    let connection = cluster.connect(0, PortKind::Client, "client").await;
    let mut rng = Rng::new(1);
    let mut long_key = Vec::new();
    encode(
        &Get { key: &vec![1; 3 << 20], consistency: Consistency::Local, revision: None },
        &mut long_key,
    );
    let mut trailing = Vec::new();
    encode(&Get { key: b"k", consistency: Consistency::Local, revision: None }, &mut trailing);
    trailing.push(0);
    let mut cases = vec![
        (FrameKind::Get, long_key),
        (FrameKind::Get, trailing),
        (FrameKind::Reply, b"\0".to_vec()),
        (FrameKind::Raft, rng.bytes(50)),
        (FrameKind::Snapshot, rng.bytes(20)),
        (FrameKind::Hello, Vec::new()),
    ];
    for kind in [FrameKind::Write, FrameKind::Scan, FrameKind::Get] {
        // The leading bytes exceed every valid variant tag and length, so decoding always fails.
        cases.extend((0..50).map(|i| (kind, [vec![0xFF; 11], rng.bytes(i * 20)].concat())));
    }
    for (kind, body) in cases {
        let frames = exchange(&connection, &frame(kind, &body)).await;
        let reply: Reply<'_> = decode(&frames[0].body, "reply").unwrap();
        let is_refusal = matches!(
            reply,
            Reply::Refused(Refusal::Invalid { .. } | Refusal::TooLarge { limit: 2_097_152 })
        );
        assert!(is_refusal && frames.len() == 1, "{kind:?} {body:?}: {reply:?}");
    }
    assert_serving(&cluster, "requests").await;
}

async fn a_key_above_value_max_does_not_close_the_connection(mode: Bootstrap) {
    let cluster = Cluster::builder().mode(mode).settings("value_max = \"1MiB\"").start().await;
    assert_serving(&cluster, "ready").await;
    let connection = cluster.connect(0, PortKind::Client, "client").await;
    let key = vec![1; 2 << 20];
    let frames = exchange(&connection, &frame(FrameKind::Transact, &key)).await;
    let reply: Reply<'_> = decode(&frames[0].body, "reply").unwrap();
    assert!(matches!(reply, Reply::Refused(Refusal::TooLarge { .. })), "{reply:?}");
    let mut get = Vec::new();
    encode(&Get { key: &key, consistency: Consistency::Local, revision: None }, &mut get);
    let frames = exchange(&connection, &frame(FrameKind::Get, &get)).await;
    assert!(matches!(decode(&frames[0].body, "reply"), Ok(Reply::NotFound)));
}

async fn garbage_from_a_peer_does_not_affect_the_cluster(mode: Bootstrap) {
    let mut cluster = Cluster::builder().mode(mode).size(3).start().await;
    assert_serving(&cluster, "before").await;
    cluster.converge().await;
    cluster.kill9(2);
    let mut rng = Rng::new(2);
    let mut reasons = String::new();
    for round in 0..60 {
        let to = round % 2;
        let connection = cluster.connect(to, PortKind::Peer, "n3").await;
        let len = rng.index(400);
        let garbage = rng.bytes(len);
        let bytes = match round % 3 {
            0 => garbage,
            1 => frame(FrameKind::Raft, &garbage),
            _ => frame(FrameKind::SnapshotChunk, &garbage),
        };
        let mut stream = connection.open_uni().await.unwrap();
        // The other rounds send the garbage in place of the hello.
        if round % 5 > 0 {
            let _ = stream.write_all(&cluster.peer_hello(2, to)).await;
            for reply in exchange(&connection, &frame(FrameKind::Snapshot, &bytes)).await {
                let done: SnapshotDone = decode(&reply.body, "done").unwrap();
                assert!(!done.installed, "garbage was installed as a snapshot");
            }
        }
        // The last frame is always invalid, so the node closes the connection once it has read all.
        let _ = stream.write_all(&[bytes, frame(FrameKind::Raft, &[])].concat()).await;
        let _ = stream.finish();
        reasons += &timeout(WAIT_TIMEOUT, connection.closed()).await.unwrap().to_string();
    }
    for reason in ["malformed hello", "malformed message"] {
        assert!(reasons.contains(reason), "{reasons}");
    }
    assert_serving(&cluster, "after").await;
    cluster.spawn(2);
    cluster.converge().await;
}

async fn a_large_value_does_not_block_small_ones(mode: Bootstrap) {
    let cluster = Cluster::builder().mode(mode).settings("value_max = \"4MiB\"").start().await;
    let client = cluster.client().await;
    let long = vec![9; 3 << 20];
    client.put("long", &long).await.unwrap();
    client.put("short", "s").await.unwrap();
    assert_eq!(client.get("long").await.unwrap().unwrap().bytes, long);

    // Request both keys on the connection's first stream, which all short requests share.
    let connection = cluster.connect(0, PortKind::Client, "client").await;
    let get = |key: &[u8]| {
        let mut body = Vec::new();
        encode(&Get { key, consistency: Consistency::Linearizable, revision: None }, &mut body);
        frame(FrameKind::Get, &body)
    };
    let both = [get(b"long"), get(b"short")].concat();
    let frames = exchange(&connection, &both).await;
    let replies = frames.iter().map(|frame| decode::<Reply<'_>>(&frame.body, "reply").unwrap());
    let replies: Vec<_> = replies.collect();
    assert!(matches!(replies[..], [Reply::Large, Reply::Value { value: b"s", .. }]));
}
