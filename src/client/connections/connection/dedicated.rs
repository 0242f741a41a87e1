//! Requests that are sent on a dedicated stream.

use std::time::Instant;

use tokio::sync::SemaphorePermit;

use super::{ConnectionLost, Link, read};
use crate::proto::frame::Frame;
use crate::quic::FrameReader;

/// Resets the stream if a request is canceled halfway. Dropping a stream would finish it, and a
/// truncated frame makes the node close the connection, which would fail all other requests.
pub(super) struct ResetOnDrop {
    pub(super) send: quinn::SendStream,
    pub(super) is_complete: bool,
}

impl Drop for ResetOnDrop {
    fn drop(&mut self) {
        if !self.is_complete {
            // Fails only if the stream is already closed.
            let _ = self.send.reset(quinn::VarInt::from_u32(0));
        }
    }
}

/// A request on a dedicated stream.
pub(in crate::client) struct DedicatedStream<'a> {
    pub(super) guard: PendingGuard<'a>,
    pub(super) reader: FrameReader,
    /// A large request's share of the connection's byte budget.
    pub(super) _permit: Option<SemaphorePermit<'a>>,
}

/// Counts a request as pending until dropped.
pub(super) struct PendingGuard<'a>(pub(super) &'a Link);

impl DedicatedStream<'_> {
    /// Reads the next frames. The end of the stream is an error, because a reply is still expected.
    pub(in crate::client) async fn read(&mut self) -> Result<Vec<Frame>, ConnectionLost> {
        let frames = read(&mut self.reader).await;
        self.guard.0.pending.lock().received_at = Instant::now();
        match frames {
            Ok(Some(frames)) => Ok(frames),
            Ok(None) => Err(ConnectionLost { reason: "the response was truncated".into() }),
            Err(reason) => Err(ConnectionLost { reason }),
        }
    }

    /// Returns the underlying reader. The request no longer counts as pending.
    pub(in crate::client) fn into_reader(self) -> FrameReader {
        self.reader
    }
}

impl Drop for PendingGuard<'_> {
    fn drop(&mut self) {
        self.0.pending.lock().dedicated -= 1;
    }
}
