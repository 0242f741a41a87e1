//! Membership changes: adding, replacing and removing nodes.

use quicraft::node::{self, RequestBody};
use quicraft::proto::client::Manage;
use quicraft::raft::NodeId;

use crate::event::Event;
use crate::host::Host;
use crate::options::JOINERS_MAX;
use crate::world::World;

impl World {
    /// Requests that the leader add a node.
    pub(crate) fn request_add(&mut self) {
        let number = self.hosts.len() + 1;
        if number > self.options.nodes + JOINERS_MAX || !self.options.changes_members {
            return;
        }
        self.request_join(self.hosts.len());
    }

    /// Sends the join request of the host with this index.
    pub(crate) fn request_join(&mut self, node: usize) {
        let number = node + 1;
        self.manage(
            "member: addition requested",
            Manage::Add {
                name: format!("n{number}"),
                peer_address: format!("n{number}:1"),
                client_address: format!("n{number}:2"),
                data: 1000 + number as u64,
                stays: false,
                rejoins: false,
            },
        );
    }

    /// Requests that the leader replace a member that has lost its data.
    pub(crate) fn request_replace(&mut self, id: NodeId) {
        if self.hosts.len() + 1 > self.options.nodes + JOINERS_MAX {
            return;
        }
        let data = self.next_data();
        let add = Manage::Add {
            name: format!("n{}", id.0),
            peer_address: format!("n{}:1", id.0),
            client_address: format!("n{}:2", id.0),
            data,
            stays: false,
            rejoins: true,
        };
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

    fn manage(&mut self, name: &'static str, manage: Manage) {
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
            self.schedule(1000, Event::Start { node: id });
        }
    }

    /// Whether a node was removed from the cluster, as a voter or while still joining.
    pub(crate) fn is_removed(&self, node: usize) -> bool {
        let membership = self.oracle.membership();
        membership.is_some_and(|membership| membership.is_removed(NodeId(node as u64 + 1)))
    }
}

impl Host {
    /// Initializes the data directory of a joining node.
    pub(crate) fn init_learner(&self, options: &crate::options::Options) {
        node::init_learner(&self.open_options(options)).expect("the disk is new and healthy");
    }
}
