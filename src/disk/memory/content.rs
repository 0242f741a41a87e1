//! The content of an in-memory file: its current bytes, and the bytes that would survive a crash.

use std::ops::Range;

#[derive(Clone, Debug, Default)]
pub(super) struct Content {
    pub(super) current: Vec<u8>,
    pub(super) durable: Vec<u8>,
    /// The range of `current` written since the last fsync of the entire file.
    pub(super) dirty: Range<usize>,
    /// The file's content when an fsync failed. As in Linux, those pages are marked clean and are
    /// never written back.
    pub(super) dropped: Option<Vec<u8>>,
}

impl Content {
    pub(super) fn touch(&mut self, range: Range<usize>) {
        self.dirty = match self.dirty.is_empty() {
            true => range,
            false => self.dirty.start.min(range.start)..self.dirty.end.max(range.end),
        };
    }

    pub(super) fn write(&mut self, offset: usize, bytes: &[u8]) {
        let range = offset..offset + bytes.len();
        self.current[range.clone()].copy_from_slice(bytes);
        self.touch(range);
    }

    /// Durably truncates the file to `length`.
    pub(super) fn truncate(&mut self, length: usize) {
        self.current.truncate(length);
        self.durable.truncate(length);
        self.dirty = self.dirty.start.min(length)..self.dirty.end.min(length);
    }

    /// Makes a range durable, except for sectors that a failed fsync dropped and that have not
    /// changed since.
    pub(super) fn persist(&mut self, range: Range<usize>) {
        let end = range.end.next_multiple_of(SECTOR_BYTES).min(self.current.len());
        let range = range.start / SECTOR_BYTES * SECTOR_BYTES..end;
        self.durable.resize(self.current.len(), 0);
        let Some(dropped) = &self.dropped else {
            self.durable[range.clone()].copy_from_slice(&self.current[range]);
            return;
        };
        for start in range.clone().step_by(SECTOR_BYTES) {
            let sector = start..(start + SECTOR_BYTES).min(range.end);
            if dropped.get(sector.clone()) != Some(&self.current[sector.clone()]) {
                self.durable[sector.clone()].copy_from_slice(&self.current[sector]);
            }
        }
    }
}

/// The unit that a device writes atomically.
pub(super) const SECTOR_BYTES: usize = 512;
