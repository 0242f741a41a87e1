//! Faults in member identity: wiped data directories, nodes bootstrapped with different members,
//! and messages from unknown peers. Also lets lagging nodes learn the current membership.

use std::collections::BTreeMap;

use quicraft::disk::MemDisk;
use quicraft::node::{Input, Output};
use quicraft::raft::{
    Body, Bootstrap, DataId, Index, MembershipAt, Message, NodeId, PeerState, ReadId, RoleKind,
    Term,
};

use crate::commit_recovery::CommitBounds;
use crate::oracle::Violation;
use crate::wire::host_index;
use crate::world::{TICK_US, World};

/// The state for checking that a leader replaces only unresponsive members.
#[derive(Default)]
pub(crate) struct BindingChecks {
    /// When this node, as leader, last received a response from each peer.
    pub(crate) responded_us: BTreeMap<NodeId, u64>,
    /// The highest member ID assigned as of the last check.
    last_id: Option<u64>,
}

impl World {
    /// Whether this node may lose its data. A majority of the initial members, and of the current
    /// voters, must keep intact disks.
    pub(crate) fn may_lose(&self, node: usize) -> bool {
        let initial_members = self.options.nodes;
        let is_lost = |&at: &usize| at == node || self.hosts[at].is_unreliable();
        let lost: Vec<usize> = (0..initial_members).filter(is_lost).collect();
        node < initial_members
            && lost.len() <= (initial_members - 1) / 2
            && !self.options.changes_members
            && (!self.options.has_peer_urls() || self.majority_knows(&lost))
    }

    /// Wipes a node's data directory and reinitializes it as if the cluster were new.
    pub(crate) fn wipe(&mut self, node: usize) -> Result<(), Violation> {
        if !self.may_lose(node) || self.hosts[node].is_dead {
            return Ok(());
        }
        self.coverage.count(match self.oracle.is_bootstrapped() {
            true => "binding: directory wiped",
            false => "binding: directory wiped before bootstrap",
        });
        self.reset_host(node);
        if self.options.starts_alone {
            // The node has no initial members to bootstrap with, and waits for `--rejoin`.
            self.hosts[node].is_superseded = true;
            return Ok(());
        }
        self.hosts[node].init(&self.options)?;
        self.restart_later(node);
        Ok(())
    }

    /// Wipes a node's data directory and reinitializes it with different initial members.
    pub(crate) fn misconfigure(&mut self, node: usize) -> Result<(), Violation> {
        if !self.may_lose(node) || self.hosts[node].is_dead || !self.oracle.is_bootstrapped() {
            return Ok(());
        }
        if self.options.starts_alone {
            return Ok(());
        }
        self.coverage.count("binding: different initial members");
        self.reset_host(node);
        let own = node as u64 + 1;
        let other = 1 + self.rng.below(self.options.nodes as u64);
        let ids = [own, other, own % self.options.nodes as u64 + 1];
        let bootstrap = Bootstrap::of(ids.map(|id| (NodeId(id), format!("n{id}"))));
        let is_shared = self.hosts.iter().any(|it| it.other_bootstrap.as_ref() == Some(&bootstrap));
        let host = &mut self.hosts[node];
        if bootstrap.members.len() == self.options.nodes || is_shared {
            // The random list is the correct one, or two nodes could form a cluster with it.
            host.init(&self.options)?;
        } else {
            host.init_as(&self.options, bootstrap.clone())?;
            (host.is_misconfigured, host.other_bootstrap) = (true, Some(bootstrap));
        }
        self.restart_later(node);
        Ok(())
    }

    fn reset_host(&mut self, node: usize) {
        self.crash(node, false);
        // The log was the node's only record of the peers that have moved.
        let contacts = self.hosts.iter().map(|host| host.location.contact.clone());
        let seeds = contacts.map(|contact| (contact.name.clone(), contact)).collect();
        let host = &mut self.hosts[node];
        host.location.seeds = seeds;
        (host.disk, host.commit_bounds) = (MemDisk::new(), CommitBounds::default());
        host.directory += 1;
        host.is_joining = false;
        host.images.on_wipe();
        host.other_bootstrap = None;
        (host.was_wiped, host.is_misconfigured, host.is_superseded) = (true, false, false);
        (host.is_corrupt, host.has_bad_snapshot) = (false, false);
    }

    /// Checks that a node bootstrapped with different members makes no progress, since no peer may
    /// vote for it.
    pub(crate) fn check_misconfigured(&self, at: usize) -> Result<(), Violation> {
        let Some(process) = &self.hosts[at].process else { return Ok(()) };
        let core = process.node.core();
        match (core.leader(), core.last_index()) {
            (None, Index(1)) => Ok(()),
            other => Err(format!("n{}: misconfigured, but advanced to {other:?}", at + 1)),
        }
    }

