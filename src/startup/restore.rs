//! Bootstraps a cluster from a backup.
//!
//! The data directory records the arguments of the restore before anything else is written. The
//! same command therefore repeats an interrupted restore and restarts the node after a complete
//! one, and no other command bootstraps in between. A command with other flags is refused.

mod certificates;
pub(super) mod etcd_member;
mod members;
pub(super) mod reservation;
mod same_ca;

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use self::certificates::OldCa;
use super::bootstrap::initial_members;
use super::directory::{decide, preview};
use super::error::{Error, Result};
use super::first_start::{self, write_first_files};
use super::plan::{Action, Intent, Obstacle};
use super::successor::{OldNodes, plan_successor};
use crate::client::directory::client_file;
use crate::config::{Config, ConfigArgs};
use crate::datadir::{self, Joined};
use crate::disk::OsDisk;
use crate::migration::ImportSummary;
use crate::node::{self, State};
use crate::proto::command::Revision;
use crate::proto::revision_clock::{first_revision, is_long};
use crate::raft::Contact;
use crate::server::{self, Member, Settings};
use crate::store::snapshot::Preview;
use crate::store::{Rebase, Recovery};
use crate::unix_time::unix_us;

/// An opened backup.
pub struct Backup {
    pub state: State,
    pub about: Preview,
    /// The summary of an etcd snapshot.
    pub etcd: Option<ImportSummary>,
    /// The highest revision that the old cluster is known to have reached.
    pub highest_revision: Revision,
    /// The flags of `snapshot restore`, each after a space, which become part of its record.
    pub flags: String,
}

impl Backup {
    /// The record of a `snapshot restore` from `file`.
    fn record(&self, file: &Path) -> String {
        format!("snapshot restore {}{}", file.display(), self.flags)
    }
}

/// Everything on the command line that changes the result of `--restore`.
#[derive(Clone, Debug)]
pub struct RestoreCommand {
    /// The source and the recovery point.
    pub arguments: String,
    /// All other flags, each after a space.
    pub flags: String,
}

impl RestoreCommand {
    /// Whether the restore in `dir` was started by this command.
    pub fn is_recorded_in(&self, dir: &Path) -> bool {
        let record = datadir::restore_record(dir).ok().flatten();
        record.is_some_and(|record| record.is_result_of(&self.arguments, &self.flags))
    }

    /// Like [`recorded`], and also records the flags.
    fn recorded<T>(&self, dir: &Path, restore: impl FnOnce() -> Result<T>) -> Result<T> {
        recorded(dir, &self.arguments, || {
            datadir::record_restore_flags(dir, &self.flags)?;
            restore()
        })
    }
}

/// How a member that is restored independently chooses its first revision.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RevisionGap {
    /// Continues at the current time, but skips at least this many revisions.
    AtLeast(u64),
    /// Skips this many revisions, which may reuse an earlier restore's revisions.
    Exactly(u64),
}

/// The result of a restore.
pub struct Restored {
    /// The state in the backup.
    pub about: Preview,
    /// How the new cluster differs from that state.
    pub rebase: Rebase,
    /// Whether the cluster's CA existed before, and so may have certified other nodes and clients.
    pub has_old_ca: bool,
    /// The CAs that were removed from `ca.crt`, because the old cluster had dropped them.
    pub dropped_cas: BTreeSet<String>,
    /// The CAs that the old cluster trusted, but that `ca.crt` lacks.
    pub missing_cas: BTreeSet<String>,
}

/// A checked `quicraft node --new --restore`, which only lacks the backup.
pub struct NodeRestore {
    pub settings: Settings,
    /// The settings that limit the memory of this process.
    pub limits: Settings,
    /// The configuration file and its text, if it does not exist yet.
    new_config: Option<(PathBuf, String)>,
    command: RestoreCommand,
    old_ca: Option<OldCa>,
}

