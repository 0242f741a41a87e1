//! The writer of the interleaving tests, with its background thread.
//!
//! Readers look at the keys under [`PREFIXES`]. Most writes insert a key directly below or above
//! such a range, where a search ends. The others change keys inside the ranges, also in
//! transactions across shards. The writer also compacts the history, and replaces shards, evicts
//! values and shrinks the read cache with the jobs that a node runs in the background.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex as PlainMutex, MutexGuard};

use super::reference::{Event, Reference};
use crate::disk::MemDisk;
use crate::interleave::{self, JoinHandle, random};
use crate::lock::Mutex;
use crate::proto::command::{Op, Revision};
use crate::proto::range::{End, KeyRange};
use crate::proto::txn::{NewLease, NewValue, Step, Txn};
use crate::raft::Term;
use crate::store::image::snapshot::{Dir, SnapshotMeta};
use crate::store::tests::history::{compact, compact_round, compacted};
use crate::store::tests::shared_files::{CLUSTER, dir_on};
use crate::store::tests::{Client, OPTIONS, newest};
use crate::store::{Adoption, CompactedShards, Options, Pace, Range, Reader, Store};

/// The prefixes that readers look at, each with the end of its range. A prefix is also a key.
pub(crate) const PREFIXES: [(&str, &str); 3] = [("b/", "b0"), ("e/", "e0"), ("h/", "h0")];
pub(crate) const ALL_KEYS: KeyRange<'static> = KeyRange { from: b"", to: End::Open };

const CACHE_BYTES_MAX: u64 = 64 << 10;

/// The range of a random one of the [`PREFIXES`].
pub(crate) fn random_range() -> KeyRange<'static> {
    let (from, to) = PREFIXES[random(3) as usize];
    KeyRange::between(from.as_bytes(), Some(to.as_bytes()))
}

/// What the writer shares with the readers.
pub(crate) struct Shared {
    latest: Mutex<Reader>,
    /// Its lock is no scheduling point, so that checking a result does not change the schedule.
    reference: PlainMutex<Reference>,
    is_finished: AtomicBool,
}

impl Shared {
    /// The reader that the writer has published last.
    pub(crate) fn reader(&self) -> Reader {
        self.latest.lock().clone()
    }

    /// The reference, which may be ahead of the store. Drop it before the next scheduling point.
    pub(crate) fn reference(&self) -> MutexGuard<'_, Reference> {
        self.reference.try_lock().unwrap()
    }

    pub(crate) fn is_finished(&self) -> bool {
        self.is_finished.load(Ordering::Relaxed)
    }
}

pub(crate) struct Writer {
    client: Client,
    pub(crate) shared: Arc<Shared>,
    dir: Dir,
    /// The number of keys that have been inserted next to the prefixes.
    inserted: u64,
    /// The number of revisions that a history compaction keeps.
    retained: u64,
    job: Option<Job>,
}

/// A running background job, and whether it has finished.
struct Job {
    thread: JoinHandle<Option<CompactedShards>>,
    is_finished: Arc<AtomicBool>,
}

impl Writer {
    /// Creates a store with this many writes, and one shard per `shard_bytes`.
    pub(crate) fn new(writes: u64, shard_bytes: u64) -> Writer {
        let client = Client::of(newest(Options { shard_bytes, cache_bytes: 0, ..OPTIONS }));
        let shared = Shared {
            latest: Mutex::new(client.store.reader()),
            reference: PlainMutex::default(),
            is_finished: AtomicBool::new(false),
        };
        let disk = MemDisk::new();
        disk.set_page_cache(random(2) == 0);
        client.store.read_cache().set_bytes_max(CACHE_BYTES_MAX);
        let mut writer = Writer {
            client,
            shared: Arc::new(shared),
            dir: dir_on(&disk),
            inserted: 0,
            retained: [3, 40, 1000][random(3) as usize],
            job: None,
        };

        writer.write(PREFIXES.map(|(prefix, _)| (prefix.to_owned(), true)).into());
        for _ in 0..writes {
            writer.change_keys();
        }
        compact_round(&mut writer.client.store);
        writer.publish();
        writer
    }

    pub(crate) fn shards(&self) -> usize {
        self.client.store.shards()
    }

    /// Takes this many steps. After each, it publishes a reader and passes it to `on_publish`.
    pub(crate) fn run(mut self, steps: u64, mut on_publish: impl FnMut(&Reader)) {
        for _ in 0..steps {
            match random(40) {
                0 => self.compact_history(),
                1 if self.job.is_none() => self.start_compaction(),
                2 if self.job.is_none() => self.start_checkpoint(),
                3 => self.shrink_read_cache(),
                _ => self.change_keys(),
            }
            if self.job.as_ref().is_some_and(|job| job.is_finished.load(Ordering::Relaxed)) {
                self.finish_job();
            }
            on_publish(&self.publish());
        }

        while self.job.is_some() {
            self.finish_job();
        }
        self.shared.is_finished.store(true, Ordering::Relaxed);
    }

