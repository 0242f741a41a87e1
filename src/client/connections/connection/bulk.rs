//! The bulk streams of a connection, for the requests and values between small and large.
//!
//! Each side opens its bulk stream when it first needs it. The client's stream is bidirectional,
//! and returns the replies to its own requests. The node's stream carries the longer replies to
//! requests on the first stream, because the client cannot know their sizes in advance.

use std::sync::Arc;

use super::{Link, QUEUE_BYTES_MAX, reader};
use crate::proto::frame::{FrameKind, encode_frame};
use crate::proto::handshake::Hello;
use crate::quic::{FrameWriter, WriterDriver};
use crate::{proto, task};

/// Creates the queue of the client's stream. It starts with a `Hello`, which tells the node that
/// many requests share the stream. No request has its ID, so the reply is ignored.
pub(super) fn writer() -> (FrameWriter, WriterDriver) {
    let (writer, driver) = FrameWriter::new(QUEUE_BYTES_MAX);
    let body = |body: &mut Vec<u8>| proto::encode(&Hello::OWN, body);
    let pushed = writer.push(|buffer| encode_frame(buffer, FrameKind::Hello, 0, body));
    pushed.expect("a new queue is open and empty");
    (writer, driver)
}

/// Serves both streams until the connection closes.
pub(super) async fn run(link: Arc<Link>, driver: WriterDriver) {
    tokio::select! {
        () = send_requests(&link, driver) => {}
        () = receive_values(&link) => {}
    }
}

async fn send_requests(link: &Link, driver: WriterDriver) {
    link.bulk_used.notified().await;
    let Ok((send, receive)) = link.connection.open_bi().await else { return };
    // The reader detects and reports a failure.
    task::spawn(driver.drive(send));
    link.read(reader(receive)).await;
}

async fn receive_values(link: &Link) {
    if let Ok(receive) = link.connection.accept_uni().await {
        link.read(reader(receive)).await;
    }
}
