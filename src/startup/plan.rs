//! Decides what a start command does with a data directory. The decision performs no I/O.

use std::fmt;
use std::path::PathBuf;

use crate::datadir::{DirState, NodeState, Operation};

/// What a command asks for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Intent {
    /// `node`: run the existing member.
    Restart,
    /// `node --init`: create an initial member.
    Init,
    /// `node --new` and `cluster`: create an initial member, or run the existing one.
    Bootstrap,
    /// `node --init-or-join`.
    BootstrapOrJoin,
    /// `node --join`.
    Join,
    /// `node --rejoin`.
    Rejoin,
    /// `--restore`: restore the backup that these arguments select, or run the restored member.
    Restore(String),
    /// `snapshot restore`: create an initial member from a backup.
    InitFromBackup,
    /// `snapshot restore --data-dir`: the same for a member that starts with etcd's flags.
    InitEtcdFromBackup,
    /// `node --force-new-cluster`.
    Force,
    /// `etcd`, with `--initial-cluster-state=existing` or `--force-new-cluster` as given.
    Etcd { joins: bool, forces: bool },
    /// `migrate to-etcd`.
    ToEtcd,
}

impl Intent {
    /// Whether the command has the flag `--force-new-cluster`.
    pub(super) fn forces(&self) -> bool {
        matches!(self, Intent::Force | Intent::Etcd { forces: true, .. })
    }
}

/// What to do next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// Use the member that the directory holds.
    Open,
    Bootstrap,
    /// Join if another node has a leader, and bootstrap otherwise.
    BootstrapOrJoin,
    /// Join with a directory that has never held a member.
    Join,
    /// Join as a new member, and then set the existing files aside.
    Replace,
    /// Ask the cluster whether it can use the member's data. If it cannot, replace the member for
    /// [`Intent::Rejoin`], and refuse otherwise.
    Verify,
    Restore,
    Force,
    /// Import etcd's data. If etcd has other members, first wait for a majority in standby.
    TakeOver,
    /// Cancel a takeover, and put etcd's files back.
    Unfence,
    /// Complete an operation that needs no further input, and then plan again.
    Finish(Completion),
}

/// An operation that any suitable command completes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Completion {
    Force,
    Conversion,
    Relocation,
}

impl fmt::Display for Completion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Completion::Force => "completed an interrupted --force-new-cluster",
            Completion::Conversion => "completed an interrupted conversion from or to etcd",
            Completion::Relocation => "moved the data into member, which must not be deleted",
        })
    }
}

/// Why a command must not use a directory.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Obstacle {
    #[error("holds no data")]
    NoData,
    #[error("already holds a node's data")]
    HasData,
    #[error("belongs to a member that has lost its WAL")]
    LostWal,
    #[error("lacks entries that this member has acknowledged")]
    Outdated,
    #[error("belongs to a node that has started to join a cluster")]
    Joining,
    #[error("holds a restore that was interrupted")]
    Restoring,
    #[error("contains etcd's data")]
    EtcdData,
    #[error("belongs to an etcd cluster whose takeover has started")]
    Fenced,
    #[error("belongs to a member that was created with etcd's flags")]
    EtcdMember,
    #[error("belongs to a node that was not created with etcd's flags")]
    NativeNode,
    #[error("has data of both Quicraft and etcd, and each may have writes that the other lacks")]
    Conflict,
    #[error("is part of the data directory {}", .0.display())]
    Inside(PathBuf),
}

