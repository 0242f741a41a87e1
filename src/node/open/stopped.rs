//! Reads the Raft state of a stopped node, for a conversion that preserves it.
//!
//! Unlike a salvage, this keeps the committed state apart from the later entries, which a future
//! leader may either commit or discard. Nothing in the directory is modified.

use std::collections::VecDeque;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::covers;
use super::salvage::{apply, offline_snapshots};
use crate::datadir;
use crate::disk::Disk;
use crate::node::{Error, recorded};
use crate::proto::command::Revision;
use crate::proto::lease::LeaseId;
use crate::raft::{HardState, Membership, NodeId, Term};
use crate::store::{Options, Store};
use crate::wal::{self, EntryMeta};

/// The data of a node, at first after the last entry that is known to be committed.
pub struct StoppedNode {
    pub id: NodeId,
    pub store: Store,
    /// The term of the last entry that `store` includes.
    pub applied_term: Term,
    pub hard_state: HardState,
    /// The committed membership, followed by those in later entries.
    pub memberships: Vec<Membership>,
    uncommitted: VecDeque<(EntryMeta, Vec<u8>)>,
    snapshot_version: DataVersion,
    dir: PathBuf,
}

#[derive(PartialEq)]
struct DataVersion {
    revision: Revision,
    leases: Vec<LeaseId>,
    auth_revision: u64,
}

impl DataVersion {
    fn of(store: &Store) -> DataVersion {
        let leases = store.leases_after(LeaseId::NONE).map(|(id, _)| id).collect();
        DataVersion { revision: store.revision(), leases, auth_revision: store.metadata().revision }
    }
}

impl StoppedNode {
    /// # Errors
    /// As [`super::salvage::salvage`], and [`Error::Inconsistent`] if the WAL is corrupt.
    pub fn read(disk: &Arc<dyn Disk>, dir: &Path) -> Result<StoppedNode, Error> {
        let found = offline_snapshots(disk, dir).newest(Options::OFFLINE)?;
        let (mut store, snapshot) = match found.loaded {
            Some((store, meta)) => (store, Some(meta)),
            None => (Store::new(Options::OFFLINE)?, None),
        };
        let covered = snapshot.as_ref().map(|meta| (meta.index, meta.term));
        let (snapshot_index, mut applied_term) = covered.unwrap_or_default();
        let snapshot_version = DataVersion::of(&store);

        // Apply the committed entries after the snapshot, and set the later entries aside.
        let mut uncommitted = VecDeque::new();
        let report = wal::read(disk, &datadir::wal_dir(dir), covered, |report, meta, body| {
            if meta.index > report.hard_state.commit_index.max(snapshot_index) {
                uncommitted.push_back((meta, body.to_vec()));
            } else if meta.index == store.applied_index().next() {
                apply(dir, &mut store, meta, body, |_, _| true)?;
                applied_term = meta.term;
            }
            Ok::<_, Error>(())
        })?;
        if let Some(corruption) = report.corruptions.first() {
            let reason = corruption.to_string();
            return Err(Error::Inconsistent { dir: dir.to_owned(), reason });
        }
        covers(dir, snapshot_index, &found.corrupt, report.base.0)?;

        let saved = snapshot.map(|meta| (meta.index, meta.membership));
        let all = saved.iter().chain(&report.memberships);
        let all: Vec<_> = all.filter_map(|(index, body)| recorded::decode(*index, body)).collect();
        let committed = all.iter().rposition(|at| at.index <= store.applied_index());
        let memberships = all.into_iter().skip(committed.unwrap_or(0)).map(|at| at.membership);

        let mut node = StoppedNode {
            id: report.identity.node,
            store,
            applied_term,
            hard_state: report.hard_state,
            snapshot_version,
            memberships: memberships.collect(),
            uncommitted,
            dir: dir.to_owned(),
        };

        // The only voter is a quorum, so all of its entries are committed.
        let newest = node.memberships.last();
        if newest.is_some_and(|it| it.voters.iter().eq([&node.id]) && !it.is_joint()) {
            while node.apply_next()? {}
            node.memberships.drain(..node.memberships.len() - 1);
        }
        Ok(node)
    }

    /// Whether the entries after the snapshot, committed or not, change keys, leases or users.
    ///
    /// # Errors
    /// As [`StoppedNode::apply_next`].
    pub fn has_changes(mut self) -> Result<bool, Error> {
        while self.apply_next()? {}
        Ok(DataVersion::of(&self.store) != self.snapshot_version)
    }

    /// Applies the next uncommitted entry. Returns false if there is none.
    ///
    /// # Errors
    /// If this version does not support the entry.
    pub fn apply_next(&mut self) -> Result<bool, Error> {
        let Some((meta, body)) = self.uncommitted.pop_front() else { return Ok(false) };
        self.applied_term = meta.term;
        apply(&self.dir, &mut self.store, meta, &body, |_, _| true)
    }
}
