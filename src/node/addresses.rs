//! The members' addresses: where to dial them, and when to record a new address in the Raft log.
//!
//! A node's configuration determines its own addresses, which it announces on every connection. The
//! leader records them in the membership, so they survive restarts and reach every member.
//!
//! An announcement lasts as long as its connection. It is *accepted* once all of these hold:
//!
//! - The member has been reached at the announced peer address, so a mistyped address never
//!   replaces one that works.
//! - No other open connection of the member announces different addresses, so a clone cannot take
//!   over from a member that is still connected.
//! - That has been so for [`UNDISPUTED_TICKS`], or the log has no address to replace.
//!
//! A node also announces its addresses to itself, so that it verifies them before it records them
//! as leader.
//!
//! Every known address is dialed, accepted or not. The certificate verifies that the right node was
//! reached.

use std::collections::{BTreeMap, BTreeSet};

use super::{AddressEvent, Node, Output};
use crate::proto::address::check_address;
use crate::raft::{Contact, DataId, Event, Membership, NodeId, RoleKind};
use crate::wal::DiskSpace;

/// What this node needs to dial a member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Peer {
    /// The member's name, which must match its certificate.
    pub name: String,
    /// The data directory bound to the member. `None` during bootstrap, and for a member that has
    /// not joined yet.
    pub data: Option<DataId>,
    /// Candidate `host:port` addresses, the most likely first.
    pub addresses: Vec<String>,
}

/// The addresses that members have announced on their open connections.
#[derive(Debug, Default)]
pub(super) struct Announcements {
    /// Keyed by connection ID. The server limits the number of connections per member.
    open: BTreeMap<u64, Announcement>,
    /// The number of changes, so that callers can detect them cheaply.
    pub(super) version: u64,
}

#[derive(Debug)]
struct Announcement {
    member: NodeId,
    contact: Contact,
    is_verified: bool,
    /// Ticks since another connection of the member last announced different addresses.
    undisputed_ticks: u32,
    is_accepted: bool,
}

impl Announcements {
    pub(super) fn on_event(&mut self, connection: u64, event: AddressEvent) {
        self.version += 1;
        match event {
            AddressEvent::Announced(member, contact) => {
                let announcement = Announcement {
                    member,
                    contact,
                    is_verified: false,
                    undisputed_ticks: 0,
                    is_accepted: false,
                };
                self.open.insert(connection, announcement);
            }
            AddressEvent::Verified => {
                self.open.entry(connection).and_modify(|it| it.is_verified = true);
            }
            AddressEvent::Closed => drop(self.open.remove(&connection)),
        }
    }

    /// Accepts the announcements that meet the conditions in the module documentation.
    fn advance(&mut self, ticks: u32, logged: &Membership) {
        let has_rival = |one: &&Announcement| {
            let mut others = self.open.values();
            others.any(|other| other.member == one.member && other.contact != one.contact)
        };
        let disputed: Vec<NodeId> =
            self.open.values().filter(has_rival).map(|it| it.member).collect();
        for it in self.open.values_mut() {
            let is_disputed = disputed.contains(&it.member);
            it.undisputed_ticks =
                if is_disputed { 0 } else { it.undisputed_ticks.saturating_add(ticks) };
            let needed =
                if logged.contacts.contains_key(&it.member) { UNDISPUTED_TICKS } else { 1 };
            let is_accepted = it.is_verified && it.undisputed_ticks >= needed;
            self.version += u64::from(is_accepted != it.is_accepted);
            it.is_accepted = is_accepted;
        }
    }

    fn accepted(&self) -> impl Iterator<Item = (NodeId, &Contact)> {
        self.open.values().filter(|it| it.is_accepted).map(|it| (it.member, &it.contact))
    }

    fn of(&self, member: NodeId) -> impl Iterator<Item = &Contact> {
        self.open.values().filter(move |it| it.member == member).map(|it| &it.contact)
    }
}

impl Node {
    /// All other members and their addresses, including those known only from a reported
    /// membership.
    pub fn peers(&self) -> BTreeMap<NodeId, Peer> {
        let roster = self.raft.roster();
        let known = [Some(roster.latest), Some(roster.committed), roster.reported];
        let ids: BTreeSet<NodeId> =
            known.into_iter().flatten().flat_map(Membership::members).collect();
        let others = ids.into_iter().filter(|&id| id != self.raft.id());
        others.filter_map(|id| Some((id, self.peer(id)?))).collect()
    }

    fn peer(&self, id: NodeId) -> Option<Peer> {
        let membership = self.raft.roster().membership_of(id)?;
        let name = membership.name_of(id)?;
        let recorded = self.logged_contact(id).or(self.settings.seeds.get(name));
        // The configuration comes first: it may specify a route that only this node needs.
        let known = [self.settings.configured.get(name), self.contact(id), recorded];
        let mut addresses = Vec::new();
        for contact in known.into_iter().flatten().chain(self.announcements.of(id)) {
            if !addresses.contains(&contact.peer_address) {
                addresses.push(contact.peer_address.clone());
            }
        }
        let data = membership.data.get(&id).copied();
        Some(Peer { name: name.to_owned(), data, addresses })
    }

