//! The simulation of one seed: its clock, its event queue, and the state that events change.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use harness::rng::Rng;
use quicraft::node::{Output, Response};
use quicraft::proto::command::Outcome;
use quicraft::raft::{Index, NodeId, RoleKind};

use crate::clients::Client;
use crate::coverage::Coverage;
use crate::event::{Event, ScheduledEvent};
use crate::history::Record;
use crate::host::{Host, Process};
use crate::member_rules::MemberRules;
use crate::network::Network;
use crate::options::{JOINERS_MAX, Options};
use crate::oracle::{Oracle, Violation};
use crate::watchers::Watch;
use crate::work::TurnStart;
use crate::workloads;

pub(crate) struct World {
    pub(crate) options: Options,
    pub(crate) rng: Rng,
    pub(crate) now: u64,
    queue: BinaryHeap<Reverse<ScheduledEvent>>,
    next_event: u64,
    pub(crate) hosts: Vec<Host>,
    pub(crate) network: Network,
    pub(crate) clients: Vec<Client>,
    pub(crate) keys: Vec<Vec<u8>>,
    pub(crate) records: Vec<Record>,
    pub(crate) watches: Vec<Watch>,
    pub(crate) next_request: u64,
    pub(crate) oracle: Oracle,
    pub(crate) coverage: Coverage,
    /// The time and content of the last response to [`crate::wan::PROBE`].
    pub(crate) probed: Option<(u64, Response)>,
    /// The total time for which all machines were suspended while their clocks kept running.
    pub(crate) slept_us: u64,
    /// A hash of all events so far, used to detect nondeterminism.
    pub(crate) trace: u64,
    pub(crate) events: u64,
    /// Whether fault injection has started.
    pub(crate) has_nemesis: bool,
    /// Whether fault injection has stopped, so that the cluster must make progress.
    pub(crate) is_healed: bool,
}

impl World {
    pub(crate) fn new(options: Options) -> Result<World, Violation> {
        let batch_items = if options.work.is_sliced() { 1 + options.seed % 8 } else { 0 };
        quicraft::batch_size::shrink(batch_items as usize);

        let mut rng = Rng::new(options.seed ^ 0x5157);
        let hosts: Vec<_> = (0..options.nodes).map(|id| Host::new(id, &options)).collect();
        let clients = workloads::clients(&options, &mut rng);
        let keys: Vec<_> = (0..options.keys).map(|key| format!("key{key}").into_bytes()).collect();
        let watches = (0..options.watches).map(|_| Watch::new(&keys, &mut rng)).collect();
        let mut world = World {
            network: Network::new(options.net.clone(), options.nodes + JOINERS_MAX),
            rng,
            now: 0,
            queue: BinaryHeap::new(),
            next_event: 0,
            hosts,
            clients,
            watches,
            keys,
            records: Vec::new(),
            next_request: 1,
            oracle: Oracle::default(),
            coverage: Coverage::default(),
            probed: None,
            slept_us: 0,
            trace: 0,
            events: 0,
            has_nemesis: false,
            is_healed: false,
            options,
        };
        world.coverage.count(size_name(world.options.nodes));
        world.init_versions();
        world.oracle.member_rules = MemberRules::new(world.options.member_key);
        (0..world.hosts.len()).try_for_each(|node| world.init(node))?;
        for client in 0..world.clients.len() {
            world.schedule(1000, Event::ClientSend { client, request: 0 });
        }
        for number in 0..world.watches.len() {
            world.schedule(1000, Event::Watch { number });
        }
        if world.options.starts_alone {
            // Each lost or reordered message costs a learner one fsync, so one with a slow disk
            // would never catch up. Other seeds add members under faults.
            world.network.deliver_in_order();
            world.grow()?;
            world.network =
                Network::new(world.options.net.clone(), world.options.nodes + JOINERS_MAX);
        }
        world.has_nemesis = true;
        world.schedule(world.options.nemesis_us, Event::Nemesis);
        Ok(world)
    }

    /// Initializes a node's data directory, and starts the node if it takes part in the bootstrap.
    fn init(&mut self, node: usize) -> Result<(), Violation> {
        let Options { starts_alone, late_members, .. } = self.options;
        if starts_alone && node > 0 {
            self.hosts[node].init_learner(&self.options);
            return Ok(());
        }
        if self.options.has_peer_urls() && !starts_alone && node < late_members {
            self.start_late(node);
            if self.rng.coin() {
                // The node is started with `--initial-cluster-state=existing`.
                self.hosts[node].is_joining = true;
                self.hosts[node].init_learner(&self.options);
                return Ok(());
            }
        }
        self.hosts[node].init(&self.options)?;
        self.start(node)
    }

