//! Uploads, lists and reads the archived log segments of a timeline.
//!
//! Segments may overlap, because two nodes can upload at once and a failed upload is repeated. They
//! hold only committed entries, so any intact segment that contains an entry is as good as another.

use std::iter::Peekable;
use std::ops::ControlFlow;

use super::error::Error;
use super::names::{SegmentName, Timeline, nonce};
use super::pack::PackReader;
use super::segment::{SEGMENT_BYTES_MAX, Segment};
use super::target::{Object, Target};
use crate::raft::Index;
use crate::task::spawn_or_defer;

/// A segment or a pack in a listing.
#[derive(Clone, Copy)]
pub(super) struct StoredSegment {
    pub(super) name: SegmentName,
    pub(super) bytes: u64,
    pub(super) modified_ms: u64,
}

/// The point at which a run of consecutive archived entries ends.
pub(super) struct RunEnd {
    /// The first entry that is not in the run.
    pub(super) next: Index,
    /// The first entry after the gap, if the archive is known to extend beyond the run.
    pub(super) resume: Option<Index>,
    /// The errors of the corrupt or unreadable objects that should have continued the run.
    pub(super) corrupt: Vec<Error>,
}

impl RunEnd {
    fn at(next: Index) -> RunEnd {
        RunEnd { next, resume: None, corrupt: Vec::new() }
    }

    fn resume_at(&mut self, index: Index) {
        self.resume = Some(self.resume.map_or(index, |resume| resume.min(index)));
    }
}

