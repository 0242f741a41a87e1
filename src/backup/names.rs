//! The names of the directories and objects in a target.
//!
//! | key | content |
//! |---|---|
//! | `CLUSTER.ID/NONCE.marker` | shows a node that it has the same target as the others |
//! | `CLUSTER.ID/backups/TIME-rREVISION-iINDEX-NONCE.snap` | a backup |
//! | `CLUSTER.ID/backups/TIME-rREVISION-iINDEX-NONCE.json` | its manifest |
//! | `CLUSTER.ID/log/LAST-FIRST-NONCE.seg` | the log entries `FIRST..=LAST` |
//! | `CLUSTER.ID/log/LAST-FIRST-NONCE.pack` | the merged segments with these entries |
//! | `CLUSTER.ID/log/NAME.corrupt` | marks the segment or pack `NAME` as corrupt |
//!
//! Segment names start with the last index, so that one listing from an index onward finds every
//! segment that contains or follows that index. Only names in their canonical form are parsed.

use std::fmt;
use std::time::{Duration, UNIX_EPOCH};

use crate::proto::command::Revision;
use crate::raft::{INDEX_MAX, Index};
use crate::random;
use crate::unix_time::unix_ms;

/// The timeline ID that all clusters which started empty have until they enable a schedule.
pub(super) const EMPTY_ORIGIN: u64 = 0;

/// The history of one cluster. A restored cluster starts a new timeline, even under the same name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Timeline {
    /// The cluster's name.
    pub cluster: String,
    /// A random number that all nodes of the cluster share.
    pub id: u64,
}

impl Timeline {
    pub(super) fn parse(name: &str) -> Option<Timeline> {
        let (cluster, id) = name.rsplit_once('.')?;
        let id = u64::from_str_radix(id, 16).ok()?;
        Some(Timeline { cluster: cluster.to_owned(), id }).filter(|it| it.to_string() == name)
    }

    pub(super) fn backups_dir(&self) -> String {
        format!("{self}/backups")
    }

    pub(super) fn log_dir(&self) -> String {
        format!("{self}/log")
    }
}

/// Formats the name of the timeline's directory.
impl fmt::Display for Timeline {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let is_unsafe = |c: char| !c.is_ascii_alphanumeric() && !"._-".contains(c);
        write!(f, "{}.{:016x}", self.cluster.replace(is_unsafe, "_"), self.id)
    }
}

/// The name of a backup, without a suffix. Names are ordered by log index, not by any clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct BackupName {
    pub(super) index: Index,
    pub(super) time_ms: u64,
    pub(super) revision: Revision,
    pub(super) nonce: u64,
}

impl BackupName {
    pub(super) fn parse(name: &str) -> Option<BackupName> {
        let (time, rest) = name.split_once("-r")?;
        let (revision, rest) = rest.split_once("-i")?;
        let (index, nonce) = rest.split_once('-')?;
        let mut time = Some(time.to_owned()).filter(|time| time.is_ascii() && time.len() > 13)?;
        for (at, separator) in [(13, ':'), (11, ':'), (6, '-'), (4, '-')] {
            time.insert(at, separator);
        }
        let time = humantime::parse_rfc3339(&time).ok()?;
        let parsed = BackupName {
            index: parse_index(index)?,
            time_ms: unix_ms(time),
            revision: Revision(revision.parse().ok()?),
            nonce: u64::from_str_radix(nonce, 16).ok()?,
        };
        (parsed.to_string() == name).then_some(parsed)
    }
}

impl fmt::Display for BackupName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let time = format_time(self.time_ms).replace(['-', ':'], "");
        write!(f, "{time}-r{}-i{}-{:016x}", self.revision.0, self.index.0, self.nonce)
    }
}

/// The name of a segment or a pack, including its suffix.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct SegmentName {
    pub(super) first: Index,
    pub(super) last: Index,
    pub(super) nonce: u64,
    pub(super) is_pack: bool,
}

impl SegmentName {
    pub(super) fn parse(name: &str) -> Option<SegmentName> {
        let (stem, suffix) = name.rsplit_once('.')?;
        let (last, rest) = stem.split_once('-')?;
        let (first, nonce) = rest.split_once('-')?;
        let nonce = u64::from_str_radix(nonce, 16).ok()?;
        let (first, last) = (parse_index(first)?, parse_index(last)?);
        let parsed = SegmentName { first, last, nonce, is_pack: suffix == "pack" };
        let is_range = parsed.first.0 > 0 && parsed.first <= parsed.last;
        (is_range && parsed.to_string() == name).then_some(parsed)
    }

    pub(super) fn key(&self, timeline: &Timeline) -> String {
        format!("{}/{self}", timeline.log_dir())
    }

    /// A string that sorts just before the names of the segments that end at or after `index`.
    pub(super) fn lower_bound(index: Index) -> String {
        format!("{:020}", index.0)
    }
}

impl fmt::Display for SegmentName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let suffix = if self.is_pack { "pack" } else { "seg" };
        write!(f, "{:020}-{:020}-{:016x}.{suffix}", self.last.0, self.first.0, self.nonce)
    }
}

fn parse_index(digits: &str) -> Option<Index> {
    digits.parse().ok().filter(|index| *index < INDEX_MAX).map(Index)
}

/// Generates the random component of an object's name.
pub(super) fn nonce() -> u64 {
    random::number()
}

/// Formats Unix milliseconds as an RFC 3339 timestamp in UTC, which `--at` accepts.
pub fn format_time(time_ms: u64) -> String {
    let time = UNIX_EPOCH + Duration::from_millis(time_ms.min(TIME_MS_MAX));
    humantime::format_rfc3339_millis(time).to_string()
}

pub(super) const SNAPSHOT_SUFFIX: &str = ".snap";
pub(super) const MANIFEST_SUFFIX: &str = ".json";
/// The suffix of the object by which all nodes recognize the same timeline directory.
pub(super) const MARKER_SUFFIX: &str = ".marker";
/// Appended to the name of a corrupt segment or pack, for an object that shows it in listings.
pub(super) const CORRUPT_SUFFIX: &str = ".corrupt";
/// The suffix of a temporary object that tests write access to the target.
pub(super) const PROBE_SUFFIX: &str = ".probe";
/// The suffix of an object that holds the ID of an unfinished S3 multipart upload.
pub(super) const UPLOAD_SUFFIX: &str = ".upload";
/// The end of the year 9999, the last that RFC 3339 can express.
const TIME_MS_MAX: u64 = 253_402_300_799_999;