    pub(crate) fn schedule(&mut self, delay: u64, event: Event) {
        self.schedule_at(self.now + delay, event);
    }

    pub(crate) fn schedule_at(&mut self, at: u64, event: Event) {
        self.next_event += 1;
        self.queue.push(Reverse(ScheduledEvent {
            at,
            number: self.next_event,
            event: Box::new(event),
        }));
    }

    /// Advances to the next event and handles it.
    pub(crate) fn step(&mut self) -> Result<(), Violation> {
        let Reverse(due) = self.queue.pop().expect("ticks never end");
        (self.now, self.oracle.clock.now_us) = (due.at, due.at + self.slept_us);
        self.events += 1;
        self.note(due.number ^ due.at << 20);
        match *due.event {
            Event::Tick { node, epoch } => self.tick(node, epoch),
            Event::Turn { node, epoch } => self.turn(node, epoch)?,
            Event::Deliver { to, directory, hello, bytes } => {
                self.deliver((to, directory), &hello, &bytes)?;
            }
            Event::Synced { node, epoch } => self.synced(node, epoch)?,
            Event::Compacted { node, epoch } => self.compacted(node, epoch),
            Event::Checkpointed { node, epoch } => self.checkpointed(node, epoch),
            Event::SnapshotChunk(send) => self.deliver_chunk(send),
            Event::SnapshotReported { node, to, sent, epoch } => {
                if let Some(process) = self.hosts[node].alive(epoch) {
                    process.input.snapshots_sent.push((NodeId(to as u64 + 1), sent));
                    self.wake(node, 10);
                }
            }
            Event::ClientReceive { client, request, response } => {
                self.on_reply(client, request, response)?
            }
            Event::ClientSend { client, request } => self.client_send(client, request),
            Event::Forwarded { from, to, number, body } => {
                self.take_forwarded((from, to), number, body);
            }
            Event::ForwardResponse { node, number, response } => {
                self.relay_response(node, number, response);
            }
            Event::Watch { number } => self.connect_watch(number),
            Event::Nemesis => {
                if !self.is_healed {
                    self.maybe_move();
                    self.maybe_promote();
                    self.maybe_manage_urls();
                    self.inject_fault()?;
                    let wait = self.rng.spread(self.options.nemesis_us);
                    self.schedule(wait, Event::Nemesis);
                }
            }
            Event::RollBack => self.roll_back(),
            Event::Start { node } => self.start(node)?,
            Event::Repair { node, epoch } => self.repair(node, epoch)?,
            Event::CloneTick { node } => self.tick_clone(node)?,
            // Healing has already removed the limit, and a small disk must not get it back.
            Event::Free { .. } if self.is_healed => {}
            Event::Free { node } => self.hosts[node].free_disk(&self.options),
        }
        Ok(())
    }

    pub(crate) fn note(&mut self, what: u64) {
        self.trace = (self.trace ^ what).wrapping_mul(0x0100_0000_01B3).rotate_left(23);
    }

    pub(crate) fn start(&mut self, node: usize) -> Result<(), Violation> {
        let is_absent = self.now < self.hosts[node].absent_until && !self.is_healed;
        if is_absent || self.hosts[node].is_dead || self.retries_join(node) {
            return Ok(());
        }
        self.maybe_restore_image(node);
        let host = &mut self.hosts[node];
        if host.process.is_some() || host.repair.is_some() || host.is_superseded {
            return Ok(());
        }
        if self.options.retunes && self.rng.coin() {
            host.tuning = self.options.tuning[node].randomized(&mut self.rng);
        }
        let has_started = host.start(&self.options, &mut self.coverage)?;
        self.started(node, has_started);
        Ok(())
    }

    pub(crate) fn started(&mut self, node: usize, has_started: bool) {
        let host = &self.hosts[node];
        let epoch = host.epoch;
        if host.repair.is_some() {
            self.schedule(1000, Event::Repair { node, epoch });
        } else if has_started {
            self.note_version(node);
            if self.has_compressed_file(node) {
                self.coverage.count("eviction: compressed value recovered in a file");
            }
            self.schedule(0, Event::Tick { node, epoch });
        } else if !self.hosts[node].is_dead {
            self.restart_later(node);
        }
    }

