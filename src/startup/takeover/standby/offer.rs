//! Creates the source's offer, and derives the offered state from a member's own data.
//!
//! # Safety
//!
//! Raft requires that all members with the first snapshot have the same state. The offer contains
//! the membership and the metadata, in which members can differ: etcd 3.4 salts each password on
//! each member. For the keys and leases, a member needs a log that is a prefix of the source's. It
//! applies the remaining entries, as etcd would, and keeps the result only if its checksum matches.
//! Superseded key versions are not compared, so each member serves the history that its etcd did.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;

use crate::datadir::EtcdDir;
use crate::migration::{self, EtcdMember, MemberState};
use crate::proto::etcd_ids::EtcdIds;
use crate::proto::lease::LeaseId;
use crate::proto::standby::{LogEnd, Offer, StandbyReport, TakeoverOrigin};
use crate::proto::{self, level};
use crate::raft::{Bootstrap, Contact, DataId, INDEX_MAX, Learner, Membership, NodeId};
use crate::random;
use crate::server::{self, Settings};
use crate::startup::error::{Error, Result};
use crate::startup::takeover::etcd_check::checksum::Checksum;
use crate::startup::takeover::etcd_check::copy::MemberData;
use crate::startup::takeover::etcd_check::load_options;
use crate::startup::takeover::import::{FIRST_ID_MAX, Takeover, memberships, refusal};
use crate::store::{Scratch, Store};

/// Durably records this fenced member's offer, or reproduces the one that it has recorded.
pub(super) fn create(
    takeover: &Takeover,
    data: &MemberData,
    own: &StandbyReport,
    others: &[&StandbyReport],
) -> Result<Offer> {
    let (dir, state, store) = (&takeover.dir, takeover.state(), &data.imported.store);
    let checksum = checksum(store, data.checksum)?;
    let metadata = migration::encode_metadata(store.metadata()).map_err(failed)?;
    if dir.vote()?.is_none() {
        let term = others.iter().map(|it| it.term).fold(own.term, u64::max) + 1;
        let DataId(data) = server::generate_data_id();
        let nonce = random::number();
        dir.record_vote_fields(&[own.member, term, data, nonce, checksum.into()])?;
    }
    let (term, data, nonce) = match dir.vote_fields()?[..] {
        [_, term, data, nonce, recorded] if recorded == u64::from(checksum) => (term, data, nonce),
        _ => return Err(refusal(dir.root(), CHANGED)),
    };
    let members: BTreeMap<NodeId, &EtcdMember> =
        (1..).map(NodeId).zip(last_members(state)).collect();
    let source = members.iter().filter(|(_, member)| member.id == own.member);
    let data = source.map(|(id, _)| (*id, DataId(data))).collect();
    let origin = TakeoverOrigin::new(state.log_end(), nonce as u32);
    let (mut prefixes, mut entries) = (BTreeSet::from([state.log_end()]), Vec::new());
    for end in others.iter().map(|it| LogEnd { term: it.last_term, index: it.last_index }) {
        if let Some(missing) = takeover.files.entries_after(end, ENTRIES_BYTES_MAX) {
            prefixes.insert(end);
            entries = std::cmp::max_by_key(entries, missing, Vec::len);
        }
    }
    let ids = members.iter().map(|(id, member)| (id.0, member.id)).collect();
    Ok(Offer {
        source: own.clone(),
        term,
        membership: Membership { data, ..membership(&members, origin) },
        ids: EtcdIds { cluster: state.cluster_id, members: ids },
        client_urls: members.iter().map(|(id, it)| (id.0, it.client_urls.clone())).collect(),
        metadata,
        prefixes,
        entries,
        checksum,
    })
}

/// Durably records a vote, with the candidate's offer if it is known, so that a restarted voter
/// does not need the source.
pub(super) fn record_vote(dir: &EtcdDir, member: u64, offer: Option<&Offer>) -> Result {
    let Some(offer) = offer else { return Ok(dir.record_vote(member)?) };
    let mut bytes = Vec::new();
    proto::encode(offer, &mut bytes);
    bytes.extend(crc32fast::hash(&bytes).to_le_bytes());
    Ok(dir.record_vote_with_offer(member, &bytes)?)
}

/// The offer that [`record_vote`] has recorded, if it is intact.
pub(super) fn recorded(dir: &EtcdDir) -> Option<Offer> {
    let bytes = dir.voted_offer()?;
    let (offer, crc) = bytes.split_last_chunk()?;
    proto::decode(offer, "offer").ok().filter(|_| crc32fast::hash(offer).to_le_bytes() == *crc)
}

/// Returns this member's node ID and the offered state, or why its data cannot produce that state.
pub(super) fn apply(
    takeover: &Takeover,
    data: MemberData,
    offer: &Offer,
    settings: &Settings,
) -> Result<(NodeId, Store)> {
    let (state, Offer { membership, source, .. }) = (takeover.state(), offer);
    let is_own = |id: &&NodeId| offer.ids.members.get(&id.0) == Some(&state.member_id);
    let is_valid = membership.is_sane() && source.last_index.max(offer.term) < INDEX_MAX;
    let id = membership.contacts.keys().find(is_own).filter(|_| is_valid);
    let id = *id.ok_or_else(|| failed("it is not a member of the new cluster"))?;
    if !offer.prefixes.contains(&state.log_end()) {
        return Err(failed("its log is too far behind, or has other uncommitted entries"));
    }
    let entries = offer.entries.iter().filter(|entry| entry.index > state.last_index);
    let options = load_options(settings, &Scratch::Files(takeover.dir.member()));
    let mut store =
        data.imported.extend(entries, source.last_index, &options).map_err(failed)?.store;
    if checksum(&store, data.checksum)? != offer.checksum {
        return Err(failed("its keys, leases or feature level differ from the new cluster's"));
    }
    let mut metadata = migration::decode_metadata(&offer.metadata).map_err(failed)?;
    // Health checks find the members by these URLs, and must report those that have not joined.
    for (id, urls) in &offer.client_urls {
        metadata.urls.extend(server::url_entry(membership.bootstrap.origin, *id, urls));
    }
    store.replace_metadata(metadata);
    Ok((id, store))
}

/// Covers the store's feature level, revisions, keys and leases, given the checksum of its keys at
/// any revision.
fn checksum(store: &Store, keys: Checksum) -> Result<u32> {
    let keys = keys.at(&store.reader(), store.revision().0).map_err(failed)?;
    let leases = store.leases_after(LeaseId::NONE).flat_map(|(id, lease)| [id.0, lease.ttl_s]);
    // A long key raises the level even in compacted history, which differs between members.
    let level = u64::from(store.level().max(level::PARITY).0);
    let numbers = [level, store.revision().0, store.oldest().0, store.keys(), keys.sum.into()];
    let mut crc = crc32fast::Hasher::new();
    numbers.into_iter().chain(leases).for_each(|number| crc.update(&number.to_le_bytes()));
    Ok(crc.finalize())
}

fn failed(why: impl Display) -> Error {
    Error::Failed(why.to_string())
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

/// A member that lacks more entries receives a snapshot instead.
const ENTRIES_BYTES_MAX: u64 = 8 << 20;
const CHANGED: &str = "its files or flags have changed since the takeover started. Start it with \
    the former flags, or see `quicraft manual migrate-reference.md#cancel-a-takeover`";
