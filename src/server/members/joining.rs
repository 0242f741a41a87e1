//! Creates the data directory for an initial member, a joining node, or a node that rejoins after
//! losing its data.

use std::collections::BTreeMap;
use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;

use crate::disk::{Disk, OsDisk, ReadDisk, Reserve};
use crate::pki::Credentials;
use crate::proto::address::check_address;
use crate::proto::client::{ClusterFingerprint, Manage};
use crate::proto::command::Revision;
use crate::raft::{Bootstrap, Membership, NodeId};
use crate::server::admission::{binding, fingerprint_of};
use crate::server::joined::Joined;
use crate::server::settings::setup::{
    check_writable, generate_data_id, load_credentials, open_options, own_member,
};
use crate::server::{Error, KnownMember, Settings, joined};
use crate::store::snapshot;
use crate::{node, wal};

/// Sends a membership change to the given endpoints, retrying until it succeeds or fails
/// permanently.
pub type JoinFn<'a> = dyn Fn(Manage, Vec<String>) -> JoinFuture + 'a;
/// The pending result of a join request.
pub type JoinFuture = Pin<Box<dyn Future<Output = Result<JoinResponse, String>>>>;

/// The response to a successful join request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JoinResponse {
    pub id: u64,
    /// The current members.
    pub members: Vec<KnownMember>,
}

/// Creates the data directory for an initial member of a new cluster.
///
/// # Errors
/// If the directory already has data or a pending join, or on a disk error.
pub fn init(settings: &Settings) -> Result<(), Error> {
    node::init(&bootstrap_options(settings)?, Bootstrap::of(initial_members(settings)))?;
    Ok(())
}

/// The options for an initial member's data directory.
fn bootstrap_options(settings: &Settings) -> Result<node::OpenOptions, Error> {
    let credentials = load_credentials(settings)?;
    // Refuse to bootstrap in a directory that has joined, or begun to join, another cluster.
    if Joined::read(&OsDisk, &settings.data)?.is_some() {
        return Err(if node::holds_data(&OsDisk, &settings.data)? {
            node::Error::NotEmpty(settings.data.clone()).into()
        } else {
            Error::Joining(settings.data.clone())
        });
    }
    open_options(settings, &credentials)
}

/// Creates an initial member's data directory from another cluster's snapshot file. Returns the
/// first revision, after skipping `skipped` revisions.
///
/// # Errors
/// If the certificate belongs to the snapshot's own cluster, the file is corrupt, or the directory
/// already has data.
pub fn restore(
    settings: &Settings,
    from: &snapshot::Dir,
    file: &Path,
    skipped: u64,
) -> Result<Revision, Error> {
    let options = bootstrap_options(settings)?;
    Ok(node::restore(&options, initial_members(settings), from, file, skipped)?)
}

/// Creates the data directory of an initial member of `new`, and returns its first revision.
///
/// # Errors
/// If the state is corrupt, or the directory already has data.
pub fn restore_state(
    settings: &Settings,
    state: &mut node::State,
    new: &node::NewCluster,
) -> Result<Revision, Error> {
    Ok(node::restore_state(&bootstrap_options(settings)?, state, new)?)
}

fn initial_members(settings: &Settings) -> BTreeMap<NodeId, String> {
    settings.members.iter().map(|member| (NodeId(member.id), member.name.clone())).collect()
}

/// The member ID of this data directory, and the client addresses at which to ask whether that
/// member is running: those of the other known nodes, and the one at which it last ran. Returns
/// `None` if there is no data.
///
/// # Errors
/// If the data directory cannot be read.
pub fn local_member(settings: &Settings) -> Result<Option<(u64, Vec<String>)>, Error> {
    if !node::holds_data(&OsDisk, &settings.data)? {
        return Ok(None);
    }
    let joined = Joined::read(&OsDisk, &settings.data)?.unwrap_or_default();
    let id = joined.id.unwrap_or(own_member(settings)?.id);
    let recorded = known_membership(settings).contacts.into_values();
    Ok(Some((id, known_endpoints(settings, joined, recorded.map(|it| it.client_address)))))
}

/// The client addresses of the other members, from the configuration and the data directory.
pub fn other_endpoints(settings: &Settings) -> Vec<String> {
    let joined = Joined::read(&OsDisk, &settings.data).ok().flatten().unwrap_or_default();
    let recorded = known_membership(settings).contacts.into_values();
    let others = recorded.filter(|contact| contact.name != settings.name);
    let marked = node::rejoin_endpoint(&OsDisk, &settings.data);
    known_endpoints(settings, joined, others.map(|contact| contact.client_address).chain(marked))
}

/// The latest membership in the data directory. It is empty after any error, which the start of the
/// node then reports.
pub(crate) fn known_membership(settings: &Settings) -> Membership {
    let read = || -> Result<Membership, Error> {
        let identity = open_options(settings, &load_credentials(settings)?)?.identity;
        let disk: Arc<dyn Disk> = Arc::new(ReadDisk::default());
        Ok(node::known_membership(&disk, &settings.data, identity)?)
    };
    read().unwrap_or_default()
}

