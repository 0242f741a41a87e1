//! Creates the data directory for an initial member, a joining node, or a node that rejoins after
//! losing its data.

use std::collections::BTreeMap;
use std::path::Path;
use std::pin::Pin;

use super::cluster_mark::{mark_of, seat};
use super::replaced_data::set_aside;
use crate::disk::OsDisk;
use crate::pki::Credentials;
use crate::proto::address::check_address;
use crate::proto::client::{ClusterFingerprint, Manage};
use crate::proto::command::Revision;
use crate::raft::{Bootstrap, NodeId};
use crate::server::joined::Joined;
use crate::server::setup::{check_writable, draw_data, load_credentials, open_options, own_member};
use crate::server::{Error, Known, Settings, joined};
use crate::store::snapshot;
use crate::{node, wal};

/// Sends a membership change to the given endpoints, retrying until it succeeds or fails
/// permanently.
pub type Ask<'a> = dyn Fn(Manage, Vec<String>) -> Asked + 'a;
/// The pending result of a join request.
pub type Asked = Pin<Box<dyn Future<Output = Result<Admitted, String>>>>;

/// The response to a successful join request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Admitted {
    pub id: u64,
    /// The current members.
    pub members: Vec<Known>,
}

/// Creates the data directory for an initial member of a new cluster.
///
/// # Errors
/// If the directory already has data or a pending join, or on a disk error.
pub fn init(settings: &Settings) -> Result<(), Error> {
    node::init(&founder_options(settings)?, Bootstrap::of(founders(settings)))?;
    Ok(())
}

/// The options for an initial member's data directory.
fn founder_options(settings: &Settings) -> Result<node::OpenOptions, Error> {
    let credentials = load_credentials(settings)?;
    // An initial member with an ID assigned by a join would be valid in neither cluster.
    if Joined::read(&OsDisk, &settings.data)?.is_some() {
        return Err(match node::holds_data(&OsDisk, &settings.data)? {
            true => node::Error::NotEmpty(settings.data.clone()).into(),
            false => Error::Joining(settings.data.clone()),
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
    let options = founder_options(settings)?;
    Ok(node::restore(&options, founders(settings), (from, file), skipped)?)
}

fn founders(settings: &Settings) -> BTreeMap<NodeId, String> {
    settings.members.iter().map(|member| (NodeId(member.id), member.name.clone())).collect()
}

/// The member ID of this data directory, and the client addresses of the other known nodes. Returns
/// `None` if there is no data.
///
/// # Errors
/// If the data directory cannot be read.
pub fn own_place(settings: &Settings) -> Result<Option<(u64, Vec<String>)>, Error> {
    if !node::holds_data(&OsDisk, &settings.data)? {
        return Ok(None);
    }
    let joined = Joined::read(&OsDisk, &settings.data)?.unwrap_or_default();
    let id = joined.id.unwrap_or(own_member(settings)?.id);
    Ok(Some((id, known_others(settings, joined, std::iter::empty()))))
}

/// Whether the local data does not belong to the cluster with this fingerprint: the member is bound
/// to another directory there, or the clusters were bootstrapped differently. The node's name
/// proves nothing, because two clusters may share a CA.
///
/// # Errors
/// See [`prepare_join`].
pub fn is_foreign(settings: &Settings, theirs: &ClusterFingerprint) -> Result<bool, Error> {
    // The old WAL remains until the replacement member's WAL has been created.
    let is_replaced = Joined::read(&OsDisk, &settings.data)?.is_some_and(|joined| joined.replaces);
    if is_replaced || !node::holds_data(&OsDisk, &settings.data)? {
        return Ok(false);
    }
    let options = open_options(settings, &load_credentials(settings)?)?;
    let (id, own) = seat((&options.raft.id, &node::data_id(&options)?));
    match theirs.bindings.get(&id) {
        Some(acting) => Ok(*acting != own),
        // An initial member of another cluster, or a member that was removed from this one.
        None => {
            let admission = node::admission_of(options)?;
            Ok(admission.is_some_and(|admission| mark_of(&admission).conflicts_with(theirs)))
        }
    }
}

/// A joining node's request and local state.
pub struct Joiner {
    /// The join request, which is idempotent.
    pub question: Manage,
    data: u64,
    /// Whether the directory has data that this cluster cannot use. The data is left untouched
    /// until the node is admitted.
    has_useless_data: bool,
}

/// Prepares a join request, or returns `None` if the data directory already holds a member. The
/// first request is persisted, so that a retry after a crash is identical. A rejoining node may
/// have unusable data: created by mistake with `--init`, left by a superseded member, or belonging
/// to another cluster (`is_foreign`).
///
/// # Errors
/// If the data directory is inaccessible, or the certificate does not belong to the node.
pub fn ask_to_join(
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
        let is_useless =
            rejoins && (is_foreign || node::is_superseded(open_options(settings, &credentials)?)?);
        if !is_useless {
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
    let has_useless_data = holds_data || was_member;
    let data = match known.filter(|_| !has_useless_data) {
        Some(joined) => joined.data,
        None => draw_data()?.0,
    };
    if !has_useless_data {
        Joined { data, ..Joined::default() }.write(&OsDisk, &settings.data)?;
    }
    Ok(Some(Joiner { question: question(settings, data, rejoins)?, data, has_useless_data }))
}

/// Creates the data directory of a node whose join request was accepted.
///
/// # Errors
/// If the directory already has data, or on a disk error.
pub fn init_joined(settings: &Settings, node: &Joiner, admitted: Admitted) -> Result<(), Error> {
    let credentials = load_credentials(settings)?;
    let Admitted { id, members } = admitted;
    if node.has_useless_data {
        let name = &settings.name;
        tracing::warn!("the cluster cannot use the existing data of {name}: moving it aside");
        set_aside(&OsDisk, &settings.data).map_err(joined::Error::from)?;
    }
    // If the node crashes before the WAL is created, the next start creates it.
    let joined = Joined { data: node.data, id: Some(id), members, replaces: true };
    joined.write(&OsDisk, &settings.data)?;
    let made = node::init_learner(&open_options(settings, &credentials)?);
    // Another process may have created the WAL first. The next start must not replace it.
    let has_log = matches!(
        &made,
        Ok(()) | Err(node::Error::NotEmpty(_) | node::Error::Log(wal::Error::Locked { .. }))
    );
    if has_log {
        Joined { replaces: false, ..joined }.write(&OsDisk, &settings.data)?;
    }
    Ok(made?)
}

/// The pending result of a request to replace this member.
pub(crate) type Successor = Pin<Box<dyn Future<Output = Result<Joined, String>>>>;

/// Requests that a new member replace this one.
///
/// # Errors
/// If the settings lack the node's addresses, or on a disk error.
pub(crate) fn succeed(
    settings: &Settings,
    others: impl Iterator<Item = String>,
    ask: &Ask<'_>,
) -> Result<Successor, Error> {
    let joined = Joined::read(&OsDisk, &settings.data)?.unwrap_or_default();
    let endpoints = known_others(settings, joined, others);
    // Regenerated on each start. At worst, a member that never started is itself replaced.
    let data = draw_data()?.0;
    let asked = ask(question(settings, data, true)?, endpoints);
    Ok(Box::pin(async move {
        let Admitted { id, members } = asked.await?;
        Ok(Joined { data, id: Some(id), replaces: true, members })
    }))
}

/// The client addresses of all other known nodes, plus those in `more`.
fn known_others(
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

fn question(settings: &Settings, data: u64, rejoins: bool) -> Result<Manage, Error> {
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
