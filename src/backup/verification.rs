//! Verifies every backup and the whole archive of a timeline.

use std::ops::{ControlFlow, RangeInclusive};

use super::error::Error;
use super::metadata_replay::END;
use super::names::{SegmentName, Timeline};
use super::options::Phase;
use super::target::Target;
use crate::raft::Index;

/// The result of verifying a timeline.
#[derive(Debug, Default)]
pub struct Verification {
    /// The number of intact backups.
    pub backups: usize,
    /// The number of intact segments, excluding duplicates.
    pub segments: usize,
    /// The total size of the intact backups and segments.
    pub bytes: u64,
    /// The corrupt, unreadable and missing objects, and the open gaps ([`Error::Gap`]).
    pub problems: Vec<Error>,
    /// The gaps that a later intact backup has closed. No new backup would restore their entries.
    pub closed_gaps: Vec<Error>,
    /// The entries before the newest backup that are not archived yet.
    pub pending: Option<RangeInclusive<Index>>,
    /// The log entries at which the state can be recovered, in ascending order.
    pub restorable: Vec<RangeInclusive<Index>>,
    /// Whether the latest state cannot be recovered, or the newest backup is not intact.
    pub needs_backup: bool,
    /// Whether a restore is refused by default, because withdrawals of access may be lost.
    pub lacks_withdrawals: bool,
}

impl Target {
    /// Reads all backups, and all segments after the oldest backup. A corrupt segment is not a
    /// problem if other segments contain its entries. `through` is the last entry that the cluster
    /// has archived, without which the loss of the last segments cannot be detected.
    ///
    /// # Errors
    /// If the target cannot be read.
    pub fn verify(
        &self,
        timeline: &Timeline,
        through: Option<Index>,
        now_ms: u64,
    ) -> Result<Verification, Error> {
        let newest = self.backup_names(timeline)?.last().map(|name| name.index);
        let mut listing = self.backups(timeline)?;
        let problems = std::mem::take(&mut listing.corrupt);
        let mut result = Verification { problems, ..Verification::default() };
        let mut intact = Vec::new();
        for backup in &listing.backups {
            match self.verify_backup(backup) {
                Ok(()) => {
                    intact.push(backup.index);
                    result.bytes += backup.bytes;
                }
                // The cluster has pruned the backup in the meantime.
                Err(Error::Missing { .. }) if !self.backups(timeline)?.backups.contains(backup) => {
                }
                Err(error) if error.affects_one_object() => result.problems.push(error),
                Err(error) => return Err(error),
            }
        }
        result.backups = intact.len();
        result.needs_backup = intact.is_empty() || intact.last() < newest.as_ref();
        let url = self.url(&timeline.to_string());
        let mut from = listing.backups.first().map(|oldest| oldest.index.next());
        if from.is_none() {
            result.problems.push(Error::NoBackups { url: url.clone() });
        }
        while let Some(first) = from.take() {
            let end = self.read_run(timeline, first, &mut |_, bytes| {
                result.segments += 1;
                result.bytes += bytes;
                self.options.report(Phase::Verify, result.bytes, 0);
                Ok(ControlFlow::Continue(()))
            })?;
            let end = end.expect("the visitor never stops");
            result.problems.extend(end.corrupt);
            let last = Index(end.next.0 - 1);
            let base = intact.iter().find(|index| (first..=end.next).contains(&index.next()));
            result.restorable.extend(base.map(|base| *base..=last));
            let unarchived = listing.unarchived(last, through, now_ms);
            result.pending = unarchived.pending;
            let lost_end = unarchived.due.filter(|due| *due > last).map(Index::next);
            let Some(resume) = end.resume.or(lost_end) else { break };
            let gap = Error::Gap { url: url.clone(), first: end.next, last: Index(resume.0 - 1) };
            if intact.last().is_some_and(|index| index.next() >= resume) {
                result.closed_gaps.push(gap);
            } else {
                result.problems.push(gap);
                result.needs_backup = true;
            }
            from = end.resume;
        }
        if let Some(index) = self.last_conflict(timeline)? {
            result.needs_backup |= intact.last() < Some(&index);
            result.problems.push(Error::Diverged { url, index });
        }
        if result.needs_backup {
            let latest = self.metadata_before(&self.history(timeline.clone())?, None, END)?;
            result.lacks_withdrawals = latest.is_some_and(|latest| latest.gap.is_some());
        }
        intact.dedup();
        intact.retain(|index| !result.restorable.iter().any(|range| range.contains(index)));
        result.restorable.extend(intact.into_iter().map(|index| index..=index));
        result.restorable.sort_by_key(|range| *range.start());
        Ok(result)
    }

    /// The last entry that differs between two overlapping segments, as it does if a copy of the
    /// cluster has archived to the same timeline. Merged segments no longer show this.
    fn last_conflict(&self, timeline: &Timeline) -> Result<Option<Index>, Error> {
        let (mut conflict, mut previous) = (None, None::<SegmentName>);
        for stored in self.segments(timeline, Index(0)) {
            let name = stored?.name;
            let overlaps = |it: &SegmentName| it.last >= name.first && !it.is_pack && !name.is_pack;
            // Unreadable segments have been reported, unless their entries have another copy.
            if let Some(other) = previous.replace(name).filter(overlaps)
                && let [Ok(one), Ok(other)] =
                    [name, other].map(|it| self.read_segment(timeline, it))
            {
                conflict = conflict.max(one.last_difference(&other.batches));
            }
        }
        Ok(conflict)
    }
}
