//! Membership changes: adding, promoting, replacing and removing nodes.

use quicraft::node::{self, RequestBody};
use quicraft::proto::client::Manage;
use quicraft::raft::{Contact, DataId, NodeId};

use crate::addresses::Location;
use crate::event::Event;
use crate::host::Host;
use crate::options::JOINERS_MAX;
use crate::wire::host_index;
use crate::world::World;

impl World {
    /// Whether another host may be added, and would get the leader's next member ID.
    pub(crate) fn may_add(&self) -> bool {
        let last_id = self.leader_node().map(|node| node.core().membership().last_id as usize);
        last_id == Some(self.hosts.len()) && self.hosts.len() < self.options.nodes + JOINERS_MAX
    }

    /// Requests that the leader add a node.
    pub(crate) fn request_add(&mut self) {
        if self.options.changes_members && self.may_add() {
            let is_learner = self.rng.permille(300);
            self.request_join(self.hosts.len(), is_learner);
        }
    }

    /// Requests a member for the host with this index. A learner is promoted only on request.
    pub(crate) fn request_join(&mut self, node: usize, is_learner: bool) {
        let contact = Location::original(node, &self.options).contact;
        if self.options.has_peer_urls() {
            return self.request_reservation(&contact.peer_address, is_learner);
        }
        let data = DataId(1000 + node as u64 + 1);
        self.manage("member: addition requested", addition(contact, data, is_learner));
    }

    /// Occasionally requests the promotion of a learner, which may lag or may not have started.
    pub(crate) fn maybe_promote(&mut self) {
        let mut learners = self.oracle.membership().into_iter().flat_map(|it| it.learners.keys());
        if let Some(&id) = learners.find(|_| self.rng.permille(150)) {
            self.oracle.member_rules.promotions.insert(id);
            self.manage("member: promotion requested", Manage::Promote { id: id.0 });
        }
    }

    /// Requests that the leader replace a member that has lost its data.
    pub(crate) fn request_replace(&mut self, id: NodeId) {
        if !self.may_add() {
            return;
        }
        let Contact { name, peer_address, client_address } = if self.options.has_peer_urls() {
            self.listed_contact(host_index(id))
        } else {
            Location::original(host_index(id), &self.options).contact
        };
        let data = self.next_data();
        let add =
            Manage::Add { name, peer_address, client_address, data, stays: false, rejoins: true };
        self.manage("member: replacement requested", add);
    }

    /// The data directory ID of the next host to be added.
    fn next_data(&self) -> u64 {
        1000 + self.hosts.len() as u64 + 1
    }

    /// Requests that the leader remove a node, possibly the leader itself.
    pub(crate) fn request_remove(&mut self, node: usize) {
        if self.options.changes_members {
            self.manage("member: removal requested", Manage::Remove { id: node as u64 + 1 });
        }
    }

    pub(crate) fn manage(&mut self, name: &'static str, manage: Manage) {
        let Some(leader) = self.leader() else { return };
        self.coverage.count(name);
        let process = self.hosts[leader].process.as_mut().expect("the leader is running");
        // No client waits for the response: the result shows up in the Raft log.
        process.submit(u64::MAX, 0, RequestBody::Manage { manage, client: None });
        self.wake(leader, 10);
    }

    /// Creates and starts hosts for newly added members.
    pub(crate) fn start_joiners(&mut self) {
        let last_id = self.oracle.membership().map_or(0, |membership| membership.last_id);
        while (self.hosts.len() as u64) < last_id {
            let id = self.hosts.len();
            let mut host = Host::new(id, &self.options);
            if self.is_healed {
                // Healing has made the disks of all other nodes fast.
                host.sync_us = self.options.disk.sync_us;
            }
            host.location.join(id, self.oracle.membership());
            if let Some(leader) = self.leader() {
                host.location.learn(&self.hosts[leader].location);
            }
            host.init_learner(&self.options);
            self.options.clock_permille.push(1000);
            self.hosts.push(host);
            self.coverage.count("member: joined");
            if !self.is_bound(id) && self.options.has_peer_urls() {
                self.take_reservation(id);
            }
            self.schedule(1000, Event::Start { node: id });
        }
    }

    /// Whether a node was removed from the cluster, as a voter or while still joining.
    pub(crate) fn is_removed(&self, node: usize) -> bool {
        let membership = self.oracle.membership();
        membership.is_some_and(|membership| membership.is_removed(NodeId(node as u64 + 1)))
    }
}

/// The request to add a member. `data` is 0 if the member's node has not started.
pub(crate) fn addition(contact: Contact, data: DataId, stays: bool) -> Manage {
    let Contact { name, peer_address, client_address } = contact;
    Manage::Add { name, peer_address, client_address, data: data.0, stays, rejoins: false }
}

impl Host {
    /// Initializes the data directory of a joining node.
    pub(crate) fn init_learner(&self, options: &crate::options::Options) {
        node::init_learner(&self.open_options(options)).expect("the disk is new and healthy");
    }
}