impl NodeRestore {
    /// Plans [`Intent::Restore`]. Returns `None` if the same command has already restored the data.
    pub fn plan(
        flags: &ConfigArgs,
        host: Option<&str>,
        ca_from: Option<&Path>,
        command: RestoreCommand,
    ) -> Result<Option<NodeRestore>> {
        let (file, exists) = flags.file();
        let (new_config, settings, limits) = if exists {
            first_start::check_host(flags, host)?;
            let settings = flags.load()?.settings;
            (None, settings.clone(), settings)
        } else {
            let (text, settings) = first_start::new_config(flags, host)?;
            (Some((file, text)), settings, flags.load_without_file()?.settings)
        };
        let _lock = datadir::lock(&settings.data)?;
        let intent = Intent::Restore(command.arguments.clone());
        if decide(&settings.data, &intent)? == Action::Open {
            if !command.is_recorded_in(&settings.data) {
                return Err(Error::Plan {
                    dir: settings.data,
                    intent,
                    obstacle: Obstacle::HasData,
                });
            }
            if let Some((file, text)) = &new_config {
                write_first_files(&settings, file, text)?;
            }
            return Ok(None);
        }
        if new_config.is_some() {
            check_certs_unused(&settings, &flags.load_without_file()?)?;
        }
        let old_ca = certificates::find_ca(&settings, ca_from, is_interrupted(&settings.data)?)?;
        Ok(Some(NodeRestore { settings, limits, new_config, command, old_ca }))
    }

    /// The directory that has the old CA; `None` if the restore creates a CA.
    pub fn old_ca_dir(&self) -> Option<&Path> {
        Some(self.old_ca.as_ref()?.from.as_ref().unwrap_or(&self.settings.certs))
    }

    /// Fails if an existing node would be restored next to its running cluster.
    pub async fn check_stopped(&self, backup: &Backup) -> Result {
        if self.new_config.is_some() {
            return Ok(());
        }
        same_ca::check_stopped(&self.settings, &backup.members(&self.settings)).await
    }

    /// Creates the node's certificates, data and configuration.
    pub fn run(&self, backup: Backup) -> Result<Restored> {
        let NodeRestore { settings, old_ca, .. } = self;
        let _lock = datadir::lock(&settings.data)?;
        // Another process may have used the directory while the backup was being read.
        decide(&settings.data, &Intent::InitFromBackup)?;
        if let Some(dir) = self.old_ca_dir() {
            server::check_ca_not_dropped(dir, &backup.about.metadata)?;
            if !certificates::can_issue(dir) {
                same_ca::check_not_revoked(settings, &backup.about)?;
            }
        }
        let restored = self.command.recorded(&settings.data, || {
            certificates::create(settings, old_ca.as_ref(), &backup.about)?;
            into_nodes(std::slice::from_ref(settings), backup, old_ca.is_some())
        })?;
        if let Some((file, text)) = &self.new_config {
            write_first_files(settings, file, text)?;
        }
        Ok(restored)
    }
}

/// Fails if the certificate directory of a new node leads to an existing cluster. The restore would
/// replace its keys and its endpoints, which only `--certs` may request.
fn check_certs_unused(Settings { certs, .. }: &Settings, given: &Config) -> Result {
    if client_file::exists(certs) && !given.is_flag("certs") {
        return Err(Error::Invalid(format!(
            "{dir} belongs to an existing cluster, and the restore would replace its keys: specify \
             an empty directory with --certs. If that cluster is gone, pass --certs {dir}",
            dir = certs.display()
        )));
    }
    Ok(())
}

/// Performs [`Intent::InitFromBackup`] with a backup from `file`. Returns the first revision.
/// With `members_from_backup`, the initial members are the backup's voters.
pub async fn init_from_backup(
    settings: &Settings,
    backup: Backup,
    file: &Path,
    gap: RevisionGap,
    members_from_backup: bool,
) -> Result<Revision> {
    let _lock = datadir::lock(&settings.data)?;
    decide(&settings.data, &Intent::InitFromBackup)?;
    let saved = backup.members(settings);
    let mut initial = settings.clone();
    if members_from_backup {
        initial.members = saved.initial_members(settings)?;
    }
    same_ca::check(settings, &initial.members, &backup.about, &saved).await?;
    let arguments = backup.record(file);
    recorded(&settings.data, &arguments, || {
        if members_from_backup && initial.members.len() > 1 {
            record_members(&initial)?;
        }
        into_member(&initial, backup, gap)
    })
}

