//! Supplies committed entries to the backup archive, and retains them until they are archived.
//!
//! Every node retains the entries, because any node may become the uploader. The limit for lagging
//! followers applies here too, and nothing is retained on a disk that is running out of space.

use super::Node;
use crate::raft::Index;
use crate::wal::Batch;

/// How much of the log the backup archive still needs. Without a backup schedule it needs none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ArchiveHold {
    /// The end of the archive is not known yet, so the whole log may be needed.
    #[default]
    Everything,
    /// The entries up to this index are archived.
    After(Index),
    /// The schedule does not apply to this cluster.
    Nothing,
}

/// The response to [`RequestBody::Committed`](super::RequestBody::Committed).
#[derive(Debug)]
pub struct CommittedEntries {
    /// The node's applied index.
    pub applied: Index,
    /// The state hash at the applied index.
    pub state_hash: u64,
    /// The applied entries that follow the requested index, up to the size limit. `None` if the
    /// next entry has been purged or cannot be read.
    pub batches: Option<Vec<Batch>>,
}

impl Node {
    /// Reads the applied entries after an index: at most `bytes_max` bytes, but at least one entry.
    pub fn committed_after(&self, after: Index, bytes_max: usize) -> CommittedEntries {
        let (applied, state_hash) = self.applied();
        let batches = if after < applied {
            self.log.read(after.next(), applied, bytes_max).ok()
        } else {
            Some(Vec::new())
        };
        CommittedEntries { applied, state_hash, batches }
    }

    /// The index after which the archive needs the log.
    pub(super) fn archive_needs_after(&self) -> Option<Index> {
        let base = self.log.base().0;
        match self.archive_hold {
            _ if self.metadata().backup_schedule().is_none() => None,
            ArchiveHold::Everything => Some(base),
            // Once the next entry is purged, the later ones cannot close the gap.
            ArchiveHold::After(archived) => (archived >= base).then_some(archived),
            ArchiveHold::Nothing => None,
        }
    }
}
