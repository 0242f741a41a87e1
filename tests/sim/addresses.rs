//! Nodes that move to new addresses, and clones that announce another address for a member.
//!
//! A node reaches a peer that has moved only if it knows the peer's current address. It learns that
//! address from the peer's own connection or from the Raft log, as a real node does.
//!
//! With etcd's flags, nodes announce nothing. An administrator updates a member's URLs, and later
//! restarts the member, which is reachable at both its old and its new URLs in between.

use std::collections::BTreeMap;

use quicraft::node::{AddressEvent, MembersVersion};
use quicraft::raft::{Contact, Membership, NodeId};

use crate::host::Host;
use crate::options::Options;
use crate::oracle::Violation;
use crate::wire::id_of;
use crate::world::World;

/// A host's addresses, and the connections that its peers have opened to it.
pub(crate) struct Location {
    pub(crate) contact: Contact,
    /// The URLs that an administrator has requested for the member.
    next_urls: Option<String>,
    /// The peer addresses that the node knows, and the membership version that they reflect.
    known: Option<(MembersVersion, Vec<String>)>,
    moves: u64,
    /// The members' addresses in the response to the node's join request.
    pub(crate) seeds: BTreeMap<String, Contact>,
    /// For each connected peer, the epoch of the peer's process.
    incoming: BTreeMap<usize, u64>,
    /// The epoch of this host's process that `incoming` belongs to.
    epoch: u64,
    ticks: u64,
}

impl Location {
    pub(crate) fn original(host: usize, options: &Options) -> Location {
        let name = format!("n{}", host + 1);
        let contact = if options.has_peer_urls() {
            Contact { peer_address: urls_of(&name), client_address: String::new(), name }
        } else {
            contact_at(&name, &name)
        };
        let (next_urls, known, seeds, incoming) = Default::default();
        Location { contact, next_urls, known, moves: 0, seeds, incoming, epoch: 0, ticks: 0 }
    }

    fn is_at(&self, address: &String) -> bool {
        *address == self.contact.peer_address || Some(address) == self.next_urls.as_ref()
    }

    fn can_dial(&self, other: &Location) -> bool {
        other.moves == 0 || self.known.iter().flat_map(|(_, all)| all).any(|it| other.is_at(it))
    }

    /// Takes the name and addresses under which the cluster has admitted this host.
    pub(crate) fn join(&mut self, host: usize, membership: Option<&Membership>) {
        let Some(Membership { contacts, .. }) = membership else { return };
        if let Some(own) = contacts.get(&id_of(host)) {
            self.contact = own.clone();
        }
        self.seeds = contacts.values().map(|it| (it.name.clone(), it.clone())).collect();
    }

    /// The leader's response has its own current address, even if the log does not have it yet.
    pub(crate) fn learn(&mut self, leader: &Location) {
        self.seeds.insert(leader.contact.name.clone(), leader.contact.clone());
    }

    /// Updates a configuration as an operator does after a move: only the node's own entry.
    pub(crate) fn configure(
        &self,
        mut all: BTreeMap<String, Contact>,
    ) -> BTreeMap<String, Contact> {
        all.insert(self.contact.name.clone(), self.contact.clone());
        all
    }
}

impl World {
    /// A member's name and addresses as `member list` shows them.
    pub(crate) fn listed_contact(&self, node: usize) -> Contact {
        let logged = self.oracle.membership().and_then(|it| it.contacts.get(&id_of(node)));
        logged.unwrap_or(&self.hosts[node].location.contact).clone()
    }

    /// Restarts a member at a new address, once every member has stored the previous move.
    pub(crate) fn maybe_move(&mut self) {
        if !self.options.has_moves || !self.oracle.is_bootstrapped() {
            return;
        }
        let Some(membership) = self.oracle.membership() else { return };
        let is_current = |id: &NodeId| {
            self.hosts.get(id.0 as usize - 1).is_some_and(|host| {
                let Some(process) = &host.process else { return false };
                let core = process.node.core();
                let stored = core.membership_at(core.durable_index());
                stored.membership == *membership && is_committed(host, membership)
            })
        };
        let members: Vec<NodeId> = membership.members().into_iter().collect();
        if !members.iter().all(is_current) {
            return;
        }
        let node = self.rng.pick(&members).0 as usize - 1;
        let name = format!("n{}", node + 1);
        // A simulated replacement is configured under another name than the member's.
        if self.hosts[node].location.contact.name != name {
            return;
        }
        let host_name = format!("{name}-{}", self.hosts[node].location.moves + 1);
        let mut contact = contact_at(&name, &host_name);
        if self.options.has_peer_urls() {
            contact = self.listed_contact(node);
            let urls = urls_of(&host_name);
            if contact.peer_address != urls {
                self.hosts[node].location.next_urls = Some(urls.clone());
                return self.request_update(node, urls);
            }
            self.coverage.count("etcd: member restarted at new URLs");
        }
        let leads = self.leader() == Some(node);
        self.coverage.count(if leads {
            "address: leader moved"
        } else {
            "address: follower moved"
        });
        self.crash(node, false);
        let location = &mut self.hosts[node].location;
        location.moves += 1;
        location.contact = contact;
        self.network.misaddressed.iter_mut().for_each(|row| row[node] = true);
        self.restart_later(node);
    }

