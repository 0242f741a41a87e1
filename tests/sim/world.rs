//! The simulation of one seed: its clock, its event queue, and the state that events change.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use quicraft::node::{Output, Response};
use quicraft::proto::command::Outcome;
use quicraft::raft::{Index, NodeId, RoleKind};

use crate::cell::Cell;
use crate::clients::Client;
use crate::coverage::Coverage;
use crate::event::{Due, Event};
use crate::history::Record;
use crate::minds;
use crate::network::Network;
use crate::options::{JOINERS_MAX, Options};
use crate::rng::Rng;
use crate::truth::{Broken, Truth};
use crate::watchers::Watch;

pub(crate) struct World {
    pub(crate) options: Options,
    pub(crate) rng: Rng,
    pub(crate) now: u64,
    queue: BinaryHeap<Reverse<Due>>,
    next_event: u64,
    pub(crate) cells: Vec<Cell>,
    pub(crate) network: Network,
    pub(crate) clients: Vec<Client>,
    pub(crate) keys: Vec<Vec<u8>>,
    pub(crate) records: Vec<Record>,
    pub(crate) watches: Vec<Watch>,
    pub(crate) next_request: u64,
    pub(crate) truth: Truth,
    pub(crate) coverage: Coverage,
    /// The time and content of the last response to [`crate::wan::PROBE`].
    pub(crate) probed: Option<(u64, Response)>,
    /// The total time for which all machines were suspended while their clocks kept running.
    pub(crate) slept_us: u64,
    /// A hash of all events so far, used to detect nondeterminism.
    pub(crate) trace: u64,
    pub(crate) events: u64,
    /// Whether fault injection has stopped, so that the cluster must make progress.
    pub(crate) is_calm: bool,
}

impl World {
    pub(crate) fn new(options: Options) -> Result<World, Broken> {
        let mut rng = Rng::new(options.seed ^ 0x5157);
        let cells: Vec<_> = (0..options.nodes).map(|id| Cell::new(id, &options)).collect();
        let clients = minds::clients(&options, &mut rng);
        let keys: Vec<_> = (0..options.keys).map(|key| format!("key{key}").into_bytes()).collect();
        let watches = (0..options.watches).map(|_| Watch::new(&keys, &mut rng)).collect();
        let mut world = World {
            network: Network::new(options.net.clone(), options.nodes + JOINERS_MAX),
            rng,
            now: 0,
            queue: BinaryHeap::new(),
            next_event: 0,
            cells,
            clients,
            watches,
            keys,
            records: Vec::new(),
            next_request: 1,
            truth: Truth::default(),
            coverage: Coverage::default(),
            probed: None,
            slept_us: 0,
            trace: 0,
            events: 0,
            is_calm: false,
            options,
        };
        world.coverage.count(size_name(world.options.nodes));
        world.begin_versions();
        for node in 0..world.cells.len() {
            world.cells[node].init(&world.options)?;
            world.start(node)?;
        }
        for client in 0..world.clients.len() {
            world.schedule(1000, Event::Ask { client, request: 0 });
        }
        for number in 0..world.watches.len() {
            world.schedule(1000, Event::Watch { number });
        }
        world.schedule(world.options.nemesis_us, Event::Nemesis);
        Ok(world)
    }

    pub(crate) fn schedule(&mut self, delay: u64, event: Event) {
        self.schedule_at(self.now + delay, event);
    }

    pub(crate) fn schedule_at(&mut self, at: u64, event: Event) {
        self.next_event += 1;
        self.queue.push(Reverse(Due { at, number: self.next_event, event }));
    }

    /// Advances to the next event and handles it.
    pub(crate) fn step(&mut self) -> Result<(), Broken> {
        let Reverse(due) = self.queue.pop().expect("ticks never end");
        (self.now, self.truth.clock.now_us) = (due.at, due.at + self.slept_us);
        self.events += 1;
        self.note(due.number ^ due.at << 20);
        match due.event {
            Event::Tick { node, life } => self.tick(node, life),
            Event::Turn { node, life } => self.turn(node, life)?,
            Event::Deliver { to, directory, hello, bytes } => {
                self.deliver((to, directory), &hello, &bytes)?;
            }
            Event::Synced { node, life } => self.synced(node, life)?,
            Event::Compacted { node, life } => self.compacted(node, life),
            Event::Checkpointed { node, life } => self.checkpointed(node, life),
            Event::Piece(shipment) => self.ship(shipment),
            Event::SnapshotReported { node, to, sent, life } => {
                if let Some(running) = self.cells[node].alive(life) {
                    running.input.snapshots_sent.push((NodeId(to as u64 + 1), sent));
                    self.wake(node, 10);
                }
            }
            Event::Hear { client, request, answer } => self.hear(client, request, answer)?,
            Event::Ask { client, request } => self.ask(client, request),
            Event::Forwarded { from, to, number, body } => {
                self.take_forwarded((from, to), number, body);
            }
            Event::ForwardAnswered { node, number, answer } => {
                self.hand_back(node, number, answer);
            }
            Event::Watch { number } => self.seat_watch(number),
            Event::Nemesis => {
                if !self.is_calm {
                    self.act()?;
                    let wait = self.rng.spread(self.options.nemesis_us);
                    self.schedule(wait, Event::Nemesis);
                }
            }
            Event::Start { node } => self.start(node)?,
            Event::Repair { node, life } => self.repair(node, life)?,
            Event::Free { node } => self.cells[node].free_disk(&self.options),
        }
        Ok(())
    }

