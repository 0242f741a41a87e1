//! Membership with etcd's flags: an administrator reserves peer URLs, and the node that starts with
//! them binds the member to its data directory. A majority of the initial members bootstraps the
//! cluster, and the remaining ones may start much later.

use quicraft::proto::client::Manage;
use quicraft::raft::{Contact, DataId};

use crate::addresses::urls_of;
use crate::event::Event;
use crate::host::Host;
use crate::members::addition;
use crate::wire::{host_index, id_of};
use crate::world::World;

impl World {
    /// Requests a member for these URLs, as `etcdctl member add` does.
    pub(crate) fn request_reservation(&mut self, urls: &str, is_learner: bool) {
        let [name, peer_address, client_address] = [urls, urls, ""].map(str::to_owned);
        let contact = Contact { name, peer_address, client_address };
        self.manage("etcd: reservation requested", addition(contact, DataId(0), is_learner));
    }

    /// Sends the join request of a node that has a member's name and URLs, and this data directory.
    pub(crate) fn request_binding(&mut self, node: usize, data: DataId) {
        let name = self.hosts[node].location.contact.name.clone();
        let mut contact = Contact { name, ..self.listed_contact(node) };
        if self.rng.coin() {
            contact.peer_address = contact.peer_address.rsplit(',').collect::<Vec<_>>().join(",");
        }
        self.manage("etcd: binding requested", addition(contact, data, false));
    }

    /// Requests new URLs for a member, as `etcdctl member update` does.
    pub(crate) fn request_update(&mut self, node: usize, urls: String) {
        self.manage("etcd: update requested", Manage::SetPeerUrls { id: id_of(node).0, urls });
    }

    /// Postpones a node's first start, possibly until the faults have stopped.
    pub(crate) fn start_late(&mut self, node: usize) {
        let delay = *self.rng.pick(&[10_000, 300_000, 2_000_000, 20_000_000]);
        let at = self.now + self.rng.spread(delay);
        self.hosts[node].absent_until = at;
        self.schedule_at(at, Event::Start { node });
    }

    /// Whether a node has yet to learn its member ID. If so, it repeats its join request.
    pub(crate) fn retries_join(&mut self, node: usize) -> bool {
        let is_bound = self.is_bound(node);
        let host = &mut self.hosts[node];
        host.is_joining &= !is_bound;
        if !host.is_joining {
            return false;
        }
        if !self.is_removed(node) {
            self.request_binding(node, self.hosts[node].data());
            self.restart_later(node);
        }
        true
    }

    /// Whether the committed membership binds a node's member ID to any data directory.
    pub(crate) fn is_bound(&self, node: usize) -> bool {
        self.oracle.membership().is_some_and(|it| it.data.contains_key(&id_of(node)))
    }

    /// Occasionally sends a request that exists only with etcd's flags, valid or not.
    pub(crate) fn maybe_manage_urls(&mut self) {
        if !self.options.has_peer_urls() || !self.options.changes_members {
            return;
        }
        let [node, other] = [(); 2].map(|()| self.rng.below(self.hosts.len() as u64) as usize);
        // These URLs are taken, unless their member has been removed.
        let taken = self.listed_contact(other).peer_address;
        let shared = taken.rsplit(',').next().unwrap();
        let overlapping = format!("http://x{}:1,{shared}", self.events);
        match self.rng.below(8) {
            0 if self.may_add() => self.request_reservation(&taken, false),
            1 if self.may_add() => self.request_reservation(&overlapping, true),
            2 if self.is_bound(node) => {
                self.coverage.count("etcd: second node with a member's URLs");
                self.request_binding(node, DataId(u64::MAX));
            }
            3 if !self.is_bound(node) => self.request_update(node, overlapping),
            4 if !self.is_bound(node) => {
                self.request_update(node, urls_of(&format!("x{}", self.events)));
            }
            5 if !self.is_bound(node) => self.request_remove(node),
            6 if self.may_add() && self.rng.permille(300) => {
                self.request_join(self.hosts.len(), true);
            }
            7 => self.copy_node(),
            _ => {}
        }
    }

    /// Prepares the host of a new reservation. With the URLs of a removed member, it also takes
    /// that member's name.
    pub(crate) fn take_reservation(&mut self, node: usize) {
        let contact = |at: usize| &self.hosts[at].location.contact;
        let is_free = |name| (0..node).all(|at| contact(at).name != name || self.is_removed(at));
        let former = (0..node).rfind(|&at| {
            contact(at).peer_address == contact(node).peer_address && is_free(&*contact(at).name)
        });
        let name = former.map_or(format!("n{}", node + 1), |at| contact(at).name.clone());
        if let Some(former) = former {
            self.coverage.count(if std::mem::take(&mut self.hosts[former].is_added_again) {
                "etcd: wiped member added again"
            } else {
                "etcd: removed member added again"
            });
        }
        self.hosts[node].location.contact.name = name;
        self.hosts[node].is_joining = true;
        self.start_late(node);
    }

    /// Takes the next step in replacing a member as in etcd: removes it, and then adds its URLs.
    pub(crate) fn remove_and_add(&mut self, node: usize) {
        if self.is_removed(node) {
            let urls = self.hosts[node].location.contact.peer_address.clone();
            self.request_reservation(&urls, false);
        } else {
            self.manage("member: removal requested", Manage::Remove { id: id_of(node).0 });
        }
    }

    /// Whether a majority would recognize the nodes in `lost` if they returned without their data.
    /// Otherwise they could form a second cluster (`docs/drop-in.md`, "Static bootstrap").
    pub(crate) fn majority_knows(&self, lost: &[usize]) -> bool {
        let knows = |host: &&Host| {
            let Some(process) = &host.process else { return false };
            let core = process.node.core();
            let stored = core.hard_state().commit_index.min(core.durable_index());
            let bound = core.membership_at(stored).membership.data.keys();
            let known = bound.filter(|&&id| lost.contains(&host_index(id))).count();
            known == lost.len() && !lost.contains(&host.id)
        };
        self.hosts.iter().filter(knows).count() > self.options.nodes / 2
    }
}