/// Chooses the action for a command.
///
/// # Errors
/// If the command could lose data, or serve without data that the directory has held.
pub fn plan(state: &DirState, intent: &Intent) -> Result<Action, Obstacle> {
    use DirState::{
        Conflict, Converting, Etcd, EtcdMember, Fenced, Inside, Node, Parent, ReleasedLayout,
    };
    match (state, intent) {
        (Inside(outer), _) => Err(Obstacle::Inside(outer.clone())),
        (Conflict, _) => Err(Obstacle::Conflict),

        (Node(node @ NodeState::Empty), _) | (EtcdMember(node), Intent::InitEtcdFromBackup) => {
            plan_node(node, intent)
        }
        (_, Intent::InitEtcdFromBackup) => Err(Obstacle::HasData),
        (Node(_) | Parent, Intent::Etcd { .. } | Intent::ToEtcd) => Err(Obstacle::NativeNode),
        // The subdirectory may be old data that the operator has moved aside.
        (Parent, _) => plan_node(&NodeState::Empty, intent),
        (Node(node), _) => plan_node(node, intent),

        (Etcd | Fenced, Intent::Etcd { .. }) => Ok(Action::TakeOver),
        (Fenced, Intent::ToEtcd) => Ok(Action::Unfence),
        // Other members may rely on the fence and on the vote.
        (Fenced, _) => Err(Obstacle::Fenced),
        // The backup may be etcd's own database, which stays in place.
        (Etcd, Intent::InitFromBackup) => Ok(Action::Restore),
        (Etcd, _) => Err(Obstacle::EtcdData),

        (EtcdMember(node), Intent::Etcd { .. } | Intent::ToEtcd) => plan_node(node, intent),
        (ReleasedLayout, Intent::Etcd { .. } | Intent::ToEtcd) => {
            Ok(Action::Finish(Completion::Relocation))
        }
        (Converting, Intent::Etcd { .. } | Intent::ToEtcd) => {
            Ok(Action::Finish(Completion::Conversion))
        }
        (EtcdMember(_) | ReleasedLayout | Converting, _) => Err(Obstacle::EtcdMember),
    }
}

fn plan_node(state: &NodeState, intent: &Intent) -> Result<Action, Obstacle> {
    use Intent::{
        Bootstrap, BootstrapOrJoin, Etcd, Force, Init, InitFromBackup, Join, Rejoin, Restart,
        Restore, ToEtcd,
    };
    use NodeState::{Empty, Interrupted, LostWal, Member, Outdated};
    match (state, intent) {
        (_, Intent::InitEtcdFromBackup) => plan_node(state, &InitFromBackup),
        (Empty, Restart | Force | ToEtcd) => Err(Obstacle::NoData),
        (Empty, Init | Bootstrap | Etcd { joins: false, .. }) => Ok(Action::Bootstrap),
        (Empty, BootstrapOrJoin) => Ok(Action::BootstrapOrJoin),
        (Empty, Join | Rejoin | Etcd { joins: true, .. }) => Ok(Action::Join),
        (Empty, Restore(_) | InitFromBackup) => Ok(Action::Restore),

        (Member { restored_from: Some(done), .. }, Restore(wanted)) if done == wanted => {
            Ok(Action::Open)
        }
        (Member { .. } | Outdated { .. }, Init | Restore(_) | InitFromBackup) => {
            Err(Obstacle::HasData)
        }
        // An outdated directory may still be the best one that is left.
        (
            Member { is_forced: false, .. } | Outdated { is_forced: false },
            Force | Etcd { forces: true, .. },
        ) => Ok(Action::Force),
        (Member { .. }, Join | Rejoin) => Ok(Action::Verify),
        (Member { .. }, Restart | Bootstrap | BootstrapOrJoin | Force | Etcd { .. } | ToEtcd) => {
            Ok(Action::Open)
        }

        // The member may have voted and acknowledged entries, so it must never run again.
        (Outdated { .. } | LostWal, Rejoin | BootstrapOrJoin) => Ok(Action::Replace),
        (Outdated { .. }, _) => Err(Obstacle::Outdated),
        (LostWal, _) => Err(Obstacle::LostWal),

        (Interrupted(Operation::Join), Join | Rejoin | BootstrapOrJoin)
        | (Interrupted(Operation::Join), Etcd { joins: true, .. }) => Ok(Action::Join),
        // The server creates the new member's WAL when it opens the directory.
        (
            Interrupted(Operation::Replace),
            Restart | Bootstrap | BootstrapOrJoin | Join | Rejoin,
        )
        | (Interrupted(Operation::Replace), Etcd { forces: false, .. }) => Ok(Action::Open),
        (Interrupted(Operation::Join | Operation::Replace), _) => Err(Obstacle::Joining),

        (Interrupted(Operation::Restore), Restore(_) | InitFromBackup) => Ok(Action::Restore),
        (Interrupted(Operation::Restore), _) => Err(Obstacle::Restoring),

        (Interrupted(Operation::Force), Init | InitFromBackup) => Err(Obstacle::HasData),
        (Interrupted(Operation::Force), _) => Ok(Action::Finish(Completion::Force)),
    }
}
