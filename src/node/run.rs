//! The node's two background threads, which run outside tokio. One writes and fsyncs the WAL; the
//! other compacts the store and writes checkpoints.
//!
//! Each thread takes work from a queue, adds its results to [`Reports`] and notifies the driver,
//! which collects them in its next turn. A slow disk therefore never delays a heartbeat, read or
//! tick.

mod checkpointer;
mod file_check;
mod notification;
mod scrubber;
mod spare_memory;

use std::sync::atomic::Ordering;
use std::sync::{Arc, Condvar, PoisonError};
use std::thread::JoinHandle;
use std::time::Duration;

pub use self::checkpointer::{CheckpointError, Checkpointer, FileEvent, Positions};
use self::notification::{Notification, SyncWork};
use self::spare_memory::{SPARE_RETENTION, SpareMemory};
use super::{CheckpointJob, CompactionJob, Node, SnapshotAt};
use crate::lock::Mutex;
use crate::metrics::{Metrics, WalMetrics};
use crate::raft::Index;
use crate::store::snapshot;
use crate::store::{CatchUp, CompactedShards, Pace, UnusedArena};
use crate::wal::{self, DiskSpace, Ordinal, Persisted, Record, Writer};

/// Nanoseconds since boot, including time in suspend. Used for leases and for request latencies.
pub fn clock_ns() -> u64 {
    let now = rustix::time::clock_gettime(rustix::time::ClockId::Boottime);
    now.tv_sec as u64 * 1_000_000_000 + now.tv_nsec as u64
}

/// Called when a thread has something to report; must not block.
pub type Notifier = Arc<dyn Fn() + Send + Sync>;

/// The results that the background threads have produced.
#[derive(Default)]
pub struct Reports {
    /// Completed WAL writes.
    pub persisted: Vec<Persisted>,
    /// When the last fsync finished; 0 if there was none.
    pub persisted_ns: u64,
    /// Shards that were compacted or caught up; `None` for a compaction that failed.
    pub compacted: Vec<Option<CompactedShards>>,
    /// The progress of the running checkpoint.
    pub written_bytes: u64,
    /// Finished checkpoints; `None` for one that failed.
    pub checkpoints: Vec<Option<SnapshotAt>>,
    /// Whether a file of the newest snapshot was found corrupt.
    pub snapshot_is_corrupt: bool,
    pub remainder: Option<snapshot::Remainder>,
    /// The index of a snapshot from which the node must restart in order to restore lost values.
    pub restart_from: Option<Index>,
    /// A fatal WAL error, after which nothing may be acknowledged.
    pub failure: Option<wal::Error>,
    /// Whether the sync thread sends no notification for `persisted`; see [`Threads::await_sync`].
    pub is_sync_silent: bool,
}

/// Work for the checkpoint thread.
enum Job {
    Compaction(Box<CompactionJob>),
    Checkpoint(Box<CheckpointJob>),
    CatchUp(Box<CatchUp>),
    Free(Vec<UnusedArena>),
}

/// A closable work queue for one thread.
struct WorkQueue<W> {
    work: Mutex<(Vec<W>, bool)>,
    ready: Condvar,
}

impl<W> WorkQueue<W> {
    fn new() -> Arc<WorkQueue<W>> {
        Arc::new(WorkQueue { work: Mutex::new((Vec::new(), false)), ready: Condvar::new() })
    }

    fn put(&self, work: impl IntoIterator<Item = W>) {
        self.work.lock().0.extend(work);
        self.ready.notify_one();
    }

    fn stop(&self) {
        self.work.lock().1 = true;
        self.ready.notify_one();
    }

    /// Takes the queued work without blocking.
    fn waiting(&self) -> Vec<W> {
        std::mem::take(&mut self.work.lock().0)
    }

    /// Waits for work and takes it all. Returns an empty list on timeout, `None` once closed.
    fn take(&self, timeout: Duration) -> Option<Vec<W>> {
        let guard = self.work.lock();
        let (mut guard, _) = self
            .ready
            .wait_timeout_while(guard, timeout, |(work, stopped)| work.is_empty() && !*stopped)
            .unwrap_or_else(PoisonError::into_inner);
        if guard.0.is_empty() && guard.1 {
            return None;
        }
        Some(std::mem::take(&mut guard.0))
    }
}