    fn publish(&self) -> Reader {
        let reader = self.client.store.reader();
        *self.shared.latest.lock() = reader.clone();
        reader
    }

    fn change_keys(&mut self) {
        let changes = match random(16) {
            0 => vec![(key_inside(), true)],
            1 => vec![(key_inside(), false)],
            2 => (0..2 + random(8)).map(|_| (self.key_outside(), true)).collect(),
            3 => vec![(key_inside(), random(2) == 0), (self.key_outside(), true)],
            _ => vec![(self.key_outside(), true)],
        };
        self.write(changes);
    }

    /// A new key that is the neighbor of a prefix's range.
    fn key_outside(&mut self) -> String {
        self.inserted += 1;
        let letter = PREFIXES[random(3) as usize].0.as_bytes()[0];
        if random(4) > 0 {
            format!("{}/{:06}", char::from(letter - 1), self.inserted)
        } else {
            format!("{}/{:06}", char::from(letter + 1), 999_999 - self.inserted)
        }
    }

    /// Puts or deletes distinct keys in one revision. Leaves out deletes that would change nothing.
    fn write(&mut self, changes: Vec<(String, bool)>) {
        let before = self.client.store.revision();
        let revision = before.next();
        let mut reference = self.shared.reference();
        let mut events = Vec::new();
        for (key, is_put) in changes {
            if is_put || reference.get(&key, before).is_some() {
                // Most values are long enough for an extent.
                let value = format!("{key}@{revision}").repeat(1 + random(3) as usize);
                events.push(Event { revision, key, value: is_put.then(|| value.into_bytes()) });
            }
        }
        for event in &events {
            reference.add(event.clone());
        }
        drop(reference);

        self.client.write(Op::Transact(Txn { steps: events.iter().map(step).collect() }));
        let expected = if events.is_empty() { before } else { revision };
        assert_eq!(self.client.store.revision(), expected);
    }

    fn compact_history(&mut self) {
        let store = &mut self.client.store;
        compact(store, Revision(store.revision().0.saturating_sub(self.retained)));
    }

    fn shrink_read_cache(&self) {
        let cache = self.client.store.read_cache();
        cache.set_bytes_max(CACHE_BYTES_MAX >> random(4));
        cache.trim();
        cache.age();
    }

    fn start_compaction(&mut self) {
        let store = &mut self.client.store;
        let Some(mut compaction) = store.next_compaction(true, true, u64::MAX) else { return };
        store.start_compaction(&compaction);
        if let Some(spare) = store.take_unused().pop() {
            compaction.reuse(spare);
        }
        self.start_job(move || Some(compacted(compaction)));
    }

    /// Writes a snapshot, which evicts the values, and compares it with the reference.
    fn start_checkpoint(&mut self) {
        let checkpoint = self.client.store.checkpoint();
        let revision = self.client.store.revision();
        let dir = self.dir.clone();
        let shared = Arc::clone(&self.shared);
        self.start_job(move || {
            let index = checkpoint.index();
            let meta = SnapshotMeta { cluster: CLUSTER, index, term: Term(1), membership: vec![] };
            let info = checkpoint.write(&dir, &meta, &Pace::default(), &mut || ()).unwrap();
            dir.retain(1).unwrap();

            let reader = Store::load(&dir, &info.path, OPTIONS).unwrap().0.reader();
            let rows = reader.scan(Range::ALL, revision);
            let rows: Vec<Event> = rows.map(|row| Event::of_row(&row)).collect();
            assert_eq!(reader.revision(), revision);
            assert!(rows.iter().eq(shared.reference().rows(&ALL_KEYS, revision)));
            None
        });
    }

    fn start_job(&mut self, work: impl FnOnce() -> Option<CompactedShards> + Send + 'static) {
        let is_finished = Arc::new(AtomicBool::new(false));
        let flag = Arc::clone(&is_finished);
        let thread = interleave::spawn(move || {
            let compacted = work();
            flag.store(true, Ordering::Relaxed);
            compacted
        });
        self.job = Some(Job { thread, is_finished });
    }

    fn finish_job(&mut self) {
        let job = self.job.take().unwrap();
        let Some(mut compacted) = job.thread.join().unwrap() else {
            return self.client.store.on_checkpoint();
        };
        compacted.force = true;
        if let Adoption::Behind(catch_up) = self.client.store.adopt(compacted) {
            self.start_job(move || Some(catch_up.run()));
        }
    }
}

/// One of the few keys under a prefix, or the prefix itself.
fn key_inside() -> String {
    let (prefix, _) = PREFIXES[random(3) as usize];
    format!("{prefix}{}", ["", "1", "2", "3"][random(4) as usize])
}

fn step(event: &Event) -> Step<'_> {
    let key = event.key.as_bytes();
    let previous = false;
    match &event.value {
        Some(value) => {
            Step::Put { key, value: NewValue::Set(value), lease: NewLease::None, previous }
        }
        None => Step::Delete { keys: KeyRange::key(key), previous },
    }
}
