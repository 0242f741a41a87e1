//! Measures how a checkpoint affects concurrent writes and reads, and the store's memory usage.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use hdrhistogram::Histogram;
use quicraft::disk::OsDisk;
use quicraft::raft::Term;
use quicraft::store::snapshot::{Dir, SnapshotMeta};
use quicraft::store::{Adoption, Pace, Reader, UnusedArena};

use super::load::{BenchStore, key, resident_bytes, shuffled};

/// Upper limits on the rate of concurrent puts.
const PUT_BYTES_PER_SECOND: usize = 16 << 20;
const PUTS_PER_SECOND: u64 = 50_000;
/// Duration of the baseline measurement, which runs without a checkpoint.
const BASELINE: Duration = Duration::from_secs(5);

/// Puts keys at a constant rate, and records latency and memory usage.
struct Writer {
    loaded: BenchStore,
    keys: Box<dyn Iterator<Item = u64>>,
    value: Vec<u8>,
    latencies: Histogram<u64>,
    next: Instant,
    puts_per_second: u64,
    /// Number of puts applied as one batch, as in one iteration of the node's event loop.
    batch: u64,
    peak_bytes: u64,
    /// Lowest memory usage since the last reset.
    min_bytes: u64,
    /// When to sample memory usage next.
    next_sample: Instant,
    shared: Arc<Shared>,
}

/// State that the writer shares with the other threads.
struct Shared {
    reader: Mutex<Reader>,
    /// Retired arenas. Freeing them is slow, so another thread does it.
    unused: Mutex<Vec<UnusedArena>>,
    done: AtomicBool,
}

impl Writer {
    fn put(&mut self) {
        let now = Instant::now();
        if now < self.next {
            std::thread::sleep(self.next - now);
        }
        // Measure from the scheduled time, so that waiting behind a slow put counts as latency.
        for _ in 0..self.batch {
            let number = self.keys.next().expect("the key iterator cycles");
            self.loaded.put(&key(number), &self.value);
        }
        let elapsed = self.next.elapsed().as_nanos() as u64;
        self.latencies.record_n(elapsed.max(1), self.batch).unwrap();
        self.next += Duration::from_nanos(self.batch * 1_000_000_000 / self.puts_per_second);
        if now > self.next_sample {
            self.next_sample = now + SAMPLE_INTERVAL;
            let bytes = resident_bytes();
            self.peak_bytes = self.peak_bytes.max(bytes);
            self.min_bytes = self.min_bytes.min(bytes);
            *self.shared.reader.lock().unwrap() = self.loaded.store.reader();
            self.shared.unused.lock().unwrap().extend(self.loaded.store.take_unused());
        }
    }

    fn take_latencies(&mut self) -> Histogram<u64> {
        self.next = Instant::now();
        std::mem::replace(&mut self.latencies, Histogram::new(3).unwrap())
    }
}

fn snapshots() -> (tempfile::TempDir, Dir) {
    let temp_dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let dir = Dir::new(Arc::new(OsDisk), temp_dir.path().to_owned()).sharing_files();
    (temp_dir, dir)
}

fn meta(index: quicraft::raft::Index) -> SnapshotMeta {
    SnapshotMeta { cluster: [1; 16], index, term: Term(1), membership: Vec::new() }
}