/// Handles to the background threads. Use [`Threads::stop`] to shut them down.
pub struct Threads {
    sync: Arc<WorkQueue<(Ordinal, Record)>>,
    checkpoint: Arc<WorkQueue<Job>>,
    reports: Arc<Mutex<Reports>>,
    pace: Pace,
    positions: Arc<Mutex<Positions>>,
    handles: Vec<JoinHandle<()>>,
    snapshots: snapshot::Dir,
    cluster: [u8; 16],
}

impl Threads {
    /// Starts both threads.
    ///
    /// # Errors
    /// If a thread cannot be spawned.
    pub fn start(
        writer: Writer,
        snapshots: snapshot::Dir,
        cluster: [u8; 16],
        notifier: Notifier,
        metrics: &Arc<Metrics>,
    ) -> std::io::Result<Threads> {
        let sync = WorkQueue::new();
        let checkpoint = WorkQueue::new();
        let reports = Arc::new(Mutex::new(Reports::default()));
        let mut handles = Vec::new();
        let queue = Arc::clone(&sync);
        let report = Arc::clone(&reports);
        let notify = Arc::clone(&notifier);
        let counts = Arc::clone(metrics);
        handles.push(spawn("sync", move || {
            run_sync(writer, &queue, &report, &notify, &counts.log);
        })?);
        let queue = Arc::clone(&checkpoint);
        let positions = Arc::default();
        let pace = Pace { bytes_per_second: Some(CHECKPOINT_RATE), ..Pace::default() };
        let checkpointer = Checkpointer::new(snapshots.clone(), cluster, pace.clone(), clock_ns());
        let thread = CheckpointThread {
            queue,
            reports: Arc::clone(&reports),
            pace: pace.clone(),
            notifier,
            spare_memory: SpareMemory::default(),
            positions: Arc::clone(&positions),
            metrics: Arc::clone(metrics),
        };
        handles.push(spawn("checkpoint", move || thread.run(checkpointer))?);
        Ok(Threads { sync, checkpoint, reports, pace, positions, handles, snapshots, cluster })
    }

    /// Reports the node's newest snapshot, how far back its WAL reaches, and whether it waits.
    pub fn set_positions(&self, node: &Node) {
        *self.positions.lock() = Positions::of(node);
        self.pace.urgent.store(node.is_snapshot_urgent(), Ordering::Relaxed);
    }

    /// Queues records for the sync thread, in order.
    pub fn sync(&self, work: Vec<(Ordinal, Record)>) {
        if !work.is_empty() {
            self.sync.put(work);
        }
    }

    /// Queues a shard compaction on the checkpoint thread.
    pub fn compact(&self, job: CompactionJob) {
        self.checkpoint.put([Job::Compaction(Box::new(job))]);
    }

    pub fn checkpoint(&self, job: CheckpointJob) {
        self.checkpoint.put([Job::Checkpoint(Box::new(job))]);
    }

    /// Queues a compacted shard to be brought up to date on the checkpoint thread.
    pub fn catch_up(&self, shard: CatchUp) {
        self.checkpoint.put([Job::CatchUp(Box::new(shard))]);
    }

    /// Queues memory to be freed on the checkpoint thread.
    pub fn free(&self, unread: Vec<UnusedArena>) {
        if !unread.is_empty() {
            self.checkpoint.put([Job::Free(unread)]);
        }
    }

    /// Sets whether a completed fsync needs a turn of its own, until the next
    /// [`Threads::take_reports`]. Returns true if it does and one has completed already.
    pub fn await_sync(&self, is_awaited: bool) -> bool {
        let mut reports = self.reports.lock();
        reports.is_sync_silent = !is_awaited;
        is_awaited && reports.persisted_ns != 0
    }

    /// The reports since the last call.
    pub fn take_reports(&self) -> Reports {
        // The node measures all its extents for each report of progress.
        let is_due = self.pace.progress.load(Ordering::Relaxed) >= PROGRESS_BYTES_MIN;
        let written_bytes = if is_due { self.pace.progress.swap(0, Ordering::Relaxed) } else { 0 };
        Reports { written_bytes, ..std::mem::take(&mut *self.reports.lock()) }
    }

