//! Seeded random runs with crashes, partitions, message loss, duplication and reordering, and slow
//! or hung disks. The Raft safety properties are checked after each step (`checks.rs`). At the end
//! all faults are healed and the cluster must make progress.

use std::collections::{BTreeMap, BTreeSet};

use harness::rng::Rng;
use harness::test_size;
use quicraft::raft::{
    Config, DataId, Effects, Event, ExitHint, Index, MemberKey, Message, NodeId, ReadId, RoleKind,
    Term,
};

use crate::actions::{Action, weights};
use crate::checks::Checks;
use crate::node::{Disk, Node};

/// A snapshot in flight.
#[derive(Clone, Copy, Debug)]
struct SnapshotInFlight {
    from: NodeId,
    to: NodeId,
    term: Term,
    last: (Index, Term),
}

struct World {
    rng: Rng,
    config: Config,
    voters: BTreeSet<NodeId>,
    up: BTreeMap<NodeId, Node>,
    down: BTreeMap<NodeId, Disk>,
    in_flight: Vec<Message>,
    snapshots: Vec<SnapshotInFlight>,
    cuts: BTreeSet<(NodeId, NodeId)>,
    /// A node that receives no ticks.
    asleep: Option<NodeId>,
    /// The relative frequency of each action, which varies by seed.
    weights: Vec<(Action, usize)>,
    checks: Checks,
    starts: u64,
    reads: u64,
    stamp: u32,
}

impl World {
    fn new(seed: u64) -> World {
        let mut rng = Rng::new(seed);
        let size = rng.choose(&[1, 2, 3, 3, 3, 4, 5, 5, 5]);
        let voters: BTreeSet<NodeId> = (1..=size).map(NodeId).collect();
        let config = Config {
            id: NodeId(0),
            data: DataId(0),
            member_key: MemberKey::Name,
            election_ticks: rng.choose(&[3, 5, 10]),
            heartbeat_ticks: rng.choose(&[1, 2]),
            seed: 0,
            append_bytes_max: rng.choose(&[1, 5000, 1 << 40]),
            append_entries_max: rng.choose(&[1, 1, 3, 64]),
            window_bytes_max: rng.choose(&[1, 10_000, 1 << 40]),
            uncommitted_bytes_max: rng.choose(&[10_000, 1 << 40]),
            has_leases: false,
        };
        let weights = weights(&mut rng);
        let down = voters.iter().map(|&id| (id, Disk::new(&voters))).collect();
        let mut world = World {
            rng,
            config,
            voters: voters.clone(),
            up: BTreeMap::new(),
            down,
            in_flight: Vec::new(),
            snapshots: Vec::new(),
            cuts: BTreeSet::new(),
            asleep: None,
            weights,
            checks: Checks::default(),
            starts: seed,
            reads: 0,
            stamp: 0,
        };
        for id in voters {
            world.restart(id);
        }
        world
    }

    fn act(&mut self) {
        let total = self.weights.iter().map(|&(_, weight)| weight).sum();
        let mut at = self.rng.index(total);
        let weights = self.weights.iter();
        let act = weights.copied().find_map(|(act, weight)| {
            let is_it = at < weight;
            at = at.wrapping_sub(weight);
            is_it.then_some(act)
        });
        let ids: Vec<NodeId> = self.voters.iter().copied().collect();
        let id = self.rng.choose(&ids);
        match act.expect("the weights add up") {
            Action::Deliver => self.deliver(true),
            Action::Duplicate => self.deliver(false),
            Action::Drop => drop(self.take_message()),
            Action::Tick if self.asleep == Some(id) => {}
            Action::Tick => self.step(id, Event::Tick),
            Action::Persist => self.persist(id),
            Action::Propose => self.propose(id),
            Action::Read => self.read(id),
            Action::DeliverSnapshot => self.deliver_snapshot(),
            Action::LoseSnapshot => self.lose_snapshot(),
            Action::Compact => self.compact(id),
            Action::Crash => self.crash(id),
            Action::CrashLeader => self.leaders().into_iter().for_each(|id| self.crash(id)),
            Action::Restart => self.restart(id),
            Action::Partition => self.partition(),
            Action::Isolate => self.isolate(),
            Action::Heal => {
                self.cuts.clear();
                self.asleep = None;
            }
            Action::Transfer => self.step(id, Event::Transfer(None)),
            Action::ExitHint => {
                let peer = self.rng.choose(&ids);
                self.step(id, Event::ExitHint(ExitHint { peer, round_trip_ms: 0 }));
            }
            Action::Unreachable => {
                let peer = self.rng.choose(&ids);
                self.step(id, Event::Unreachable(peer));
            }
        }
    }