    fn tick(&mut self, node: usize, epoch: u64) {
        let wait = TICK_US * 1000 / self.options.clock_permille[node];
        let now = self.now;
        let host = &mut self.hosts[node];
        let paused_until = host.paused_until;
        host.wall_ms += TICK_US / 1000;
        let may_idle = self.rng.permille(50);
        let was_full = may_idle && host.may_be_full();
        let Some(process) = host.alive(epoch) else { return };
        match process.tick(may_idle) {
            Ok(false) => {}
            Ok(true) => self.hosts[node].commit_bounds.synced(was_full),
            Err(_) => {
                self.crash(node, false);
                return self.restart_later(node);
            }
        }
        self.update_connections(node);
        self.query_membership(node);
        self.maintain_files(node);
        self.repair_values(node);
        // As in the real driver, idle ticks wait for the next turn.
        let is_due = |process: &Process| process.input.ticks > process.input.idle_ticks;
        if self.hosts[node].process.as_ref().is_some_and(is_due) {
            self.wake(node, 0);
        }
        // A paused process gets only one tick when it resumes, as with the real driver's ticker.
        self.schedule_at((now + wait).max(paused_until), Event::Tick { node, epoch });
    }

    pub(crate) fn wake(&mut self, node: usize, delay: u64) {
        let epoch = self.hosts[node].epoch;
        let paused_until = self.hosts[node].paused_until;
        let Some(process) = &mut self.hosts[node].process else { return };
        if !process.turn_is_due {
            process.turn_is_due = true;
            let at = (self.now + delay).max(paused_until).max(process.busy_until);
            self.schedule_at(at, Event::Turn { node, epoch });
        }
    }

    fn turn(&mut self, at: usize, epoch: u64) -> Result<(), Violation> {
        if self.hosts[at].paused_until > self.now {
            let until = self.hosts[at].paused_until;
            self.schedule_at(until, Event::Turn { node: at, epoch });
            return Ok(());
        }
        let wall_ms = self.hosts[at].wall_ms;
        let now_ms = self.hosts[at].monotonic_ms(self.oracle.clock.now_us / 1000);
        let Some(process) = self.hosts[at].alive(epoch) else { return Ok(()) };
        process.start_turn(wall_ms, now_ms, self.options.protocol.uncommitted_bytes_max);
        let mut output = Output::default();
        let has_ticked = process.input.ticks > 0;
        let last_index = process.node.core().last_index();
        process.input.has_watchers = process.watches.hub.watchers() > 0;
        let start = TurnStart::of(&process.node, &process.input);
        process.node.step_in(&mut process.input, &mut output);
        self.oracle.proposal_times.record(&process.node, last_index, wall_ms);
        process.work.append(&mut output.log_work);
        let messages = std::mem::take(&mut output.messages);
        let send_snapshots = std::mem::take(&mut output.send_snapshots);
        process.node.step_out(&mut output);
        output.responses.send();
        let responses = process.take_responses();
        process.input.compacted.extend(output.catch_up.take().map(|part| Some(part.run())));
        process.input.value_reads.extend(output.value_reads.drain(..).map(|job| job.run()));
        process.spare = output.unused_arenas.pop().or(process.spare.take());
        let has_more_work = output.has_more_work || !process.input.value_reads.is_empty();
        self.charge_work(at, &start);
        if has_more_work {
            self.wake(at, 1);
        }
        if let Some(found) = output.divergences.first() {
            return Err(format!("n{}: {found:?}", at + 1));
        }
        if let Some(hash) = output.state_hash {
            self.broadcast_state_hash(at, hash);
        }
        self.start_checkpoint((at, epoch), &mut output);
        self.write_turn(at, has_ticked);
        if let Some((peer, index)) = output.conflicts.first() {
            return Err(format!("n{}: {peer} contradicts the committed entry {index}", at + 1));
        }
        self.send_resources(at, std::mem::take(&mut output.resources));
        for (message, batches) in messages {
            self.send(&message, &batches);
        }
        self.forward(at, std::mem::take(&mut output.forwards));
        for to in send_snapshots {
            if (to.0 as usize) <= self.hosts.len() {
                self.send_snapshot(at, to.0 as usize - 1, epoch);
            }
        }
        self.check(at, &responses)?;
        self.advance_watches(at)?;
        for (to, response) in responses {
            self.respond(at, to, response);
        }
        self.end_turn(at, &output)
    }

