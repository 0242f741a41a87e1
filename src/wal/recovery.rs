//! Opens a WAL: reads its segments, verifies that they are complete, and discards a torn tail.
//!
//! Recovery locks the directory and reads from the mark file which segments must exist. Scanning
//! their records (`scan.rs`) rebuilds the state and distinguishes a torn tail from corruption.
//! Recovery then starts a new segment, which repeats the hard state and any trailing records not
//! known to be durable. If the last segment holds nothing but its preamble, the new one replaces
//! it, so a node in a restart loop does not fill the disk.
//!
//! An existing segment is never appended to. A corrupt WAL is not opened: [`CorruptLog`] lists the
//! missing entries and repairs the WAL once they are supplied.

use std::path::Path;
use std::sync::Arc;

use super::format::Kind;
use super::loaded::{SegmentFile, UnreadSegment};
use super::log::Log;
use super::mark::{Mark, MarkFile, mark_path};
use super::repair::{CorruptLog, finish_repair};
use super::scan::Scan;
use super::segment::{self, REPAIR_SUFFIX, STRAY, SegmentInfo, parse, parse_name, segment_path};
use super::writer::{LogState, StartPoint, Writer};
use super::{
    Corruption, Error, Identity, LogDir, OpenedLog, Options, RecoveredState, SEGMENT_BYTES_MAX,
    SEGMENT_BYTES_MIN,
};
use crate::disk::{BLOCK_BYTES, Disk, Lock};
use crate::raft::{HardState, Index};

/// The result of opening a WAL directory.
#[derive(Debug)]
pub enum OpenOutcome {
    /// The WAL is intact or new.
    Intact(Box<OpenedLog>),
    /// The WAL has missing or corrupt records. Nothing was changed.
    Corrupt(Box<CorruptLog>),
}

/// Opens and recovers the WAL in `dir`, creating the directory if needed. All returned state is
/// durable, and a new segment is ready for writing.
///
/// # Errors
/// [`Error::Locked`], [`Error::Foreign`], [`Error::Version`], [`Error::NoSpace`], [`Error::Disk`].
/// Acknowledged records are never modified, whether opening succeeds or fails.
///
/// # Panics
/// If `options` are out of range.
pub fn open(
    disk: Arc<dyn Disk>,
    dir: &Path,
    identity: Identity,
    options: Options,
) -> Result<OpenOutcome, Error> {
    open_above(disk, dir, identity, options, Index(0))
}

/// Like [`open`], but skips the segments covered by a valid snapshot at index `covered`, unless
/// corruption is found. See `Skip`.
///
/// # Errors
/// As [`open`].
///
/// # Panics
/// As [`open`].
pub fn open_above(
    disk: Arc<dyn Disk>,
    dir: &Path,
    identity: Identity,
    options: Options,
    covered: Index,
) -> Result<OpenOutcome, Error> {
    let segment_bytes = options.segment_bytes;
    assert!((SEGMENT_BYTES_MIN..=SEGMENT_BYTES_MAX).contains(&segment_bytes), "{segment_bytes}");
    assert!(segment_bytes.is_multiple_of(4096), "{segment_bytes}");
    disk.create_dir(dir)?;
    disk.overwrite_in_place(dir);
    let lock = disk.lock(&dir.join("LOCK"))?;
    let names = disk.list(dir)?;
    for name in names.iter().filter(|name| name.ends_with(".tmp")) {
        disk.remove(&dir.join(name))?;
    }
    let log_dir = LogDir { disk, dir: dir.to_owned(), identity };
    let mark = open_mark(&log_dir, &names)?;
    let known =
        mark.as_ref().map_or_else(|| Mark::from_listing(identity, &names), |mark| *mark.mark());
    finish_repair(&log_dir, &known, &names)?;
    let (last_seq, stray) = last_segment(&log_dir, &known)?;
    let covered = Index(covered.0.saturating_sub(options.entries_retained));
    let skip = Skip::find(&log_dir, &known, last_seq, &names, covered)?;
    let walk = |skip| scan_segments(&log_dir, known, last_seq, skip);
    let mut scan = walk(skip)?;
    if !scan.corruptions.is_empty() {
        scan = walk(Skip::empty(&known))?;
    }
    if scan.corruptions.is_empty() {
        let opened = open_writer(log_dir, options, lock, mark, scan, stray)?;
        return Ok(OpenOutcome::Intact(Box::new(opened)));
    }
    scan.apply_tail();
    let corrupt = CorruptLog::new(log_dir, options, mark, last_seq, scan, lock);
    Ok(OpenOutcome::Corrupt(Box::new(corrupt)))
}