    fn leaders(&self) -> Vec<NodeId> {
        let is_leader = |node: &Node| node.raft.role() == RoleKind::Leader;
        self.up.iter().filter(|(_, node)| is_leader(node)).map(|(&id, _)| id).collect()
    }

    fn step(&mut self, id: NodeId, event: Event) {
        let Some(node) = self.up.get_mut(&id) else { return };
        let effects = node.step(event);
        self.on_effects(id, effects);
    }

    fn on_effects(&mut self, id: NodeId, effects: Effects) {
        self.checks.after_step(id, &self.up, &self.down, &effects);
        for message in effects.messages {
            if !self.cuts.contains(&(message.from, message.to)) {
                self.in_flight.push(message);
            }
        }
        for to in effects.send_snapshots {
            let node = &self.up[&id];
            let term = node.raft.hard_state().term;
            self.snapshots.push(SnapshotInFlight { from: id, to, term, last: node.disk.snapshot });
        }
    }

    fn take_message(&mut self) -> Option<Message> {
        if self.in_flight.is_empty() {
            return None;
        }
        // Mostly in order, so that pipelining is tested, and sometimes in any order.
        let reach = self.rng.choose(&[1, 1, 4, self.in_flight.len()]).min(self.in_flight.len());
        let at = self.rng.index(reach);
        Some(self.in_flight.remove(at))
    }

    fn deliver(&mut self, takes: bool) {
        let Some(message) = self.take_message() else { return };
        if !takes {
            self.in_flight.push(message.clone());
        }
        if !self.cuts.contains(&(message.from, message.to)) {
            self.step(message.to, Event::Receive(message));
        }
    }

    fn persist(&mut self, id: NodeId) {
        let count = self.rng.choose(&[1, 2, usize::MAX]);
        let event = self.up.get_mut(&id).and_then(|node| node.persist(count));
        if let Some(event) = event {
            self.step(id, event);
        }
    }

    fn propose(&mut self, id: NodeId) {
        let count = self.rng.choose(&[1, 1, 5]);
        let leaders = self.leaders();
        let id = leaders.first().copied().filter(|_| self.rng.index(4) > 0).unwrap_or(id);
        let commands = (1..=count).map(|offset| self.stamp + offset).collect();
        self.stamp += count;
        self.step(id, Event::Propose(commands));
    }

    fn read(&mut self, id: NodeId) {
        let leaders = self.leaders();
        let id = if leaders.is_empty() || self.rng.index(2) == 0 {
            id
        } else {
            self.rng.choose(&leaders)
        };
        if self.up.contains_key(&id) {
            self.reads += 1;
            let read = ReadId(self.reads);
            self.checks.on_read_requested(read);
            self.step(id, Event::Read(read));
        }
    }

    fn deliver_snapshot(&mut self) {
        if self.snapshots.is_empty() {
            return;
        }
        let at = self.rng.index(self.snapshots.len());
        let again = self.rng.index(4) == 0;
        let snapshot = if again { self.snapshots[at] } else { self.snapshots.swap_remove(at) };
        let SnapshotInFlight { from, to, term, last: (index, index_term) } = snapshot;
        let is_there = self.up.contains_key(&to) && !self.cuts.contains(&(from, to));
        if is_there {
            let membership = quicraft::raft::Membership::of(self.voters.iter().copied());
            let data = DataId(from.0);
            let event = Event::SnapshotReceived { from, data, term, index, index_term, membership };
            self.step(to, event);
        }
        if !again {
            let index = is_there.then_some(index);
            self.step(from, Event::SnapshotSent { to, index });
        }
    }

    fn lose_snapshot(&mut self) {
        if let Some(SnapshotInFlight { from, to, .. }) = self.snapshots.pop() {
            self.step(from, Event::SnapshotSent { to, index: None });
        }
    }

    fn compact(&mut self, id: NodeId) {
        let Some(node) = self.up.get_mut(&id) else { return };
        let commit = node.raft.hard_state().commit_index.0;
        let index = Index(commit.saturating_sub(self.rng.choose(&[0, 0, 3])));
        if let Some(event) = node.compact(index) {
            self.step(id, event);
        }
    }

