//! The data directory: the names of its files, the state that they are in, and the crash-safe steps
//! that replace them. `internals/format.md` lists the files.
//!
//! A *node directory* holds the WAL, the snapshots and the markers. It is the data directory
//! itself, except with etcd's flags (see [`EtcdDir`]).
//!
//! # Invariants
//!
//! - No other module names a file in the data directory. `wal` and `store` name only their own
//!   files, relative to the directories that they are given.
//! - [`inspect`] changes nothing. After a crash at any step of an operation, it reports the state
//!   before the operation, the state after it, or that the operation was interrupted.

mod etcd;
mod files;
mod joined;
mod markers;
mod member_file;
mod node_state;
mod outdated;
mod replace;
mod state;

use std::path::{Path, PathBuf};

pub use self::etcd::EtcdDir;
pub use self::etcd::owner::DirOwner;
pub use self::etcd::separate_wal::move_wal;
pub use self::files::lock;
pub use self::joined::Joined;
pub use self::markers::{
    RestoreRecord, abandon_restore, allow_forcing, finish_restore, formed_us, mark_forced,
    mark_formed, record_restore_flags, require_password, requires_password, reserve_for_restore,
    restore_record, start_restore,
};
pub use self::member_file::MemberFile;
pub use self::node_state::{NodeState, Operation};
pub use self::outdated::{is_outdated, mark_outdated, rejoin_endpoint};
pub use self::replace::{install_forced, install_rewritten, set_aside, stage_forced};
pub(crate) use self::replace::{remove_lost, share_with_staged};
pub use self::state::{DirState, has_completed_restore, inspect};
use crate::disk::{self, Disk};
use crate::wal;

/// An error accessing the data directory.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A file cannot be read or written.
    #[error(transparent)]
    Disk(#[from] disk::Error),
    /// A file's contents are invalid.
    #[error("{}: {reason}", path.display())]
    Malformed { path: PathBuf, reason: String },
}

/// The node directory of a data directory with either layout.
pub fn node_dir(data: &Path) -> PathBuf {
    let dir = EtcdDir::new(data);
    let is_native = wal_dir(data).exists() && !dir.has_wal_in_root();
    if dir.node_dir().is_dir() && !is_native { dir.node_dir() } else { data.to_owned() }
}

pub fn wal_dir(node_dir: &Path) -> PathBuf {
    node_dir.join(WAL)
}

pub fn snapshots_dir(node_dir: &Path) -> PathBuf {
    node_dir.join(SNAPSHOTS)
}

/// The file that records the longest leader lease that the node has granted.
pub fn promise_file(node_dir: &Path) -> PathBuf {
    node_dir.join(PROMISE)
}

/// Whether a node directory contains a WAL, intact or corrupt.
///
/// # Errors
/// I/O errors other than a missing directory.
pub fn has_wal(disk: &dyn Disk, node_dir: &Path) -> disk::Result<bool> {
    let names = files::if_found(disk.list(&wal_dir(node_dir)))?;
    Ok(names.iter().flatten().any(|name| wal::is_segment(name)))
}

/// Takes the lock that a running node holds.
///
/// # Errors
/// [`disk::Error::Locked`] while the node is running, and I/O errors.
pub fn lock_wal(disk: &dyn Disk, node_dir: &Path) -> disk::Result<Option<Box<dyn disk::Lock>>> {
    files::if_found(disk.lock(&wal_dir(node_dir).join("LOCK")))
}

/// Whether a node directory has this entry only after it has held a WAL.
fn implies_wal(node_dir: &Path, name: &str) -> bool {
    let is_marker = [MEMBERSHIP, PROMISE, OUTDATED, RESTORED, FORCED].contains(&name);
    is_marker && node_dir.join(name).is_file()
        || [SNAPSHOTS, FORCED_STAGING].contains(&name)
        || lost_number(name).is_some()
}

/// The node directories that [`set_aside`] has created, newest first.
pub(crate) fn lost_dirs(disk: &dyn Disk, node_dir: &Path) -> Vec<PathBuf> {
    let mut names = disk.list_dirs(node_dir).unwrap_or_default();
    names.retain(|name| lost_number(name).is_some());
    names.sort_by_key(|name| lost_number(name));
    names.iter().rev().map(|name| node_dir.join(name)).collect()
}

/// The number of a `lost-N` directory.
fn lost_number(name: &str) -> Option<u64> {
    name.strip_prefix("lost-")?.parse().ok()
}

const WAL: &str = "wal";
const SNAPSHOTS: &str = "snapshots";
/// The WAL writer maintains this file; see [`crate::wal::membership_path`].
const MEMBERSHIP: &str = "membership";
const PROMISE: &str = "promise";
const JOINED: &str = "joined.toml";
const MEMBER_FILE: &str = "etcd-member.toml";
const OUTDATED: &str = "outdated";
const RESTORING: &str = "restoring";
const RESTORED: &str = "restored";
const RESTORE_FLAGS: &str = "restore-flags";
const FORMED: &str = "formed";
const PASSWORD_REQUIRED: &str = "password-required";
const FORCED: &str = "forced";
const FORCED_STAGING: &str = "forced.new";