/// A function that receives a segment and its encoded size, and decides whether to continue.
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
        let name = SegmentName { first, last, nonce: nonce(), is_pack: false };
        self.put_verified(&name.key(timeline), &content).inspect_err(|error| {
            // If the target denies deletes, the object remains, and its name would hide the gap.
            if error.is_lost() {
                let _ = self.verify_or_mark(timeline, name);
            }
        })
    }

    /// The last entry of the newest intact segment, after which archiving continues.
    ///
    /// # Errors
    /// If the target cannot be read.
    pub fn archived_through(&self, timeline: &Timeline) -> Result<Option<Index>, Error> {
        // The whole archive takes long to list, and it normally ends after a recent backup.
        let recent = self.backup_names(timeline)?.into_iter().rev().take(2).map(|name| name.index);
        for from in recent.chain([Index(0)]) {
            let listed = self.segments(timeline, from).collect::<Result<Vec<_>, _>>()?;
            // A node may have been killed before it could detect that its upload was corrupt.
            for stored in listed.iter().rev() {
                match self.verify_object(timeline, stored.name) {
                    Err(error) if error.affects_one_object() => {}
                    verified => return verified.map(|()| Some(stored.name.last)),
                }
            }
        }
        Ok(None)
    }

    /// An intact segment that contains an entry.
    ///
    /// # Errors
    /// If the target cannot be read.
    pub fn segment_with(
        &self,
        timeline: &Timeline,
        index: Index,
    ) -> Result<Option<Segment>, Error> {
        let mut found = None;
        self.read_run(timeline, index, &mut |segment, _| {
            found = Some(segment.clone());
            Ok(ControlFlow::Break(()))
        })?;
        Ok(found)
    }

    /// Visits segments that together contain the consecutive entries from `from` onward. Each
    /// contains the entry after the previous segment's last. Returns `None` if `visit` stops.
    pub(super) fn read_run(
        &self,
        timeline: &Timeline,
        from: Index,
        visit: Visitor<'_>,
    ) -> Result<Option<RunEnd>, Error> {
        let mut end = self.read_listed(timeline, from, visit)?;
        // A concurrent merge deletes listed segments, so a gap counts only if a new listing has it.
        while let Some(gap) = end.as_ref().and_then(|end| end.resume.and(Some(end.next))) {
            end = self.read_listed(timeline, gap, visit)?;
            if end.as_ref().is_some_and(|end| end.next == gap) {
                break;
            }
        }
        Ok(end)
    }

    /// Like [`Target::read_run`], for the objects in one listing.
    fn read_listed(
        &self,
        timeline: &Timeline,
        from: Index,
        visit: Visitor<'_>,
    ) -> Result<Option<RunEnd>, Error> {
        let mut end = RunEnd::at(from);
        let mut listed = self.segments(timeline, from).peekable();
        while listed.peek().is_some() {
            self.options.check_cancelled()?;
            let group = next_group(&mut listed)?;
            let segments = self.read_group(timeline, &group, end.next);
            for (StoredSegment { name, bytes, .. }, segment) in group.into_iter().zip(segments) {
                if name.first > end.next {
                    end.resume_at(name.first);
                }
                if !(name.first..=name.last).contains(&end.next) {
                    continue;
                }
                let mut advance = |segment: &Segment, bytes| {
                    if segment.last_index() < end.next {
                        return Ok(ControlFlow::Continue(()));
                    }
                    end = RunEnd::at(segment.last_index().next());
                    visit(segment, bytes)
                };
                let read = match segment {
                    Some(segment) => segment.and_then(|segment| advance(&segment, bytes)),
                    None => self.read_pack(timeline, name, &mut advance),
                };
                match read {
                    Ok(ControlFlow::Break(())) => return Ok(None),
                    Ok(ControlFlow::Continue(())) => {}
                    Err(error) if !error.affects_one_object() => return Err(error),
                    // Only the trailer of a pack is corrupt.
                    Err(_) if end.next > name.last => {}
                    Err(error) => {
                        end.resume_at(name.last.next());
                        end.corrupt.push(error);
                    }
                }
            }
        }
        Ok(Some(end))
    }

    /// Concurrently reads the segments of a group that may continue a run at `next`. Packs are
    /// streamed instead.
    fn read_group(
        &self,
        timeline: &Timeline,
        group: &[StoredSegment],
        mut next: Index,
    ) -> Vec<Option<Result<Segment, Error>>> {
        std::thread::scope(|scope| {
            let mut reads = Vec::new();
            for &StoredSegment { name, .. } in group {
                let is_reachable = name.first <= next;
                if is_reachable {
                    next = next.max(name.last.next());
                }
                let read = move || self.read_segment(timeline, name);
                reads.push((is_reachable && !name.is_pack).then(|| spawn_or_defer(scope, read)));
            }
            reads.into_iter().map(|read| read.map(|finish| finish())).collect()
        })
    }

    /// Reads a segment or a pack, and verifies every byte.
    pub(super) fn verify_object(
        &self,
        timeline: &Timeline,
        name: SegmentName,
    ) -> Result<(), Error> {
        if name.is_pack {
            self.read_pack(timeline, name, &mut |_, _| Ok(ControlFlow::Continue(()))).map(drop)
        } else {
            self.read_segment(timeline, name).map(drop)
        }
    }

    fn read_pack(
        &self,
        timeline: &Timeline,
        name: SegmentName,
        visit: Visitor<'_>,
    ) -> Result<ControlFlow<()>, Error> {
        let key = name.key(timeline);
        let mut pack = PackReader::new(self.backend.open(&key)?, name, self.url(&key));
        while let Some((segment, bytes)) = pack.next_segment(timeline.id)? {
            self.options.check_cancelled()?;
            if visit(&segment, bytes)?.is_break() {
                return Ok(ControlFlow::Break(()));
            }
        }
        Ok(ControlFlow::Continue(()))
    }

    pub(super) fn read_segment(
        &self,
        timeline: &Timeline,
        name: SegmentName,
    ) -> Result<Segment, Error> {
        let key = name.key(timeline);
        let content = self.backend.get(&key, SEGMENT_BYTES_MAX)?;
        let segment = Segment::decode(content, timeline.id, &self.url(&key))?;
        if (segment.first_index(), segment.last_index()) != (name.first, name.last) {
            return Err(Error::corrupt(self.url(&key), "its entries do not match its name"));
        }
        Ok(segment)
    }

    /// Lists the objects that end at or after `from`, in the order of their last entries.
    pub(super) fn segments(
        &self,
        timeline: &Timeline,
        from: Index,
    ) -> impl Iterator<Item = Result<StoredSegment, Error>> {
        self.objects(timeline.log_dir(), SegmentName::lower_bound(from)).filter_map(|object| {
            let stored = object.map(|Object { name, bytes, modified_ms }| {
                Some(StoredSegment { name: SegmentName::parse(&name)?, bytes, modified_ms })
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
