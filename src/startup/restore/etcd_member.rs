//! Restores a backup as the data directory of a member that starts with etcd's flags.
//!
//! The members are restored independently of each other, so the new cluster's identity is derived
//! from the restored state. Members with different states therefore reject each other, as do the
//! members of the old cluster, although all of them have the same certificates.

use std::path::Path;

use crate::datadir::{self, EtcdDir, MemberFile};
use crate::proto::command::Revision;
use crate::server::{self, Settings};
use crate::startup::bootstrap::initial_members;
use crate::startup::directory::decide;
use crate::startup::error::Result;
use crate::startup::plan::Intent;
use crate::{node, pki};

/// Performs [`Intent::InitEtcdFromBackup`]. `member` describes the cluster that the same flags
/// would bootstrap. Returns the first revision, after skipping `skipped` revisions.
pub fn init_etcd_from_backup(
    dir: &EtcdDir,
    mut member: MemberFile,
    settings: &Settings,
    state: node::State,
    file: &Path,
    skipped: u64,
) -> Result<Revision> {
    dir.create()?;
    let _lock = datadir::lock(dir.root())?;
    decide(dir.root(), &Intent::InitEtcdFromBackup)?;
    let digest = u128::from_be_bytes(state.digest()?);
    let id = pki::cluster_id(&format!("{} {digest:x} {skipped}", member.cluster));
    let id = u128::from_be_bytes(id);
    member.cluster = format!("etcd-{:08x}-{:08x}", (id >> 32) as u32, id as u32);
    // The record outlasts a failure, because the member's usual flags would bootstrap an empty
    // store.
    datadir::start_restore(&dir.node_dir(), &format!("snapshot restore {}", file.display()))?;
    member.write(&dir.node_dir())?;
    let options = server::load_options(settings)?;
    let revision = node::restore(&options, initial_members(settings), state, skipped)?;
    datadir::finish_restore(&dir.node_dir())?;
    dir.claim()?;
    Ok(revision)
}
