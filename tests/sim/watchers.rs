//! Watch clients. Each watches a key range through a node's real hub, and resumes on another node
//! when its node stops, when its connection breaks, or at random.
//!
//! A watch must receive exactly the model's changes, in order, and must have missed none by the end
//! of the run.

use std::sync::Arc;

use quicraft::node::ReadView;
use quicraft::proto::client::ChangeKinds;
use quicraft::proto::command::Revision;
use quicraft::proto::range::KeyRange;
use quicraft::watch::{Compacted, Hub, Notifier, WatchSpec, Watcher};

use crate::coverage::Coverage;
use crate::event::Event;
use crate::rng::Rng;
use crate::state::{Row, State};
use crate::truth::Broken;
use crate::world::World;

pub(crate) struct Watch {
    from: Vec<u8>,
    /// Whether only the key `from` is watched, rather than all keys starting at it.
    is_one: bool,
    /// The first revision that the client has not received yet.
    next: u64,
    seat: Option<Seat>,
}

/// A watch client's connection to one node.
struct Seat {
    node: usize,
    life: u64,
    watcher: Watcher,
    /// Whether the watcher was notified or has more changes to read.
    has_news: bool,
}

/// The server-side watch state of a node.
pub(crate) struct Watches {
    hub: Arc<Hub>,
    bell: Arc<Notifier>,
    /// The previous turn's read view, which a frontend may still use after the hub has advanced.
    earlier: Option<ReadView>,
}

impl Default for Watches {
    fn default() -> Watches {
        Watches { hub: Arc::new(Hub::new(7)), bell: Arc::default(), earlier: None }
    }
}

impl Watch {
    pub(crate) fn new(keys: &[Vec<u8>], rng: &mut Rng) -> Watch {
        let from = if rng.coin() { Vec::new() } else { rng.pick(keys).clone() };
        let is_one = !from.is_empty() && rng.coin();
        Watch { from, is_one, next: rng.between(1, 30), seat: None }
    }

    fn keys(&self) -> KeyRange<'_> {
        match self.is_one {
            true => KeyRange::key(&self.from),
            false => KeyRange::between(&self.from, None),
        }
    }

    /// Reads the next batch of changes and compares it with the model.
    fn read(
        &mut self,
        ticket: &ReadView,
        state: &State,
        may_break: bool,
        coverage: &mut Coverage,
    ) -> Result<(), Broken> {
        let seat = self.seat.as_mut().expect("the watch is connected");
        let oldest = ticket.reader.oldest();
        let news = match seat.watcher.read(&ticket.reader, ticket.at) {
            Ok(news) => news,
            Err(Compacted { oldest }) if oldest.0 > self.next => {
                // A real client would reread the state at that revision and resume from there.
                coverage.count("watch: revision compacted");
                (self.next, self.seat) = (oldest.0, None);
                return Ok(());
            }
            Err(compacted) => return Err(format!("{} is readable: {compacted:?}", self.next)),
        };
        seat.has_news = news.more;
        let told = news.changes.iter().map(|change| {
            let row = |found| Row::with(change.key(), &found);
            (change.revision().0, change.now().map(row), change.before().map(row))
        });
        let told: Vec<_> = told.collect();
        let until = news.until.0;
        let is_divided = news.is_fragment || news.ends_fragments;
        let expected = state.changes(&self.keys(), self.next..=until, oldest.0);
        if told != expected || is_divided {
            let next = self.next;
            return Err(format!(
                "a watch from {next} to {until} received {told:?}, not {expected:?}"
            ));
        }
        if may_break {
            coverage.count("watch: changes lost with the connection");
            self.seat = None;
            return Ok(());
        }
        if !told.is_empty() {
            coverage.count("watch: changes received");
        }
        self.next = self.next.max(until + 1);
        Ok(())
    }
}

impl World {
    /// Advances a node's hub after a turn, and lets the node's watchers read.
    pub(crate) fn tell_watches(&mut self, at: usize) -> Result<(), Broken> {
        let cell = &mut self.cells[at];
        let life = cell.life;
        let Some(running) = cell.running.as_mut().filter(|_| !self.watches.is_empty()) else {
            return Ok(());
        };
        let (newest, watches) = (running.node.read_view(), &mut running.watches);
        watches.hub.advance(&newest.reader, newest.at);
        let rung = watches.bell.take();
        let earlier = watches.earlier.replace(newest.clone());
        let ticket = earlier.filter(|_| self.rng.permille(300)).unwrap_or(newest);
        for (number, watch) in (0_u64..).zip(&mut self.watches) {
            let is_here = |seat: &&mut Seat| (seat.node, seat.life) == (at, life);
            let Some(seat) = watch.seat.as_mut().filter(is_here) else { continue };
            seat.has_news |= rung.contains(&number);
            // Skip some reads, to simulate slow clients.
            if seat.has_news && self.rng.permille(700) {
                let may_break = !self.is_calm && self.rng.permille(50);
                let state = &self.truth.model.state;
                watch.read(&ticket, state, may_break, &mut self.coverage)?;
            }
        }
        Ok(())
    }

    /// Connects a disconnected watch to a random node, or occasionally moves a connected one.
    pub(crate) fn seat_watch(&mut self, number: usize) {
        let wait = self.rng.between(10_000, 200_000);
        self.schedule(wait, Event::Watch { number });
        let node = self.rng.below(self.cells.len() as u64) as usize;
        let moves = !self.is_calm && self.rng.permille(100);
        if self.is_seated(&self.watches[number]) && !moves {
            return;
        }
        let cell = &self.cells[node];
        let Some(running) = cell.running.as_ref().filter(|_| !cell.is_odd) else { return };
        let watch = &mut self.watches[number];
        if watch.seat.as_ref().is_some_and(|seat| seat.node != node) {
            self.coverage.count("watch: resumed on another node");
        }
        let watched = WatchSpec {
            keys: watch.keys(),
            from: Revision(watch.next),
            kinds: ChangeKinds::All,
            previous: true,
        };
        let (bell, life) = (Arc::clone(&running.watches.bell), cell.life);
        let watcher = Watcher::new(&running.watches.hub, &watched, bell, number as u64);
        watch.seat = Some(Seat { node, life, watcher, has_news: true });
        self.wake(node, 10);
    }

    fn is_seated(&self, watch: &Watch) -> bool {
        watch.seat.as_ref().is_some_and(|seat| {
            let cell = &self.cells[seat.node];
            cell.running.is_some() && cell.life == seat.life
        })
    }

    /// Whether all watches are caught up.
    pub(crate) fn watches_are_up_to_date(&self) -> bool {
        let newest = self.truth.model.state.newest();
        self.watches.iter().all(|watch| {
            let progress = watch.seat.as_ref().and_then(|seat| seat.watcher.progress());
            self.is_seated(watch) && progress == Some(Revision(newest)) || watch.next > newest
        })
    }

    /// Checks at the end of a run that no watch has missed a change.
    pub(crate) fn check_watches(&self) -> Result<(), Broken> {
        let state = &self.truth.model.state;
        for watch in &self.watches {
            let missed = state.changes(&watch.keys(), watch.next..=state.newest(), u64::MAX);
            if !missed.is_empty() {
                return Err(format!("a watch missed {missed:?}"));
            }
        }
        Ok(())
    }
}
