//! Restores a backup as the data directory of a member that starts with etcd's flags.
//!
//! The members are restored independently of each other, so the new cluster's name is derived
//! from the restored state. Members with different states therefore reject each other, as do the
//! members of the old cluster, although all of them have the same certificates.

use std::path::Path;

use super::{Backup, RevisionGap, into_member};
use crate::datadir::{self, EtcdDir, MemberFile};
use crate::pki;
use crate::proto::command::Revision;
use crate::server::Settings;
use crate::startup::directory::decide;
use crate::startup::error::Result;
use crate::startup::plan::Intent;

/// Performs [`Intent::InitEtcdFromBackup`]. `member` describes the cluster that the same flags
/// would bootstrap. Returns the first revision, as [`super::init_from_backup`] does.
pub fn init_etcd_from_backup(
    dir: &EtcdDir,
    mut member: MemberFile,
    settings: &Settings,
    backup: Backup,
    file: &Path,
    gap: RevisionGap,
) -> Result<Revision> {
    dir.create()?;
    let _lock = datadir::lock(dir.root())?;
    decide(dir.root(), &Intent::InitEtcdFromBackup)?;
    let digest = u128::from_be_bytes(backup.state.digest()?);
    let skipped = match gap {
        RevisionGap::AtLeast(count) => format!("clock {count}"),
        RevisionGap::Exactly(count) => count.to_string(),
    };
    let id = pki::cluster_id(&format!("{} {digest:x} {skipped}", member.cluster));
    let id = u128::from_be_bytes(id);
    member.cluster = format!("etcd-{:08x}-{:08x}", (id >> 32) as u32, id as u32);
    // The record outlasts a failure, because the member's usual flags would bootstrap an empty
    // store.
    datadir::start_restore(&dir.node_dir(), &backup.record(file))?;
    member.write(&dir.node_dir())?;
    let revision = into_member(settings, backup, gap)?;
    datadir::finish_restore(&dir.node_dir())?;
    dir.claim()?;
    Ok(revision)
}