    /// Stops a node whose log says that its member ID is bound to another data directory.
    pub(crate) fn stop_superseded(&mut self, at: usize) {
        let process = self.hosts[at].process.as_ref();
        if process.is_some_and(|process| process.node.core().is_superseded()) {
            self.supersede(at);
        }
    }

    /// Simulates a clone with a node's configuration and certificates that requests to replace the
    /// node. A seed always clones the same node, so that the leader has time to hear from it.
    pub(crate) fn copy_node(&mut self) {
        let node = self.options.copied_node;
        if !self.options.changes_members || !self.is_bound(node) {
            return;
        }
        self.coverage.count(match self.hosts[node].process {
            Some(_) => "binding: clone of a running node",
            None => "binding: clone of a stopped node",
        });
        self.request_replace(NodeId(node as u64 + 1));
    }

    /// Checks that a leader replaces a member's data directory only after that member has been
    /// unresponsive for a while.
    pub(crate) fn check_bindings(&mut self, at: usize) -> Result<(), Violation> {
        let election_ticks = self.hosts[at].tuning.election_ticks;
        let Some(process) = &mut self.hosts[at].process else { return Ok(()) };
        let core = process.node.core();
        let before = process.bindings.last_id.replace(core.membership().last_id);
        let Some(before) = before.filter(|_| core.role() == RoleKind::Leader) else {
            return Ok(());
        };
        let tick_us = TICK_US * 1000 / self.options.clock_permille[at];
        // Half of the minimum that Raft waits, because a response may have been in flight.
        // That minimum is 10 election timeouts, but at most 500 ticks.
        let silence_us = u64::from(election_ticks * 10).min(500) / 2 * tick_us;
        for (id, learner) in &core.membership().learners {
            let Some(owner) = learner.replaces.filter(|_| id.0 > before) else { continue };
            let responded = process.bindings.responded_us.get(&owner).copied();
            self.coverage.count("binding: moved to another directory");
            if owner == core.id() || responded.is_some_and(|at| at + silence_us > self.now) {
                return Err(format!(
                    "n{}: {id} replaces {owner}, which responded at {responded:?}, at {}",
                    at + 1,
                    self.now
                ));
            }
        }
        Ok(())
    }

    /// Makes a node that has had no leader for a while query its peers for the membership.
    pub(crate) fn query_membership(&mut self, node: usize) {
        let timeout = self.hosts[node].tuning.election_ticks * 2;
        let Some(process) = &mut self.hosts[node].process else { return };
        if process.node.leader().is_some() {
            process.leaderless_ticks = 0;
        }
        if process.leaderless_ticks < timeout {
            return;
        }
        process.leaderless_ticks = 0;
        let id = process.node.core().id();
        let data = process.node.core().data();
        let memberships: Vec<MembershipAt> = (0..self.hosts.len())
            .filter(|&other| {
                other != node
                    && !self.hosts[other].is_misconfigured
                    && !self.hosts[node].is_misconfigured
            })
            .filter(|&other| !self.network.is_cut(node, other) && !self.network.is_cut(other, node))
            .filter(|&other| !self.network.misaddressed[node][other])
            .filter(|&other| self.hosts[other].paused_until <= self.now)
            .filter_map(|other| {
                let core = self.hosts[other].process.as_ref()?.node.core();
                Some(core.membership_at(core.hard_state().commit_index).clone())
            })
            .collect();
        for members in memberships {
            self.coverage.count("binding: membership queried");
            if members.membership.data.get(&id).is_some_and(|acting| *acting != data) {
                return self.supersede(node);
            }
            if let Some(process) = &mut self.hosts[node].process {
                process.input.reported.push(members);
            }
        }
    }

    /// Delivers a forged message from an unknown peer to every node.
    pub(crate) fn forge_everywhere(&mut self) -> Result<(), Violation> {
        (0..self.hosts.len()).try_for_each(|node| self.forge(node))
    }

