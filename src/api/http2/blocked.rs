//! The responses that cannot send because of flow control or a full output buffer.
//!
//! Only the first queued response is woken, and it keeps its position until it has sent data or has
//! exhausted its own window. It then wakes the next one. A wake-up therefore cannot be lost,
//! whatever else wakes a task in between. No operation visits all streams.

use std::collections::{BTreeMap, BTreeSet};

/// The blocked responses of a connection, identified by their stream IDs.
#[derive(Default)]
pub(super) struct BlockedResponses {
    /// The responses that wait for the connection window or the output buffer, by ticket.
    queued: BTreeMap<u64, u64>,
    next_ticket: u64,
    /// The responses that wait for their stream windows, by [`Position::Stalled`] value.
    stalled: BTreeSet<(i64, u64)>,
}

/// Where a stream is in [`BlockedResponses`].
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Position {
    None,
    /// Queued with this ticket.
    Queued(u64),
    /// The stream can send once the client's initial window exceeds this value.
    Stalled(i64),
}

impl BlockedResponses {
    /// Appends a response to the queue, unless it is already queued.
    pub(super) fn queue(&mut self, id: u64, position: &mut Position) {
        if !matches!(position, Position::Queued(_)) {
            self.remove(id, position);
            self.next_ticket += 1;
            self.queued.insert(self.next_ticket, id);
            *position = Position::Queued(self.next_ticket);
        }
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
            Position::Queued(ticket) => drop(self.queued.remove(&ticket)),
            Position::Stalled(debt) => drop(self.stalled.remove(&(debt, id))),
        }
    }

    /// The response that sends next.
    pub(super) fn first(&self) -> Option<u64> {
        self.queued.first_key_value().map(|(_, id)| *id)
    }

    /// A stalled response whose stream window is open, given the client's initial window.
    pub(super) fn unstalled(&self, initial_window: i64) -> Option<u64> {
        self.stalled.first().filter(|(debt, _)| *debt < initial_window).map(|(_, id)| *id)
    }
}
