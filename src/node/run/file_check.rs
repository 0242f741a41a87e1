//! Notices deleted and truncated snapshot files long before the scrubber reaches them. The store
//! still has a deleted file open, so it can rewrite the file until the process exits.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use super::clock_ns;
use crate::raft::Index;
use crate::store::corruption;
use crate::store::snapshot::Dir;

#[derive(Default)]
pub(super) struct FileCheck {
    due_ns: u64,
    /// Each file is reported once, because rewriting a snapshot cannot restore lost values.
    missing: BTreeSet<PathBuf>,
}

impl FileCheck {
    pub(super) fn due_in(&self) -> Duration {
        Duration::from_nanos(self.due_ns.saturating_sub(clock_ns()))
    }

    /// Checks again immediately if the checkpoint may have restored a file.
    pub(super) fn on_checkpoint(&mut self) {
        if !self.missing.is_empty() {
            self.due_ns = 0;
        }
    }

    /// Checks the files if that is due. Returns true if the newest snapshot must be rewritten.
    /// The node knows of a snapshot at the index `expected`.
    pub(super) fn step(&mut self, dir: &Dir, expected: Index) -> bool {
        let started_ns = clock_ns();
        if started_ns < self.due_ns {
            return false;
        }
        let newest = dir.list().map(|all| all.first().map_or(Index(0), |(index, _)| *index));
        let main = newest.is_ok_and(|index| index < expected).then(|| dir.path().to_owned());
        let missing = dir.missing_files().into_iter().chain(main).collect();
        let known = std::mem::replace(&mut self.missing, missing);
        let pause_ns = (clock_ns() - started_ns) * PAUSE_FACTOR;
        self.due_ns = clock_ns() + pause_ns.clamp(PAUSE_NS_MIN, PAUSE_NS_MAX);
        let Some(path) = self.missing.difference(&known).next() else { return false };
        corruption::record();
        tracing::warn!(?path, "rewriting a snapshot file that was deleted or truncated");
        true
    }
}

/// A store with many files is checked less often, so that the checks take 0.2% of the time.
const PAUSE_FACTOR: u64 = 500;
const PAUSE_NS_MIN: u64 = 2_000_000_000;
const PAUSE_NS_MAX: u64 = 10_000_000_000;