/// Scans the segments not in `skip`, and checks the recovered term and vote against the mark file.
fn scan_segments(log_dir: &LogDir, mark: Mark, last_seq: u32, skip: Skip) -> Result<Scan, Error> {
    let LogDir { disk, dir, .. } = log_dir;
    let first_seq = skip.first_seq;
    // Ignore open errors here: the scan reports them.
    let length = |seq| disk.open(&segment_path(dir, seq))?.bytes();
    disk.announce(&|| (first_seq..=last_seq).filter_map(|seq| length(seq).ok()).sum());
    let mut scan = Scan::new(log_dir.clone(), Mark { first_seq, ..mark });
    scan.run(first_seq, last_seq)?;
    let hard = last_hard(&scan);
    let has_other_vote = mark.voted_for.is_some_and(|_| mark.voted_for != hard.voted_for);
    let is_behind = mark.term > hard.term || (mark.term == hard.term && has_other_vote);
    if is_behind && scan.corruptions.is_empty() {
        let reason = "the WAL is missing a term or vote recorded in the mark file";
        scan.corruptions.push(Corruption::new(&mark_path(dir), 0, reason));
        scan.replay.record_loss(1);
    }
    skip.segments.into_iter().rev().for_each(|extent| scan.segment_infos.push_front(extent));
    Ok(scan)
}

/// Opens an intact WAL for writing, in a new segment.
fn open_writer(
    log_dir: LogDir,
    options: Options,
    lock: Box<dyn Lock>,
    mark: Option<MarkFile>,
    mut scan: Scan,
    stray: Option<String>,
) -> Result<OpenedLog, Error> {
    let LogDir { disk, dir, identity } = &log_dir;
    let hard = last_hard(&scan);
    let is_new = scan.segments.is_empty();
    let mut notes: Vec<String> = stray.into_iter().chain(scan.torn.take()).collect();

    let mark = match mark {
        Some(mark) => mark,
        None => {
            notes.push(lost_mark_message(dir));
            MarkFile::create(&**disk, dir, Mark::from_log(*identity, hard, &scan.segment_infos))?
        }
    };

    truncate_unused(&**disk, &scan);
    scan.drop_empty_last();
    let Scan {
        mut replay, segments, segment_infos: extents, ordinal, crc, tail, incarnation, ..
    } = scan;

    let next_seq = extents.back().map_or(mark.mark().first_seq, |last| last.seq + 1);
    replay.hard.commit_index = replay.committed(mark.committed());
    let state = LogState {
        hard: replay.hard,
        snapshot: replay.snapshot,
        last: replay.terms().last(),
        crc: crc.expect("an intact WAL has a known CRC for its last record"),
    };
    let from = StartPoint {
        incarnation,
        next_seq,
        segments: extents,
        obsolete_before: replay.obsolete_before,
        ordinal,
        state,
        is_repairing: false,
    };
    let mut writer = Writer::new(log_dir.clone(), options, mark, lock, from)?;

    // The tail is not known to be durable, so it is rewritten before it is replayed.
    for (record, location) in writer.start(tail, hard)? {
        let offset = record.location.offset as usize;
        let path = segment_path(dir, record.location.segment);
        let fits = replay.apply(&record.head, &record.body, location);
        fits.map_err(|reason| Error::Corrupt(Corruption::new(&path, offset, reason)))?;
    }

    let hard = HardState { commit_index: replay.committed(writer.mark.committed()), ..hard };
    let terms = replay.terms();
    writer.last = terms.last();
    writer.hard = hard;
    writer.snapshot = replay.snapshot;
    writer.obsolete_before = replay.obsolete_before;
    writer.mark_durable();

    let entries = replay.entries().map(|(meta, _)| meta).collect();
    let locations = replay.entries().map(|(_, location)| location).collect();
    let snapshot = replay.snapshot.map_or(Index(0), |snapshot| snapshot.0);
    let mut log = Log::new(terms, snapshot, locations, segments, options.cache_bytes);
    log.on_persisted(writer.report());

    let recovered = RecoveredState {
        is_new,
        hard_state: hard,
        base: log.base(),
        snapshot: replay.snapshot,
        entries,
        notes,
    };
    Ok(OpenedLog { log, writer, recovered })
}

fn lost_mark_message(dir: &Path) -> String {
    let path = mark_path(dir);
    let path = path.display();
    format!("{path} was missing or corrupt and has been rebuilt from the WAL, which is intact")
}

/// Truncates the unused end of the last segment, which is never appended to again.
fn truncate_unused(disk: &dyn Disk, scan: &Scan) {
    if let Some((path, used)) = &scan.unused {
        let used = used.next_multiple_of(BLOCK_BYTES as u64);
        // Best effort: otherwise the space is freed when the segment is purged.
        let _ = disk.open(path).and_then(|file| file.truncate(used));
    }
}

