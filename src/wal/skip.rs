//! Chooses the segment at which recovery starts, so that records covered by a snapshot are not
//! rescanned on every start.
//!
//! [`Skip::find`] reads the preambles of the segments, newest first. The caller is responsible for
//! verifying the snapshot. Skipped segments stay on disk, and are scanned after all if the snapshot
//! or a later segment turns out to be corrupt.

use super::loaded::{SegmentFile, UnreadSegment};
use super::mark::Mark;
use super::segment::{SegmentInfo, parse_name, segment_path};
use super::{Error, LogDir};
use crate::raft::Index;

/// The segments that recovery does not scan.
pub(super) struct Skip {
    /// The first segment that is not skipped.
    pub(super) first_seq: u32,
    /// The skipped segments, oldest first.
    pub(super) extents: Vec<SegmentInfo>,
}

impl Skip {
    pub(super) fn nothing(mark: &Mark) -> Skip {
        Skip { first_seq: mark.first_seq, extents: Vec::new() }
    }

    /// Finds the leading segments that contain no entry after index `covered`.
    ///
    /// # Errors
    /// Disk errors; [`Error::Version`].
    pub(super) fn find(
        log_dir: &LogDir,
        mark: &Mark,
        last_seq: u32,
        names: &[String],
        covered: Index,
    ) -> Result<Skip, Error> {
        if mark.is_inferred() || covered == Index(0) {
            return Ok(Skip::nothing(mark));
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
                    return Ok(Skip { first_seq: seq, extents });
                }
                Some(_) => {}
                None => break,
            }
        }
        Ok(Skip::nothing(mark))
    }
}