/// Whether the local data does not belong to the cluster with this fingerprint: the member is bound
/// to another directory there, the data is a copy from before the other members joined, or the
/// clusters were bootstrapped differently. The node's name proves nothing, because two clusters may
/// share a CA.
///
/// # Errors
/// See [`prepare_join`].
pub fn is_foreign(settings: &Settings, theirs: &ClusterFingerprint) -> Result<bool, Error> {
    // While this member is being replaced, the WAL is still the old member's, so ignore it.
    let is_replaced = Joined::read(&OsDisk, &settings.data)?.is_some_and(|joined| joined.replaces);
    if is_replaced || !node::holds_data(&OsDisk, &settings.data)? {
        return Ok(false);
    }
    let options = open_options(settings, &load_credentials(settings)?)?;
    let (id, own) = binding(&options.raft.id, &node::data_id(&options)?);
    match theirs.bindings.get(&id) {
        Some(bound) if *bound != own => Ok(true),
        Some(_) => {
            let known = known_membership(settings);
            Ok(theirs.bindings.keys().any(|other| known.is_outgrown(NodeId(id), NodeId(*other))))
        }
        // The cluster does not know this member ID: it was removed, or is another cluster's.
        None => {
            let admission = node::admission_of(options)?;
            Ok(admission.is_some_and(|admission| fingerprint_of(&admission).conflicts_with(theirs)))
        }
    }
}

/// A joining node's request and local state.
pub struct Joiner {
    /// The join request, which is idempotent.
    pub request: Manage,
    data: u64,
    /// Whether the directory has data that this cluster cannot use. The data is left untouched
    /// until the node is admitted.
    has_stale_data: bool,
}

/// Prepares a join request, or returns `None` if the data directory already holds a member. The
/// first request is persisted, so that a retry after a crash is identical. A rejoining node may
/// have unusable data: created by mistake with `--init`, left by a superseded member, or belonging
/// to another cluster (`is_foreign`).
///
/// # Errors
/// If the data directory is inaccessible, or the certificate does not belong to the node.
pub fn prepare_join(
    settings: &Settings,
    rejoins: bool,
    is_foreign: bool,
) -> Result<Option<Joiner>, Error> {
    let credentials = load_credentials(settings)?;
    check_writable(settings)?;
    let known = Joined::read(&OsDisk, &settings.data)?;
    if known.as_ref().is_some_and(|joined| joined.replaces) {
        // The node crashed between the join response and creating the WAL. Startup creates it.
        return Ok(None);
    }
    let holds_data = node::holds_data(&OsDisk, &settings.data)?;
    if holds_data {
        let is_stale =
            rejoins && (is_foreign || node::is_superseded(open_options(settings, &credentials)?)?);
        if !is_stale {
            return Ok(None);
        }
    }
    // The member may have voted and acknowledged entries before its WAL was lost, so this directory
    // must never act as that member again.
    let was_member = known.as_ref().is_some_and(|joined| joined.id.is_some());
    if was_member && !rejoins {
        return Err(node::Error::Empty(settings.data.clone()).into());
    }
    // Remnants of an old WAL carry the old member ID, and would be rejected by the new member.
    let has_stale_data = holds_data || was_member;
    let data = match known.filter(|_| !has_stale_data) {
        Some(joined) => joined.data,
        None => generate_data_id()?.0,
    };
    if !has_stale_data {
        Joined { data, ..Joined::default() }.write(&OsDisk, &settings.data)?;
    }
    Ok(Some(Joiner { request: join_request(settings, data, rejoins)?, data, has_stale_data }))
}

/// Creates the data directory of a node whose join request was accepted.
///
/// # Errors
/// If the directory already has data, or on a disk error.
pub fn init_joined(
    settings: &Settings,
    node: &Joiner,
    admitted: JoinResponse,
) -> Result<(), Error> {
    let credentials = load_credentials(settings)?;
    let JoinResponse { id, members } = admitted;
    if node.has_stale_data {
        let name = &settings.name;
        tracing::warn!("the cluster cannot use the existing data of {name}: moving it aside");
        set_aside(&OsDisk, &settings.data).map_err(joined::Error::from)?;
    }
    // If the node crashes before the WAL is created, the next start creates it.
    let joined = Joined { data: node.data, id: Some(id), members, replaces: true };
    joined.write(&OsDisk, &settings.data)?;
    let created = node::init_learner(&open_options(settings, &credentials)?);
    // Another process may have created the WAL first. The next start must not replace it.
    let has_log = matches!(
        &created,
        Ok(()) | Err(node::Error::NotEmpty(_) | node::Error::Log(wal::Error::Locked { .. }))
    );
    if has_log {
        Joined { replaces: false, ..joined }.write(&OsDisk, &settings.data)?;
    }
    Ok(created?)
}

