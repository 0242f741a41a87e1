//! Forced recovery: turns the survivor of a cluster that has lost its quorum into a new cluster.
//!
//! The new data is built in a subdirectory, and then takes the place of the old data, which is kept
//! in `lost-N`. The old WAL is moved first and the new WAL last, so the directory always holds the
//! old member, the new member, or no WAL at all.

use std::path::Path;
use std::sync::Arc;

use super::joining::{known_membership, restore_state, set_aside};
use super::successor::{OldNodes, plan_successor};
use crate::disk::{self, Disk, OsDisk, ReadDisk};
use crate::node::{self, Salvaged, State};
use crate::proto::address::url_address;
use crate::proto::command::Revision;
use crate::raft::{Index, Term};
use crate::server::admission::path_probe::PathProbe;
use crate::server::joined;
use crate::server::member_file::STAGING;
use crate::server::settings::setup::{load_credentials, open_options};
use crate::server::{Error, Settings};
use crate::store::Recovery;
use crate::store::snapshot::Preview;
use crate::wal;

/// What a forced recovery has kept.
#[derive(Debug)]
pub struct Forced {
    /// The survivor's state after its last entry.
    pub old: Preview,
    /// The term of that entry.
    pub term: Term,
    /// The last entry that the survivor knew to be committed.
    pub committed: Index,
    /// The corruption at which the WAL was cut off, if any.
    pub corruption: Option<wal::Corruption>,
    /// The names of the other members of the old cluster.
    pub others: Vec<String>,
    /// The new cluster's first revision.
    pub revision: Revision,
}

/// Whether the data was created by a forced recovery, and the node has not been started normally
/// since. A flag that is left in a service definition must not split the cluster at each restart.
pub fn is_forced(settings: &Settings) -> bool {
    OsDisk.open(&settings.data.join(MARKER)).is_ok()
        && node::holds_data(&OsDisk, &settings.data).unwrap_or(true)
}

/// Allows another forced recovery, and discards the files of an abandoned one.
pub fn allow_forcing(settings: &Settings) {
    let data = &settings.data;
    // Another process may be running the node, or may be forcing it right now.
    let is_idle = || OsDisk.lock(&data.join("wal/LOCK")).ok();
    let has_files = is_forced(settings) || OsDisk.list(&data.join(STAGING)).is_ok();
    if has_files
        && node::holds_data(&OsDisk, data).unwrap_or(false)
        && let Some(_lock) = is_idle()
    {
        // Ignore errors: either file may not exist, and the next start tries again.
        let _ = OsDisk.remove(&data.join(MARKER));
        let _ = OsDisk.remove_dir(&data.join(STAGING));
    }
}

/// The name and address of another member whose peer port responds, if there is one. The probe
/// needs no certificate, so it also finds a member that has already formed a new cluster.
///
/// # Errors
/// If no socket can be opened.
pub async fn reachable_member(settings: &Settings) -> Result<Option<(String, String)>, Error> {
    let probe = PathProbe::ephemeral()?;
    for (name, addresses) in other_members(settings) {
        for address in addresses {
            if probe.reach(&address, None).await.is_ok() {
                return Ok(Some((name, address)));
            }
        }
    }
    Ok(None)
}

/// The other members, each with the peer addresses from the Raft log and from the configuration.
fn other_members(settings: &Settings) -> Vec<(String, Vec<String>)> {
    let membership = known_membership(settings);
    let others = membership.members().into_iter().filter_map(|id| {
        let name = membership.name_of(id).filter(|name| *name != settings.name)?;
        let logged = membership.contacts.get(&id).map(|contact| contact.peer_address.clone());
        let configured = settings.members.iter().find(|member| member.name == name);
        let mut addresses: Vec<String> = logged.into_iter().collect();
        addresses.extend(configured.map(|member| member.peer_address.clone()));
        addresses.dedup();
        if settings.etcd_member.is_some() {
            let urls = addresses.iter().flat_map(|urls| urls.split(','));
            addresses = urls.filter_map(url_address).map(str::to_owned).collect();
        }
        Some((name.to_owned(), addresses))
    });
    others.collect()
}

/// Makes this node the only member of a new cluster that has all entries of its Raft log, committed
/// or not. Returns `None` if it only had to finish an interrupted call.
///
/// # Errors
/// If the node is running or has no data, if its snapshots are corrupt, or on a disk error.
pub fn force_new_cluster(
    settings: &Settings,
    old_nodes: OldNodes,
) -> Result<Option<Forced>, Error> {
    let data = &settings.data;
    let staged = Settings { data: data.join(STAGING), ..settings.clone() };
    if !node::holds_data(&OsDisk, data)? && node::holds_data(&OsDisk, &staged.data)? {
        return install(data).map(|()| None).map_err(disk_error);
    }
    let options = open_options(settings, &load_credentials(settings)?)?;
    match node::check(&options) {
        // A directory that lacks acknowledged entries may still be the best one that is left.
        Ok(()) | Err(node::Error::Outdated(_)) => {}
        Err(error) => return Err(error.into()),
    }
    let others = other_members(settings).into_iter().map(|(name, _)| name).collect();
    let disk: Arc<dyn Disk> = Arc::new(ReadDisk::default());
    let Salvaged { store, last, committed, corruption, .. } = node::salvage(&disk, data)?;
    if last.0 == Index(0) {
        return Err(node::Error::Empty(data.clone()).into());
    }
    let _lock = OsDisk.lock(&data.join("wal/LOCK")).map_err(disk_error)?;
    let old = store.preview(options.identity.cluster);
    let mut new = plan_successor(std::slice::from_ref(settings), &old, old_nodes)?;
    new.rebase.recovery = Some(Recovery::new("cluster.force", old.revision.0));
    ignore_missing(OsDisk.remove_dir(&staged.data)).map_err(disk_error)?;
    let mut state = State::Store { store: Box::new(store), cluster: old.cluster };
    let revision = restore_state(&staged, &mut state, &new)?;
    OsDisk.sync_dir(data).and_then(|()| install(data)).map_err(disk_error)?;
    Ok(Some(Forced { old, term: last.1, committed, corruption, others, revision }))
}

/// Replaces the data with the complete new data in the staging directory. It can be repeated.
fn install(data: &Path) -> disk::Result<()> {
    let staging = data.join(STAGING);
    if OsDisk.list(&staging.join("snapshots")).is_ok() {
        set_aside(&OsDisk, data)?;
        ignore_missing(OsDisk.remove(&data.join(joined::FILE)))?;
        ignore_missing(OsDisk.remove(&wal::membership_path(&data.join("wal"))))?;
        OsDisk.create(&data.join(MARKER))?.sync()?;
        OsDisk.sync_dir(data)?;
        OsDisk.rename(&staging.join("snapshots"), &data.join("snapshots"))?;
        OsDisk.sync_dir(data)?;
    }
    OsDisk.rename(&staging.join("wal"), &data.join("wal"))?;
    OsDisk.sync_dir(data)?;
    OsDisk.remove_dir(&staging)
}

fn ignore_missing(result: disk::Result<()>) -> disk::Result<()> {
    result.or_else(|error| if error.is_not_found() { Ok(()) } else { Err(error) })
}

fn disk_error(error: disk::Error) -> Error {
    node::Error::from(wal::Error::from(error)).into()
}

/// The file that marks data as the result of a forced recovery; see [`is_forced`].
const MARKER: &str = "forced";
