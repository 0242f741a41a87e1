//! Uploads, lists and reads the archived log segments of a timeline.
//!
//! Segments may overlap, because two nodes can upload at once and a failed upload is repeated. They
//! hold only committed entries, so any intact segment that contains an entry is as good as another.

use std::iter::Peekable;
use std::ops::{ControlFlow, RangeInclusive};

use super::error::Error;
use super::names::{SegmentName, Timeline, nonce};
use super::segment::{SEGMENT_BYTES_MAX, Segment};
use super::target::Target;
use crate::raft::Index;

/// A segment in a listing.
#[derive(Clone, Copy)]
struct StoredSegment {
    name: SegmentName,
    bytes: u64,
}

/// The point at which a run of consecutive archived entries ends.
pub(super) struct RunEnd {
    /// The first entry that is not in the run.
    pub(super) next: Index,
    /// The first entry after the gap, if the archive is known to extend beyond the run.
    pub(super) resume: Option<Index>,
    /// The errors of the corrupt segments that should have continued the run.
    pub(super) corrupt: Vec<Error>,
}

impl RunEnd {
    fn resume_at(&mut self, index: Index) {
        self.resume = Some(self.resume.map_or(index, |resume| resume.min(index)));
    }
}

/// A function that receives a segment and its stored size, and decides whether to continue.
pub(super) type Visitor<'a> = &'a mut dyn FnMut(&Segment, u64) -> Result<ControlFlow<()>, Error>;

impl Target {
    /// Uploads a segment and verifies it by reading it back.
    ///
    /// # Errors
    /// If the target fails or corrupts the data. The upload can be repeated.
    ///
    /// # Panics
    /// As [`Segment::encode`], and if the segment exceeds 89 MiB.
    pub fn upload_segment(&self, timeline: &Timeline, segment: &Segment) -> Result<(), Error> {
        let content = segment.encode(timeline.id);
        assert!(content.len() as u64 <= SEGMENT_BYTES_MAX, "segment of {} bytes", content.len());
        let (first, last) = (segment.first_index(), segment.last_index());
        let name = SegmentName { first, last, nonce: nonce() };
        self.put_verified(&format!("{}/{name}", timeline.log_dir()), &content)
    }

    /// The last entry of the newest intact segment, after which archiving continues.
    ///
    /// # Errors
    /// If the target cannot be read.
    pub fn archived_through(&self, timeline: &Timeline) -> Result<Option<Index>, Error> {
        Ok(self.last_segment(timeline)?.map(|segment| segment.last_index()))
    }

    /// The ranges of archived entries according to the segments' names, in ascending order.
    /// Segments that end before `from` are not listed.
    ///
    /// # Errors
    /// If the target cannot be listed.
    pub fn archived_ranges(
        &self,
        timeline: &Timeline,
        from: Index,
    ) -> Result<Vec<RangeInclusive<Index>>, Error> {
        let mut ranges: Vec<RangeInclusive<Index>> = Vec::new();
        for stored in self.segments(timeline, from) {
            let SegmentName { mut first, last, .. } = stored?.name;
            while let Some(joined) = ranges.pop_if(|range| range.end().next() >= first) {
                first = first.min(*joined.start());
            }
            ranges.push(first..=last);
        }
        Ok(ranges)
    }

    /// Whether the archive has reached the last of `entries`, but lacks some of them.
    pub(super) fn has_gap(
        &self,
        timeline: &Timeline,
        entries: RangeInclusive<Index>,
    ) -> Result<bool, Error> {
        let (mut next, last) = entries.into_inner();
        for stored in self.segments(timeline, next) {
            let name = stored?.name;
            if name.first <= next {
                next = name.last.next();
            }
            if name.last >= last {
                return Ok(next <= last);
            }
        }
        Ok(false)
    }

    /// Reads the newest intact segment.
    pub(super) fn last_segment(&self, timeline: &Timeline) -> Result<Option<Segment>, Error> {
        // The whole archive takes long to list, and it normally ends after a recent backup.
        let recent = self.backup_names(timeline)?.into_iter().rev().take(2).map(|name| name.index);
        for from in recent.chain([Index(0)]) {
            let listed = self.segments(timeline, from).collect::<Result<Vec<_>, _>>()?;
            // A node may have been killed before it could detect that its upload was corrupt.
            for stored in listed.iter().rev() {
                match self.read_segment(timeline, stored.name) {
                    Err(error) if error.is_lost() => {}
                    read => return read.map(Some),
                }
            }
        }
        Ok(None)
    }