    /// Updates which peers a node can address, and opens or closes their connections to it.
    pub(crate) fn update_connections(&mut self, node: usize) {
        let has_moves = self.options.has_moves;
        let Host { location, epoch, .. } = &mut self.hosts[node];
        if std::mem::replace(&mut location.epoch, *epoch) != *epoch {
            (location.incoming, location.known, location.ticks) = (BTreeMap::new(), None, 0);
        }
        location.ticks += 1;
        if !has_moves || location.ticks % UPDATE_TICKS != 1 {
            return;
        }
        let Host { location, process: Some(process), .. } = &mut self.hosts[node] else { return };
        if location.ticks == 1 && !self.options.has_peer_urls() {
            let own = AddressEvent::Announced(id_of(node), location.contact.clone());
            let events = [own, AddressEvent::Verified];
            process.input.addresses.extend(events.map(|event| (2 * node as u64, event)));
        }
        let version = process.node.members_version();
        if location.known.as_ref().is_none_or(|(cached_at, _)| *cached_at != version) {
            let known = process.node.known_nodes().into_values().flatten().collect();
            location.known = Some((version, known));
        }
        for other in (0..self.hosts.len()).filter(|other| *other != node) {
            let [own, peer] = [node, other].map(|at| &self.hosts[at].location);
            self.network.misaddressed[node][other] = !own.can_dial(peer);
            if self.options.has_peer_urls() {
                // A node that cannot dial a peer uses the connection that the peer has opened.
                self.network.misaddressed[node][other] &= !peer.can_dial(own);
            } else {
                self.update_connection(other, node);
            }
        }
    }

    fn update_connection(&mut self, from: usize, to: usize) {
        let sender = &self.hosts[from];
        let is_admitted = self.hosts[to].process.as_ref().is_some_and(|process| {
            let membership = process.node.core().roster().membership_of(id_of(from));
            membership.is_some_and(|it| it.data.get(&id_of(from)) == Some(&sender.data()))
        });
        let is_blocked = self.network.is_cut(from, to) || self.network.misaddressed[from][to];
        let open = (sender.process.is_some() && is_admitted && !is_blocked).then_some(sender.epoch);
        if self.hosts[to].location.incoming.get(&from).copied() == open {
            return;
        }
        let contact = sender.location.contact.clone();
        let is_logged = self.oracle.membership().is_some_and(|it| is_committed(sender, it));
        let Host { location, process: Some(process), .. } = &mut self.hosts[to] else { return };
        let events = &mut process.input.addresses;
        let (own, clone) = (2 * from as u64, 2 * from as u64 + 1);
        location.incoming.remove(&from);
        events.extend([clone, own].map(|connection| (connection, AddressEvent::Closed)));
        let Some(epoch) = open else { return };
        location.incoming.insert(from, epoch);
        let mut announce = |connection, contact| {
            events.push((connection, AddressEvent::Announced(id_of(from), contact)));
            events.push((connection, AddressEvent::Verified));
        };
        let cloned = contact_at(&contact.name, CLONE);
        announce(own, contact);
        // The clone stays connected for as long as the member does.
        if is_logged && self.rng.permille(300) {
            self.coverage.count("address: clone announced another address");
            announce(clone, cloned);
        }
    }

    /// Checks that no clone has taken over a member's address.
    pub(crate) fn check_addresses(&self) -> Result<(), Violation> {
        let mut contacts = self.oracle.membership().into_iter().flat_map(|it| it.contacts.values());
        match contacts.find(|contact| contact.peer_address.starts_with(CLONE)) {
            Some(contact) => Err(format!("a clone has taken over the address of {}", contact.name)),
            None => Ok(()),
        }
    }

    /// Whether the log has the current address of every running member that has moved.
    pub(crate) fn has_committed_moves(&self) -> bool {
        let Some(membership) = self.oracle.membership() else { return true };
        let has_moved = |host: &&Host| {
            let is_member = membership.data.get(&id_of(host.id)) == Some(&host.data());
            host.location.moves > 0 && is_member && !host.is_dead
        };
        self.hosts.iter().filter(has_moved).all(|host| is_committed(host, membership))
    }
}

fn is_committed(host: &Host, membership: &Membership) -> bool {
    let logged = membership.contacts.get(&id_of(host.id));
    let Location { contact, next_urls, moves, .. } = &host.location;
    logged.map_or(*moves == 0, |it| it == contact || Some(&it.peer_address) == next_urls.as_ref())
}

fn contact_at(name: &str, host: &str) -> Contact {
    let [peer_address, client_address] = [1, 2].map(|port| format!("{host}:{port}"));
    Contact { name: name.to_owned(), peer_address, client_address }
}

/// The peer URLs of a member on this host.
pub(crate) fn urls_of(host: &str) -> String {
    format!("http://{host}:1,http://{host}:2")
}

/// The host name that clones announce.
const CLONE: &str = "clone";
/// The ticks between updates of a node's connections, which stand for the delay before a redial.
const UPDATE_TICKS: u64 = 4;
