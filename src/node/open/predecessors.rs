//! Finds the data of the members that this node has replaced by rejoining its cluster.
//!
//! A `lost-N` directory may also hold the data of another cluster, or the data from before a forced
//! recovery. Such a directory is not a predecessor's: it has writes that this cluster never had.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::OpenOptions;
use crate::disk::Disk;
use crate::node::layout::snapshots_dir;
use crate::node::{Admission, recorded};
use crate::raft::{Index, Membership};
use crate::store::{self, PartialStore, SnapshotRepair};
use crate::{datadir, wal};

/// The `lost-N` directories of a node. All methods read the disk.
pub(crate) struct Predecessors {
    disk: Arc<dyn Disk>,
    node_dir: PathBuf,
    identity: wal::Identity,
    store: store::Options,
}

impl Predecessors {
    /// Returns `None` if the node has no such directory.
    pub(crate) fn of(options: &OpenOptions) -> Option<Predecessors> {
        let has_any = !datadir::lost_dirs(&*options.disk, &options.dir).is_empty();
        has_any.then(|| Predecessors {
            disk: Arc::clone(&options.disk),
            node_dir: options.dir.clone(),
            identity: options.identity,
            store: options.store,
        })
    }

    /// The directories whose log the node's cluster continues, newest first.
    pub(crate) fn dirs(&self, cluster: &Admission) -> Vec<PathBuf> {
        let mut dirs = datadir::lost_dirs(&*self.disk, &self.node_dir);
        dirs.retain(|dir| self.membership(dir).is_some_and(|it| cluster.continues(&it)));
        dirs
    }

    fn membership(&self, dir: &Path) -> Option<Membership> {
        let record = wal::read_membership(&*self.disk, &datadir::wal_dir(dir)).ok()?;
        let node = record.map_or(self.identity.node, |(owner, _)| owner.node);
        recorded::newest(&self.disk, dir, wal::Identity { node, ..self.identity }, &[]).ok()
    }

    /// The index of the newest snapshot in one of these directories, or 0.
    pub(crate) fn snapshot_index(&self, dir: &Path) -> Index {
        let all = snapshots_dir(&self.disk, dir).list().unwrap_or_default();
        all.first().map_or(Index(0), |(index, _)| *index)
    }

    /// Loads the intact shards of the newest snapshot in one of these directories.
    pub(crate) fn load(&self, dir: &Path) -> Option<PartialStore> {
        let snapshots = snapshots_dir(&self.disk, dir);
        let opened = SnapshotRepair::open_newest(&snapshots, Index(0), self.store);
        let warn = |error: &_| tracing::warn!("cannot load {}: {error}", dir.display());
        let (store, keys) = opened.inspect_err(warn).ok()??.salvage();
        Some(PartialStore::new(store, keys))
    }
}
