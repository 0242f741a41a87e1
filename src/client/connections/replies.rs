//! The reply stream of a streaming request (scan, snapshot or watch).

use std::sync::Arc;
use std::vec::IntoIter;

use super::connection::{ConnectionLost, read};
use super::response::Response;
use super::shared_task::TaskGuard;
use crate::proto::Malformed;
use crate::proto::frame::Frame;
use crate::quic::FrameReader;

/// The replies that follow the first reply to a streaming request.
#[derive(Debug)]
pub(in crate::client) struct Replies {
    pub(in crate::client) reader: FrameReader,
    /// Frames that have been received but not yet decoded.
    pub(in crate::client) arrived: IntoIter<Frame>,
    /// The ID of the responding node.
    pub(in crate::client) node_id: u64,
    /// For a watch, keeps the task running that pings the node to detect its failure.
    pub(in crate::client) _guard: Option<Arc<TaskGuard>>,
}

/// Why a reply could not be read.
#[derive(thiserror::Error, Debug)]
pub(in crate::client) enum Failure {
    #[error(transparent)]
    Lost(#[from] ConnectionLost),
    #[error(transparent)]
    Malformed(#[from] Malformed),
}

impl Replies {
    /// Returns the next reply, or `None` at the end of the stream. Cancel safe.
    pub(in crate::client) async fn next(&mut self) -> Result<Option<Response>, Failure> {
        loop {
            if let Some(frame) = self.arrived.next() {
                return Ok(Some(Response::from_frame(&frame)?));
            }
            match read(&mut self.reader).await {
                Ok(Some(frames)) => self.arrived = frames.into_iter(),
                Ok(None) => return Ok(None),
                Err(reason) => return Err(ConnectionLost { reason }.into()),
            }
        }
    }
}