/// Checkpoints a store with about `live_bytes` of live data and half as much dead data, under load.
pub(crate) fn under_load(live_bytes: usize, value_bytes: usize) {
    let mut loaded = BenchStore::new();
    let value = vec![7; value_bytes];
    let count = live_bytes / (value_bytes + KEY_BYTES);
    let puts_per_second = PUTS_PER_SECOND.min((PUT_BYTES_PER_SECOND / value_bytes) as u64);
    let batch = (BATCH_BYTES / value_bytes as u64).clamp(1, BATCH);
    let keys: Vec<u64> = shuffled(count).collect();
    let read_keys = keys.clone();
    let before = resident_bytes();
    (0..count as u64).for_each(|number| put(&mut loaded, number, &value));
    // Overwrite half of the keys, so that a third of the store is dead data.
    (0..count / 2).for_each(|i| put(&mut loaded, keys[i], &value));
    let used = resident_bytes() - before;
    let shared = Arc::new(Shared {
        reader: Mutex::new(loaded.store.reader()),
        unused: Mutex::default(),
        done: AtomicBool::new(false),
    });
    let mut writer = Writer {
        loaded,
        keys: Box::new(keys.into_iter().cycle()),
        value,
        latencies: Histogram::new(3).unwrap(),
        next: Instant::now(),
        puts_per_second,
        batch,
        peak_bytes: 0,
        min_bytes: u64::MAX,
        next_sample: Instant::now(),
        shared: Arc::clone(&shared),
    };
    let reads = AtomicU64::new(0);
    std::thread::scope(|scope| {
        scope.spawn(|| read(&shared, &read_keys, value_bytes, &reads));
        scope.spawn(|| {
            while !shared.done.load(Ordering::Relaxed) {
                // Release the lock before freeing the arenas.
                let unused = std::mem::take(&mut *shared.unused.lock().unwrap());
                drop(unused);
                std::thread::sleep(Duration::from_millis(1));
            }
        });
        let end = Instant::now() + BASELINE;
        while Instant::now() < end {
            writer.put();
        }
        let without = writer.take_latencies();
        let started = Instant::now();
        let bytes = checkpoint(&mut writer);
        let elapsed = started.elapsed();
        let with = writer.take_latencies();
        shared.done.store(true, Ordering::Relaxed);
        report(bytes, elapsed, &writer, [&without, &with]);
    });
    println!("  concurrent reads (all succeeded): {}", reads.load(Ordering::Relaxed));
    let ratio = |bytes: u64| bytes.saturating_sub(before) as f64 / used as f64;
    println!(
        "  memory relative to the start: peak {:.2}, after compaction {:.2}, at the end {:.2}",
        ratio(writer.peak_bytes),
        ratio(writer.min_bytes),
        ratio(resident_bytes())
    );
}

/// Prints the latencies without and with a checkpoint.
fn report(bytes: u64, elapsed: Duration, writer: &Writer, latencies: [&Histogram<u64>; 2]) {
    let puts_per_second = writer.puts_per_second;
    let batch = writer.batch;
    let value_bytes = writer.value.len();
    let [without, with] = latencies;
    let us = |histogram: &Histogram<u64>, quantile| {
        histogram.value_at_quantile(quantile) as f64 / 1000.0
    };
    println!(
        "checkpoint of {} MB in {elapsed:.1?} under {puts_per_second} puts/s of {value_bytes} B, \
         in batches of {batch}:",
        bytes / 1_000_000
    );
    for (name, histogram) in [("without", without), ("with", with)] {
        println!(
            "  puts {name} checkpoint: p50 {:.0} us, p99 {:.0} us, max {:.0} us",
            us(histogram, 0.5),
            us(histogram, 0.99),
            us(histogram, 1.0)
        );
    }
}

/// Puts a key, and splits any shard that has grown too large, as a node does.
fn put(loaded: &mut BenchStore, number: u64, value: &[u8]) {
    loaded.put(&key(number), value);
    if loaded.store.needs_resharding() {
        let split =
            loaded.store.next_compaction(false, false, u64::MAX).expect("a shard is oversized");
        loaded.store.adopt(split.run(&Pace::default()).unwrap());
        drop(loaded.store.take_unused());
    }
}

/// Compacts the store and writes a snapshot, as a node does, while the writer continues. Returns
/// the snapshot's size.
fn checkpoint(writer: &mut Writer) -> u64 {
    let (_temp_dir, dir) = snapshots();
    writer.loaded.compact();
    let pace = Pace { bytes_per_second: Some(256 << 20), ..Pace::default() };
    compact_shards(writer, &pace);
    writer.min_bytes = u64::MAX;
    let checkpoint = writer.loaded.store.checkpoint();
    let meta = meta(checkpoint.index());
    run_with_puts(writer, || checkpoint.write(&dir, &meta, &pace, &mut || ()).unwrap().bytes)
}

