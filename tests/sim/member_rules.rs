//! Checks each committed membership against its predecessor.

use std::collections::{BTreeMap, BTreeSet};

use quicraft::raft::{MemberKey, Membership, NodeId};

use crate::coverage::Coverage;
use crate::oracle::Violation;

#[derive(Default)]
pub(crate) struct MemberRules {
    has_peer_urls: bool,
    /// The learners whose promotion an administrator has requested.
    pub(crate) promotions: BTreeSet<NodeId>,
}

impl MemberRules {
    pub(crate) fn new(key: MemberKey) -> MemberRules {
        MemberRules { has_peer_urls: key == MemberKey::PeerUrls, ..MemberRules::default() }
    }

    pub(crate) fn check(
        &self,
        old: &Membership,
        new: &Membership,
        coverage: &mut Coverage,
    ) -> Result<(), Violation> {
        for id in new.members() {
            if let Some(problem) = self.problem(id, old, new) {
                return Err(format!("{id} {problem}: {new:?} follows {old:?}"));
            }
        }
        if self.has_peer_urls {
            check_urls(new)?;
            let ids = (1..=new.last_id).map(NodeId);
            ids.filter_map(|id| change_name(id, old, new)).for_each(|name| coverage.count(name));
        }
        Ok(())
    }

    fn problem(&self, id: NodeId, old: &Membership, new: &Membership) -> Option<&'static str> {
        let is_manual = |it: &Membership| it.learners.get(&id).is_some_and(|it| it.manual);
        let was_bound = old.data.contains_key(&id);
        let is_bound = new.data.contains_key(&id);
        let may_be_unstarted = self.has_peer_urls && new.bootstrap.members.contains_key(&id);
        let has_namesake = old.members().iter().any(|&it| old.name_of(it) == new.name_of(id));
        if old.is_removed(id) {
            Some("has the ID of a removed member")
        } else if was_bound && old.data.get(&id) != new.data.get(&id) {
            Some("is bound to another data directory")
        } else if was_bound && old.name_of(id) != new.name_of(id) {
            Some("was renamed")
        } else if new.is_voter(id) && !is_bound && !may_be_unstarted {
            Some("is a voter, but has not started")
        } else if is_manual(old) && !is_manual(new) && !self.promotions.contains(&id) {
            Some("is promoted without a request")
        } else if self.has_peer_urls && is_bound && !old.is_member(id) && !has_namesake {
            Some("has joined without a reservation")
        } else {
            None
        }
    }
}

/// Checks that only a member and its replacement share a URL, and that no name is fenced.
fn check_urls(membership: &Membership) -> Result<(), Violation> {
    let mut owners = BTreeMap::new();
    for contact in membership.contacts.values() {
        for url in contact.peer_address.split(',') {
            if *owners.entry(url).or_insert(&contact.name) != &contact.name {
                return Err(format!("two members have the URL {url}: {membership:?}"));
            }
        }
    }
    match membership.fenced.first() {
        Some(name) => Err(format!("{name} is fenced in a cluster with etcd's flags")),
        None => Ok(()),
    }
}

/// The coverage counter for what has happened to a member with peer URLs.
fn change_name(id: NodeId, old: &Membership, new: &Membership) -> Option<&'static str> {
    let [was_bound, is_bound] = [old, new].map(|it| it.data.contains_key(&id));
    let contacts = old.contacts.get(&id).zip(new.contacts.get(&id));
    let has_moved = contacts.is_some_and(|(old, new)| old.peer_address != new.peer_address);
    if old.is_bootstrapping() {
        return (!is_bound).then_some("etcd: bootstrap without an initial member");
    }
    Some(match (old.is_member(id), new.is_member(id)) {
        (false, true) if is_bound => "etcd: replacement added",
        (false, true) => "etcd: URLs reserved",
        (true, false) if was_bound => "etcd: member removed",
        (true, false) if old.is_voter(id) => "etcd: unstarted initial member removed",
        (true, false) => "etcd: reservation removed",
        _ if is_bound && old.is_unstarted(id) => "etcd: initial member bound late",
        _ if is_bound && !was_bound => "etcd: reservation bound",
        _ if has_moved && is_bound => "etcd: URLs updated",
        _ if has_moved => "etcd: URLs of an unstarted member updated",
        _ if !new.is_voter(id) => return None,
        _ if old.learners.get(&id)?.manual => "etcd: learner promoted on request",
        _ => "etcd: learner promoted automatically",
    })
}
