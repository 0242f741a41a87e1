//! Determines which log entries the archive contains, mainly from the names of its objects.

use std::ops::RangeInclusive;

use super::error::Error;
use super::manifest::Backup;
use super::names::{CORRUPT_SUFFIX, SegmentName, Timeline};
use super::target::Target;
use crate::proto::command::decode_stamped_entry;
use crate::raft::{EntryKind, Index};

type Entries = RangeInclusive<Index>;

/// The progress of reading the archive a few objects at a time, to find corrupt ones.
#[derive(Clone, Debug, Default)]
pub struct Scrub {
    next: Index,
    /// The bytes that earlier steps have read beyond their allowance.
    debt_bytes: u64,
    unusable: Vec<SegmentName>,
}

impl Target {
    /// The ranges of archived entries according to the objects' names, in ascending order.
    /// Objects that end before `from` are not listed.
    ///
    /// # Errors
    /// If the target cannot be listed.
    pub fn archived_ranges(&self, timeline: &Timeline, from: Index) -> Result<Vec<Entries>, Error> {
        self.ranges_without(timeline, from, &[])
    }

    /// The periods, in Unix milliseconds, that can be restored if the timeline's `backups` and
    /// `archived` entries are intact. Reads only the last objects of each period.
    ///
    /// # Errors
    /// If the target cannot be read.
    pub fn restorable_times(
        &self,
        backups: &[Backup],
        archived: &[Entries],
    ) -> Result<Vec<RangeInclusive<u64>>, Error> {
        let reach = |backup: &Backup| reach(backup.index, archived);
        let end = backups.last().map(reach).max(archived.last().map(|range| *range.end()));
        let period = |run: &[Backup]| {
            let newest = &run[run.len() - 1];
            let written_ms = self.last_write_ms(newest, reach(newest))?.unwrap_or(0);
            // A gap may contain further writes from the same millisecond.
            let last_ms = written_ms.saturating_sub(u64::from(Some(reach(newest)) < end));
            Ok(run[0].time_ms..=run.iter().map(|it| it.time_ms).fold(last_ms, u64::max))
        };
        backups.chunk_by(|one, next| reach(one) == reach(next)).map(period).collect()
    }

    /// The time of the last write in the few segments that follow `backup` and end with `last`.
    fn last_write_ms(&self, backup: &Backup, mut last: Index) -> Result<Option<u64>, Error> {
        for _ in 0..TAIL_SEGMENTS_MAX {
            if last <= backup.index {
                break;
            }
            let Some(segment) = self.segment_with(&backup.timeline, last)? else { break };
            let entries = segment.batches.iter().flat_map(|batch| batch.borrowed());
            let commands = entries.filter(|(entry, _)| entry.kind == EntryKind::Command);
            let stamps = commands.filter_map(|(_, body)| decode_stamped_entry(body).ok()?.2);
            if let Some(time_ms) = stamps.filter_map(|stamp| stamp.time_ms).max() {
                return Ok(Some(time_ms));
            }
            last = Index(segment.first_index().0 - 1);
        }
        Ok(None)
    }

    /// The parts of `entries` that are not archived, or only in objects that `scrub` has rejected.
    ///
    /// # Errors
    /// If the target cannot be listed.
    pub fn gaps(
        &self,
        timeline: &Timeline,
        entries: Entries,
        scrub: &Scrub,
    ) -> Result<Vec<Entries>, Error> {
        let (mut next, last) = entries.into_inner();
        let mut gaps = Vec::new();
        for range in self.ranges_without(timeline, next, &scrub.unusable)? {
            gaps.push(next..=last.min(Index(range.start().0 - 1)));
            next = range.end().next();
        }
        gaps.push(next..=last);
        gaps.retain(|gap| !gap.is_empty());
        Ok(gaps)
    }

    /// Verifies the next few objects that end at or after `from`, and starts over after the last.
    ///
    /// # Errors
    /// If the target cannot be read.
    pub fn scrub(&self, timeline: &Timeline, from: Index, scrub: &mut Scrub) -> Result<(), Error> {
        scrub.unusable.retain(|name| name.last >= from);
        scrub.debt_bytes = scrub.debt_bytes.saturating_sub(SCRUB_STEP_BYTES);
        for stored in self.segments(timeline, scrub.next.max(from)) {
            let stored = stored?;
            if scrub.debt_bytes >= SCRUB_STEP_BYTES && stored.name.last >= scrub.next {
                return Ok(());
            }
            scrub.debt_bytes += stored.bytes.max(SCRUB_STEP_BYTES / SCRUB_STEP_OBJECTS);
            scrub.next = stored.name.last.next();
            scrub.unusable.retain(|name| *name != stored.name);
            match self.verify_or_mark(timeline, stored.name) {
                Err(error) if error.affects_one_object() => scrub.unusable.push(stored.name),
                verified => verified?,
            }
        }
        scrub.next = from;
        Ok(())
    }

    /// Verifies an object, and marks a corrupt one as a gap. Pruning then retains the backup that
    /// closes the gap.
    pub(super) fn verify_or_mark(
        &self,
        timeline: &Timeline,
        name: SegmentName,
    ) -> Result<(), Error> {
        self.verify_object(timeline, name).inspect_err(|error| {
            if let Error::Corrupt { reason, .. } = error {
                // The mark may exist already, and the next scrub repeats a failed write.
                let key = name.key(timeline) + CORRUPT_SUFFIX;
                let _ = self.backend.put(&key, reason.clone().into());
            }
        })
    }

    fn ranges_without(
        &self,
        timeline: &Timeline,
        from: Index,
        ignored: &[SegmentName],
    ) -> Result<Vec<Entries>, Error> {
        let list = |from| -> Result<Vec<Entries>, Error> {
            let mut ranges = Vec::new();
            let mut objects =
                self.objects(timeline.log_dir(), SegmentName::lower_bound(from)).peekable();
            while let Some(object) = objects.next().transpose()? {
                let is_corrupt = matches!(objects.peek(), Some(Ok(next))
                    if next.name.strip_suffix(CORRUPT_SUFFIX) == Some(&object.name));
                let name = SegmentName::parse(&object.name);
                if let Some(name) = name.filter(|name| !is_corrupt && !ignored.contains(name)) {
                    append(&mut ranges, name.first..=name.last);
                }
            }
            Ok(ranges)
        };
        let mut listed = list(from)?;
        // A listing during a merge can miss both a segment and the pack that replaces it.
        if let [first, _, ..] = &listed[..] {
            listed.extend(list(first.end().next())?);
            listed.sort_by_key(|range| *range.end());
        }
        let mut ranges = Vec::new();
        listed.into_iter().for_each(|range| append(&mut ranges, range));
        Ok(ranges)
    }
}

/// The last entry that can be reached from a backup at `index` through the `archived` entries.
pub(super) fn reach(index: Index, archived: &[Entries]) -> Index {
    archived.iter().find(|range| range.contains(&index.next())).map_or(index, |range| *range.end())
}

/// Adds a range that does not end before any of the others, and joins those that touch it.
fn append(ranges: &mut Vec<Entries>, range: Entries) {
    let (mut first, last) = range.into_inner();
    while let Some(joined) = ranges.pop_if(|range| range.end().next() >= first) {
        first = first.min(*joined.start());
    }
    ranges.push(first..=last);
}

/// The most segments that are searched for the time of the last write.
const TAIL_SEGMENTS_MAX: usize = 8;
/// The average limits of one step, which bound the cost of requests and transfers.
const SCRUB_STEP_BYTES: u64 = 256 << 10;
const SCRUB_STEP_OBJECTS: u64 = 16;
