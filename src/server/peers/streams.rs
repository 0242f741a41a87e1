//! Helpers for peer streams that carry one request and its response, or a bulk transfer.

use std::collections::VecDeque;

use quinn::{Connection, RecvStream, SendStream};
use serde::Serialize;

use crate::proto;
use crate::proto::frame::{Frame, FrameKind, encode_frame};
use crate::quic::{self, FrameReader};

/// Encodes a message as a frame.
pub(crate) fn framed(kind: FrameKind, message: &impl Serialize) -> Vec<u8> {
    let mut bytes = Vec::new();
    encode_frame(&mut bytes, kind, 0, |body| proto::encode(message, body));
    bytes
}

/// Sends a request on a new stream, and reads a single response frame of limited size.
///
/// # Errors
/// If no response arrives.
pub(crate) async fn request(
    connection: &Connection,
    request: &[u8],
    response_bytes_max: usize,
) -> Result<Frame, quic::Error> {
    request_stream(connection, request, response_bytes_max).await?.next().await
}

/// Like [`request`], but returns the stream for a response of many frames.
///
/// # Errors
/// If the connection is lost.
pub(super) async fn request_stream(
    connection: &Connection,
    request: &[u8],
    response_bytes_max: usize,
) -> Result<Frames, quic::Error> {
    let lost = |error| quic::Error::Lost(quic::explain(&error));
    let (mut send, receive) = connection.open_bi().await.map_err(lost)?;
    // Ignore write errors: reading the response from a broken stream also fails.
    if send.write_all(request).await.is_ok() {
        let _ = send.finish();
    }
    Ok(Frames::of(receive, response_bytes_max))
}

/// Sends a response and finishes the stream. If the response is lost, the peer retries.
pub(crate) async fn respond(mut send: SendStream, response: &[u8]) {
    if send.write_all(response).await.is_ok() && send.finish().is_ok() {
        let _ = send.stopped().await;
    }
}

/// Reads a stream frame by frame.
pub(crate) struct Frames {
    reader: FrameReader,
    batch: VecDeque<Frame>,
}

impl Frames {
    pub(crate) fn of(stream: RecvStream, frame_bytes_max: usize) -> Frames {
        let reader = FrameReader::new(stream, frame_bytes_max);
        Frames { reader, batch: VecDeque::new() }
    }

    /// Reads the next frame.
    ///
    /// # Errors
    /// A stream error, or [`quic::Error::Truncated`] at the end of the stream.
    pub(crate) async fn next(&mut self) -> Result<Frame, quic::Error> {
        let mut frames = Vec::new();
        loop {
            if let Some(frame) = self.batch.pop_front() {
                return Ok(frame);
            }
            if !self.reader.read_batch(&mut frames).await? {
                return Err(quic::Error::Truncated);
            }
            self.batch.extend(frames.drain(..));
        }
    }

    /// Stops reading the stream, and sends this error code to the sender.
    pub(crate) fn stop(self, code: u32) {
        self.reader.stop(code);
    }

    /// Waits for frames and appends all available ones. Returns `false` at the end of the stream.
    ///
    /// Cancel safe.
    ///
    /// # Errors
    /// If the stream fails.
    pub(crate) async fn next_batch(
        &mut self,
        frames: &mut Vec<Frame>,
    ) -> Result<bool, quic::Error> {
        if self.batch.is_empty() {
            return self.reader.read_batch(frames).await;
        }
        frames.extend(self.batch.drain(..));
        Ok(true)
    }
}
