//! Membership changes for members that are identified by their peer URLs, as in etcd.
//!
//! Such a member's [`Contact`] has its comma-separated URLs as the peer address, and no client
//! address. It is added in two steps: an administrator reserves a learner for the URLs, and the
//! node that starts with these URLs binds the learner to its name and data directory. Until then,
//! the learner is named after its URLs. The names of removed members are not fenced, because no
//! node can join without a reservation.

use std::collections::BTreeSet;

use super::membership::Namesake;
use super::{ChangeRefused, Contact, DataId, MemberKey, Membership, NodeId};

impl Contact {
    fn urls(&self) -> BTreeSet<&str> {
        self.peer_address.split(',').collect()
    }
}

impl Membership {
    /// Reserves a learner for the URLs in `contact`. Repeating the request changes nothing.
    pub(super) fn with_reservation(
        &self,
        contact: &Contact,
        manual: bool,
    ) -> Result<(NodeId, Membership), ChangeRefused> {
        if let Some(id) = self.reservation_for(contact) {
            return Ok((id, self.clone()));
        }
        self.check_urls_free(contact, None)?;
        self.with_learner(contact, None, manual, Namesake::Reject, MemberKey::PeerUrls)
    }

    /// Adds a learner that replaces the member with the same name and URLs. If that member has been
    /// removed, the node needs a reservation. Repeating the request changes nothing.
    pub(super) fn with_replacement(
        &self,
        contact: &Contact,
        data: DataId,
    ) -> Result<(NodeId, Membership), ChangeRefused> {
        let is_repeated = self.data.values().any(|bound| *bound == data);
        if is_repeated || !self.contacts.values().any(|known| known == contact) {
            return self.with_binding(contact, data);
        }
        self.with_learner(contact, Some(data), false, Namesake::Replace, MemberKey::PeerUrls)
    }

    /// Binds the reserved learner, or an initial member that has not started, to a node. Repeating
    /// the request changes nothing.
    pub(super) fn with_binding(
        &self,
        contact: &Contact,
        data: DataId,
    ) -> Result<(NodeId, Membership), ChangeRefused> {
        if let Some((&id, _)) = self.data.iter().find(|(_, bound)| **bound == data) {
            return Ok((id, self.clone()));
        }
        let owner = self.contacts.iter().find(|(_, known)| known.urls() == contact.urls());
        let unstarted = owner.map(|(&id, _)| id).filter(|&id| self.is_unstarted(id));
        let Some(id) = self.reservation_for(contact).or(unstarted) else {
            return Err(match owner {
                Some((_, known)) => ChangeRefused::AlreadyStarted { name: known.name.clone() },
                None => ChangeRefused::NotAdded { urls: contact.peer_address.clone() },
            });
        };
        if self.contacts.iter().any(|(&other, known)| other != id && known.name == contact.name) {
            return Err(ChangeRefused::NameInUse { name: contact.name.clone() });
        }
        let mut next = self.clone();
        next.contacts.entry(id).and_modify(|known| known.name.clone_from(&contact.name));
        next.data.insert(id, data);
        Ok((id, next))
    }

    /// Replaces a member's URLs.
    pub(super) fn with_urls(
        &self,
        id: NodeId,
        urls: &str,
    ) -> Result<(NodeId, Membership), ChangeRefused> {
        let known = self.contacts.get(&id).ok_or(ChangeRefused::Unknown(id))?;
        let has_name = self.data.contains_key(&id) || self.is_unstarted(id);
        let name = if has_name { known.name.clone() } else { urls.to_owned() };
        let moved = Contact { name, peer_address: urls.to_owned(), ..known.clone() };
        self.check_urls_free(&moved, Some(id))?;
        let mut next = self.clone();
        next.contacts.insert(id, moved);
        Ok((id, next))
    }

    fn reservation_for(&self, contact: &Contact) -> Option<NodeId> {
        let mut unbound = self.learners.keys().copied().filter(|id| !self.data.contains_key(id));
        unbound.find(|id| self.contacts.get(id).is_some_and(|it| it.urls() == contact.urls()))
    }

