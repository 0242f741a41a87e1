//! Moves the slow reads of a write off the event loop: evicted values, and long ranges.
//!
//! The leader reads a write's values before it proposes the write. Only that write waits for the
//! disk, and it is rejected if a value is lost. A committed entry cannot be rejected or overtaken,
//! so applying pauses until its values have been read, or supplied by a peer. If no peer has them,
//! the driver fetches a snapshot that includes [`Node::blocked_entry`].

use std::collections::VecDeque;

use bytes::Bytes;

use super::apply::Backlog;
use super::range_counts::RangeCounter;
use super::value_read_job::{ClientWrite, Purpose, ValueReadJob, ValueReadResult};
use super::{Input, Node, Output};
use crate::proto::client::Refusal;
use crate::raft::Index;
use crate::store::WouldBlock;

#[derive(Default)]
pub(super) struct ValueReads {
    /// The writes that wait for a job, and their total size.
    waiting: VecDeque<ClientWrite>,
    waiting_bytes: usize,
    /// The number of jobs for writes that have not been proposed.
    running: usize,
    pause: Option<Pause>,
    /// The entry at which applying last paused, and the ticks since its first pause.
    paused_since: (Index, u32),
    cause: WouldBlock,
    /// The entry whose values were last read, if one of them was unreadable.
    blocked: Option<Index>,
}

/// Applying continues with the entry at `index`.
struct Pause {
    index: Index,
    backlog: Backlog,
    /// Ticks until applying resumes; `None` while the job is running.
    ticks: Option<u32>,
}

impl ValueReads {
    pub(super) fn advance(&mut self, ticks: u32) {
        self.paused_since.1 = self.paused_since.1.saturating_add(ticks);
        if let Some(Pause { ticks: Some(left), .. }) = &mut self.pause {
            *left = left.saturating_sub(ticks);
        }
    }

    pub(super) fn is_paused_at(&self, next: Index) -> bool {
        self.pause.as_ref().is_some_and(|it| it.index == next && it.ticks != Some(0))
    }

    /// Keeps the entries from `index` on, which wait for nothing but the next iteration.
    pub(super) fn resume_next_turn(&mut self, index: Index, backlog: Backlog) {
        self.pause = Some(Pause { index, backlog, ticks: Some(0) });
    }

    pub(super) fn resumes_next_turn(&self) -> bool {
        self.pause.as_ref().is_some_and(|it| it.ticks == Some(0))
    }

    /// Forgets the entries of a pause, which an installed snapshot includes.
    pub(super) fn discard_backlog(&mut self) {
        self.pause = None;
    }

    /// Ends the pause. Returns its entries, unless a snapshot has been installed in the meantime.
    pub(super) fn resume(&mut self, next: Index) -> Option<Backlog> {
        self.pause.take().filter(|it| it.index == next).map(|it| it.backlog)
    }
}

impl Node {
    /// Pauses applying until the values of the next entry, which has this command, have been read.
    pub(super) fn pause_applying(
        &mut self,
        backlog: Backlog,
        command: Bytes,
        cause: WouldBlock,
        output: &mut Output,
    ) {
        let index = self.store.applied_index().next();
        if self.value_reads.paused_since.0 != index {
            self.value_reads.paused_since = (index, 0);
        }
        self.value_reads.cause = cause;
        self.value_reads.pause = Some(Pause { index, backlog, ticks: None });
        output.value_reads.push(self.value_read_job(Purpose::Apply(index, command)));
    }

    /// Whether applying has waited so long for this node's disk that another node should lead. Some
    /// keep-alives wait too, so no lease may expire in the meantime.
    pub(super) fn is_stalled_by_read(&self) -> bool {
        let (index, ticks) = self.value_reads.paused_since;
        let is_waiting =
            index == self.store.applied_index().next() && !self.store.has_unfinished_command();
        let is_local =
            self.value_reads.cause == WouldBlock::Values || self.blocked_entry().is_some();
        is_waiting && ticks >= if is_local { STALL_TICKS } else { LONG_RANGE_STALL_TICKS }
    }

    /// The next entry to apply, if it depends on an unreadable value.
    pub fn blocked_entry(&self) -> Option<Index> {
        self.value_reads.blocked.filter(|index| *index == self.store.applied_index().next())
    }

    /// Redirects the writes that wait for a job, after the loss of leadership.
    pub(super) fn abandon_deferred_writes(&mut self) {
        self.value_reads.waiting_bytes = 0;
        for write in std::mem::take(&mut self.value_reads.waiting) {
            self.outcomes.refused += 1;
            write.responder.refuse(self.not_leader());
        }
    }

    /// Queues a write until its values have been read, or rejects it if the queue is full.
    pub(super) fn defer_write(&mut self, write: ClientWrite) {
        let reads = &mut self.value_reads;
        let bytes_max = self.settings.memory.unsynced_bytes_max / 8;
        if reads.waiting.len() >= WAITING_MAX || reads.waiting_bytes > bytes_max {
            self.outcomes.refused += 1;
            return write.responder.refuse(Refusal::BUSY);
        }
        reads.waiting_bytes += write.command.len();
        reads.waiting.push_back(write);
    }

    pub(super) fn start_value_reads(&mut self, output: &mut Output) {
        while self.value_reads.running < RUNNING_MAX
            && let Some(write) = self.value_reads.waiting.pop_front()
        {
            self.value_reads.waiting_bytes -= write.command.len();
            self.value_reads.running += 1;
            output.value_reads.push(self.value_read_job(Purpose::Propose(write)));
        }
    }

    /// Handles the finished jobs. Returns the deferred writes whose values are readable.
    pub(super) fn take_value_reads(&mut self, input: &mut Input) -> Vec<ClientWrite> {
        let mut readable = Vec::new();
        for ValueReadResult { purpose, prepared } in input.value_reads.drain(..) {
            match purpose {
                Purpose::Propose(write) => {
                    self.value_reads.running -= 1;
                    self.outcomes.refused += u64::from(prepared.is_err());
                    match prepared {
                        Ok(_) => readable.push(write),
                        Err(error) => write.responder.refuse(error.into()),
                    }
                }
                Purpose::Apply(index, _) => {
                    let pause = self.value_reads.pause.as_mut();
                    let Some(pause) = pause.filter(|it| it.index == index) else { continue };
                    self.value_reads.blocked = prepared.is_err().then_some(index);
                    pause.ticks = Some(if prepared.is_ok() { 0 } else { RETRY_TICKS });
                    pause.backlog.prepared = prepared.unwrap_or_default();
                }
            }
        }
        readable
    }

    fn value_read_job(&self, purpose: Purpose) -> ValueReadJob {
        ValueReadJob {
            reader: self.store.reader(),
            counter: RangeCounter::of(&self.store),
            purpose,
        }
    }
}

/// The most concurrent jobs for writes that have not been proposed. Each occupies a thread.
const RUNNING_MAX: usize = 4;
const WAITING_MAX: usize = 4096;
/// Ticks until an unreadable value of a committed entry is read again.
const RETRY_TICKS: u32 = 10;
/// One second.
const STALL_TICKS: u32 = 100;
/// One minute. Another leader would need as long for the range, unless this node's disk hangs.
const LONG_RANGE_STALL_TICKS: u32 = 6000;