/// Runs one round of memory compactions, at most as many as there are shards.
fn compact_shards(writer: &mut Writer, pace: &Pace) {
    for _ in 0..writer.loaded.store.shards() {
        let Some(compaction) = writer.loaded.store.next_compaction(false, false, u64::MAX) else {
            return;
        };
        let mut compacted = run_with_puts(writer, || compaction.run(pace).unwrap());
        while let Adoption::Behind(behind) = writer.loaded.store.adopt(compacted) {
            compacted = run_with_puts(writer, || behind.run());
        }
    }
}

/// Runs `work` on another thread, and keeps putting keys until it finishes.
fn run_with_puts<T: Send>(writer: &mut Writer, work: impl FnOnce() -> T + Send) -> T {
    std::thread::scope(|scope| {
        let work = scope.spawn(work);
        while !work.is_finished() {
            writer.put();
        }
        work.join().unwrap()
    })
}

/// Reads existing keys until `shared.done` is set.
fn read(shared: &Shared, keys: &[u64], value_bytes: usize, reads: &AtomicU64) {
    for &number in keys.iter().cycle() {
        if shared.done.load(Ordering::Relaxed) {
            return;
        }
        let reader = shared.reader.lock().unwrap().clone();
        let found = reader.get(&key(number), reader.revision()).expect("every key exists");
        assert_eq!(found.value.len(), value_bytes);
        reads.fetch_add(1, Ordering::Relaxed);
        std::thread::sleep(Duration::from_micros(200));
    }
}

pub(crate) fn overwrites() {
    const PUTS: u64 = 10_000_000;
    let (_temp_dir, dir) = snapshots();
    let mut loaded = BenchStore::new();
    let (mut peak, mut swaps) = (0, 0);
    let started = Instant::now();
    for number in 0..PUTS {
        loaded.put(&key(number % 1000), &[number as u8; 256]);
        if loaded.store.bytes() > 64 << 20 {
            peak = peak.max(resident_bytes());
            loaded.compact();
            loaded.store.compact_now().unwrap();
            drop(loaded.store.take_unused());
            let checkpoint = loaded.store.checkpoint();
            let meta = meta(checkpoint.index());
            checkpoint.write(&dir, &meta, &Pace::default(), &mut || ()).unwrap();
            dir.retain(1).unwrap();
            swaps += 1;
        }
    }
    println!(
        "{PUTS} overwrites of 1000 keys with 256 B in {:.1?}: {swaps} compactions, peak memory {} \
         MB",
        started.elapsed(),
        peak / 1_000_000
    );
}

/// Measures the memory used by one key's history, before and after compaction.
pub(crate) fn history(value_bytes: usize) {
    const VERSIONS: u64 = 10_000;
    let mut loaded = BenchStore::new();
    let value = vec![7; value_bytes];
    let empty = loaded.store.bytes();
    (0..VERSIONS).for_each(|_| loaded.put(&key(0), &value));
    let used = loaded.store.bytes() - empty;
    loaded.compact();
    loaded.store.compact_now().unwrap();
    println!(
        "{VERSIONS} versions of a key with {value_bytes} B: {} B overhead per version; {} B in \
         total after compaction",
        used / VERSIONS - value_bytes as u64,
        loaded.store.bytes().saturating_sub(empty)
    );
}

/// Approximate memory per key, excluding its value.
const KEY_BYTES: usize = 90;
/// Maximum number of puts per batch, and the approximate maximum batch size in bytes.
const BATCH: u64 = 50;
const BATCH_BYTES: u64 = 16 << 10;
const SAMPLE_INTERVAL: Duration = Duration::from_millis(10);
