//! What the files of a stopped node say about its member and its cluster.

use std::path::Path;
use std::sync::Arc;

use super::error::Result;
use crate::client::directory::client_file;
use crate::datadir::{self, Joined};
use crate::disk::{Disk, OsDisk, ReadDisk};
use crate::proto::client::ClusterFingerprint;
use crate::raft::{Membership, NodeId};
use crate::server::{self, Settings, binding, fingerprint_of};
use crate::{node, wal};

pub(super) fn member_id(settings: &Settings) -> Result<u64> {
    let assigned = Joined::read(&OsDisk, &settings.data)?.and_then(|joined| joined.id);
    Ok(assigned.unwrap_or(server::own_member(settings)?.id))
}

/// The latest membership in the data directory. It is empty after any error, which the start of the
/// node then reports.
pub(super) fn known_membership(settings: &Settings) -> Membership {
    let options = server::load_options(settings);
    options.map(|options| membership_in(&settings.data, options.identity)).unwrap_or_default()
}

/// Like [`known_membership`], for the member `owner`.
pub(super) fn membership_in(data: &Path, owner: wal::Identity) -> Membership {
    let disk: Arc<dyn Disk> = Arc::new(ReadDisk::default());
    node::known_membership(&disk, data, owner).unwrap_or_default()
}

/// The client addresses of the other known members, and the one at which this member last ran.
pub(super) fn all_endpoints(settings: &Settings) -> Vec<String> {
    let joined = Joined::read(&OsDisk, &settings.data).ok().flatten().unwrap_or_default();
    let recorded = known_membership(settings).contacts.into_values();
    server::known_endpoints(settings, joined, recorded.map(|it| it.client_address))
}

/// The client addresses of the other members, from the configuration and the data directory, or
/// else from `client.toml`. That file is the only record of the members once a node that was
/// created with a join token has lost its data.
pub(super) fn other_endpoints(settings: &Settings) -> Vec<String> {
    let joined = Joined::read(&OsDisk, &settings.data).ok().flatten().unwrap_or_default();
    let recorded = known_membership(settings).contacts.into_values();
    let others = recorded.filter(|it| it.name != settings.name).map(|it| it.client_address);
    let marked = datadir::rejoin_endpoint(&OsDisk, &settings.data);
    let known = server::known_endpoints(settings, joined, others.chain(marked));
    match server::own_member(settings) {
        Ok(own) if known.is_empty() => client_file::peers_of(&settings.certs, &own.client_address),
        Ok(_) | Err(_) => known,
    }
}

/// Whether the local data does not belong to the cluster with this fingerprint: the member is bound
/// to another directory there, the data is a copy from before the other members joined, or the
/// clusters were bootstrapped differently. The node's name proves nothing, because two clusters may
/// share a CA.
pub(super) fn is_foreign(settings: &Settings, theirs: &ClusterFingerprint) -> Result<bool> {
    let options = server::load_options(settings)?;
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
