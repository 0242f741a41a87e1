//! Creates a standby's node directory in the cluster that succeeds etcd.
//!
//! The cluster starts with etcd's voters and learners. The source has the only snapshot, and all
//! other members start with an empty log, so only the source can win the first election. From then
//! on, Raft replicates the snapshot, and no write is acknowledged before a majority has it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::datadir::{Joined, MemberFile};
use crate::disk::OsDisk;
use crate::migration::{EtcdMember, Imported, MemberState};
use crate::node;
use crate::proto::etcd_ids::EtcdIds;
use crate::proto::standby::{Successor, TakeoverOrigin};
use crate::raft::{Bootstrap, Contact, DataId, Learner, Membership, NodeId, Term};
use crate::server::{self, Member, Settings};
use crate::startup::error::Result;
use crate::startup::takeover::{FIRST_ID_MAX, Takeover, memberships};
use crate::store::ClusterMetadata;

/// Makes this member the source of a new cluster whose terms follow `term`, and returns the
/// settings of its node.
pub(super) fn create(
    takeover: &Takeover,
    file: MemberFile,
    settings: &Settings,
    mut imported: Imported,
    term: u64,
) -> Result<Settings> {
    let state = takeover.state();
    let members: BTreeMap<NodeId, &EtcdMember> =
        (1..).map(NodeId).zip(last_members(state)).collect();
    let own = members.iter().find(|(_, member)| member.id == state.member_id);
    let (&id, _) = own.expect("the source is a member");
    let (data, nonce) = (server::generate_data_id()?, server::generate_data_id()?.0);
    let origin = TakeoverOrigin::new(state.log_end(), nonce as u32);
    let membership = Membership { data: [(id, data)].into(), ..membership(&members, origin) };
    let successor = Successor {
        cluster: origin.cluster_name(state.cluster_id),
        id: id.0,
        own: membership.contacts[&id].clone(),
        members: membership.contacts.values().cloned().collect(),
    };
    // Health checks find the members by these URLs, and must report those that have not joined.
    let mut metadata = ClusterMetadata::clone(imported.store.users());
    for (id, member) in &members {
        metadata.urls.extend(server::url_entry(origin.to_bytes(), id.0, &member.client_urls));
    }
    imported.store.replace_metadata(metadata);
    let members = members.iter().map(|(id, member)| (id.0, member.id)).collect();
    let ids = EtcdIds { cluster: state.cluster_id, members };
    let (settings, staged) = stage(takeover, file, settings, successor, data)?;
    takeover.install(&staged, imported, &membership, Term(term + 1), Some(ids))?;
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
    let (settings, staged) =
        stage(takeover, file, settings, successor, server::generate_data_id()?)?;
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
    MemberFile {
        cluster,
        name: name.clone(),
        members: vec![own],
        etcd_ids: etcd_ids.clone(),
        ..file
    }
    .write(&dir)?;
    Joined { data: data.0, id: Some(id), replaces: false, members }.write(&OsDisk, &dir)?;
    node::Promise::record_none(Arc::new(OsDisk), &dir)?;
    let members = vec![Member { id, name: name.clone(), peer_address, client_address }];
    let mut settings = Settings { name, members, ..settings.clone() };
    settings.etcd_member.iter_mut().for_each(|member| member.etcd_ids.clone_from(&etcd_ids));
    let mut staged = Settings { data: dir.clone(), ..settings.clone() };
    staged.etcd_member.iter_mut().for_each(|member| member.dir.clone_from(&dir));
    Ok((settings, staged))
}

/// The last membership in which the source is a voter. Its own pending removal is dropped, because
/// it must become the leader.
fn last_members(state: &MemberState) -> &[EtcdMember] {
    let is_own = |member: &EtcdMember| member.id == state.member_id && !member.is_learner;
    let last = memberships(state).filter(|members| members.iter().any(is_own)).last();
    last.expect("only a voter has a quorum")
}

fn membership(members: &BTreeMap<NodeId, &EtcdMember>, origin: TakeoverOrigin) -> Membership {
    let mut names = BTreeSet::new();
    let mut contact = |EtcdMember { id, name, peer_urls, .. }: &EtcdMember| {
        // In etcd, names need not be unique, and a member has none until it has started.
        let is_usable = server::check_member_name(name).is_ok() && names.insert(name.clone());
        let name = if is_usable { name.clone() } else { format!("{id:x}") };
        Contact { name, peer_address: peer_urls.join(","), client_address: String::new() }
    };
    let contacts: BTreeMap<_, _> =
        members.iter().map(|(&id, member)| (id, contact(member))).collect();
    let names = contacts.iter().map(|(&id, contact)| (id, contact.name.clone())).collect();
    let bootstrap = Bootstrap { members: names, origin: origin.to_bytes() };
    let mut membership = Membership::succeeding(bootstrap, origin.nonce % FIRST_ID_MAX);
    for (id, _) in members.iter().filter(|(_, member)| member.is_learner) {
        membership.voters.remove(id);
        membership.learners.insert(*id, Learner { replaces: None, manual: true });
    }
    Membership { contacts, ..membership }
}