    fn check_urls_free(&self, new: &Contact, except: Option<NodeId>) -> Result<(), ChangeRefused> {
        for (&id, known) in self.contacts.iter().filter(|(id, _)| Some(**id) != except) {
            if let Some(url) = known.urls().intersection(&new.urls()).next() {
                return Err(ChangeRefused::AddressTaken { address: (*url).to_owned(), id });
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::Change;
    use crate::raft::MemberKey::PeerUrls;

    fn contact(name: &str, urls: &str) -> Contact {
        let [name, peer_address, client_address] = [name, urls, ""].map(str::to_owned);
        Contact { name, peer_address, client_address }
    }

    fn reserve(urls: &str) -> Change {
        Change::Reserve { contact: contact(urls, urls), manual: true }
    }

    fn start(name: &str, urls: &str, data: u64) -> Change {
        Change::Bind { contact: contact(name, urls), data: DataId(data) }
    }

    fn replace(name: &str, urls: &str, data: u64) -> Change {
        Change::Replace { contact: contact(name, urls), data: Some(DataId(data)), manual: false }
    }

    /// A cluster of `a`, with a reservation for member 2.
    fn reserved() -> Membership {
        let mut one = Membership::of([NodeId(1)]);
        one.contacts.insert(NodeId(1), contact("a", "http://a:1"));
        one.after(&reserve("http://b:1,http://b:2"), PeerUrls).unwrap().1
    }

    #[test]
    fn only_one_node_with_all_the_urls_takes_a_reservation() {
        let reserved = reserved();
        let refused = |change: Change| reserved.after(&change, PeerUrls).unwrap_err().to_string();
        assert!(refused(start("b", "http://b:1", 7)).contains("etcdctl member add"));
        assert!(refused(start("a", "http://b:1,http://b:2", 7)).contains("--name"));
        assert!(refused(replace("b", "http://a:1", 7)).contains("already been bootstrapped"));
        let request = start("b", "http://b:2,http://b:1", 7);
        let (id, started) = reserved.after(&request, PeerUrls).unwrap();
        assert_eq!(
            (id, &started.contacts[&id]),
            (NodeId(2), &contact("b", "http://b:1,http://b:2"))
        );
        assert!(started.learners[&id].manual, "the administrator decides on the promotion");
        assert_eq!(started.after(&request, PeerUrls), Ok((id, started.clone())));
        let copy = started.after(&start("b", "http://b:1,http://b:2", 8), PeerUrls);
        assert_eq!(copy, Err(ChangeRefused::AlreadyStarted { name: "b".to_owned() }));
    }

    #[test]
    fn a_url_belongs_to_one_member() {
        let reserved = reserved();
        let repeated = reserved.after(&reserve("http://b:1,http://b:2"), PeerUrls);
        assert_eq!(repeated, Ok((NodeId(2), reserved.clone())));
        let update = Change::SetUrls { id: NodeId(1), urls: "http://a:1,http://b:2".to_owned() };
        for change in [reserve("http://c:1,http://b:2"), reserve("http://a:1"), update] {
            assert!(matches!(
                reserved.after(&change, PeerUrls),
                Err(ChangeRefused::AddressTaken { .. })
            ));
        }
    }

    #[test]
    fn a_removed_name_is_not_fenced_and_a_replacement_is_a_new_member() {
        let (id, started) =
            reserved().after(&start("b", "http://b:1,http://b:2", 7), PeerUrls).unwrap();
        assert!(started.after(&Change::Remove(id), PeerUrls).unwrap().1.fenced.is_empty());
        let (id, replacing) = started.after(&replace("a", "http://a:1", 9), PeerUrls).unwrap();
        assert_eq!((id, replacing.learners[&id].replaces), (NodeId(3), Some(NodeId(1))));
    }

    #[test]
    fn a_member_that_advertises_its_own_address_gets_no_urls() {
        let mut ordinary = Membership::of([NodeId(1)]);
        ordinary.contacts.insert(NodeId(1), contact("n1", "n1:7101"));
        let update = Change::SetUrls { id: NodeId(1), urls: "http://a:1".to_owned() };
        assert_eq!(ordinary.after(&update, MemberKey::Name), Err(ChangeRefused::NoUrls(NodeId(1))));
    }
}
