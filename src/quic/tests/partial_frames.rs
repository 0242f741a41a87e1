//! Tests of large frames on many streams while the partial-frame memory limit is reached.

use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::timeout;

use super::*;
use crate::proto::frame::{FrameKind, encode_frame};

/// The memory limit: enough for one connection's frames, and far above its flow-control window.
const LIMIT_BYTES: usize = 256 << 10;
const STREAMS: usize = 4;
const BODY_BYTES: usize = 60_000;
const FRAMES: usize = 6;

/// Sends frames concurrently on all streams of each connection.
async fn send_all(connections: usize, meter: Arc<Meter>) {
    let mut tasks = JoinSet::new();
    for _ in 0..connections {
        let pair = Arc::new(connect_to(PortKind::Client, "alice").await);
        let partial_frames = PartialFrames::new(Arc::clone(&meter));
        for _ in 0..STREAMS {
            tasks.spawn(send(Arc::clone(&pair)));
            tasks.spawn(read(Arc::clone(&pair), Arc::clone(&partial_frames), Arc::clone(&meter)));
        }
    }
    while let Some(ended) = tasks.join_next().await {
        ended.unwrap();
    }
}

async fn send(pair: Arc<Pair>) {
    let (mut send, _receive) = pair.dialler.open_bi().await.unwrap();
    let mut frame = Vec::new();
    encode_frame(&mut frame, FrameKind::Write, 1, |body| body.resize(BODY_BYTES, 7));
    for _ in 0..FRAMES {
        send.write_all(&frame).await.unwrap();
    }
    send.finish().unwrap();
    // Keep the connection alive until the peer has received everything.
    send.stopped().await.unwrap();
}

async fn read(pair: Arc<Pair>, partial_frames: Arc<PartialFrames>, meter: Arc<Meter>) {
    let (_send, receive) = pair.acceptor.accept_bi().await.unwrap();
    let mut reader = FrameReader::limited(receive, 2 * BODY_BYTES, partial_frames);
    let mut frames = Vec::new();
    while reader.read_batch(&mut frames).await.unwrap() {
        // Allow for the permitted overshoot, and for small frames, which are always read.
        assert!(meter.bytes() <= 6 * LIMIT_BYTES, "{} bytes", meter.bytes());
    }
    assert_eq!(frames.len(), FRAMES);
}

#[tokio::test]
async fn large_frames_complete_while_the_meter_is_full() {
    let meter = Meter::new(LIMIT_BYTES);
    meter.add(LIMIT_BYTES);
    let sent = timeout(Duration::from_secs(60), send_all(1, Arc::clone(&meter)));
    sent.await.expect("deadlock: unread bytes fill the connection's window");
    assert_eq!(meter.bytes(), LIMIT_BYTES);
}

#[tokio::test]
async fn large_frames_complete_on_many_connections_of_one_client() {
    let meter = Meter::new(LIMIT_BYTES);
    let sent = timeout(Duration::from_secs(60), send_all(9, Arc::clone(&meter)));
    sent.await.expect("deadlock: no connection completes a frame");
    assert_eq!(meter.bytes(), 0);
}

#[tokio::test]
async fn an_exempt_frame_is_read_while_a_large_one_is_over_the_limit() {
    let pair = connect_to(PortKind::Client, "alice").await;
    let partial_frames = PartialFrames::new(Meter::new(LIMIT_BYTES));
    partial_frames.count(0, LIMIT_BYTES);
    let (mut send, _receive) = pair.dialler.open_bi().await.unwrap();
    let mut frame = Vec::new();
    encode_frame(&mut frame, FrameKind::Write, 1, |body| body.resize(100, 7));
    send.write_all(&frame).await.unwrap();

    let (_send, receive) = pair.acceptor.accept_bi().await.unwrap();
    let mut reader = FrameReader::limited(receive, BODY_BYTES, partial_frames);
    reader.exempt_frames_up_to(frame.len());
    let read = timeout(Duration::from_secs(60), reader.read_batch(&mut Vec::new())).await;
    assert!(read.expect("the frame waits for no memory").unwrap());
}
