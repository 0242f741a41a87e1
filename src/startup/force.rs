//! Forced recovery: turns the survivor of a cluster that has lost its quorum into a new cluster.
//!
//! The new data is built in a subdirectory, and then replaces the old data. If the disk cannot hold
//! both, they share their files until then, and the old data is not kept.

use std::sync::Arc;

use super::directory::decide;
use super::error::{Error, Result};
use super::local_member::{known_membership, member_id};
use super::plan::{Action, Intent, Obstacle};
use super::successor::{OldNodes, plan_successor};
use crate::disk::{Disk, OsDisk, ReadDisk};
use crate::node::{self, Salvaged, State};
use crate::proto::address::url_address;
use crate::proto::command::Revision;
use crate::proto::etcd_ids::EtcdIds;
use crate::proto::mode::Mode;
use crate::raft::{Index, Term};
use crate::server::{self, PathProbe, Settings};
use crate::store::snapshot::{Preview, Purpose};
use crate::store::{Recovery, with_parity};
use crate::{datadir, wal};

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
    /// Whether the old data is in a `lost-N` directory.
    pub keeps_old_data: bool,
}

/// Performs [`Intent::Force`]. Returns `None` if the flag has already taken effect: when it is left
/// in a service definition, it must not split the cluster at each restart.
pub async fn force_new_cluster(settings: &Settings) -> Result<Option<Forced>> {
    let _lock = datadir::lock(&settings.data)?;
    let action = decide(&settings.data, &Intent::Force)?;
    Ok(if action == Action::Force { Some(force(settings).await?) } else { None })
}

/// Performs [`Action::Force`].
pub(super) async fn force(settings: &Settings) -> Result<Forced> {
    let (old_nodes, restart) = match settings.etcd_member {
        Some(_) => (OldNodes::KeepCertificates, "start"),
        None => (OldNodes::Revoke, "run `quicraft node` on"),
    };
    if let Some((name, address)) = reachable_member(settings).await? {
        return Err(Error::Refused(format!(
            "refusing to force a new cluster, because {name} is reachable at {address}; nothing \
             was changed. If a quorum of the nodes still has its data, {restart} \
             each. Otherwise stop {name}, and force only the survivor with the latest data \
             (see `quicraft manual recover.md#permanent-loss-of-quorum`)"
        )));
    }
    tracing::info!("building a new cluster from {}", settings.data.display());
    rebuild(settings, old_nodes)
}

/// Makes this node the only member of a new cluster that has all entries of its Raft log, committed
/// or not.
fn rebuild(settings: &Settings, old_nodes: OldNodes) -> Result<Forced> {
    let data = &settings.data;
    let options = server::load_options(settings)?;
    match node::check(&options) {
        Ok(()) | Err(node::Error::Outdated(_)) => {}
        Err(error) => return Err(error.into()),
    }
    let old_id = member_id(settings)?;
    let others = other_members(settings).into_iter().map(|(name, _)| name).collect();
    let disk: Arc<dyn Disk> = Arc::new(ReadDisk::default());
    let Salvaged { store, last, committed, corruption, .. } = node::salvage(&disk, data)?;
    if last.0 == Index(0) {
        let obstacle = Obstacle::NoData;
        return Err(Error::Plan { dir: data.clone(), intent: Intent::Force, obstacle });
    }
    let _lock = datadir::lock_wal(&OsDisk, data)?;
    let old = store.preview(options.identity.cluster);
    let mut new = plan_successor(std::slice::from_ref(settings), &old, old_nodes)?;
    new.last_member_id = known_membership(settings).last_id;
    // As in etcd, the survivor keeps its member ID, although its node ID may change. A young
    // cluster may not have replicated its IDs yet.
    let initial_ids = settings.etcd_member.as_ref().and_then(|member| member.etcd_ids.as_ref());
    new.rebase.etcd_ids = old.metadata.etcd_ids.as_deref().or(initial_ids).map(|ids| {
        let members = new.members.keys().map(|node| (node.0, ids.member(old_id))).collect();
        EtcdIds { cluster: ids.cluster, members }
    });
    new.rebase.recovery = Some(Recovery::new("cluster.force", old.revision.0));
    let staged = Settings { data: datadir::stage_forced(data)?, ..settings.clone() };
    let snapshots = node::snapshots_dir(&options.disk, data);
    // The running node needs its reserve too, or it would reject all new data.
    let bytes = with_parity(store.bytes() + store.mutable_bytes()) + store.reclaim_step_bytes();
    let has_space = snapshots.fits(Purpose::Snapshot, bytes + 3 * settings.segment_bytes);
    if !has_space {
        snapshots.remove_second_copies().map_err(node::Error::from)?;
        datadir::share_with_staged(data)?;
    }
    let mut state = State::Store { store: Box::new(store), cluster: old.cluster };
    let revision = node::restore_state(&server::load_options(&staged)?, &mut state, &new)?;
    datadir::install_forced(data)?;
    // While the old data has links to the files, no delete can free their space. A corrupt WAL may
    // have entries that the new data lacks.
    let keeps_old_data = has_space || corruption.is_some();
    if !keeps_old_data && let Some(lost) = datadir::lost_dirs(&OsDisk, data).first() {
        datadir::remove_lost(&OsDisk, lost)?;
    }
    Ok(Forced { old, term: last.1, committed, corruption, others, revision, keeps_old_data })
}

/// The name and address of another member whose peer port responds, if there is one. The probe
/// needs no certificate, so it also finds a member that has already formed a new cluster.
async fn reachable_member(settings: &Settings) -> Result<Option<(String, String)>> {
    let probe = PathProbe::ephemeral()?;
    // A first member that has lost its data knows only the member that stopped it.
    let is_outdated =
        matches!(node::check(&server::load_options(settings)?), Err(node::Error::Outdated(_)));
    let marked = datadir::rejoin_endpoint(&OsDisk, &settings.data).filter(|_| is_outdated);
    let marked = marked.map(|address| ("a member of its former cluster".to_owned(), vec![address]));
    for (name, addresses) in other_members(settings).into_iter().chain(marked) {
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
        if settings.mode() == Mode::EtcdFlags {
            let urls = addresses.iter().flat_map(|urls| urls.split(','));
            addresses = urls.filter_map(url_address).map(str::to_owned).collect();
        }
        Some((name.to_owned(), addresses))
    });
    others.collect()
}