    /// Like [`Threads::stop`], and then completes the snapshot files.
    pub(crate) fn shut_down(self, finishes_checkpoints: bool, node: &mut Node) -> Reports {
        let last = Checkpointer::new(self.snapshots.clone(), self.cluster, Pace::default(), 0);
        let reports = self.stop(finishes_checkpoints);
        if reports.failure.is_none() && reports.restart_from.is_none() {
            last.shut_down(node, finishes_checkpoints);
        }
        reports
    }

    /// Drains the sync thread's queue and joins both threads. Checkpoints are canceled unless
    /// `finishes_checkpoints` is set.
    pub fn stop(self, finishes_checkpoints: bool) -> Reports {
        self.pace.urgent.store(true, Ordering::Relaxed);
        self.pace.cancel.store(!finishes_checkpoints, Ordering::Relaxed);
        self.sync.stop();
        self.checkpoint.stop();
        for handle in self.handles {
            if handle.join().is_err() {
                tracing::error!("a background thread panicked");
            }
        }
        std::mem::take(&mut self.reports.lock())
    }
}

fn spawn(name: &str, body: impl FnOnce() + Send + 'static) -> std::io::Result<JoinHandle<()>> {
    std::thread::Builder::new().name(name.to_owned()).spawn(body)
}

/// Runs the sync thread until its queue is closed or the WAL fails.
fn run_sync(
    mut writer: Writer,
    queue: &WorkQueue<(Ordinal, Record)>,
    reports: &Mutex<Reports>,
    notifier: &Notifier,
    counts: &WalMetrics,
) {
    let mut idle_rounds = 0;
    let mut space = DiskSpace::Available;
    let mut written_ns = clock_ns();

    loop {
        let is_settled = idle_rounds >= IDLE_ROUNDS && space == DiskSpace::Available;
        let timeout = if is_settled { IDLE * IDLE_ROUNDS } else { IDLE };
        let Some(records) = queue.take(timeout) else { break };
        let started_ns = clock_ns();

        let work = SyncWork::of(&records);
        let is_idle = work == SyncWork::Idle;
        idle_rounds = if is_idle { IDLE_ROUNDS.min(idle_rounds + 1) } else { 0 };
        for (_, record) in &records {
            if let Record::Entries(batch) = record {
                counts.entry_bytes.add(batch.byte_len() as u64);
            }
        }

        let is_probe_due = Duration::from_nanos(started_ns - written_ns) >= PROBE_INTERVAL;
        if is_idle && is_probe_due {
            writer.request_probe();
        }

        // Time the call even without work: `idle` writes `wal.mark` and can hang on the disk.
        counts.started_ns.set(started_ns);
        let result = if is_idle { writer.idle() } else { writer.write_and_sync(records).map(Some) };
        counts.started_ns.set(0);
        let ended_ns = clock_ns();

        if !is_idle || is_probe_due {
            written_ns = ended_ns;
        }
        if work == SyncWork::Records {
            counts.sync.observe(ended_ns.saturating_sub(started_ns), 1);
        }

        let persisted = match result {
            Ok(Some(persisted)) => persisted,
            Ok(None) => continue,
            Err(error) => {
                reports.lock().failure = Some(error);
                notifier();
                return;
            }
        };

        // Decide and report under one lock, so that `Threads::await_sync` cannot miss an fsync.
        let mut reports = reports.lock();
        let notification =
            Notification::decide(work, space, persisted.space, reports.is_sync_silent);
        space = persisted.space;
        reports.persisted.push(persisted);
        if notification != Notification::Unneeded {
            reports.persisted_ns = ended_ns;
        }
        drop(reports);

        if notification == Notification::Required {
            notifier();
        }
    }

    if let Err(error) = writer.idle() {
        tracing::error!(%error, "the WAL could not be closed cleanly");
    }
}

struct CheckpointThread {
    queue: Arc<WorkQueue<Job>>,
    reports: Arc<Mutex<Reports>>,
    pace: Pace,
    notifier: Notifier,
    spare_memory: SpareMemory,
    positions: Arc<Mutex<Positions>>,
    metrics: Arc<Metrics>,
}

