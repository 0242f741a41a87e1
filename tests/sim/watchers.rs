//! Watch clients. Each watches a key range through a node's real hub, and resumes on another node
//! when its node stops, when its connection breaks, or at random.
//!
//! A watch must receive exactly the model's changes, in order, and must have missed none by the end
//! of the run.

use std::sync::Arc;

use harness::rng::Rng;
use quicraft::node::ReadView;
use quicraft::proto::client::ChangeKinds;
use quicraft::proto::command::Revision;
use quicraft::proto::range::KeyRange;
use quicraft::watch::{Compacted, Hub, Notifier, WatchSpec, Watcher};

use crate::coverage::Coverage;
use crate::event::Event;
use crate::oracle::Violation;
use crate::state::{Row, State};
use crate::world::World;

pub(crate) struct Watch {
    from: Vec<u8>,
    /// Whether only the key `from` is watched, rather than all keys starting at it.
    is_one: bool,
    /// The first revision that the client has not received yet.
    next: u64,
    connection: Option<Connection>,
}

/// A watch client's connection to one node.
struct Connection {
    node: usize,
    epoch: u64,
    watcher: Watcher,
    /// Whether the watcher was notified or has more changes to read.
    has_changes: bool,
    /// How many changes of the watch's next revision have arrived in fragments.
    fragment_changes: usize,
}

/// The server-side watch state of a node.
pub(crate) struct Watches {
    pub(crate) hub: Arc<Hub>,
    notifier: Arc<Notifier>,
    /// The previous turn's read view, which a frontend may still use after the hub has advanced.
    earlier: Option<ReadView>,
}

impl Default for Watches {
    fn default() -> Watches {
        Watches { hub: Arc::new(Hub::new(7)), notifier: Arc::default(), earlier: None }
    }
}

impl Watch {
    pub(crate) fn new(keys: &[Vec<u8>], rng: &mut Rng) -> Watch {
        let from = if rng.coin() { Vec::new() } else { rng.pick(keys).clone() };
        let is_one = !from.is_empty() && rng.coin();
        Watch { from, is_one, next: rng.between(1, 30), connection: None }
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
        view: &ReadView,
        state: &State,
        may_break: bool,
        coverage: &mut Coverage,
    ) -> Result<(), Violation> {
        let connection = self.connection.as_mut().expect("the watch is connected");
        let oldest = view.reader.oldest();
        let batch = match connection.watcher.read(&view.reader, view.at) {
            Ok(batch) => batch,
            Err(Compacted { oldest }) if oldest.0 > self.next => {
                // A real client would reread the state at that revision and resume from there.
                coverage.count("watch: revision compacted");
                (self.next, self.connection) = (oldest.0, None);
                return Ok(());
            }
            Err(compacted) => return Err(format!("{} is readable: {compacted:?}", self.next)),
        };
        connection.has_changes = batch.more;
        let observed = batch.changes.iter().map(|change| {
            let row = |found| Row::with(change.key(), &found);
            (change.revision().0, change.value().map(row), change.prev_value().map(row))
        });
        let observed: Vec<_> = observed.collect();
        let until = batch.until.0;
        if until < self.next && observed.is_empty() {
            return Ok(());
        }

        let all = state.changes(&self.keys(), self.next..=until, oldest.0);
        let received = self.connection.as_ref().map_or(0, |it| it.fragment_changes);
        let expected = &all[received..];
        let complete = expected.iter().take_while(|change| change.0 < until).count();
        let is_right = if batch.is_fragment {
            observed.len() >= complete && expected.starts_with(&observed)
        } else {
            observed == expected
        };
        if !is_right {
            let next = self.next;
            return Err(format!(
                "a watch from {next} to {until} received {observed:?}, not {expected:?}"
            ));
        }
        if may_break {
            coverage.count("watch: changes lost with the connection");
            self.connection = None;
            return Ok(());
        }
        if !observed.is_empty() {
            coverage.count("watch: changes received");
        }
        let mut fragment_changes = 0;
        if batch.is_fragment {
            coverage.count("watch: a revision in fragments");
            let so_far = &all[..received + observed.len()];
            fragment_changes = so_far.iter().filter(|change| change.0 == until).count();
        }
        self.connection.as_mut().expect("the watch is connected").fragment_changes =
            fragment_changes;
        self.next = if batch.is_fragment { until } else { until + 1 };
        Ok(())
    }
}

