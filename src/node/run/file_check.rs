//! Notices deleted and truncated snapshot files long before the scrubber reaches them. The store
//! still has a deleted file open, so it can rewrite the file until the process exits.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use crate::raft::Index;
use crate::store::snapshot::Dir;
use crate::store::{self, corruption};

#[derive(Default)]
pub(super) struct FileCheck {
    due_ns: u64,
    /// Each file is reported once, because rewriting a snapshot cannot restore lost values.
    missing: BTreeSet<PathBuf>,
}

impl FileCheck {
    pub(super) fn due_in(&self, now_ns: u64) -> Duration {
        Duration::from_nanos(self.due_ns.saturating_sub(now_ns))
    }

    /// Checks again immediately if the checkpoint may have restored a file.
    pub(super) fn on_checkpoint(&mut self) {
        if !self.missing.is_empty() {
            self.due_ns = 0;
        }
    }

    /// Checks the files. Returns true if the newest snapshot must be rewritten.
    /// The node knows of a snapshot at the index `expected`.
    pub(super) fn run(&mut self, dir: &Dir, expected: Index, now_ns: u64) -> bool {
        let mut listed = dir.list();
        if matches!(&listed, Err(store::Error::Disk(error)) if error.is_not_found()) {
            tracing::warn!(path = ?dir.path(), "recreating the deleted snapshot directory");
            listed = dir.create().and_then(|()| dir.list());
        }
        let newest = listed.map(|all| all.first().map_or(Index(0), |(index, _)| *index));
        let main = newest.is_ok_and(|index| index < expected).then(|| dir.path().to_owned());
        let missing = dir.missing_files().into_iter().chain(main).collect();
        let known = std::mem::replace(&mut self.missing, missing);
        let pause_ns = dir.names().map_or(0, |names| names.len() as u64) * PAUSE_NS_PER_FILE;
        self.due_ns = now_ns + pause_ns.clamp(PAUSE_NS_MIN, PAUSE_NS_MAX);
        let Some(path) = self.missing.difference(&known).next() else { return false };
        corruption::record();
        tracing::warn!(?path, "rewriting a snapshot file that was deleted or truncated");
        true
    }
}

/// A store with many files is checked less often, so that the checks take about 0.2% of the time.
const PAUSE_NS_PER_FILE: u64 = 5_000_000;
const PAUSE_NS_MIN: u64 = 2_000_000_000;
const PAUSE_NS_MAX: u64 = 10_000_000_000;
