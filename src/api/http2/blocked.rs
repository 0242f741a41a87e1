//! The responses that cannot send because of flow control or a full output buffer.
//!
//! Responses take turns of one frame. They are queued in three classes by the size of their pending
//! data, and each class gets an equal share of the bytes. A keep-alive therefore waits for about
//! two frames of larger responses, however many there are, and no class can starve another.
//!
//! Only the first queued response is woken, and it stays queued until it has sent data or has
//! exhausted its own window. Any response that is polled wakes the first one. A wake-up therefore
//! cannot be lost, whatever else wakes a task in between. No operation visits all streams.

use std::collections::{BTreeMap, BTreeSet};

/// The blocked responses of a connection, identified by their stream IDs.
#[derive(Default)]
pub(super) struct BlockedResponses {
    /// The responses that wait for the connection window or the output buffer, by size class.
    queues: [Queue; CLASS_BYTES_MAX.len()],
    next_ticket: u64,
    /// The responses that wait for their stream windows, by [`Position::Stalled`] value.
    stalled: BTreeSet<(i64, u64)>,
}

#[derive(Default)]
struct Queue {
    /// The stream IDs, by ticket.
    responses: BTreeMap<u64, u64>,
    /// The bytes that this class has sent. The class with the fewest sends next.
    sent_bytes: u64,
}

/// Where a stream is in [`BlockedResponses`].
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Position {
    None,
    Queued {
        class: u8,
        ticket: u64,
    },
    /// The stream can send once the client's initial window exceeds this value.
    Stalled(i64),
}

impl BlockedResponses {
    /// Appends a response with this much data to its queue, unless it is already queued.
    pub(super) fn queue(&mut self, id: u64, position: &mut Position, bytes: usize) {
        if matches!(position, Position::Queued { .. }) {
            return;
        }
        self.remove(id, position);

        let class = CLASS_BYTES_MAX.partition_point(|bytes_max| *bytes_max < bytes);
        // A class gets no credit for the time in which it had nothing to send.
        let least_bytes = self.next_queue().map(|queue| queue.sent_bytes);
        let most_bytes = self.queues.iter().map(|queue| queue.sent_bytes).max();
        let queue = &mut self.queues[class];
        queue.sent_bytes = queue.sent_bytes.max(least_bytes.or(most_bytes).unwrap_or(0));

        self.next_ticket += 1;
        queue.responses.insert(self.next_ticket, id);
        *position = Position::Queued { class: class as u8, ticket: self.next_ticket };
    }

    /// Ends the turn of a response that has sent this many bytes.
    pub(super) fn on_sent(&mut self, id: u64, position: &mut Position, bytes: usize) {
        if let Position::Queued { class, .. } = *position {
            self.queues[usize::from(class)].sent_bytes += bytes as u64;
        }
        self.remove(id, position);
    }

    /// Records that a response has exhausted its stream window, which is the client's initial
    /// window plus `credit`.
    pub(super) fn stall(&mut self, id: u64, position: &mut Position, credit: i64) {
        self.remove(id, position);
        self.stalled.insert((-credit, id));
        *position = Position::Stalled(-credit);
    }

    pub(super) fn remove(&mut self, id: u64, position: &mut Position) {
        match std::mem::replace(position, Position::None) {
            Position::None => {}
            Position::Queued { class, ticket } => {
                self.queues[usize::from(class)].responses.remove(&ticket);
            }
            Position::Stalled(debt) => drop(self.stalled.remove(&(debt, id))),
        }
    }

    /// The response that sends next.
    pub(super) fn first(&self) -> Option<u64> {
        self.next_queue()?.responses.values().next().copied()
    }

    fn next_queue(&self) -> Option<&Queue> {
        let waiting = self.queues.iter().filter(|queue| !queue.responses.is_empty());
        waiting.min_by_key(|queue| queue.sent_bytes)
    }

    /// A stalled response whose stream window is open, given the client's initial window.
    pub(super) fn unstalled(&self, initial_window: i64) -> Option<u64> {
        self.stalled.first().filter(|(debt, _)| *debt < initial_window).map(|(_, id)| *id)
    }
}

/// The largest pending data of each class: keep-alives and the responses to writes, short reads,
/// and everything else.
const CLASS_BYTES_MAX: [usize; 3] = [128, 4 << 10, usize::MAX];
