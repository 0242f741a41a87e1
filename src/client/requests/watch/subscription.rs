//! The reply stream of a watch. It is read ahead while the watch scans its keys, because the node
//! would otherwise stop sending, and could compact the changes that it has not sent.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::future::pending;

use super::backlog::change_bytes;
use crate::client::connections::response::{Failure, Replies, Response};

/// The limit on the changes that are read ahead. Further changes wait at the node.
const READ_AHEAD_BYTES_MAX: usize = 64 << 20;

type Message = Result<Option<Response>, Failure>;

#[derive(Debug)]
pub(super) struct Subscription {
    replies: Replies,
    read_ahead: VecDeque<Message>,
}

impl Subscription {
    pub(super) fn new(replies: Replies) -> Subscription {
        Subscription { replies, read_ahead: VecDeque::new() }
    }

    pub(super) fn node_id(&self) -> u64 {
        self.replies.node_id()
    }

    /// Returns the next reply, or `None` at the end of the stream.
    pub(super) async fn next(&mut self) -> Message {
        match self.read_ahead.pop_front() {
            Some(message) => message,
            None => self.replies.next().await,
        }
    }

    /// Buffers replies until the future is dropped. Cancel safe.
    pub(super) async fn read_ahead(&mut self) -> Infallible {
        let mut bytes = self.read_ahead.iter().map(message_bytes).fold(0, usize::saturating_add);
        while bytes < READ_AHEAD_BYTES_MAX {
            let message = self.replies.next().await;
            bytes = bytes.saturating_add(message_bytes(&message));
            self.read_ahead.push_back(message);
        }
        pending().await
    }
}

/// Anything but changes ends the stream, and therefore counts as a full buffer.
fn message_bytes(message: &Message) -> usize {
    match message {
        Ok(Some(Response::Changes { changes, .. })) => {
            size_of::<Message>() + changes.iter().map(change_bytes).sum::<usize>()
        }
        _ => READ_AHEAD_BYTES_MAX,
    }
}
