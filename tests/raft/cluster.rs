//! An in-memory cluster that advances only on script commands.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use quicraft::raft::{Bootstrap, Config, DataId, Event, Index, Membership, Message, NodeId};

use crate::node::{Disk, Node};
use crate::trace;

/// The nodes, the messages in flight, and the trace since it was last taken.
#[derive(Debug)]
pub(crate) struct Cluster {
    pub(crate) config: Config,
    /// Per-node overrides of the election timeout and the lease setting.
    pub(crate) settings: BTreeMap<NodeId, (u32, bool)>,
    pub(crate) voters: BTreeSet<NodeId>,
    pub(crate) nodes: BTreeMap<NodeId, Node>,
    pub(crate) crashed: BTreeMap<NodeId, Disk>,
    pub(crate) in_flight: VecDeque<Message>,
    pub(crate) cuts: BTreeSet<(NodeId, NodeId)>,
    starts: u64,
    out: String,
}

impl Cluster {
    pub(crate) fn new(config: Config, size: u64) -> Cluster {
        let mut cluster = Cluster::empty(config, size);
        for id in cluster.voters.clone() {
            cluster.start(id, Disk::new(&cluster.voters));
        }
        cluster
    }

    /// Creates a bootstrapping cluster, whose voters are not yet bound to data directories.
    pub(crate) fn bootstrapping(config: Config, size: u64) -> Cluster {
        let mut cluster = Cluster::empty(config, size);
        for id in cluster.voters.clone() {
            cluster.start_initial(id, DataId(id.0));
        }
        cluster
    }

    /// Starts an initial member with a new data directory.
    pub(crate) fn start_initial(&mut self, id: NodeId, data: DataId) {
        self.starts += 1;
        let config = Config { data, ..self.config_of(id) };
        let members = self.voters.iter().map(|&id| (id, crate::trace::name(id)));
        let membership = Membership::initial(Bootstrap::of(members));
        let disk = Disk { membership, ..Disk::new(&self.voters) };
        self.nodes.insert(id, Node::new(config, disk));
    }

    fn empty(config: Config, size: u64) -> Cluster {
        let voters: BTreeSet<NodeId> = (1..=size).map(NodeId).collect();
        Cluster {
            config,
            settings: BTreeMap::new(),
            voters,
            nodes: BTreeMap::new(),
            crashed: BTreeMap::new(),
            in_flight: VecDeque::new(),
            cuts: BTreeSet::new(),
            starts: 0,
            out: String::new(),
        }
    }

    pub(crate) fn take_trace(&mut self) -> String {
        std::mem::take(&mut self.out)
    }

    pub(crate) fn start(&mut self, id: NodeId, disk: Disk) {
        self.starts += 1;
        // Use the data directory that is bound to this member, if any node knows it.
        let known = self.nodes.values().filter_map(|node| node.raft.membership().data.get(&id));
        let data = known.copied().next().unwrap_or(DataId(id.0));
        let config = Config { data, ..self.config_of(id) };
        self.nodes.insert(id, Node::new(config, disk));
    }

    /// The configuration of a node that starts now.
    pub(crate) fn config_of(&self, id: NodeId) -> Config {
        let config = Config { id, seed: self.starts, ..self.config.clone() };
        match self.settings.get(&id) {
            Some(&(election_ticks, has_leases)) => Config { election_ticks, has_leases, ..config },
            None => config,
        }
    }

    /// Reports to a node the newest membership that any other node knows.
    pub(crate) fn report_membership(&mut self, id: NodeId) {
        let others = self.nodes.iter().filter(|(other, _)| **other != id);
        let known = others.map(|(_, node)| node.raft.membership_at(node.raft.last_index()).clone());
        let newest = known.max_by_key(|at| at.index).expect("another node is up");
        self.step(id, Event::MembershipReported(newest));
    }

    pub(crate) fn node(&mut self, id: NodeId) -> &mut Node {
        self.nodes.get_mut(&id).unwrap_or_else(|| panic!("{id} is down"))
    }

    /// Steps one node, and completes its writes unless its disk is in manual mode.
    pub(crate) fn step(&mut self, id: NodeId, event: Event) {
        self.step_once(id, event);
        while !self.node(id).is_manual && self.node(id).has_pending() {
            self.persist(id, usize::MAX);
        }
    }

    pub(crate) fn persist(&mut self, id: NodeId, count: usize) {
        if let Some(event) = self.node(id).persist(count) {
            self.step_once(id, event);
        }
    }

    fn step_once(&mut self, id: NodeId, event: Event) {
        let node = self.nodes.get_mut(&id).unwrap_or_else(|| panic!("{id} is down"));
        let before = node.raft.hard_state().commit_index;
        let effects = node.step(event);
        let after = node.raft.hard_state().commit_index;
        let promise_ms = node.raft.promise_ms();
        trace::effects(&mut self.out, id, &effects);
        if after != before {
            trace::line(&mut self.out, id, &format!("commits {after}"));
        }
        for message in effects.messages {
            self.out.push_str(&trace::message(&message));
            let is_cut = self.cuts.contains(&(message.from, message.to));
            self.out.push_str(if is_cut { " (lost)\n" } else { "\n" });
            if !is_cut {
                self.in_flight.push_back(message.with_promise(promise_ms));
            }
        }
    }

    /// Delivers the oldest matching message. Returns false if there is none.
    pub(crate) fn deliver_one(&mut self, wanted: impl Fn(&Message) -> bool) -> bool {
        let Some(at) = self.in_flight.iter().position(wanted) else { return false };
        let message = self.in_flight.remove(at).expect("just found");
        if self.nodes.contains_key(&message.to) {
            self.step(message.to, Event::Receive(message));
        }
        true
    }

    /// Delivers until no message is left.
    pub(crate) fn stabilize(&mut self) {
        for _ in 0..STABILIZE_MAX {
            if !self.deliver_one(|_| true) {
                return;
            }
        }
        panic!("the cluster does not stabilize:\n{}", self.out);
    }

    /// Delivers the snapshot of `from` to `to`, complete and durable.
    pub(crate) fn snapshot(&mut self, from: NodeId, to: NodeId, index: Option<Index>) {
        let sender = self.node(from);
        let term = sender.raft.hard_state().term;
        let (at, index_term) = sender.disk.snapshot;
        let index = index.unwrap_or(at);
        let index_term = if index == at {
            index_term
        } else {
            sender.raft.term_at(index).expect("the sender still knows the term")
        };
        let membership = sender.raft.membership().clone();
        let data = DataId(from.0);
        let event = Event::SnapshotReceived { from, data, term, index, index_term, membership };
        self.step(to, event);
        self.step(from, Event::SnapshotSent { to, index: Some(index) });
    }

    pub(crate) fn members(&mut self) {
        for (id, node) in &self.nodes {
            let text = trace::members(node.raft.membership());
            trace::line(&mut self.out, *id, &format!("membership: {text}"));
        }
    }

    pub(crate) fn status(&mut self) {
        for (id, node) in &self.nodes {
            let raft = &node.raft;
            let hard = raft.hard_state();
            let terms: Vec<String> = (1..=raft.last_index().0)
                .map(|i| raft.term_at(Index(i)).map_or("_".to_owned(), |term| term.to_string()))
                .collect();
            let line = format!(
                "{:?} t{} commit={} durable={} log=[{}]",
                raft.role(),
                hard.term,
                hard.commit_index,
                raft.durable_index(),
                terms.join(",")
            );
            trace::line(&mut self.out, *id, &line);
        }
    }
}

/// More messages than any script needs. Exceeding it indicates an endless exchange.
const STABILIZE_MAX: usize = 10_000;
