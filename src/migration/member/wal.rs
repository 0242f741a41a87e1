//! Reads and verifies the records of one segment of etcd's WAL.
//!
//! A segment is named `SEQUENCE-INDEX.wal` in hexadecimal, after the index of its first entry. It
//! is a sequence of frames, and ends with the file or at a length of zero:
//!
//! | offset | size | meaning |
//! |---|---|---|
//! | 0 | 7 | length of the record, little-endian |
//! | 7 | 1 | `0x80` plus the length of the padding, or 0 without padding |
//! | 8 | | message `Record`, and its padding |

use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use prost::Message;
use prost::encoding::{WireType, decode_key, decode_varint};

use crate::disk::{Disk, File};
use crate::migration::error::Error;
use crate::migration::raft_records::{CRC, Record, crc32c};

pub(super) struct Segment {
    path: PathBuf,
    file: Arc<dyn File>,
    bytes: u64,
}

/// A buffered reader of a segment.
pub(super) struct Records<'a> {
    segment: &'a Segment,
    buffer: Bytes,
    buffer_offset: u64,
}

/// Which invalid bytes may follow the last record of a segment.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Tail {
    /// None, because etcd has started the next segment.
    Complete,
    /// One partially written record.
    Torn,
    /// Any, because etcd is appending to the segment.
    Growing,
}

struct Frame {
    /// Shorter than `length` if the file ends early.
    record: Bytes,
    length: u64,
    end: u64,
}

impl Segment {
    /// Opens the segments in `dir` that may have the entry `from` or a later one.
    pub(super) fn open_all(disk: &dyn Disk, dir: &Path, from: u64) -> Result<Vec<Segment>, Error> {
        let mut names: Vec<_> = disk.list(dir)?.into_iter().filter_map(parse_name).collect();
        names.sort();
        let names = &names[names.iter().rposition(|(_, index, _)| *index <= from).unwrap_or(0)..];
        if names.is_empty() || names.windows(2).any(|pair| pair[1].0 - pair[0].0 != 1) {
            return Err(Error::file(dir, "a segment is missing"));
        }
        let open = |path: PathBuf| {
            let file = disk.open(&path)?;
            Ok(Segment { path, bytes: file.bytes()?, file })
        };
        names.iter().map(|(_, _, name)| open(dir.join(name))).collect()
    }

    pub(super) fn records(&self) -> Records<'_> {
        Records { segment: self, buffer: Bytes::new(), buffer_offset: 0 }
    }

    pub(super) fn error(&self, offset: u64, reason: impl std::fmt::Display) -> Error {
        Error::file(&self.path, format!("{reason} (offset {offset})"))
    }
}