    pub(crate) fn note(&mut self, what: u64) {
        self.trace = (self.trace ^ what).wrapping_mul(0x0100_0000_01B3).rotate_left(23);
    }

    pub(crate) fn start(&mut self, node: usize) -> Result<(), Broken> {
        let cell = &mut self.cells[node];
        if cell.running.is_some() || cell.repair.is_some() || cell.is_dead || cell.is_unseated {
            return Ok(());
        }
        if self.options.retunes && self.rng.coin() {
            cell.tuning = self.options.tuning[node].redrawn(&mut self.rng);
        }
        let has_started = cell.start(&self.options, &mut self.coverage)?;
        self.started(node, has_started);
        Ok(())
    }

    pub(crate) fn started(&mut self, node: usize, has_started: bool) {
        let cell = &self.cells[node];
        let life = cell.life;
        if cell.repair.is_some() {
            self.schedule(1000, Event::Repair { node, life });
        } else if has_started {
            self.note_version(node);
            self.schedule(0, Event::Tick { node, life });
        } else if !self.cells[node].is_dead {
            self.restart_later(node);
        }
    }

    fn tick(&mut self, node: usize, life: u64) {
        let wait = TICK_US * 1000 / self.options.clock_permille[node];
        let now = self.now;
        let cell = &mut self.cells[node];
        let paused_until = cell.paused_until;
        cell.wall_ms += TICK_US / 1000;
        let lacked_room = cell.may_lack_room();
        let Some(running) = cell.alive(life) else { return };
        match running.tick(self.rng.permille(50)) {
            Ok(false) => {}
            Ok(true) => self.cells[node].known.synced(lacked_room),
            Err(_) => {
                self.crash(node, false);
                return self.restart_later(node);
            }
        }
        self.look_around(node);
        self.wake(node, 0);
        // A paused process gets only one tick when it resumes, as with the real driver's ticker.
        self.schedule_at((now + wait).max(paused_until), Event::Tick { node, life });
    }

    pub(crate) fn wake(&mut self, node: usize, delay: u64) {
        let (life, paused_until) = (self.cells[node].life, self.cells[node].paused_until);
        let Some(running) = &mut self.cells[node].running else { return };
        if !running.turn_is_due {
            running.turn_is_due = true;
            let at = (self.now + delay).max(paused_until);
            self.schedule_at(at, Event::Turn { node, life });
        }
    }

    fn turn(&mut self, at: usize, life: u64) -> Result<(), Broken> {
        if self.cells[at].paused_until > self.now {
            let until = self.cells[at].paused_until;
            self.schedule_at(until, Event::Turn { node: at, life });
            return Ok(());
        }
        let now_ms = self.truth.clock.now_us / 1000;
        let (wall_ms, now_ms) = (self.cells[at].wall_ms, self.cells[at].monotonic_ms(now_ms));
        let Some(running) = self.cells[at].alive(life) else { return Ok(()) };
        running.begin_turn(wall_ms, now_ms, self.options.protocol.uncommitted_bytes_max);
        let (mut output, has_ticked) = (Output::default(), running.input.ticks > 0);
        running.node.step_in(&mut running.input, &mut output);
        running.work.append(&mut output.log_work);
        let messages = std::mem::take(&mut output.messages);
        let send_snapshots = std::mem::take(&mut output.send_snapshots);
        running.node.step_out(&mut output);
        let answers = running.answers();
        running.input.compacted.extend(output.catch_up.take().map(|part| Some(part.run())));
        running.spare = output.unread.pop().or(running.spare.take());
        if output.again {
            self.wake(at, 1);
        }
        if let Some(found) = output.divergences.first() {
            return Err(format!("n{}: {found:?}", at + 1));
        }
        if let Some(hash) = output.state_hash {
            self.tell_state_hash(at, hash);
        }
        self.begin_checkpoint((at, life), &mut output);
        self.write_turn(at, has_ticked);
        if let Some((peer, index)) = output.conflicts.first() {
            return Err(format!("n{}: {peer} contradicts the committed entry {index}", at + 1));
        }
        for (message, batches) in messages {
            self.send(&message, &batches);
        }
        self.forward(at, std::mem::take(&mut output.forwards));
        for to in send_snapshots {
            if (to.0 as usize) <= self.cells.len() {
                self.send_snapshot(at, to.0 as usize - 1, life);
            }
        }
        self.check(at, &answers)?;
        self.tell_watches(at)?;
        for (to, answer) in answers {
            self.answer(at, to, answer);
        }
        if let Some(index) = output.unknown {
            return Err(format!("n{}: entry {index} is not a valid command", at + 1));
        }
        if output.level.is_some() {
            self.renew(at);
        }
        if output.failure.is_some() {
            // The node could not read committed entries, which only injected corruption excuses.
            if !self.cells[at].is_damaged {
                return Err(format!("n{}: {:?}", at + 1, output.failure));
            }
            self.crash(at, false);
            self.restart_later(at);
        }
        Ok(())
    }

