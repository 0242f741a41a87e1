//! Checks that watchers report every change, however they are interleaved with the writer, the hub
//! and the replacement of shards (see `interleave`).

use std::sync::Arc;

use crate::batch_size;
use crate::interleave::{self, explore, random};
use crate::proto::client::ChangeKinds;
use crate::proto::command::Revision;
use crate::proto::range::KeyRange;
use crate::store::tests::interleavings::{Event, SMALL_SHARD_BYTES, Shared, Writer, random_range};
use crate::test_size::test_size;
use crate::watch::{Hub, Notifier, WatchSpec, Watcher};

/// A watcher that is driven as by a frontend, and the events that it has reported.
struct Frontend {
    watcher: Watcher,
    notifier: Arc<Notifier>,
    keys: KeyRange<'static>,
    from: Revision,
    events: Vec<Event>,
    /// Whether the watcher has to be read without a notification.
    has_more: bool,
}

/// The watch has ended, because it needs a compacted revision.
struct Ended;

impl Frontend {
    fn start(hub: &Arc<Hub>, from: Revision) -> Frontend {
        let keys = random_range();
        let notifier = Arc::<Notifier>::default();
        let spec = WatchSpec { keys, from, kinds: ChangeKinds::All, previous: false };
        let watcher = Watcher::new(hub, &spec, Arc::clone(&notifier), 0);
        Frontend { watcher, notifier, keys, from, events: Vec::new(), has_more: true }
    }

    fn is_ready(&mut self) -> bool {
        self.has_more |= !self.notifier.take().is_empty();
        self.has_more
    }

    fn read(&mut self, shared: &Shared) -> Result<(), Ended> {
        let reader = shared.reader();
        let before = self.watcher.position();
        let Ok(batch) = self.watcher.read(&reader, reader.revision()) else {
            assert!(self.watcher.next_revision() < reader.oldest());
            return Err(Ended);
        };
        assert!(before.revision > reader.revision() || self.watcher.position() > before);
        self.events.extend(batch.changes.iter().map(Event::of_change));
        self.has_more = batch.more;
        self.assert_complete(shared, Revision(batch.until.0 - u64::from(batch.is_fragment)));
        Ok(())
    }

    fn assert_complete(&self, shared: &Shared, until: Revision) {
        let expected = shared.reference().events(&self.keys, self.from..=until);
        let reported = self.events.iter().take_while(|event| event.revision <= until);
        assert_eq!(Vec::from_iter(reported.cloned()), expected, "from {} to {until}", self.from);
    }
}

/// Runs a writer that advances a hub as a node does, next to two threads that run `watch`.
fn run(writes_before: u64, watch: fn(&Shared, &Arc<Hub>)) {
    // All threads of an interleaving run on one thread of the operating system.
    batch_size::shrink(random(9) as usize);
    let writer = Writer::new(writes_before, SMALL_SHARD_BYTES);
    let hub = Arc::new(Hub::new(1));
    let reader = writer.shared.reader();
    assert_eq!(hub.advance(&reader, reader.revision()), reader.revision());

    let frontends = [(); 2].map(|()| {
        let shared = Arc::clone(&writer.shared);
        let hub = Arc::clone(&hub);
        interleave::spawn(move || {
            while !shared.is_finished() {
                watch(&shared, &hub);
            }
        })
    });
    writer.run(150, |reader| {
        if random(30) == 0 {
            hub.wake_all();
        }
        while hub.advance(reader, reader.revision()) < reader.revision() {}
    });
    for frontend in frontends {
        frontend.join().unwrap();
    }
}

#[test]
fn a_watcher_that_starts_behind_reports_every_change() {
    explore(test_size(40, 1000), || {
        run(400, |shared, hub| {
            let reader = shared.reader();
            let mut frontend = Frontend::start(hub, reader.oldest().plus(random(3)));
            while frontend.has_more && frontend.read(shared).is_ok() {}
        });
    });
}

#[test]
fn a_waiting_watcher_is_notified_of_every_change() {
    explore(test_size(15, 500), || {
        run(20, |shared, hub| {
            let mut frontend = Frontend::start(hub, shared.reader().revision().plus(random(3)));
            loop {
                let is_finished = shared.is_finished();
                // A progress request reads a watcher that has not been notified.
                if frontend.is_ready() || !is_finished && random(20) == 0 {
                    if frontend.read(shared).is_err() {
                        return;
                    }
                } else if is_finished {
                    return frontend.assert_complete(shared, shared.reader().revision());
                } else if let Some(until) = frontend.watcher.progress() {
                    frontend.assert_complete(shared, until);
                }
            }
        });
    });
}
