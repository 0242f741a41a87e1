//! Determines which log entries the archive contains, mainly from the names of its objects.

use std::ops::RangeInclusive;

use super::error::Error;
use super::names::{CORRUPT_SUFFIX, SegmentName, Timeline};
use super::target::Target;
use crate::raft::Index;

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
            match self.verify_object(timeline, stored.name) {
                Err(error) if error.affects_one_object() => {
                    scrub.unusable.push(stored.name);
                    if let Error::Corrupt { reason, .. } = error {
                        // The mark makes pruning retain the backup that closes the gap. It may
                        // exist already, and the next pass repeats a failed write.
                        let key = stored.name.key(timeline) + CORRUPT_SUFFIX;
                        let _ = self.backend.put(&key, reason.into());
                    }
                }
                verified => verified?,
            }
        }
        scrub.next = from;
        Ok(())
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

/// Adds a range that does not end before any of the others, and joins those that touch it.
fn append(ranges: &mut Vec<Entries>, range: Entries) {
    let (mut first, last) = range.into_inner();
    while let Some(joined) = ranges.pop_if(|range| range.end().next() >= first) {
        first = first.min(*joined.start());
    }
    ranges.push(first..=last);
}

/// The average limits of one step, which bound the cost of requests and transfers.
const SCRUB_STEP_BYTES: u64 = 256 << 10;
const SCRUB_STEP_OBJECTS: u64 = 16;