/// The pending result of a request to replace this member.
pub(crate) type Replacement = Pin<Box<dyn Future<Output = Result<Joined, String>>>>;

/// Requests that a new member replace this one.
///
/// # Errors
/// If the settings lack the node's addresses, or on a disk error.
pub(crate) fn request_replacement(
    settings: &Settings,
    others: impl Iterator<Item = String>,
    join: &JoinFn<'_>,
) -> Result<Replacement, Error> {
    let joined = Joined::read(&OsDisk, &settings.data)?.unwrap_or_default();
    let endpoints = known_endpoints(settings, joined, others);
    // The data directory ID is new on each start. At worst, an unused member is replaced again.
    let data = generate_data_id()?.0;
    let pending = join(join_request(settings, data, true)?, endpoints);
    Ok(Box::pin(async move {
        let JoinResponse { id, members } = pending.await?;
        Ok(Joined { data, id: Some(id), replaces: true, members })
    }))
}

/// The client addresses of all other known nodes, plus those in `more`.
fn known_endpoints(
    settings: &Settings,
    joined: Joined,
    more: impl Iterator<Item = String>,
) -> Vec<String> {
    let members = settings.members.iter().filter(|member| member.name != settings.name);
    let mut endpoints: Vec<String> = members.map(|member| member.client_address.clone()).collect();
    endpoints.extend(more);
    // The configuration of a node that joined may list only that node.
    let known = joined.members.into_iter().filter(|known| known.name != settings.name);
    endpoints.extend(known.map(|known| known.client));
    endpoints.retain(|endpoint| check_address(endpoint).is_ok());
    endpoints.sort();
    endpoints.dedup();
    endpoints
}

/// Completes a pending member replacement: moves the old data aside and creates the new member's
/// WAL. After a crash or an error, the next start repeats this step.
///
/// # Errors
/// On a disk error.
pub(crate) fn finish_replacing(
    settings: &Settings,
    credentials: &Credentials,
) -> Result<(), Error> {
    let Some(joined) = Joined::read(&OsDisk, &settings.data)?.filter(|joined| joined.replaces)
    else {
        return Ok(());
    };
    set_aside(&OsDisk, &settings.data).map_err(joined::Error::from)?;
    node::init_learner(&open_options(settings, credentials)?)?;
    Joined { replaces: false, ..joined }.write(&OsDisk, &settings.data)?;
    Ok(())
}

fn join_request(settings: &Settings, data: u64, rejoins: bool) -> Result<Manage, Error> {
    let own = own_member(settings)?;
    Ok(Manage::Add {
        name: own.name.clone(),
        peer_address: own.peer_address.clone(),
        client_address: own.client_address.clone(),
        data,
        stays: false,
        rejoins,
    })
}

/// Moves the WAL and snapshots to `lost-N`. Only the two newest such directories are kept.
///
/// # Errors
/// On a disk error, after which the call can be retried.
pub(super) fn set_aside(disk: &dyn Disk, data: &Path) -> crate::disk::Result<()> {
    let lost = |number: u64| data.join(format!("lost-{number}"));
    let names = disk.list_dirs(data)?;
    let numbers = names.iter().filter_map(|name| name.strip_prefix("lost-")?.parse().ok());
    let mut numbers: Vec<u64> = numbers.collect();
    numbers.sort_unstable();
    let next = numbers.last().map_or(1, |last| last + 1);
    for old in numbers.iter().rev().skip(LOST_DIRS_MAX - 1) {
        disk.remove_dir(&lost(*old))?;
    }
    disk.create_dir(&lost(next))?;
    for part in ["wal", "snapshots"] {
        if names.iter().any(|name| name == part) {
            disk.rename(&data.join(part), &lost(next).join(part))?;
        }
    }
    Reserve::discard(disk, &lost(next).join("wal"))?;
    disk.sync_dir(&lost(next))?;
    disk.sync_dir(data)
}

/// Number of `lost-N` directories to keep.
const LOST_DIRS_MAX: usize = 2;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::MemDisk;

    #[test]
    fn the_two_newest_are_kept() {
        let disk = MemDisk::new();
        let data = Path::new("/data");
        for round in 1..=4_u8 {
            disk.create_dir(&data.join("wal")).unwrap();
            let file = disk.create(&data.join("wal/1.wal")).unwrap();
            file.write_at(0, &[round]).unwrap();
            file.sync().unwrap();
            disk.sync_dir(&data.join("wal")).unwrap();
            set_aside(&disk, data).unwrap();
        }
        disk.crash();
        assert_eq!(disk.list_dirs(data).unwrap(), ["lost-3", "lost-4"]);
        assert_eq!(disk.dump(Path::new("/data/lost-3/wal/1.wal")), Some(vec![3]));
        assert_eq!(disk.files().len(), 2);
    }
}