impl CheckpointThread {
    fn run(mut self, mut checkpointer: Checkpointer) {
        let mut worked_ns = clock_ns();
        while let Some(jobs) = self.queue.take(checkpointer.due_in(clock_ns())) {
            for job in jobs {
                match job {
                    Job::Checkpoint(job) => self.checkpoint(*job, &mut checkpointer),
                    job => self.work(job),
                }
                worked_ns = clock_ns();
            }
            if Duration::from_nanos(clock_ns() - worked_ns) >= SPARE_RETENTION {
                self.spare_memory.release();
            }
            let positions = *self.positions.lock();
            if checkpointer.step(positions, clock_ns()).is_some_and(FileEvent::is_corruption) {
                self.report(|reports| reports.snapshot_is_corrupt = true);
            }
            if let Some(remainder) = checkpointer.remainder() {
                // A measurement can wait for the next turn.
                self.reports.lock().remainder = Some(remainder);
            }
        }
    }

    /// Runs a job that may overlap a checkpoint.
    fn work(&mut self, job: Job) {
        match job {
            Job::Compaction(job) => {
                let compacted = self.compact(*job);
                self.report(|reports| reports.compacted.push(compacted));
            }
            Job::Checkpoint(_) => unreachable!("the node starts one checkpoint at a time"),
            Job::CatchUp(shard) => {
                let shard = shard.run();
                self.spare_memory.on_caught_up(&shard);
                self.report(|reports| reports.compacted.push(Some(shard)));
            }
            Job::Free(unread) => self.spare_memory.on_unused(unread),
        }
    }

    fn compact(&mut self, mut job: CompactionJob) -> Option<CompactedShards> {
        self.spare_memory.lend(&mut job);
        match job.compaction.run(&self.pace) {
            Ok(compacted) => {
                self.spare_memory.on_compacted(&compacted);
                Some(compacted)
            }
            Err(error) => {
                if !self.pace.cancel.load(Ordering::Relaxed) {
                    tracing::error!(%error, "the store could not be compacted");
                }
                None
            }
        }
    }

    /// Writes a snapshot file. Other queued jobs run in between, so that memory is freed long
    /// before the file is durable.
    fn checkpoint(&mut self, job: CheckpointJob, checkpointer: &mut Checkpointer) {
        let (started_ns, needed) = (clock_ns(), job.checkpoint.live_bytes());
        let mut others = || self.queue.waiting().into_iter().for_each(|job| self.work(job));
        let written = checkpointer.checkpoint(job, &mut others);
        let counts = &self.metrics.checkpoints;
        match written {
            Err(CheckpointError::Reverted(index)) => {
                return self.report(|reports| reports.restart_from = Some(index));
            }
            Err(CheckpointError::NoSpace(_)) => {}
            _ => counts.duration.observe(clock_ns().saturating_sub(started_ns), 1),
        }
        let error = written.as_ref().err();
        let error = error.map(|it| (it.to_string(), if it.is_disk_full() { needed } else { 0 }));
        counts.end(clock_ns(), error);
        // Without the remainder, the node would underestimate the free space.
        let remainder = checkpointer.remainder();
        self.report(|reports| {
            reports.checkpoints.push(written.ok());
            reports.remainder = remainder;
        });
    }

    fn report(&self, add: impl FnOnce(&mut Reports)) {
        add(&mut self.reports.lock());
        (self.notifier)();
    }
}

/// The idle time after which the WAL's durable position is recorded in `wal.mark`.
const IDLE: Duration = Duration::from_millis(100);
/// After this many idle rounds, a WAL with enough disk space is checked this much less often.
const IDLE_ROUNDS: u32 = 10;
/// How often an idle node writes to its disk, so that it detects a hung disk before a client does.
const PROBE_INTERVAL: Duration = Duration::from_secs(5);
const PROGRESS_BYTES_MIN: u64 = 2 << 20;
/// The bytes per second of a checkpoint that is not urgent, which leave disk bandwidth for the WAL.
const CHECKPOINT_RATE: u64 = 256 << 20;
