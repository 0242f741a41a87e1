//! Streams between nodes that carry a question with its answer, or a transfer.

use std::collections::VecDeque;

use quinn::{Connection, RecvStream, SendStream};
use serde::Serialize;

use crate::proto;
use crate::proto::frame::{Frame, FrameKind, encode_frame};
use crate::quic::{self, FrameReader};

/// A message as a frame.
pub(super) fn framed(kind: FrameKind, message: &impl Serialize) -> Vec<u8> {
    let mut bytes = Vec::new();
    encode_frame(&mut bytes, kind, 0, |body| proto::encode(message, body));
    bytes
}

/// Asks another node on a stream of its own. The frame of the answer has at most so many bytes.
///
/// # Errors
/// If no answer comes.
pub(super) async fn ask(
    connection: &Connection,
    question: &[u8],
    answer_bytes_max: usize,
) -> Result<Frame, quic::Error> {
    begin(connection, question, answer_bytes_max).await?.next().await
}

/// Asks as [`ask`] does, for an answer of many frames.
///
/// # Errors
/// If the connection is lost.
pub(super) async fn begin(
    connection: &Connection,
    question: &[u8],
    answer_bytes_max: usize,
) -> Result<Frames, quic::Error> {
    let lost = |error| quic::Error::Lost(quic::explain(&error));
    let (mut send, receive) = connection.open_bi().await.map_err(lost)?;
    // A broken stream has no answer either.
    if send.write_all(question).await.is_ok() {
        let _ = send.finish();
    }
    Ok(Frames::of(receive, answer_bytes_max))
}

/// Gives the stream of a transfer the lowest priority, so that nothing waits behind it.
pub(super) fn give_way(stream: &SendStream) {
    // Fails only for a closed stream, which the first write reports.
    let _ = stream.set_priority(-10);
}

/// Answers on the stream of a question. If the answer is lost, the other node asks again.
pub(super) async fn answer(mut send: SendStream, answer: &[u8]) {
    if send.write_all(answer).await.is_ok() && send.finish().is_ok() {
        let _ = send.stopped().await;
    }
}

/// The frames of a stream, one by one.
pub(crate) struct Frames {
    reader: FrameReader,
    batch: VecDeque<Frame>,
}

impl Frames {
    pub(crate) fn of(stream: RecvStream, frame_bytes_max: usize) -> Frames {
        let reader = FrameReader::new(stream, frame_bytes_max);
        Frames { reader, batch: VecDeque::new() }
    }

    /// The next frame.
    ///
    /// # Errors
    /// Those of the stream, and [`quic::Error::Truncated`] at its end.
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

    /// Wants no more of the stream, for a reason that the sender gets.
    pub(crate) fn stop(self, code: u32) {
        self.reader.stop(code);
    }

    /// Appends all that have come to `frames`, once there is one; `false` at the end of the stream.
    ///
    /// Cancel safe.
    ///
    /// # Errors
    /// Those of the stream.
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
