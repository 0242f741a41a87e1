//! Requests that are sent on a dedicated stream.

use std::time::Instant;

use tokio::sync::SemaphorePermit;

use super::{Link, Lost, read};
use crate::proto::frame::Frame;
use crate::quic::FrameReader;

/// Resets the stream if a request is canceled halfway. Dropping a stream would finish it, and a
/// truncated frame makes the node close the connection, which would fail all other requests.
pub(super) struct WholeOrReset {
    pub(super) send: quinn::SendStream,
    pub(super) is_whole: bool,
}

impl Drop for WholeOrReset {
    fn drop(&mut self) {
        if !self.is_whole {
            // Fails only if the stream is already closed.
            let _ = self.send.reset(quinn::VarInt::from_u32(0));
        }
    }
}

/// A request on a dedicated stream.
pub(in crate::client) struct Alone<'a> {
    pub(super) waits: Waits<'a>,
    pub(super) reader: FrameReader,
    /// A large request's share of the connection's byte budget.
    pub(super) _room: Option<SemaphorePermit<'a>>,
}

/// Counts a request as pending until dropped.
pub(super) struct Waits<'a>(pub(super) &'a Link);

impl Alone<'_> {
    /// Reads the next frames. The end of the stream is an error, because a reply is still expected.
    pub(in crate::client) async fn read(&mut self) -> Result<Vec<Frame>, Lost> {
        let frames = read(&mut self.reader).await;
        self.waits.0.waiting.lock().heard_at = Instant::now();
        match frames {
            Ok(Some(frames)) => Ok(frames),
            Ok(None) => Err(Lost { reason: "the response was truncated".into() }),
            Err(reason) => Err(Lost { reason }),
        }
    }

    /// Returns the underlying reader. The request no longer counts as pending.
    pub(in crate::client) fn into_reader(self) -> FrameReader {
        self.reader
    }
}

impl Drop for Waits<'_> {
    fn drop(&mut self) {
        self.0.waiting.lock().alone -= 1;
    }
}
