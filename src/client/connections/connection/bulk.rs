//! The bulk streams of a connection, for the requests and values between small and large.
//!
//! Each side opens its bulk stream when it first needs it. The client's stream is bidirectional,
//! and returns the replies to its own requests. The node's stream carries the longer replies to
//! requests on the first stream, because the client cannot know their sizes in advance.

use std::sync::Arc;

use super::{Link, reader};
use crate::quic::WriterDriver;
use crate::task;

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
