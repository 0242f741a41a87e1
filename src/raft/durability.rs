//! Tracks which Raft log writes are durable, and holds back the messages that depend on them.
//!
//! Each write has an ID, and `Persisted` acknowledges write IDs rather than log indexes. Entries
//! can be overwritten while older entries at the same indexes are still being written, and the late
//! acknowledgment of the old entries must not count for the new ones (the ABA hazard of
//! asynchronous appends).

use std::collections::VecDeque;

use super::{Index, Message, WriteId};

#[derive(Debug)]
pub(super) struct Durability {
    last_write: WriteId,
    last_hard: WriteId,
    durable_write: WriteId,
    durable_index: Index,
    /// Log appends that are not yet durable, each with its last index (lowered by truncation).
    pending: VecDeque<(WriteId, Index)>,
    /// Ticks without a completed write while writes are pending.
    stalled_ticks: u32,
    /// Messages that depend on writes which are not durable yet.
    deferred: VecDeque<(WriteId, Message)>,
}

impl Durability {
    pub(super) fn new(durable_index: Index) -> Durability {
        Durability {
            last_write: WriteId(0),
            last_hard: WriteId(0),
            durable_write: WriteId(0),
            durable_index,
            pending: VecDeque::new(),
            stalled_ticks: 0,
            deferred: VecDeque::new(),
        }
    }

    /// The last index of the log that is durable.
    pub(super) fn index(&self) -> Index {
        self.durable_index
    }

    pub(super) fn is_hard_state_durable(&self) -> bool {
        self.durable_write >= self.last_hard
    }

    /// Counts the ticks for which pending writes have made no progress.
    pub(super) fn on_tick(&mut self) {
        if self.last_write > self.durable_write {
            self.stalled_ticks = self.stalled_ticks.saturating_add(1);
        } else {
            self.stalled_ticks = 0;
        }
    }

    /// Whether no pending write has completed within the timeout.
    pub(super) fn is_hung(&self, timeout: u32) -> bool {
        self.stalled_ticks >= timeout
    }

    fn next(&mut self) -> WriteId {
        self.last_write = WriteId(self.last_write.0 + 1);
        self.last_write
    }

    pub(super) fn on_hard_state(&mut self) -> WriteId {
        self.last_hard = self.next();
        self.last_hard
    }

    pub(super) fn on_append(&mut self, last: Index) -> WriteId {
        let id = self.next();
        self.pending.push_back((id, last));
        id
    }

    pub(super) fn on_truncate(&mut self, from: Index) -> WriteId {
        self.cap(from.previous());
        self.next()
    }

    /// Records that a snapshot replaced the log. `index` is durable once the returned write is.
    pub(super) fn on_reset(&mut self, index: Index) -> WriteId {
        self.cap(Index(0));
        self.on_append(index)
    }

    /// Records that a durable snapshot covers all entries up to `index`.
    pub(super) fn on_snapshot(&mut self, index: Index) {
        self.durable_index = self.durable_index.max(index);
    }

    fn cap(&mut self, last: Index) {
        self.durable_index = self.durable_index.min(last);
        for (_, pending) in &mut self.pending {
            *pending = (*pending).min(last);
        }
    }

    /// Marks all writes up to `id` as durable. Returns whether the durable index advanced.
    pub(super) fn on_persisted(&mut self, id: WriteId) -> bool {
        assert!(
            id <= self.last_write,
            "{id:?} was never written; the last write is {:?}",
            self.last_write
        );
        let before = self.durable_index;
        if id > self.durable_write {
            (self.durable_write, self.stalled_ticks) = (id, 0);
        }
        while self.pending.front().is_some_and(|&(write, _)| write <= id) {
            let (_, last) = self.pending.pop_front().expect("pending appends are not empty");
            self.durable_index = self.durable_index.max(last);
        }
        self.durable_index > before
    }

    /// Holds back a message until the current term and vote are durable.
    pub(super) fn defer(&mut self, message: Message) {
        assert!(
            self.deferred.len() < DEFERRED_MAX,
            "too many messages ({}) are waiting for the term and vote to be persisted",
            self.deferred.len()
        );
        self.deferred.push_back((self.last_hard, message));
    }

    /// Whether the queue of deferred messages is full. The caller then drops further messages,
    /// which Raft tolerates like packet loss.
    pub(super) fn is_full(&self) -> bool {
        self.deferred.len() >= DEFERRED_MAX
    }

    /// Removes and returns the next deferred message whose writes are durable.
    pub(super) fn release(&mut self) -> Option<Message> {
        let ready = self.deferred.front().is_some_and(|&(write, _)| write <= self.durable_write);
        if ready { self.deferred.pop_front().map(|(_, message)| message) } else { None }
    }
}

/// Maximum number of messages waiting for the hard state's fsync. Bounds memory if the disk hangs.
const DEFERRED_MAX: usize = 4096;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_late_ack_of_overwritten_entries_does_not_cover_the_new_ones() {
        let mut durability = Durability::new(Index(0));
        let old = durability.on_append(Index(5));
        durability.on_truncate(Index(3));
        let new = durability.on_append(Index(6));
        durability.on_persisted(old);
        assert_eq!(durability.index(), Index(2));
        durability.on_persisted(new);
        assert_eq!(durability.index(), Index(6));
    }

    #[test]
    fn truncation_lowers_the_durable_index() {
        let mut durability = Durability::new(Index(9));
        durability.on_truncate(Index(4));
        assert_eq!(durability.index(), Index(3));
    }
}
