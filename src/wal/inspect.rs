//! Read-only, offline inspection of a WAL.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::format::{BLOCK_BYTES, Kind};
use super::loaded::{Segment, SegmentFile, UnreadSegment};
use super::mark::{Mark, MarkFile};
use super::replay::Slot;
use super::scan::Scan;
use super::segment::{
    DecodedHeader, REPAIR_SUFFIX, SEGMENT_HEADER_BYTES, SegmentHeader, parse, parse_name,
    segment_path,
};
use super::{Corruption, EntryMeta, Error, Gap, Identity, LogDir};
use crate::disk::Disk;
use crate::raft::{EntryKind, HardState, Index, Term};

/// An item in a WAL dump.
#[derive(Clone, Debug)]
pub enum Item {
    /// A segment file and its header fields.
    Segment {
        path: PathBuf,
        seq: u32,
        /// How many times the WAL had been opened when the segment was created.
        incarnation: u64,
        /// The sequence number of the segment's first record.
        first_ordinal: u64,
    },
    /// A record with valid checksums.
    Record {
        /// The record's byte offset in the segment file.
        offset: u64,
        /// The record's sequence number, which continues across segments.
        ordinal: u64,
        /// The sequence number of the last record that was durable when this record was written.
        durable: u64,
        content: RecordContent,
    },
    /// A run of invalid bytes, or a segment file without a valid header.
    Corruption(Corruption),
}

