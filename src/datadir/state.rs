//! Classifies the content of a data directory.

use std::path::{Path, PathBuf};

use super::files::entries;
use super::node_state::{NodeState, Operation, node_state};
use super::{Error, EtcdDir, MEMBER_FILE, MEMBERSHIP, restore_record, wal_dir};
use crate::disk::{ReadDisk, parent};
use crate::raft::DataId;
use crate::wal;

/// What a data directory holds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DirState {
    /// The files of `quicraft node`, or no files of any server.
    Node(NodeState),
    /// No files of any server, except for those of `quicraft node` in a subdirectory.
    Parent,
    /// The files of `quicraft etcd`.
    EtcdMember(NodeState),
    /// The files of `quicraft etcd`, of which some are still outside `member`.
    ReleasedLayout,
    /// The files of etcd itself.
    Etcd,
    /// The files of etcd, which a standby has fenced in order to take over its cluster.
    Fenced,
    /// The data of both etcd and Quicraft. Each may have writes that the other lacks.
    Conflict,
    /// A conversion from or to etcd's format was interrupted after the new data was complete.
    Converting,
    /// The directory is part of the `member` directory in this data directory.
    Inside(PathBuf),
}

/// Determines the state of a data directory, which need not exist.
///
/// # Errors
/// If a file is unreadable or malformed.
pub fn inspect(data: &Path) -> Result<DirState, Error> {
    if let Some(outer) = EtcdDir::containing(data) {
        return Ok(DirState::Inside(outer));
    }
    let dir = EtcdDir::new(data);
    let own = if dir.has_wal_in_root() { NodeState::Empty } else { node_state(data)? };
    // An operator of etcd may keep backups in a directory named like a node's `snapshots`.
    let is_unrelated = own == NodeState::LostWal
        && !data.join(MEMBERSHIP).exists()
        && (dir.database().exists() || dir.node_dir().exists());
    if own != NodeState::Empty && !is_unrelated && !dir.has_released_layout() {
        return Ok(DirState::Node(own));
    }
    let nested = node_state(&dir.node_dir())?;
    if dir.has_released_layout() {
        let has_data = dir.has_released_member(&own) || nested.has_had_data();
        let is_conflict = has_data && dir.has_etcd_database()? && !dir.is_database_imported()?;
        return Ok(if is_conflict { DirState::Conflict } else { DirState::ReleasedLayout });
    }
    if dir.has_etcd_database()? {
        return Ok(if nested.has_had_data() { DirState::Conflict } else { DirState::Etcd });
    }
    Ok(match nested {
        NodeState::Empty if dir.is_fenced()? => DirState::Fenced,
        NodeState::Empty if dir.is_converting() => DirState::Converting,
        NodeState::Empty if dir.has_placeholder()? => DirState::EtcdMember(NodeState::LostWal),
        NodeState::Empty if dir.has_other_entries()? => DirState::Etcd,
        NodeState::Empty => match node_state(&dir.joining_dir())? {
            NodeState::Empty if has_node_below(data)? => DirState::Parent,
            NodeState::Empty => DirState::Node(NodeState::Empty),
            _ => DirState::EtcdMember(NodeState::Interrupted(Operation::Join)),
        },
        nested => DirState::EtcdMember(nested),
    })
}

fn has_node_below(data: &Path) -> Result<bool, Error> {
    let is_node = |dir: PathBuf| dir.join(MEMBERSHIP).exists() && !dir.join(MEMBER_FILE).exists();
    Ok(entries(data)?.iter().map(|name| data.join(name)).any(is_node))
}

/// Whether a restore has finished at the path of a node directory whose data had the ID `former`.
pub fn has_completed_restore(node_dir: &Path, former: DataId) -> bool {
    let is_other = || {
        let owner = wal::identity(&ReadDisk::default(), &wal_dir(node_dir));
        owner.is_ok_and(|owner| owner.data != former)
    };
    if let Ok(NodeState::Member { restored_from: Some(_), .. }) = node_state(node_dir) {
        return restore_record(node_dir).is_ok_and(|it| it.is_some_and(|it| it.is_complete))
            && is_other();
    }

    // `etcdutl snapshot restore` writes the Raft snapshot last.
    let dir = EtcdDir::new(parent(parent(node_dir)));
    let has_snapshot = || {
        let names = entries(parent(&dir.database())).unwrap_or_default();
        names.iter().any(|name| Path::new(name).extension().is_some_and(|it| it == "snap"))
    };
    dir.node_dir() == node_dir
        && matches!(inspect(dir.root()), Ok(DirState::Etcd))
        && has_snapshot()
}