    /// Delivers a Raft message from a non-member directly to a node, bypassing connection
    /// admission, and checks that it has no effect.
    fn forge(&mut self, node: usize) -> Result<(), Violation> {
        let Some((id, data, term)) = self.random_unknown_peer(node) else { return Ok(()) };
        let body = self.random_body();
        let now_ms = self.oracle.clock.now_us / 1000;
        let wall_ms = self.hosts[node].wall_ms;
        let now_ms = self.hosts[node].monotonic_ms(now_ms);
        let Some(process) = &mut self.hosts[node].process else { return Ok(()) };
        let to = process.node.core().id();
        let message = Message { from: id, data, to, term, body };
        let mut output = Output::default();
        // Drain the node's pending work first, so that any output is due to the forged message.
        let idle = || Input { now_ms: wall_ms, clock_ms: now_ms, ..Input::default() };
        // A node records its membership with its first Raft event, so pass one without an effect.
        process.node.step_in(&mut Input { unreachable: vec![NodeId(0)], ..idle() }, &mut output);
        process.work.append(&mut output.log_work);
        self.oracle.clock.check(node, &process.node, &mut process.seen.clock)?;
        let summary = |node: &quicraft::node::Node| {
            let core = node.core();
            let state = (core.hard_state(), core.role(), core.leader(), core.last_index());
            (state, node.members_version(), core.transferee())
        };
        let before = summary(&process.node);
        let mut forged = Output::default();
        let mut input = Input { messages: vec![(message.clone(), None)], ..idle() };
        process.node.step_in(&mut input, &mut forged);
        let after = summary(&process.node);
        let is_silent = forged.messages.is_empty()
            && forged.log_work.is_empty()
            && forged.conflicts.is_empty()
            && forged.send_snapshots.is_empty();
        if before != after || !is_silent {
            return Err(format!("n{}: {message:?} changed {before:?} to {after:?}", node + 1));
        }
        for (message, batches) in output.messages {
            self.send(&message, &batches);
        }
        self.write(node);
        Ok(())
    }

    /// A random node ID and data directory that this node must ignore, with a current or higher
    /// term.
    fn random_unknown_peer(&mut self, node: usize) -> Option<(NodeId, DataId, Term)> {
        let hosts = self.hosts.len() as u64;
        let id = NodeId(match self.rng.below(4) {
            0 => 1 + self.rng.below(hosts),
            1 => hosts + 1 + self.rng.below(5),
            2 => u64::MAX - self.rng.below(3),
            _ => self.rng.below(2) * 99,
        });
        let data = DataId(match self.rng.coin() {
            true => self.rng.next_u64(),
            // This may be a member's data directory ID under another node ID.
            false => 1001 + self.rng.below(hosts),
        });
        let jump = *self.rng.pick(&[0, 1, 1, 3]);
        let core = self.hosts[node].process.as_ref()?.node.core();
        let term = Term(core.hard_state().term.0 + jump);
        let state = core.roster().peer_state(id, data);
        if core.membership().is_bootstrapping() || id == core.id() {
            return None;
        }
        match state {
            PeerState::Unknown => self.coverage.count("forged: unknown peer"),
            PeerState::Removed => self.coverage.count("forged: removed member"),
            PeerState::DataDirMismatch => self.coverage.count("forged: clone of a member"),
            PeerState::Voter
            | PeerState::Learner
            | PeerState::Leaving
            | PeerState::InitialMember => {
                return None;
            }
        }
        Some((id, data, term))
    }

    fn random_body(&mut self) -> Body {
        let index = Index(self.rng.below(50));
        let term = Term(self.rng.below(10));
        match self.rng.below(11) {
            0 | 1 => Body::RequestVote {
                pre: self.rng.coin(),
                last_log_index: Index(1 << 40),
                last_log_term: Term(1 << 19),
                transfer: self.rng.coin(),
            },
            2 => Body::VoteReply { pre: self.rng.coin(), granted: self.rng.coin() },
            3 => Body::AppendEntries {
                prev_log_index: index,
                prev_log_term: term,
                commit_index: Index(1 << 40),
                entries: Vec::new(),
            },
            4 => Body::Appended { match_index: index },
            5 => Body::AppendRejected { prev_log_index: index, hint_index: index, hint_term: term },
            6 => Body::Heartbeat { commit_index: Index(1 << 40), round: self.rng.below(9) },
            7 => Body::HeartbeatReply { round: self.rng.below(99) },
            8 => Body::TimeoutNow,
            9 => Body::ReadIndex { id: ReadId(self.rng.next_u64()) },
            _ => Body::ReadIndexReply { id: ReadId(self.rng.next_u64()), index },
        }
    }

    /// Replaces a member that has lost its data, as an operator would once the faults have stopped.
    pub(crate) fn replace_lost(&mut self) {
        if let Some(node) = self.hosts.iter().position(|host| host.is_added_again) {
            return self.remove_and_add(node);
        }
        let Some(membership) = self.oracle.membership().cloned() else { return };
        let stopped = |&id: &NodeId| {
            self.hosts
                .get(host_index(id))
                .is_some_and(|host| host.is_superseded || host.is_misconfigured)
        };
        let replaced: Vec<NodeId> =
            membership.learners.values().filter_map(|learner| learner.replaces).collect();
        let next = membership.voters.iter().find(|id| stopped(id) && !replaced.contains(id));
        let Some(&id) = next else { return };
        let host = &mut self.hosts[host_index(id)];
        // With etcd's flags, only a member that still has its data directory replaces itself.
        if self.options.has_peer_urls() && host.directory > 1 {
            host.is_added_again = true;
        } else {
            self.request_replace(id);
        }
    }
}