    /// Stops, upgrades or crashes the node, if its output or the fault schedule requires it.
    fn end_turn(&mut self, at: usize, output: &Output) -> Result<(), Violation> {
        if let Some(index) = output.unknown {
            return Err(format!("n{}: entry {index} is not a valid command", at + 1));
        }
        if output.lost.is_some() {
            return self.stop_outdated(at);
        }
        if output.level.is_some() {
            self.upgrade(at);
        }
        if output.failure.is_some() {
            // The node could not read committed entries, which only injected corruption excuses.
            if !self.hosts[at].is_corrupt {
                return Err(format!("n{}: {:?}", at + 1, output.failure));
            }
            self.crash(at, false);
            self.restart_later(at);
        }
        self.maybe_interrupt_command(at)
    }

    /// Runs all invariant checks on a node after a turn.
    fn check(&mut self, at: usize, responses: &[((u64, u64), Response)]) -> Result<(), Violation> {
        let is_corrupt = self.hosts[at].is_corrupt;
        if self.hosts[at].is_misconfigured {
            return self.check_misconfigured(at);
        }
        let Some(process) = &mut self.hosts[at].process else { return Ok(()) };
        let node = &process.node;
        let seen = &mut process.seen;
        self.oracle.clock.check(at, node, &mut seen.clock)?;
        let durable = node.core().durable_index().0;
        let newly_committed = self.oracle.committed() + 1..=node.core().hard_state().commit_index.0;
        if is_corrupt && newly_committed.into_iter().any(|index| node.entry(Index(index)).is_err())
        {
            // The node hit injected corruption at runtime and cannot read its committed entries.
            self.crash(at, false);
            self.restart_later(at);
            return Ok(());
        }
        let uncommitted = node.core().uncommitted_bytes();
        if uncommitted > seen.uncommitted_max {
            return Err(format!("n{}: too many uncommitted bytes: {uncommitted}", at + 1));
        }
        self.oracle.check(at, node, seen, &mut self.coverage)?;
        self.hosts[at].durable = self.hosts[at].durable.max(durable);
        let revisions = responses.iter().filter_map(|(_, response)| match response {
            Response::Applied(
                Outcome::Written { revision, .. } | Outcome::Transacted { revision, .. },
            ) => Some(*revision),
            _ => None,
        });
        for revision in revisions {
            // A write that changed nothing reports the previous revision. Its outcome could have
            // been decided at that revision's entry, so check that entry.
            let index = self.oracle.model.state.created_by(revision).index;
            let holding = self.hosts.iter().filter(|host| host.durable >= index);
            let holders = holding.map(|host| NodeId(host.id as u64 + 1)).collect();
            self.coverage.count("check: write acknowledged by a majority of disks");
            // The leader's membership may not be committed yet.
            let own = self.hosts[at].process.as_ref().map(|it| it.node.core().membership());
            let has_quorum = own.is_some_and(|members| members.has_quorum(&holders));
            if !has_quorum && !self.oracle.has_quorum(index, &holders) {
                return Err(format!(
                    "n{}: revision {revision} is acknowledged but durable only on {holders:?}",
                    at + 1
                ));
            }
        }
        self.check_bindings(at)?;
        if self.options.has_moves {
            self.check_addresses()?;
        }
        self.start_joiners();
        self.stop_superseded(at);
        Ok(())
    }

    pub(crate) fn crash(&mut self, node: usize, power: bool) {
        let may_tear = self.may_corrupt(node);
        self.hosts[node].crash(power, may_tear, &mut self.rng, &mut self.coverage);
    }

    pub(crate) fn restart_later(&mut self, node: usize) {
        let wait = self.rng.between(1000, 500_000);
        self.schedule(wait, Event::Start { node });
    }

    /// The leader with the highest term, if there is one.
    pub(crate) fn leader(&self) -> Option<usize> {
        let leads = |host: &&Host| {
            host.process.as_ref().is_some_and(|process| process.node.role() == RoleKind::Leader)
        };
        let term = |host: &&Host| host.process.as_ref().map(|process| process.node.term());
        self.hosts.iter().filter(leads).max_by_key(term).map(|host| host.id)
    }
}

fn size_name(nodes: usize) -> &'static str {
    ["size: 1", "size: 2", "size: 3", "size: 4", "size: 5", "size: 6", "size: 7"][nodes - 1]
}

/// The duration of one Raft tick.
pub(crate) const TICK_US: u64 = 10_000;
