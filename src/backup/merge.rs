//! Merges runs of consecutive segments into packs, which limits the number of objects.
//!
//! A segment is deleted only after a pack that contains its entries has been read back, and merging
//! never deletes a complete pack. Merges may therefore be interrupted, or run on several nodes.

use std::ops::ControlFlow;

use super::archive::StoredSegment;
use super::error::Error;
use super::names::{SegmentName, Timeline, nonce};
use super::pack;
use super::target::Target;
use crate::raft::Index;

impl Target {
    /// Merges the segments that end at or after `cursor`, and advances it. Returns `Continue` if
    /// work remains, because there are too many segments or `should_yield` has returned true.
    ///
    /// # Errors
    /// If the target fails or denies deletes. An unreadable segment is only left in place.
    pub fn merge(
        &self,
        timeline: &Timeline,
        cursor: &mut Index,
        now_ms: u64,
        should_yield: &dyn Fn() -> bool,
    ) -> Result<ControlFlow<()>, Error> {
        let listed = self.segments(timeline, *cursor).take(LISTED_MAX);
        let mut listed = listed.collect::<Result<Vec<_>, _>>()?;
        let is_truncated = listed.len() == LISTED_MAX;
        // The last segment stays, because a restarted cluster reads it to resume archiving.
        listed.pop_if(|last| !last.name.is_pack);
        let Some(end) = listed.last().map(|stored| stored.name.last) else {
            return Ok(ControlFlow::Break(()));
        };
        let segments = self.delete_packed(timeline, listed)?;
        let finished =
            if is_truncated { ControlFlow::Continue(()) } else { ControlFlow::Break(()) };
        let mut rest = &segments[..];
        while !rest.is_empty() {
            let run;
            (run, rest) = rest.split_at(run_length(rest));
            let last = run[run.len() - 1].name.last;
            let is_recent = run[0].modified_ms > now_ms.saturating_sub(AGE_MS);
            if rest.is_empty() && last == end && (is_truncated || is_recent || run.len() == 1) {
                *cursor = run[0].name.last;
                return Ok(finished);
            }
            self.merge_run(timeline, run, SPLIT_DEPTH_MAX)?;
            *cursor = last.next();
            if should_yield() {
                return Ok(ControlFlow::Continue(()));
            }
        }
        *cursor = end.next();
        Ok(finished)
    }

    /// Deletes the segments that an interrupted merge has left, and returns those outside any pack.
    fn delete_packed(
        &self,
        timeline: &Timeline,
        listed: Vec<StoredSegment>,
    ) -> Result<Vec<StoredSegment>, Error> {
        let (packs, mut segments): (Vec<_>, Vec<_>) =
            listed.into_iter().partition(|stored| stored.name.is_pack);
        for StoredSegment { name: pack, .. } in packs {
            let start = segments.partition_point(|it| it.name.last < pack.first);
            let end = segments.partition_point(|it| it.name.last <= pack.last);
            let packed: Vec<_> =
                segments.extract_if(start..end, |it| it.name.first >= pack.first).collect();
            if packed.is_empty() {
                continue;
            }
            match self.verify_object(timeline, pack) {
                Err(error) if error.affects_one_object() => {}
                verified => verified.and_then(|()| self.delete_segments(timeline, &packed))?,
            }
        }
        Ok(segments)
    }

    /// Replaces a run with a pack. Splits it at an unreadable segment, up to `depth` times.
    fn merge_run(
        &self,
        timeline: &Timeline,
        run: &[StoredSegment],
        depth: u32,
    ) -> Result<(), Error> {
        let [first, .., last] = run else { return Ok(()) };
        let (first, last) = (first.name.first, last.name.last);
        let pack = SegmentName { first, last, nonce: nonce(), is_pack: true };
        let mut position = 0;
        let segments = run.iter().enumerate().map(|(at, stored)| {
            position = at;
            self.options.check_cancelled()?;
            self.read_segment(timeline, stored.name)
        });
        let (key, bytes) = (pack.key(timeline), run.iter().map(|stored| stored.bytes).sum());
        let uploaded = self.backend.upload(&key, bytes, &mut pack::encode(timeline.id, segments));
        match uploaded {
            Err(error) if error.affects_one_object() => {
                let Some(depth) = depth.checked_sub(1) else { return Ok(()) };
                for mut part in [&run[..position], &run[position + 1..]] {
                    while !part.is_empty() {
                        let shorter;
                        (shorter, part) = part.split_at(run_length(part));
                        self.merge_run(timeline, shorter, depth)?;
                    }
                }
                return Ok(());
            }
            uploaded => uploaded?,
        }
        // After any other error, another node may have verified the pack and deleted the segments.
        self.verify_object(timeline, pack).inspect_err(|error| {
            if error.is_lost() {
                self.discard(&key);
            }
        })?;
        self.delete_segments(timeline, run)
    }

    fn delete_segments(&self, timeline: &Timeline, all: &[StoredSegment]) -> Result<(), Error> {
        self.backend.delete(&all.iter().map(|it| it.name.key(timeline)).collect::<Vec<_>>())
    }
}

/// The number of leading segments that are consecutive and fit in one pack.
fn run_length(segments: &[StoredSegment]) -> usize {
    let (first, mut bytes) = (segments[0].name.first, 0);
    let continuing = segments.windows(2).take(PACK_SEGMENTS - 1).take_while(|pair| {
        bytes += pair[0].bytes;
        bytes < PACK_BYTES && (first..=pair[0].name.last.next()).contains(&pair[1].name.first)
    });
    1 + continuing.count()
}

/// The limits of a pack before compression: about 34 minutes of continuous writes.
const PACK_SEGMENTS: usize = 1024;
const PACK_BYTES: u64 = 1 << 30;
/// The age at which a run is merged although it could still grow.
const AGE_MS: u64 = 3_600_000;
const LISTED_MAX: usize = 16 * PACK_SEGMENTS;
/// Limits the requests for a run that is in cold storage as a whole.
const SPLIT_DEPTH_MAX: u32 = 4;