/// Stores the member's ID and its peers' addresses as a join does, so that the node depends on its
/// configured member list only for its own addresses.
fn record_members(initial: &Settings) -> Result {
    let contact = |Member { name, peer_address, client_address, .. }| Contact {
        name,
        peer_address,
        client_address,
    };
    let reachable = initial.members.iter().filter(|member| !member.peer_address.is_empty());
    let joined = Joined {
        data: server::generate_data_id().0,
        id: Some(server::own_member(initial)?.id),
        replaces: false,
        members: reachable.cloned().map(contact).collect(),
    };
    Ok(joined.write(&OsDisk, &initial.data)?)
}

/// Creates the data of one initial member, independently of the other members.
fn into_member(settings: &Settings, backup: Backup, gap: RevisionGap) -> Result<Revision> {
    let (options, members) = (server::load_options(settings)?, initial_members(settings));
    Ok(match gap {
        RevisionGap::Exactly(skipped) => node::restore(&options, members, backup.state, skipped)?,
        RevisionGap::AtLeast(skipped) => {
            let lowest = Revision(backup.about.revision.0.saturating_add(skipped));
            // A long minimum selects the long clock, for a backup from before a cluster's jump.
            let known =
                backup.highest_revision.max(if is_long(lowest) { lowest } else { Revision(0) });
            let first = first_revision(known, unix_us(SystemTime::now()));
            node::restore_at(&options, members, backup.state, first.max(lowest))?
        }
    })
}

/// Restores the backup into the data directories of all `nodes` of the local cluster in `root`, or
/// of none.
pub fn restore_local_cluster(
    root: &Path,
    nodes: &[Settings],
    command: &RestoreCommand,
    backup: Backup,
    has_old_ca: bool,
) -> Result<Restored> {
    // Ignore a failed removal: the next restore reports the leftover directory.
    let remove_all = || nodes.iter().for_each(|node| _ = fs::remove_dir_all(&node.data));
    if is_interrupted(root)? {
        // That restore created these directories, and no node has run on them.
        remove_all();
    }
    for Settings { data, .. } in nodes {
        preview(data, &Intent::Init)?;
        // A failed restore removes the directory, so it must not contain other files either.
        if reservation::has_entries(data) {
            return Err(node::Error::NotEmpty(data.clone()).into());
        }
    }
    command.recorded(root, || into_nodes(nodes, backup, has_old_ca).inspect_err(|_| remove_all()))
}

/// Whether an unfinished restore may have left files.
fn is_interrupted(dir: &Path) -> Result<bool> {
    Ok(datadir::restore_record(dir)?.is_some_and(|it| !it.is_complete && !it.arguments.is_empty()))
}

/// Runs `restore`, and records its start and its completion in `dir`.
fn recorded<T>(dir: &Path, arguments: &str, restore: impl FnOnce() -> Result<T>) -> Result<T> {
    let was_reserved = datadir::restore_record(dir)?.is_some();
    datadir::start_restore(dir, arguments)?;
    // An interrupted restore may have had other members.
    Joined::remove(dir)?;
    let restored = restore().inspect_err(|_| {
        // Ignore an error: a leftover file keeps nodes from starting.
        let _ = Joined::remove(dir);
        if was_reserved {
            // Ignore an error: the current record also keeps nodes from starting.
            let _ = datadir::reserve_for_restore(dir);
        } else {
            datadir::abandon_restore(dir, 0);
        }
    })?;
    datadir::finish_restore(dir)?;
    Ok(restored)
}

/// Creates the data directories of a new cluster's `nodes`.
fn into_nodes(nodes: &[Settings], backup: Backup, has_old_ca: bool) -> Result<Restored> {
    let Backup { mut state, about, highest_revision, .. } = backup;
    let dropped_cas = server::distrust_dropped_cas(nodes, &about.metadata)?;
    let old_nodes = if has_old_ca { OldNodes::Revoke } else { OldNodes::KeepCertificates };
    let latest = Preview { revision: highest_revision, ..about.clone() };
    let mut new = plan_successor(nodes, &latest, old_nodes)?;
    new.rebase.recovery = Some(Recovery::restore(about.revision.0));
    for settings in nodes {
        node::restore_state(&server::load_options(settings)?, &mut state, &new)?;
    }
    let mut missing_cas =
        &about.metadata.authorities.trusted - &about.metadata.dropped_authorities();
    for settings in nodes {
        missing_cas = &missing_cas - &server::load_credentials(settings)?.authority_ids();
    }
    Ok(Restored { about, rebase: new.rebase, has_old_ca, dropped_cas, missing_cas })
}
