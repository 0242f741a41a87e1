//! Reconstructs etcd's Raft log from the records of its WAL.
//!
//! The WAL is append-only: an entry replaces all earlier records with the same or a higher index,
//! and a snapshot from the leader replaces the whole log.

use std::path::Path;

use bytes::Bytes;
use prost::Message;

use super::wal::{Segment, Tail};
use crate::disk::Disk;
use crate::migration::error::Error;
use crate::migration::raft_records::{
    CONF_CHANGE, CRC, ENTRY, Entry, HARD_STATE, HardState, METADATA, Metadata, NORMAL, Position,
    Record, SNAPSHOT, SnapshotRecord,
};
use crate::migration::requests::Subject;
use crate::raft::INDEX_MAX;

#[derive(Default)]
pub(super) struct Log {
    pub(super) identity: Metadata,
    pub(super) hard_state: HardState,
    /// The index after which the log has every entry.
    pub(super) start: u64,
    pub(super) last: Position,
    /// The entries that may change the members or the cluster version.
    pub(super) cluster_entries: Vec<Location>,
    /// The entries that may change the data.
    pub(super) data_entries: Vec<Location>,
    /// The first known entry of each term.
    terms: Vec<Position>,
    /// A snapshot that is not part of the log. It is ignored unless the next record builds on it,
    /// because etcd may have been killed before it accepted the snapshot.
    received: Option<Position>,
    segments: Vec<Segment>,
}

#[derive(Clone, Copy)]
pub(super) struct Location {
    index: u64,
    segment: usize,
    offset: u64,
}

impl Log {
    /// Reads the log from the entry `from` or earlier.
    pub(super) fn read(disk: &dyn Disk, dir: &Path, from: u64, tail: Tail) -> Result<Log, Error> {
        let segments = Segment::open_all(disk, dir, from)?;
        let mut log = Log::default();
        let mut crc = None;
        for (number, segment) in segments.iter().enumerate() {
            let tail = if number + 1 == segments.len() { tail } else { Tail::Complete };
            segment.records().scan(&mut crc, tail, |record, offset| {
                log.add(record, number, offset).map_err(|reason| segment.error(offset, reason))
            })?;
        }
        if log.terms.is_empty() && from > 0 {
            // The database is ahead of the WAL, whose last segment has no entry yet.
            return Log::read(disk, dir, 0, tail);
        }
        if log.identity.member_id == 0 {
            return Err(Error::file(dir, "the WAL does not identify its member"));
        }
        Ok(Log { segments, ..log })
    }

    /// Whether the log has only the entries that add the initial members. Leaders start at term 2.
    pub(super) fn is_initial(&self) -> bool {
        self.start == 0 && self.last.term == 1
    }

    pub(super) fn contains(&self, index: u64, term: u64) -> bool {
        let known = self.terms.iter().rfind(|first| first.index <= index);
        index <= self.last.index && known.is_some_and(|it| it.term == term)
    }

    /// Passes each of the `entries` that has an index in `after + 1..=through` to `visit`.
    pub(super) fn visit(
        &self,
        entries: &[Location],
        after: u64,
        through: u64,
        mut visit: impl FnMut(Entry) -> Result<(), Error>,
    ) -> Result<(), Error> {
        for group in entries.chunk_by(|a, b| a.segment == b.segment) {
            let mut records = self.segments[group[0].segment].records();
            for location in group.iter().filter(|it| after < it.index && it.index <= through) {
                visit(records.message(location.offset)?)?;
            }
        }
        Ok(())
    }

    fn add(&mut self, record: Record, segment: usize, offset: u64) -> Result<(), &'static str> {
        match record.kind {
            CRC => {}
            METADATA => self.identity = decode(record.data)?,
            ENTRY => {
                let entry: Entry = decode(record.data)?;
                self.append(&entry, Location { index: entry.index, segment, offset })?;
            }
            HARD_STATE => {
                self.hard_state = decode(record.data)?;
                let commit = self.hard_state.commit;
                if let Some(snapshot) = self.received.take_if(|it| it.index <= commit) {
                    self.restart_after(snapshot);
                }
            }
            SNAPSHOT => {
                let SnapshotRecord { index, term, .. } = decode(record.data)?;
                if index > self.start && index < INDEX_MAX && !self.contains(index, term) {
                    self.received = Some(Position { index, term });
                }
            }
            _ => return Err("a record has an unknown type"),
        }
        Ok(())
    }

    fn append(&mut self, entry: &Entry, location: Location) -> Result<(), &'static str> {
        let &Entry { index, term, .. } = entry;
        if !(1..INDEX_MAX).contains(&index) {
            return Err("an entry has an invalid index");
        }
        let previous = index - 1;
        match self.received.take().filter(|it| it.index == previous && it.term <= term) {
            Some(snapshot) => self.restart_after(snapshot),
            None if (self.start..=self.last.index).contains(&previous) => self.truncate(index),
            None => self.restart_after(Position { index: previous, term: 0 }),
        }
        self.last = Position { index, term };
        if self.terms.last().is_none_or(|first| first.term != term) {
            self.terms.push(self.last);
        }
        let subject = match entry.kind {
            NORMAL => Subject::of(&entry.data),
            CONF_CHANGE => Some(Subject::Cluster),
            _ => None,
        };
        match subject.ok_or("an entry has an unknown type; etcd 3.4 to 3.7 are supported")? {
            Subject::Cluster | Subject::V2Store => self.cluster_entries.push(location),
            Subject::Data => self.data_entries.push(location),
            Subject::Nothing => {}
        }
        Ok(())
    }

    /// Removes the entries from `index` to the end.
    fn truncate(&mut self, index: u64) {
        while self.terms.pop_if(|it| it.index >= index).is_some() {}
        for entries in [&mut self.cluster_entries, &mut self.data_entries] {
            while entries.pop_if(|it| it.index >= index).is_some() {}
        }
    }

    fn restart_after(&mut self, position: Position) {
        self.truncate(0);
        self.terms.push(position);
        (self.start, self.last) = (position.index, position);
    }
}

fn decode<M: Message + Default>(data: Bytes) -> Result<M, &'static str> {
    M::decode(data).map_err(|_| "a record cannot be decoded")
}