    fn crash(&mut self, id: NodeId) {
        let Some(mut node) = self.up.remove(&id) else { return };
        // Some writes may have reached the disk without being acknowledged.
        let done = self.rng.choose(&[0, 0, 1, 3]);
        let _unacked = node.persist(done);
        self.checks.on_crash(id);
        self.down.insert(id, node.crash());
    }

    fn restart(&mut self, id: NodeId) {
        let Some(disk) = self.down.remove(&id) else { return };
        self.starts += 1;
        let config = Config { id, data: DataId(id.0), seed: self.starts, ..self.config.clone() };
        self.up.insert(id, Node::new(config, disk));
        self.on_effects(id, Effects::default());
    }

    fn partition(&mut self) {
        let side: BTreeSet<NodeId> =
            self.voters.clone().into_iter().filter(|_| self.rng.index(2) == 0).collect();
        let one_way = self.rng.index(4) == 0;
        for &one in &side {
            for &other in self.voters.difference(&side) {
                self.cuts.insert((one, other));
                if !one_way {
                    self.cuts.insert((other, one));
                }
            }
        }
    }

    /// Partitions a leader, possibly with one more node, and stops its clock so that it does not
    /// notice being deposed. The other nodes commit or discard its last entries.
    fn isolate(&mut self) {
        let leaders = self.leaders();
        let Some(&leader) = leaders.last() else { return };
        let ids: Vec<NodeId> = self.voters.iter().copied().collect();
        let company = [leader, self.rng.choose(&ids)];
        let cut = |one: &NodeId, other: &NodeId| company.contains(one) != company.contains(other);
        for &one in &ids {
            let others = ids.iter().filter(|other| cut(&one, other));
            self.cuts.extend(others.map(|&other| (one, other)));
        }
        self.asleep = Some(leader);
    }

    /// Heals all faults, then requires that a proposal commits on every node and reads succeed.
    fn require_progress(&mut self) {
        self.cuts.clear();
        self.asleep = None;
        for id in self.voters.clone() {
            self.restart(id);
        }
        self.checks.reset_confirmed();
        let goal = Index(self.checks.committed() + 1);
        for round in 0..ROUNDS_MAX {
            self.fault_free_round(round);
            let all = self.up.values().all(|node| node.raft.hard_state().commit_index >= goal);
            if all && self.checks.reads_confirmed() >= READS_REQUIRED {
                return;
            }
        }
        panic!("no progress: {:#?}", self.up.values().map(|node| &node.raft).collect::<Vec<_>>());
    }

    fn fault_free_round(&mut self, round: usize) {
        for id in self.voters.clone() {
            self.step(id, Event::Tick);
            if round.is_multiple_of(8) {
                self.read(id);
            }
        }
        if round.is_multiple_of(4)
            && let Some(&leader) = self.leaders().last()
        {
            self.stamp += 1;
            self.step(leader, Event::Propose(vec![self.stamp]));
        }
        for _ in 0..4 {
            for id in self.voters.clone() {
                let event = self.up.get_mut(&id).and_then(|node| node.persist(usize::MAX));
                event.into_iter().for_each(|event| self.step(id, event));
            }
            for message in std::mem::take(&mut self.in_flight) {
                self.step(message.to, Event::Receive(message));
            }
        }
        while !self.snapshots.is_empty() {
            self.deliver_snapshot();
        }
    }
}

/// Prints the command that reproduces a failed run.
struct Replay(u64);

impl Drop for Replay {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("to reproduce: QUICRAFT_RAFT_SEED={} cargo test --test raft random", self.0);
        }
    }
}

fn run(seed: u64) {
    let _replay = Replay(seed);
    let mut world = World::new(seed);
    for _ in 0..STEPS {
        world.act();
    }
    world.require_progress();
}

fn number(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|text| text.parse().expect("the variable is a number"))
}

/// `QUICRAFT_RAFT_SEED` runs one seed, `QUICRAFT_RAFT_SEEDS` that many.
#[test]
fn random_runs_preserve_safety_and_liveness() {
    if let Some(seed) = number("QUICRAFT_RAFT_SEED") {
        return run(seed);
    }
    for seed in 0..number("QUICRAFT_RAFT_SEEDS").unwrap_or(test_size(50, 300)) {
        run(seed);
    }
}

/// Sized so that the test takes a few seconds in an unoptimized build.
const STEPS: usize = 4000;
/// Ticks within which a healed cluster must work.
const ROUNDS_MAX: usize = 600;
const READS_REQUIRED: u64 = 5;
