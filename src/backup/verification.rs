//! Verifies every backup and the whole archive of a timeline.

use std::ops::ControlFlow;

use super::error::Error;
use super::names::Timeline;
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
    /// The corrupt and missing objects, and the gaps in the archive ([`Error::Gap`]).
    pub problems: Vec<Error>,
}

impl Target {
    /// Reads all backups, and all segments after the oldest backup. A corrupt segment is not a
    /// problem if other segments contain its entries.
    ///
    /// # Errors
    /// If the target cannot be read.
    pub fn verify(&self, timeline: &Timeline) -> Result<Verification, Error> {
        let listing = self.backups(timeline)?;
        let mut result = Verification { problems: listing.corrupt, ..Verification::default() };
        for backup in &listing.backups {
            match self.verify_backup(backup) {
                Ok(()) => {
                    result.backups += 1;
                    result.bytes += backup.bytes;
                }
                Err(error) if error.is_lost() => result.problems.push(error),
                Err(error) => return Err(error),
            }
        }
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
            if let Some(resume) = end.resume {
                let (first, last) = (end.next, Index(resume.0 - 1));
                result.problems.push(Error::Gap { url: url.clone(), first, last });
                from = Some(resume);
            }
        }
        Ok(result)
    }
}
