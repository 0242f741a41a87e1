//! The writes that wait for storage maintenance. They are admitted in the order of their arrival,
//! because with retries alone some writes would lose every race until they time out.

use std::collections::VecDeque;

use super::value_read_job::ClientWrite;

#[derive(Default)]
pub(super) struct DelayedWrites {
    /// Each write, and the bytes that it adds to the store.
    queue: VecDeque<(ClientWrite, u64)>,
    /// The size of their commands.
    pub(super) bytes: usize,
    /// Ticks since a write was last admitted.
    stalled_ticks: u32,
}

impl DelayedWrites {
    pub(super) fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }

    pub(super) fn is_full(&self, bytes_max: usize) -> bool {
        self.bytes + self.queue.len() * OVERHEAD_BYTES > bytes_max
    }

    pub(super) fn push(&mut self, write: ClientWrite, store_bytes: u64) {
        self.bytes += write.command.len();
        self.queue.push_back((write, store_bytes));
    }

    pub(super) fn pop_if(&mut self, fits: impl FnOnce(u64) -> bool) -> Option<ClientWrite> {
        let (write, _) = self.queue.pop_front_if(|(_, store_bytes)| fits(*store_bytes))?;
        (self.bytes, self.stalled_ticks) = (self.bytes - write.command.len(), 0);
        Some(write)
    }

    /// Returns the writes to reject. Without progress, their clients decide how long to wait.
    pub(super) fn advance(&mut self, ticks: u32) -> impl Iterator<Item = ClientWrite> + use<> {
        self.stalled_ticks = if self.is_empty() { 0 } else { self.stalled_ticks + ticks };
        let stalled = (self.stalled_ticks >= STALL_TICKS).then(|| std::mem::take(self).queue);
        stalled.into_iter().flatten().map(|(write, _)| write)
    }
}

/// The memory of a waiting write besides its command.
const OVERHEAD_BYTES: usize = 256;
/// One second.
const STALL_TICKS: u32 = 100;