impl Records<'_> {
    /// Passes each record and its offset to `visit`. `crc` is the checksum of all earlier records,
    /// if the preceding segment has been read.
    pub(super) fn scan(
        mut self,
        crc: &mut Option<u32>,
        tail: Tail,
        mut visit: impl FnMut(Record, u64) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let mut offset = 0;
        loop {
            let frame = self.frame(offset)?;
            let is_valid = |record: &Record| match *crc {
                Some(crc) => record.kind != 0 && record.crc == crc32c(crc, &record.data),
                None => record.kind == CRC,
            };
            let Some(record) = Record::decode(frame.record.clone()).ok().filter(is_valid) else {
                return self.check_end(offset, &frame, tail);
            };
            *crc = Some(record.crc);
            visit(record, offset)?;
            offset = frame.end;
        }
    }

    /// Decodes the data of a record that [`Records::scan`] has verified.
    pub(super) fn message<M: Message + Default>(&mut self, offset: u64) -> Result<M, Error> {
        let message = Record::decode(self.frame(offset)?.record).and_then(|it| M::decode(it.data));
        message.map_err(|_| self.segment.error(offset, "a record has changed"))
    }

    /// Checks that an invalid frame is the end of the segment. If any data follows the frame, it
    /// may have been acknowledged.
    fn check_end(&mut self, offset: u64, frame: &Frame, tail: Tail) -> Result<(), Error> {
        let may_end = frame.length == 0 || tail == Tail::Torn && frame.is_torn(offset);
        // etcd gives a segment its name only after it has written the first records.
        if offset > 0 && (tail == Tail::Growing || may_end && self.is_zero_from(frame.end)?) {
            return Ok(());
        }
        Err(self.segment.error(offset, "a record is corrupt"))
    }

    fn is_zero_from(&mut self, offset: u64) -> Result<bool, Error> {
        for offset in (offset..self.segment.bytes).step_by(BUFFER_BYTES as usize) {
            if !is_zero(&self.read(offset, BUFFER_BYTES)?) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    fn frame(&mut self, offset: u64) -> Result<Frame, Error> {
        let header = self.read(offset, 8)?.first_chunk().map_or(0, |it| u64::from_le_bytes(*it));
        let (length, padding) = (header << 8 >> 8, (header >> 63) * (header >> 56 & 7));
        let record = self.read(offset + 8, length)?;
        Ok(Frame { record, length, end: offset + 8 + length + padding })
    }

    /// Reads `bytes` bytes, or as many as the file has.
    fn read(&mut self, offset: u64, bytes: u64) -> Result<Bytes, Error> {
        let left = self.segment.bytes.saturating_sub(offset);
        let bytes = bytes.min(left);
        if bytes == 0 {
            return Ok(Bytes::new());
        }
        let buffer_end = self.buffer_offset + self.buffer.len() as u64;
        if offset < self.buffer_offset || offset + bytes > buffer_end {
            let mut buffer = vec![0; bytes.max(BUFFER_BYTES).min(left) as usize];
            self.segment.file.read_at(offset, &mut buffer)?;
            (self.buffer, self.buffer_offset) = (buffer.into(), offset);
        }
        let start = (offset - self.buffer_offset) as usize;
        Ok(self.buffer.slice(start..start + bytes as usize))
    }
}

impl Frame {
    /// Whether the end of the record at `offset`, or one of its sectors, was never written.
    fn is_torn(&self, offset: u64) -> bool {
        let first_bytes = SECTOR_BYTES - (offset + 8) as usize % SECTOR_BYTES;
        let (first, rest) = self.record.split_at(first_bytes.min(self.record.len()));
        let is_partial = (self.record.len() as u64) < self.length
            || is_zero(first)
            || rest.chunks(SECTOR_BYTES).any(is_zero);
        // A corrupt length can also reach unwritten sectors, and hide the records before them.
        is_partial
            && self.length <= RECORD_BYTES_MAX
            && self.encoded_length().is_none_or(|length| length == self.length)
    }

    /// The length according to the record's own fields, if they were written up to its data.
    fn encoded_length(&self) -> Option<u64> {
        let mut rest = &self.record[..];
        loop {
            let (_, wire_type) = decode_key(&mut rest).ok()?;
            let number = decode_varint(&mut rest).ok()?;
            if wire_type == WireType::LengthDelimited {
                let start = (self.record.len() - rest.len()) as u64;
                return (*rest.first()? != 0).then_some(start.saturating_add(number));
            }
        }
    }
}

fn is_zero(bytes: &[u8]) -> bool {
    bytes.split_first().is_none_or(|(first, rest)| *first == 0 && rest == &bytes[..rest.len()])
}

/// Returns a segment's sequence number, first index and name.
fn parse_name(name: String) -> Option<(u64, u64, String)> {
    let (sequence, index) = name.strip_suffix(".wal")?.split_once('-')?;
    let [sequence, index] = [sequence, index].map(|hex| u64::from_str_radix(hex, 16).ok());
    Some((sequence?, index?, name))
}

/// Larger than any request whose values could be imported.
const RECORD_BYTES_MAX: u64 = 256 << 20;
const BUFFER_BYTES: u64 = 256 << 10;
const SECTOR_BYTES: usize = 512;