#[derive(Clone, Debug)]
pub enum RecordContent {
    Entry {
        index: Index,
        term: Term,
        kind: EntryKind,
        /// The command or membership.
        body: Vec<u8>,
    },
    /// Term, vote and commit hint.
    Hard(HardState),
    /// A record other than an entry or the hard state: its display name, index and term.
    Other(&'static str, Index, Term),
}

/// The result of scanning an entire WAL.
#[derive(Debug)]
pub struct Report {
    /// The cluster, node and data directory that the WAL belongs to.
    pub identity: Identity,
    /// The index and term that precede the first entry.
    pub base: (Index, Term),
    pub last: Index,
    /// Term, vote and commit hint.
    pub hard_state: HardState,
    /// A description of the torn, never acknowledged write at the end of the WAL, if there is one.
    pub torn: Option<String>,
    pub corruptions: Vec<Corruption>,
    /// The ranges of entries lost to corruption.
    pub gaps: Vec<Gap>,
    /// Whether data beyond `gaps` was lost: the mark file, or the start or end of the WAL.
    pub has_unknown_loss: bool,
    /// The index and body of each intact membership entry.
    pub memberships: Vec<(Index, Vec<u8>)>,
}

/// Visits all segments, records and corrupt ranges of the WAL in order, including the segments of
/// an interrupted repair.
///
/// # Errors
/// Disk errors other than unreadable sectors; [`Error::Version`].
pub fn dump(disk: &dyn Disk, dir: &Path, visit: &mut dyn FnMut(Item)) -> Result<(), Error> {
    let mut names = disk.list(dir)?;
    names.retain(|name| parse_name(name).or(parse(name, REPAIR_SUFFIX)).is_some());
    names.sort_unstable();
    for name in &names {
        let path = dir.join(name);
        match UnreadSegment::open(disk, path.clone())? {
            SegmentFile::Segment(segment) => {
                segment.check_version(false)?;
                let is_last = names.last() == Some(name);
                dump_segment(&segment.read(Vec::new())?, is_last, visit);
            }
            SegmentFile::BadHeader(reason) => {
                visit(Item::Corruption(Corruption::new(&path, 0, reason)))
            }
            SegmentFile::Missing => {}
        }
    }
    Ok(())
}

fn dump_segment(segment: &Segment, is_last: bool, visit: &mut dyn FnMut(Item)) {
    let header = &segment.header;
    visit(Item::Segment {
        path: segment.path.clone(),
        seq: header.seq,
        incarnation: header.incarnation,
        first_ordinal: header.first_ordinal,
    });

    let mut offset = SEGMENT_HEADER_BYTES;
    while offset < segment.bytes.len() && !segment.is_blank_from(offset) {
        let Some((head, masked)) = segment.record(offset) else {
            // Report the corruption, and resume at the next record header.
            let next = segment.headers_after(offset + BLOCK_BYTES, 0).next();
            let end = next.map_or(segment.bytes.len(), |(next, _)| next);
            let reason = format!("no valid record up to offset {end}");
            visit(Item::Corruption(Corruption::new(&segment.path, offset, reason)));
            offset = end;
            continue;
        };

        let body = segment.codec.unmask(masked, head.body_bytes as usize);
        let index = head.index;
        let term = head.term;
        let content = match (head.kind, EntryKind::from_u8(head.flags)) {
            (Kind::Entry, Some(kind)) => RecordContent::Entry { index, term, kind, body },
            (Kind::Entry, None) => RecordContent::Other("entry of unknown kind", index, term),
            (Kind::Hard, _) => match super::format::decode_hard(&head, &body) {
                Some(hard) => RecordContent::Hard(hard),
                None => RecordContent::Other("hard state of wrong length", index, term),
            },
            (Kind::Truncate, _) => RecordContent::Other("truncate from", index, term),
            (Kind::SnapMark, _) => RecordContent::Other("snapshot at", index, term),
            (Kind::Reset, _) => RecordContent::Other("reset to", index, term),
            (Kind::Position, _) => RecordContent::Other("position", index, term),
        };

        let ordinal = head.ordinal;
        let durable = head.durable;
        visit(Item::Record { offset: offset as u64, ordinal, durable, content });
        offset += head.record_bytes();
    }

    if is_last && offset < segment.bytes.len() && segment.is_truncated_at(offset) {
        visit(Item::Corruption(Corruption::new(&segment.path, offset, "the file was truncated")));
    }
}

/// Scans a WAL as recovery would, without modifying it. The WAL must not be in use.
///
/// # Errors
/// [`Error::Locked`], [`Error::Foreign`] if a segment and the mark belong to different nodes,
/// [`Error::Version`], [`Error::Empty`] if there is no WAL, and disk errors.
pub fn verify(disk: &Arc<dyn Disk>, dir: &Path) -> Result<Report, Error> {
    let _lock = disk.lock(&dir.join("LOCK"))?;
    Ok(examine(disk, dir, None)?.0)
}

/// Visits the entries after `covered`, the last entry of a valid snapshot. Entries are visited in
/// order, committed or not, up to the first lost one.
///
/// # Errors
/// As [`verify`], and any error from `visit`.
pub fn read<E: From<Error>>(
    disk: &Arc<dyn Disk>,
    dir: &Path,
    covered: Option<(Index, Term)>,
    visit: impl FnMut(&Report, EntryMeta, &[u8]) -> Result<(), E>,
) -> Result<Report, E> {
    let _lock = disk.lock(&dir.join("LOCK")).map_err(Error::from)?;
    read_without_lock(disk, dir, covered, visit)
}

/// Like [`read`], for a WAL that may be in use. The newest entries may then appear to be lost.
///
/// # Errors
/// As [`read`].
pub fn read_without_lock<E: From<Error>>(
    disk: &Arc<dyn Disk>,
    dir: &Path,
    covered: Option<(Index, Term)>,
    mut visit: impl FnMut(&Report, EntryMeta, &[u8]) -> Result<(), E>,
) -> Result<Report, E> {
    let (report, scan) = examine(disk, dir, covered)?;
    let lost = report.gaps.first().map_or(report.last.next(), |gap| gap.first);
    let mut body = Vec::new();
    for slot in &scan.replay.slots {
        let Slot::Intact(meta, location) = slot else { break };
        if meta.index >= lost {
            break;
        }
        let segment = &scan.segments[&location.segment];
        segment.read_entry(location.offset, meta.index, usize::MAX, &mut body)?;
        visit(&report, *meta, &body)?;
    }
    Ok(report)
}

fn examine(
    disk: &Arc<dyn Disk>,
    dir: &Path,
    covered: Option<(Index, Term)>,
) -> Result<(Report, Scan), Error> {
    let names = disk.list(dir)?;
    let identity = identity(&**disk, dir)?;
    let mark = MarkFile::open(&**disk, dir)?;
    let known =
        mark.as_ref().map_or_else(|| Mark::from_listing(identity, &names), |mark| *mark.mark());
    let highest = names.iter().filter_map(|name| parse_name(name)).max().unwrap_or(0);
    let last_seq = if highest == known.last_seq + 1 { highest } else { known.last_seq };
    let log_dir = LogDir { disk: Arc::clone(disk), dir: dir.to_owned(), identity };
    let mut scan = Scan::new(log_dir, known);
    scan.is_read_only = true;
    scan.run(known.first_seq, last_seq)?;
    scan.apply_tail();
    covered.into_iter().for_each(|at| scan.replay.discard_through(at));
    let Scan { replay, corruptions, torn, segments, .. } = &mut scan;
    let commit_index = replay.committed(mark.as_ref().and_then(MarkFile::committed));
    let is_corrupt = !corruptions.is_empty();
    let report = Report {
        identity,
        base: replay.base,
        last: replay.last_index(),
        hard_state: HardState { commit_index, ..replay.hard },
        torn: torn.take(),
        corruptions: std::mem::take(corruptions),
        has_unknown_loss: is_corrupt
            && (mark.is_none() || replay.has_lost_end() || replay.has_lost_start),
        gaps: replay.gaps.clone(),
        memberships: replay.memberships(segments),
    };
    Ok((report, scan))
}

/// Formats each segment's header as a human-readable line. Only the headers are read, so the WAL
/// may be in use.
///
/// # Errors
/// If the directory cannot be listed. An error for a single segment is reported in its line.
pub fn segment_headers(disk: &dyn Disk, dir: &Path) -> Result<Vec<String>, Error> {
    let segments = disk.list(dir)?.into_iter().filter(|name| parse_name(name).is_some());
    let head = |name: &String| {
        let mut block = vec![0; SEGMENT_HEADER_BYTES];
        let read = disk.open(&dir.join(name)).and_then(|file| file.read_at(0, &mut block));
        match (read, SegmentHeader::decode(&block)) {
            (Err(error), _) => error.to_string(),
            (Ok(()), DecodedHeader::Good(header) | DecodedHeader::Older(header)) => format!(
                "incarnation {}, first record {}, {} bytes",
                header.incarnation, header.first_ordinal, header.bytes
            ),
            (Ok(()), DecodedHeader::Bad) => "no valid header".to_owned(),
            (Ok(()), DecodedHeader::Version(version)) => format!("version {version}"),
        }
    };
    Ok(segments.map(|name| format!("{name}: {}", head(&name))).collect())
}

/// Reads the owner of a WAL from its mark file or, failing that, from any segment header.
///
/// # Errors
/// [`Error::Empty`] if no file identifies the owner; disk errors.
pub fn identity(disk: &dyn Disk, dir: &Path) -> Result<Identity, Error> {
    if let Some(mark) = MarkFile::open(disk, dir)? {
        return Ok(mark.mark().identity);
    }
    for seq in disk.list(dir)?.iter().filter_map(|name| parse_name(name)) {
        if let SegmentFile::Segment(segment) = UnreadSegment::open(disk, segment_path(dir, seq))? {
            return Ok(segment.header.identity);
        }
    }
    Err(Error::Empty(dir.to_owned()))
}
