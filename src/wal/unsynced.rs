//! Flushes the writer's buffered records, and carries them over to a new segment on a full disk.
//!
//! A file is never written again after a write to it failed for lack of space, because the kernel
//! may later report success for pages that it has dropped.

use super::active::LogState;
use super::writer::Writer;
use super::{Error, Record};
use crate::disk;

impl Writer {
    /// Applies the snapshot marks, purges and resets in the backlog early. They free disk space, so
    /// they must not wait behind records that need space.
    pub(super) fn apply_purges_early(&mut self) {
        for (_, record) in &self.backlog {
            match *record {
                Record::SnapMark { index, term } => {
                    self.snapshot = self.snapshot.max(Some((index, term)));
                }
                Record::Purge { below } => {
                    self.unsynced.purge_below = self.unsynced.purge_below.max(Some(below));
                }
                // The snapshot behind a reset is already durable.
                Record::Reset { index, term } => {
                    self.snapshot = self.snapshot.max(Some((index, term)));
                    self.unsynced.purge_below = self.unsynced.purge_below.max(Some(index.next()));
                }
                Record::Entries(_)
                | Record::Hard(_)
                | Record::Truncate { .. }
                | Record::Committed { .. } => {}
            }
        }
    }

    /// Whether a record of `bytes` bytes can be appended to the active segment.
    pub(super) fn fits(&self, bytes: usize) -> bool {
        self.unsynced.carried.is_empty()
            && self.active.as_ref().is_some_and(|active| active.fits(bytes))
    }

    /// Writes and fsyncs the buffered records. On a full disk they are carried over to the next
    /// segment. Returns false if there is no space for that either.
    pub(super) fn sync(&mut self) -> Result<bool, Error> {
        if self.unsynced.carried.is_empty()
            && let Some(active) = &mut self.active
        {
            match active.sync(self.options.io) {
                Err(disk::Error::NoSpace { .. }) => self.unsynced.carried = active.take_unwritten(),
                synced => synced?,
            }
        }
        if !self.unsynced.carried.is_empty() {
            return self.rotate(0);
        }
        self.mark_durable();
        Ok(true)
    }

    /// Marks all encoded records as durable.
    pub(super) fn mark_durable(&mut self) {
        self.durable = self.last_ordinal;
        let Writer { hard, snapshot, last, last_crc: crc, .. } = *self;
        self.unsynced.synced = LogState { hard, snapshot, last, crc };
    }
}