/// The hard state after all recovered records.
fn last_hard(scan: &Scan) -> HardState {
    let hards = scan.tail.iter().rev().filter(|record| record.head.kind == Kind::Hard);
    let mut decoded =
        hards.filter_map(|record| super::format::decode_hard(&record.head, &record.body));
    decoded.next().unwrap_or(scan.replay.hard)
}

/// Opens the mark file, or creates it if the directory has no WAL. `None` if it was lost.
fn open_mark(log_dir: &LogDir, names: &[String]) -> Result<Option<MarkFile>, Error> {
    let LogDir { disk, dir, identity } = log_dir;
    if let Some(mark) = MarkFile::open(&**disk, dir)? {
        identity.check(&mark_path(dir), mark.mark().identity)?;
        return Ok(Some(mark));
    }
    let is_ours =
        |name: &String| parse_name(name).is_some() || parse(name, REPAIR_SUFFIX).is_some();
    if names.iter().any(is_ours) {
        return Ok(None);
    }
    if let Some(parent) = dir.parent().filter(|parent| !parent.as_os_str().is_empty()) {
        disk.sync_dir(parent)?;
    }
    MarkFile::create(&**disk, dir, Mark::new(*identity)).map(Some)
}

/// Finds the last segment. One segment beyond those listed in the mark file may exist, after a
/// crash or on a full disk. Other unlisted files are moved aside, and a message is returned.
fn last_segment(log_dir: &LogDir, mark: &Mark) -> Result<(u32, Option<String>), Error> {
    let LogDir { disk, dir, identity } = log_dir;
    let seqs: Vec<u32> = disk.list(dir)?.iter().filter_map(|name| parse_name(name)).collect();
    let mut stray = None;
    let mut last = mark.last_seq;
    for seq in seqs.into_iter().filter(|seq| *seq > mark.last_seq) {
        let path = segment_path(dir, seq);
        let is_next = seq == mark.last_seq.saturating_add(1)
            && match UnreadSegment::open(&**disk, path.clone())? {
                SegmentFile::Segment(segment) => {
                    segment.header.seq == seq && segment.header.identity == *identity
                }
                // The header was durable before the file got its name, so records may be lost.
                SegmentFile::BadHeader(_) => true,
                SegmentFile::Missing => false,
            };
        if is_next {
            last = seq;
            continue;
        }
        let aside = segment::path(dir, seq, STRAY);
        disk.rename(&path, &aside)?;
        disk.sync_dir(dir)?;
        stray = Some(format!(
            "{} does not belong to this WAL and was moved to {}",
            path.display(),
            aside.display()
        ));
    }
    Ok((last, stray))
}

/// The segments that recovery does not scan, because a snapshot covers their records.
///
/// The caller is responsible for verifying the snapshot. Skipped segments stay on disk, and are
/// scanned after all if the snapshot or a later segment turns out to be corrupt.
struct Skip {
    /// The first segment that is not skipped.
    first_seq: u32,
    /// The skipped segments, oldest first.
    segments: Vec<SegmentInfo>,
}

impl Skip {
    fn empty(mark: &Mark) -> Skip {
        Skip { first_seq: mark.first_seq, segments: Vec::new() }
    }

    /// Finds the leading segments that contain no entry after index `covered`.
    ///
    /// # Errors
    /// Disk errors; [`Error::Version`].
    fn find(
        log_dir: &LogDir,
        mark: &Mark,
        last_seq: u32,
        names: &[String],
        covered: Index,
    ) -> Result<Skip, Error> {
        if mark.is_inferred() || covered == Index(0) {
            return Ok(Skip::empty(mark));
        }
        for seq in (mark.first_seq.saturating_add(1)..=last_seq).rev() {
            let SegmentFile::Segment(segment) =
                UnreadSegment::open(&*log_dir.disk, segment_path(&log_dir.dir, seq))?
            else {
                break;
            };
            if segment.header.seq != seq || segment.header.identity != log_dir.identity {
                break;
            }
            match segment.position()? {
                Some(position) if position <= covered => {
                    let before = mark.first_seq..seq;
                    let is_there = |seq| names.iter().any(|name| parse_name(name) == Some(seq));
                    if !before.clone().all(is_there) {
                        break;
                    }
                    let extents =
                        before.map(|seq| SegmentInfo { seq, index_max: position }).collect();
                    return Ok(Skip { first_seq: seq, segments: extents });
                }
                Some(_) => {}
                None => break,
            }
        }
        Ok(Skip::empty(mark))
    }
}