    /// Visits segments that together contain the consecutive entries from `from` onward. Each
    /// contains the entry after the previous segment's last. Returns `None` if `visit` stops.
    pub(super) fn read_run(
        &self,
        timeline: &Timeline,
        from: Index,
        visit: Visitor<'_>,
    ) -> Result<Option<RunEnd>, Error> {
        let mut end = RunEnd { next: from, resume: None, corrupt: Vec::new() };
        let mut listed = self.segments(timeline, from).peekable();
        while listed.peek().is_some() {
            self.options.check_cancelled()?;
            let group = next_group(&mut listed)?;
            let segments = self.read_group(timeline, &group, end.next);
            for (StoredSegment { name, bytes }, segment) in group.into_iter().zip(segments) {
                match segment.filter(|_| name.first <= end.next) {
                    _ if name.last < end.next => {}
                    None => end.resume_at(name.first),
                    Some(Err(error)) if error.is_lost() => {
                        end.resume_at(name.last.next());
                        end.corrupt.push(error);
                    }
                    Some(segment) => {
                        if visit(&segment?, bytes)?.is_break() {
                            return Ok(None);
                        }
                        // Segments are listed by their last entry, so this one supersedes all
                        // segments that were skipped.
                        end = RunEnd { next: name.last.next(), resume: None, corrupt: Vec::new() };
                    }
                }
            }
        }
        Ok(Some(end))
    }

    /// Concurrently reads the segments of a group that may continue a run at `next`.
    fn read_group(
        &self,
        timeline: &Timeline,
        group: &[StoredSegment],
        mut next: Index,
    ) -> Vec<Option<Result<Segment, Error>>> {
        std::thread::scope(|scope| {
            let mut threads = Vec::new();
            for &StoredSegment { name, .. } in group {
                threads.push((name.first <= next).then(|| {
                    next = next.max(name.last.next());
                    scope.spawn(move || self.read_segment(timeline, name))
                }));
            }
            let results = threads.into_iter().map(|thread| thread.map(|thread| thread.join()));
            results.map(|read| read.map(|read| read.expect("reading does not panic"))).collect()
        })
    }

    fn read_segment(&self, timeline: &Timeline, name: SegmentName) -> Result<Segment, Error> {
        let key = format!("{}/{name}", timeline.log_dir());
        let content = self.backend.get(&key, SEGMENT_BYTES_MAX)?;
        let segment = Segment::decode(content, timeline.id, &self.url(&key))?;
        if (segment.first_index(), segment.last_index()) != (name.first, name.last) {
            return Err(Error::corrupt(self.url(&key), "its entries do not match its name"));
        }
        Ok(segment)
    }

    /// Lists the segments that end at or after `from`, in the order of their last entries.
    fn segments(
        &self,
        timeline: &Timeline,
        from: Index,
    ) -> impl Iterator<Item = Result<StoredSegment, Error>> {
        self.objects(timeline.log_dir(), SegmentName::lower_bound(from)).filter_map(|object| {
            let stored = object.map(|object| {
                Some(StoredSegment { name: SegmentName::parse(&object.name)?, bytes: object.bytes })
            });
            stored.transpose()
        })
    }
}

/// Takes the next segments that are read together.
fn next_group(
    listed: &mut Peekable<impl Iterator<Item = Result<StoredSegment, Error>>>,
) -> Result<Vec<StoredSegment>, Error> {
    let mut group = Vec::new();
    let mut bytes = 0_u64;
    while group.len() < GROUP_SEGMENTS && bytes < GROUP_BYTES {
        let Some(stored) = listed.next().transpose()? else { break };
        bytes = bytes.saturating_add(stored.bytes);
        group.push(stored);
    }
    Ok(group)
}

/// The limits on the segments that are read concurrently, which hides the latency of S3.
const GROUP_SEGMENTS: usize = 16;
const GROUP_BYTES: u64 = 8 << 20;
