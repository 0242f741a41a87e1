//! Creates a standby's node directory in the cluster that succeeds etcd.
//!
//! The cluster starts with etcd's voters and learners. A member has either the offered state as its
//! first snapshot, or an empty log, with which it cannot win an election. Raft replicates the
//! snapshot to those members, and no write is acknowledged before a majority has it.

use std::sync::Arc;

use crate::datadir::{Joined, MemberFile};
use crate::disk::OsDisk;
use crate::node;
use crate::proto::etcd_ids::EtcdIds;
use crate::proto::standby::{Offer, Successor};
use crate::raft::{Contact, DataId, NodeId, Term};
use crate::server::{self, Member, Settings};
use crate::startup::error::Result;
use crate::startup::takeover::import::{Takeover, create_in};
use crate::store::Store;

/// Creates the member `id` with the offered state, and returns the settings of its node.
pub(super) fn create(
    takeover: &Takeover,
    file: MemberFile,
    settings: &Settings,
    offer: &Offer,
    id: NodeId,
    store: Store,
) -> Result<Settings> {
    let Offer { membership, term, ids, .. } = offer;
    let successor = Successor {
        cluster: offer.cluster_name(),
        id: id.0,
        own: membership.contacts[&id].clone(),
        members: membership.contacts.values().cloned().collect(),
    };
    let data = membership.data.get(&id).copied().unwrap_or_else(server::generate_data_id);
    let (settings, staged) = stage(takeover, file, settings, successor, data)?;
    takeover.install(&staged, store, membership, Term(*term), Some(ids.clone()))?;
    Ok(settings)
}

/// Makes this member part of the cluster that another member has created, and returns the settings
/// of its node.
pub(super) fn join(
    takeover: &Takeover,
    file: MemberFile,
    settings: &Settings,
    successor: Successor,
) -> Result<Settings> {
    takeover.dir.abandon_takeover()?;
    let (settings, staged) =
        stage(takeover, file, settings, successor, server::generate_data_id())?;
    node::init_learner(&server::load_options(&staged)?)?;
    takeover.dir.install_takeover()?;
    let kept = takeover.dir.outdated_etcd();
    tracing::info!(
        "joined the cluster that took over from etcd; etcd's files are in {}",
        kept.display()
    );
    Ok(settings)
}

/// Writes the member's identity to the staging directory. Returns the node's final settings, and
/// the same settings for that directory.
fn stage(
    takeover: &Takeover,
    file: MemberFile,
    settings: &Settings,
    Successor { cluster, id, own, members }: Successor,
    data: DataId,
) -> Result<(Settings, Settings)> {
    let (dir, state) = (takeover.dir.stage_takeover()?, takeover.state());
    let Contact { name, peer_address, client_address } = own.clone();
    let etcd_ids =
        Some(EtcdIds { cluster: state.cluster_id, members: [(id, state.member_id)].into() });
    let configured = vec![Member { id, name: name.clone(), peer_address, client_address }];
    let mut settings = Settings { name: name.clone(), members: configured, ..settings.clone() };
    settings.etcd_member.iter_mut().for_each(|member| member.etcd_ids.clone_from(&etcd_ids));
    let file = MemberFile { cluster, name, members: vec![own], etcd_ids, ..file };
    let staged = create_in(&dir, &file, &settings)?;
    Joined { data: data.0, id: Some(id), replaces: false, members }.write(&OsDisk, &dir)?;
    node::Promise::record_none(Arc::new(OsDisk), &dir)?;
    Ok((settings, staged))
}