impl World {
    /// Advances a node's hub after a turn, and lets the node's watchers read.
    pub(crate) fn advance_watches(&mut self, at: usize) -> Result<(), Violation> {
        let host = &mut self.hosts[at];
        let epoch = host.epoch;
        let Some(process) = host.process.as_mut().filter(|_| !self.watches.is_empty()) else {
            return Ok(());
        };
        let newest = process.node.read_view();
        let watches = &mut process.watches;
        let mut has_more_work = watches.hub.advance(&newest.reader, newest.at) < newest.at;
        let notified = watches.notifier.take();
        let earlier = watches.earlier.replace(newest.clone());
        let view = earlier.filter(|_| self.rng.permille(300)).unwrap_or(newest);
        for (number, watch) in (0_u64..).zip(&mut self.watches) {
            let is_here =
                |connection: &&mut Connection| (connection.node, connection.epoch) == (at, epoch);
            let Some(connection) = watch.connection.as_mut().filter(is_here) else { continue };
            connection.has_changes |= notified.contains(&number);
            // Skip some reads, to simulate slow clients.
            if connection.has_changes && self.rng.permille(700) && !host.lacks_values(&view.reader)
            {
                let may_break = !self.is_healed && self.rng.permille(50);
                let state = &self.oracle.model.state;
                watch.read(&view, state, may_break, &mut self.coverage)?;
                // With small batches, a lagging watch needs more reads than an idle node has turns.
                let is_lagging = watch.connection.as_ref().is_some_and(|it| it.has_changes);
                has_more_work |= is_lagging && self.options.work.is_sliced();
            }
        }
        if has_more_work {
            self.wake(at, 10);
        }
        Ok(())
    }

    /// Connects a disconnected watch to a random node, or occasionally moves a connected one.
    pub(crate) fn connect_watch(&mut self, number: usize) {
        let wait = self.rng.between(10_000, 200_000);
        self.schedule(wait, Event::Watch { number });
        let node = self.rng.below(self.hosts.len() as u64) as usize;
        let moves = !self.is_healed && self.rng.permille(100);
        if self.is_connected(&self.watches[number]) && !moves {
            return;
        }
        let host = &self.hosts[node];
        let Some(process) = host.process.as_ref().filter(|_| !host.is_misconfigured) else {
            return;
        };
        let watch = &mut self.watches[number];
        if watch.connection.as_ref().is_some_and(|connection| connection.node != node) {
            self.coverage.count("watch: resumed on another node");
        }
        let spec = WatchSpec {
            keys: watch.keys(),
            from: Revision(watch.next),
            kinds: ChangeKinds::All,
            previous: true,
        };
        let notifier = Arc::clone(&process.watches.notifier);
        let epoch = host.epoch;
        let watcher = Watcher::new(&process.watches.hub, &spec, notifier, number as u64);
        watch.connection =
            Some(Connection { node, epoch, watcher, has_changes: true, fragment_changes: 0 });
        self.wake(node, 10);
    }

    fn is_connected(&self, watch: &Watch) -> bool {
        watch.connection.as_ref().is_some_and(|connection| {
            let host = &self.hosts[connection.node];
            host.process.is_some() && host.epoch == connection.epoch
        })
    }

    /// Whether all watches are caught up.
    pub(crate) fn watches_are_up_to_date(&self) -> bool {
        let newest = self.oracle.model.state.newest();
        self.watches.iter().all(|watch| {
            let progress =
                watch.connection.as_ref().and_then(|connection| connection.watcher.progress());
            self.is_connected(watch) && progress == Some(Revision(newest)) || watch.next > newest
        })
    }

    /// Checks at the end of a run that no watch has missed a change.
    pub(crate) fn check_watches(&self) -> Result<(), Violation> {
        let state = &self.oracle.model.state;
        for watch in &self.watches {
            let missed = state.changes(&watch.keys(), watch.next..=state.newest(), u64::MAX);
            if !missed.is_empty() {
                return Err(format!("a watch missed {missed:?}"));
            }
        }
        Ok(())
    }
}