    /// The best known addresses of a member, to give to clients and to record in the log.
    pub fn contact(&self, id: NodeId) -> Option<&Contact> {
        let name = self.raft.roster().membership_of(id)?.name_of(id);
        let configured = || self.settings.configured.get(name?);
        let current = if id == self.raft.id() {
            configured()
        } else {
            let mut accepted = self.announcements.accepted();
            accepted.find(|(member, _)| *member == id).map(|(_, contact)| contact)
        };
        current
            .or_else(|| self.logged_contact(id))
            .or_else(configured)
            .or_else(|| self.settings.seeds.get(name?))
            .or_else(|| self.announcements.of(id).next())
    }

    /// A member's addresses in the newest known membership that has them.
    fn logged_contact(&self, id: NodeId) -> Option<&Contact> {
        let roster = self.raft.roster();
        let newest_first = [roster.reported, Some(roster.latest), Some(roster.committed)];
        newest_first.into_iter().flatten().find_map(|membership| membership.contacts.get(&id))
    }

    /// The nodes to query for the membership when there is no leader: those in the configuration,
    /// the join response and the log, each with all known addresses.
    pub fn known_nodes(&self) -> BTreeMap<String, Vec<String>> {
        let peers = self.peers().into_values().flat_map(|Peer { name, addresses, .. }| {
            addresses.into_iter().map(move |address| (name.clone(), address))
        });
        let listed = self.settings.configured.values().chain(self.settings.seeds.values());
        let listed = listed.filter(|contact| contact.name != self.settings.name);
        let listed = listed.map(|contact| (contact.name.clone(), contact.peer_address.clone()));
        let mut known: BTreeMap<String, Vec<String>> = BTreeMap::new();
        for (name, address) in peers.chain(listed) {
            let addresses = known.entry(name).or_default();
            if !addresses.contains(&address) {
                addresses.push(address);
            }
        }
        known
    }

    /// Updates the accepted addresses. A leader records those that differ from the log's.
    pub(super) fn follow_addresses(&mut self, ticks: u32, output: &mut Output) {
        let logged = self.raft.membership();
        self.announcements.advance(ticks, logged);
        if self.raft.role() != RoleKind::Leader
            || self.maintenance.disk.space() != DiskSpace::Available
        {
            return;
        }
        let own = self.settings.configured.get(&self.settings.name);
        // A peer address that replaces one which other members rely on must be verified first.
        let before = logged.contacts.get(&self.raft.id()).filter(|_| logged.contacts.len() > 1);
        let own = own.filter(|own| before.is_none_or(|it| it.peer_address == own.peer_address));
        let own = own.map(|contact| (self.raft.id(), contact));
        let current = self.announcements.accepted().chain(own);
        let changed = current.filter(|(id, contact)| logged.contacts.get(id) != Some(*contact));
        // A node without a `[[members]]` entry may advertise wildcard addresses.
        let moved: BTreeMap<NodeId, Contact> = changed
            .filter(|(_, it)| check_address(&it.peer_address).is_ok())
            .filter(|(_, it)| check_address(&it.client_address).is_ok())
            .map(|(id, contact)| (id, contact.clone()))
            .collect();
        if !moved.is_empty() {
            self.step(Event::RecordAddresses(moved), None, output);
        }
    }
}

/// How long a new address must be undisputed: twice the longest delay before a running member
/// redials, so that a clone gains nothing by connecting first.
const UNDISPUTED_TICKS: u32 = 50;

#[cfg(test)]
mod tests {
    use super::*;

    const MEMBER: NodeId = NodeId(2);

    fn at(host: &str) -> Contact {
        let [peer_address, client_address] = [7101, 7001].map(|port| format!("{host}:{port}"));
        Contact { name: "n2".to_owned(), peer_address, client_address }
    }

    /// Advances time in a cluster whose log has the address `old`, and returns what is accepted.
    fn accepted_after(announcements: &mut Announcements, ticks: u32) -> Vec<Contact> {
        let mut logged = Membership::of([NodeId(1), MEMBER]);
        logged.contacts.insert(MEMBER, at("old"));
        announcements.advance(ticks, &logged);
        announcements.accepted().map(|(_, contact)| contact.clone()).collect()
    }

    fn connect(announcements: &mut Announcements, connection: u64, host: &str) {
        announcements.on_event(connection, AddressEvent::Announced(MEMBER, at(host)));
        announcements.on_event(connection, AddressEvent::Verified);
    }

    #[test]
    fn an_address_is_not_accepted_until_the_member_was_reached_there() {
        let mut announcements = Announcements::default();
        announcements.on_event(1, AddressEvent::Announced(MEMBER, at("new")));
        assert_eq!(accepted_after(&mut announcements, 1000), []);
        announcements.on_event(1, AddressEvent::Verified);
        assert_eq!(accepted_after(&mut announcements, 1), [at("new")]);
    }

    #[test]
    fn a_clone_is_not_accepted_while_the_member_is_connected() {
        let mut announcements = Announcements::default();
        connect(&mut announcements, 1, "clone");
        assert_eq!(accepted_after(&mut announcements, UNDISPUTED_TICKS - 1), []);
        connect(&mut announcements, 2, "old");
        assert_eq!(accepted_after(&mut announcements, 1000), []);
        // The member reconnects after a short gap.
        announcements.on_event(2, AddressEvent::Closed);
        assert_eq!(accepted_after(&mut announcements, UNDISPUTED_TICKS - 1), []);
        connect(&mut announcements, 3, "old");
        assert_eq!(accepted_after(&mut announcements, 1000), []);
        // Once the member has stopped, the other process is a move.
        announcements.on_event(3, AddressEvent::Closed);
        assert_eq!(accepted_after(&mut announcements, UNDISPUTED_TICKS), [at("clone")]);
    }
}
