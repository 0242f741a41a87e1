//! Classifies the content of a node directory.

use std::path::Path;
use std::sync::Arc;

use super::files::entries;
use super::{
    Error, FORCED, FORCED_STAGING, Joined, MEMBERSHIP, SNAPSHOTS, has_wal, implies_wal,
    is_outdated, restore_record, snapshots_dir, wal_dir,
};
use crate::disk::{Disk, ReadDisk};
use crate::raft::{Index, Term};
use crate::wal;

/// What a node directory holds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NodeState {
    /// No node has run here. An interrupted bootstrap may have left a blank WAL.
    Empty,
    /// A WAL, intact or corrupt.
    Member {
        /// Whether a forced recovery created the data, and no ordinary start has followed.
        is_forced: bool,
        /// The arguments of the restore that created the data.
        restored_from: Option<String>,
    },
    /// A WAL that is known to lack acknowledged entries.
    Outdated {
        is_forced: bool,
    },
    /// No WAL, but files which show that there was one.
    LostWal,
    Interrupted(Operation),
}

/// An operation that creates a node's data in several steps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operation {
    /// The node has asked to join a cluster, and has not recorded a response.
    Join,
    /// The cluster has admitted the node as a new member, whose WAL is not complete.
    Replace,
    Restore,
    /// The old WAL was set aside, and the new one is not yet in its place.
    Force,
}

impl NodeState {
    /// Whether the directory has ever belonged to a member.
    pub(super) fn has_had_data(&self) -> bool {
        use Operation::{Join, Restore};
        !matches!(self, NodeState::Empty | NodeState::Interrupted(Join | Restore))
    }
}

pub(super) fn node_state(dir: &Path) -> Result<NodeState, Error> {
    let disk: Arc<dyn Disk> = Arc::new(ReadDisk::default());
    let names = entries(dir)?;
    let has = |name: &str| names.iter().any(|it| it == name);
    let joined = Joined::read(&*disk, dir)?;
    if joined.as_ref().is_some_and(|joined| joined.replaces) {
        return Ok(NodeState::Interrupted(Operation::Replace));
    }
    let restore = restore_record(dir)?;
    let has_log = has_wal(&*disk, dir)?;
    // The membership file is written once the node runs, so a restart does not scan the WAL twice.
    if has_log && (has(MEMBERSHIP) || !is_blank(&disk, dir)) {
        let restored_from = restore.map(|record| record.arguments);
        return Ok(match wal::identity(&*disk, &wal_dir(dir)) {
            Ok(owner) if is_outdated(&*disk, dir, owner.data)? => {
                NodeState::Outdated { is_forced: has(FORCED) }
            }
            // Opening the node reports or repairs an unreadable WAL.
            Ok(_) | Err(_) => NodeState::Member { is_forced: has(FORCED), restored_from },
        });
    }
    let staging = dir.join(FORCED_STAGING);
    if has_wal(&*disk, &staging)? && !is_blank(&disk, &staging) {
        return Ok(NodeState::Interrupted(Operation::Force));
    }
    // A bootstrap or restore creates the snapshot directory while the WAL is still blank.
    let is_being_created = has_log || restore.is_some();
    let is_trace =
        |name: &String| implies_wal(dir, name) && !(name == SNAPSHOTS && is_being_created);
    // A restore records the member ID before it creates the WAL.
    let is_restoring = restore.as_ref().is_some_and(|record| !record.is_complete);
    let joined = if is_restoring { None } else { joined };
    Ok(if names.iter().any(is_trace) || joined.as_ref().is_some_and(|it| it.id.is_some()) {
        NodeState::LostWal
    } else if joined.is_some() {
        NodeState::Interrupted(Operation::Join)
    } else if restore.is_some() || !entries(&snapshots_dir(dir))?.is_empty() {
        NodeState::Interrupted(Operation::Restore)
    } else {
        NodeState::Empty
    })
}

/// Whether the WAL is intact, and no node has voted or acknowledged an entry with it.
fn is_blank(disk: &Arc<dyn Disk>, dir: &Path) -> bool {
    wal::verify(disk, &wal_dir(dir)).is_ok_and(|log| {
        log.corruptions.is_empty() && log.last == Index(0) && log.hard_state.term == Term(0)
    })
}
