//! Passes the messages of a streaming response from the handler to the connection.
//!
//! A large message is charged as unread from its creation until its last byte has been sent. A
//! client that is not reading can hold one such message per request.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::Poll;

use bytes::Bytes;
use prost::Message;
use tokio::task::coop::consume_budget;

use crate::lock::Mutex;
use crate::quic::{Meter, MeterGuard};

/// An encoded response message together with its memory charge.
struct Encoded {
    message: Bytes,
    _weight: MeterGuard,
}

/// Charges the bytes to `unread` until they have been sent. Releasing the charge only with the next
/// message would block other streams indefinitely when this one is idle.
pub(crate) fn counted(message: Bytes, unread: &Arc<Meter>) -> Bytes {
    if message.len() <= SHORT_BYTES {
        return message;
    }
    let weight = unread.track(message.len());
    Bytes::from_owner(Encoded { message, _weight: weight })
}

impl AsRef<[u8]> for Encoded {
    fn as_ref(&self) -> &[u8] {
        &self.message
    }
}

/// The sending half of a streaming response, with capacity for one message.
///
/// The handler runs in the task that sends its messages. A handler that waits for capacity
/// therefore needs no waker: that task polls it whenever it needs the next message.
pub(crate) struct Responses<A> {
    next: Outlet<A>,
    unread: Arc<Meter>,
}

/// The connection's half of a streaming response: the next message and, if large, its charge.
pub(crate) type Outlet<A> = Arc<Mutex<Option<(A, Option<MeterGuard>)>>>;

/// Creates both halves of a streaming response whose messages are charged to `unread`.
pub(crate) fn channel<A>(unread: Arc<Meter>) -> (Responses<A>, Outlet<A>) {
    let next = Outlet::default();
    (Responses { next: Arc::clone(&next), unread }, next)
}

impl<A: Message> Responses<A> {
    /// Sends a message, after the connection has picked up the previous one.
    pub(crate) async fn send(&self, message: A) {
        // Yield periodically: a fast client would otherwise let the handler monopolize the thread.
        consume_budget().await;
        let bytes = message.encoded_len();
        let weight = (bytes > SHORT_BYTES).then(|| self.unread.track(bytes));
        self.taken().await;
        *self.next.lock() = Some((message, weight));
    }

    /// Waits until the client has read enough from the connection's streams for a large message to
    /// fit in the budget.
    pub(crate) async fn wait_for_capacity(&self) {
        self.taken().await;
        self.unread.wait_for_capacity().await;
    }

    /// Waits until the connection has picked up the previous message.
    async fn taken(&self) {
        poll_fn(|_| if self.next.lock().is_some() { Poll::Pending } else { Poll::Ready(()) }).await;
    }
}

/// Messages up to this size are not accounted for: the request limit already bounds their total.
const SHORT_BYTES: usize = 1024;