    /// Runs all invariant checks on a node after a turn.
    fn check(&mut self, at: usize, answers: &[((u64, u64), Response)]) -> Result<(), Broken> {
        let is_damaged = self.cells[at].is_damaged;
        if self.cells[at].is_odd {
            return self.check_odd(at);
        }
        let Some(running) = &mut self.cells[at].running else { return Ok(()) };
        let (node, seen) = (&running.node, &mut running.seen);
        self.truth.clock.look(at, node, &mut seen.clock)?;
        let durable = node.core().durable_index().0;
        let news = self.truth.committed() + 1..=node.core().hard_state().commit_index.0;
        if is_damaged && news.into_iter().any(|index| node.entry(Index(index)).is_err()) {
            // The node hit injected corruption at runtime and cannot read its committed entries.
            self.crash(at, false);
            self.restart_later(at);
            return Ok(());
        }
        let uncommitted = node.core().uncommitted_bytes();
        if uncommitted > seen.uncommitted_max {
            return Err(format!("n{}: too many uncommitted bytes: {uncommitted}", at + 1));
        }
        self.truth.check(at, node, seen, &mut self.coverage)?;
        self.cells[at].durable = self.cells[at].durable.max(durable);
        let revisions = answers.iter().filter_map(|(_, answer)| match answer {
            Response::Applied(
                Outcome::Written { revision, .. } | Outcome::Transacted { revision, .. },
            ) => Some(*revision),
            _ => None,
        });
        for revision in revisions {
            // A write that changed nothing reports the previous revision. Its outcome could have
            // been decided at that revision's entry, so check that entry.
            let index = self.truth.model.state.made_by(revision).index;
            let holding = self.cells.iter().filter(|cell| cell.durable >= index);
            let holders = holding.map(|cell| NodeId(cell.id as u64 + 1)).collect();
            self.coverage.count("check: write acknowledged by a majority of disks");
            // The leader's membership may not be committed yet.
            let own = self.cells[at].running.as_ref().map(|it| it.node.core().membership());
            let is_held = own.is_some_and(|members| members.has_quorum(&holders));
            if !is_held && !self.truth.has_quorum(index, &holders) {
                return Err(format!(
                    "n{}: revision {revision} is acknowledged but durable only on {holders:?}",
                    at + 1
                ));
            }
        }
        self.check_places(at)?;
        self.take_in_joiners();
        self.stop_unseated(at);
        Ok(())
    }

    pub(crate) fn crash(&mut self, node: usize, power: bool) {
        let may_tear = self.may_damage(node);
        self.cells[node].crash(power, may_tear, &mut self.rng, &mut self.coverage);
    }

    pub(crate) fn restart_later(&mut self, node: usize) {
        let wait = self.rng.between(1000, 500_000);
        self.schedule(wait, Event::Start { node });
    }

    /// The leader with the highest term, if there is one.
    pub(crate) fn leader(&self) -> Option<usize> {
        let leads = |cell: &&Cell| {
            cell.running.as_ref().is_some_and(|running| running.node.role() == RoleKind::Leader)
        };
        let term = |cell: &&Cell| cell.running.as_ref().map(|running| running.node.term());
        self.cells.iter().filter(leads).max_by_key(term).map(|cell| cell.id)
    }
}

fn size_name(nodes: usize) -> &'static str {
    ["size: 1", "size: 2", "size: 3", "size: 4", "size: 5", "size: 6", "size: 7"][nodes - 1]
}

/// The duration of one Raft tick.
pub(crate) const TICK_US: u64 = 10_000;
