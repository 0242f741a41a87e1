//! Tracks the node's liveness: its lifecycle phase, and when its event loop last ran.
//!
//! [`run`](super::run) records each [`Phase`] change, and the driver records each turn at the cost
//! of one atomic store. Any thread can read this state, even while the node's thread hangs.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

use tokio::sync::watch;

use crate::disk::{CountedDisk, IoCounters};
use crate::health::is_stalled;
use crate::lock::Mutex;
use crate::metrics::Counter;
use crate::node::run::clock_ns;
use crate::quic::Pause;
use crate::raft::Index;
use crate::unix_time::unix_ms;

/// The lifecycle phase of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    /// Requesting to join a cluster.
    Joining,
    /// Standing in for an etcd member until a majority has been replaced.
    Standby,
    /// Loading the snapshot and the WAL.
    Reading,
    /// Applying the Raft log entries that were committed before the node started.
    Replaying,
    /// Fetching missing entries from other nodes because the WAL is corrupt.
    Repairing,
    /// Participating in the cluster, or trying to.
    Running,
    /// Shutting down on request.
    Stopping,
}

impl Phase {
    /// Whether recovery of the local data has finished, regardless of the state of other nodes.
    pub fn is_started(self) -> bool {
        match self {
            Phase::Joining | Phase::Reading | Phase::Replaying => false,
            Phase::Standby | Phase::Repairing | Phase::Running | Phase::Stopping => true,
        }
    }

    /// Whether the node's thread counts as alive after making no progress for this long.
    pub fn is_alive(self, stall_time: Duration) -> bool {
        match self {
            // The event loop is not running, and these phases may wait on other nodes.
            Phase::Joining | Phase::Standby | Phase::Stopping => true,
            Phase::Reading | Phase::Repairing => stall_time < READING_TIMEOUT,
            Phase::Replaying | Phase::Running => stall_time < TURN_TIMEOUT,
        }
    }
}

/// The node's lifecycle phase and liveness, readable from any thread.
pub struct Activity {
    phase: watch::Sender<Phase>,
    is_taking_over: AtomicBool,
    is_in_long_transfer: AtomicBool,
    /// Start time of the last event-loop iteration, in [`clock_ms`] time.
    last_turn_ms: AtomicU64,
    /// The last index applied during [`Phase::Replaying`].
    replayed: AtomicU64,
    /// The highest rank of a restore whose origin this process has adopted.
    pub(super) restore_rank: AtomicU64,
    /// Number of WAL repairs started.
    pub repairs: Counter,
    state: Mutex<State>,
}

/// Progress tracking for the current phase.
struct State {
    /// Start time of the current phase, in [`clock_ms`] time.
    since_ms: u64,
    /// The applied index before the WAL replay, and the last log index to replay.
    replay: (u64, u64),
    disk: Arc<IoCounters>,
    /// The disk operation count at the last poll, and the time at which it last changed.
    seen: (u64, u64),
    /// When a request first noticed the latest stall of the event loop, in [`clock_ms`] time.
    stall_noticed_ms: u64,
}

/// How far the node has got in loading or replaying its data at startup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RecoveryProgress {
    /// Percentage completed, from 0 to 100.
    pub percent: u8,
    /// Estimated remaining time at the current rate.
    pub left: Option<Duration>,
}

impl RecoveryProgress {
    fn new(done: u64, total: u64, took: Duration) -> RecoveryProgress {
        let done = done.min(total);
        let percent = u128::from(done) * 100 / u128::from(total.max(1));
        let left = took.as_millis() * u128::from(total - done) / u128::from(done.max(1));
        let left = Duration::from_millis(u64::try_from(left).unwrap_or(u64::MAX));
        // A time estimate made just after recovery starts would be unreliable.
        let is_known = took >= ESTIMATE_AFTER && done > 0;
        RecoveryProgress { percent: percent as u8, left: is_known.then_some(left) }
    }
}

/// Formats as `41%, 12 s left`.
impl fmt::Display for RecoveryProgress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}%", self.percent)?;
        self.left.map_or(Ok(()), |left| write!(f, ", {} s left", left.as_secs() + 1))
    }
}

/// Formats the phase and its progress to follow "the node", as in "is loading its data".
impl fmt::Display for Activity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self.phase() {
            Phase::Joining => "is joining the cluster",
            Phase::Standby => "is in standby for etcd",
            Phase::Reading => "is loading its data",
            Phase::Replaying => "is replaying its WAL",
            Phase::Repairing => "is repairing its data",
            Phase::Running => "is running",
            Phase::Stopping => "is shutting down",
        })?;
        self.progress().map_or(Ok(()), |progress| write!(f, ": {progress}"))
    }
}

impl Default for Activity {
    fn default() -> Activity {
        let now = clock_ms();
        let state = State {
            since_ms: now,
            replay: (0, 0),
            disk: Arc::default(),
            seen: (0, now),
            stall_noticed_ms: 0,
        };
        Activity {
            phase: watch::Sender::new(Phase::Reading),
            is_taking_over: false.into(),
            is_in_long_transfer: false.into(),
            last_turn_ms: now.into(),
            replayed: 0.into(),
            restore_rank: 0.into(),
            repairs: Counter::default(),
            state: Mutex::new(state),
        }
    }
}

/// Methods for reading the node's phase and progress from any thread.
impl Activity {
    pub fn phase(&self) -> Phase {
        *self.phase.borrow()
    }

    /// Subscribes to phase changes.
    pub fn phases(&self) -> watch::Receiver<Phase> {
        self.phase.subscribe()
    }

    /// Whether the node has been a standby, and has not caught up with the new cluster yet.
    pub fn is_taking_over(&self) -> bool {
        self.is_taking_over.load(Ordering::Acquire)
    }

    pub fn start_takeover(&self) {
        self.is_taking_over.store(true, Ordering::Release);
    }

    pub(super) fn finish_takeover(&self) {
        self.is_taking_over.store(false, Ordering::Release);
    }

    /// Whether the node is receiving a snapshot for which requests should not wait.
    pub fn is_in_long_transfer(&self) -> bool {
        self.is_in_long_transfer.load(Ordering::Relaxed)
    }

    /// Sets [`Activity::is_in_long_transfer`] until the result is dropped.
    pub(super) fn start_long_transfer(&self) -> impl Sized + '_ {
        self.is_in_long_transfer.store(true, Ordering::Relaxed);
        scopeguard::guard(&self.is_in_long_transfer, |it| it.store(false, Ordering::Relaxed))
    }

    /// The progress of the current recovery, or `None` if the node is not recovering.
    pub fn progress(&self) -> Option<RecoveryProgress> {
        let phase = self.phase();
        let state = self.state.lock();
        let took = Duration::from_millis(clock_ms().saturating_sub(state.since_ms));
        let (before, last) = state.replay;
        match phase {
            Phase::Reading => {
                let (done, total) = state.disk.read_bytes();
                Some(RecoveryProgress::new(done, total, took))
            }
            Phase::Replaying => {
                let done = self.replayed.load(Ordering::Relaxed).saturating_sub(before);
                Some(RecoveryProgress::new(done, last - before, took))
            }
            Phase::Joining
            | Phase::Standby
            | Phase::Repairing
            | Phase::Running
            | Phase::Stopping => None,
        }
    }

    /// Time since the node's thread last ran an event-loop iteration or, while the node loads,
    /// repairs or saves data, since a call to this method last saw a new disk operation.
    pub fn stall_time(&self) -> Duration {
        let now = clock_ms();
        let last_turn = self.last_turn_ms.load(Ordering::Relaxed);
        let last = match self.phase() {
            Phase::Reading | Phase::Repairing | Phase::Stopping => {
                let mut state = self.state.lock();
                let steps = state.disk.operations();
                if state.seen.0 != steps {
                    state.seen = (steps, now);
                }
                last_turn.max(state.seen.1)
            }
            Phase::Joining | Phase::Standby | Phase::Replaying | Phase::Running => last_turn,
        };
        Duration::from_millis(now.saturating_sub(last))
    }

    /// Whether the event loop of a running node has stopped for longer than clients wait.
    pub(super) fn is_hung(&self) -> bool {
        self.phase() == Phase::Running && is_stalled(Some(self.stall_time().as_millis() as u64))
    }

    /// A pause that lasts while the event loop has missed its turns.
    pub(crate) fn pause_while_overdue(self: &Arc<Self>) -> Pause {
        let activity = Arc::clone(self);
        Pause::new(move || {
            let last_ms = activity.last_turn_ms.load(Ordering::Relaxed);
            clock_ms().saturating_sub(last_ms) >= TURN_OVERDUE_MS
                && matches!(activity.phase(), Phase::Replaying | Phase::Running | Phase::Stopping)
        })
    }

    /// Gives an event loop that seems hung the time for a turn, because after a pause of the whole
    /// process, other threads may run first. Only the first requests of a stall wait.
    pub async fn wait_for_resume(&self) {
        if !self.is_hung() {
            return;
        }
        let deadline_ms = {
            let mut state = self.state.lock();
            if state.stall_noticed_ms <= self.last_turn_ms.load(Ordering::Relaxed) {
                state.stall_noticed_ms = clock_ms();
            }
            state.stall_noticed_ms + RESUME_TIMEOUT_MS
        };
        while self.is_hung() && clock_ms() < deadline_ms {
            tokio::time::sleep(RESUME_POLL_INTERVAL).await;
        }
    }
}

/// Methods with which the node's thread records its phase and progress.
impl Activity {
    pub fn enter(&self, phase: Phase) {
        let now = clock_ms();
        {
            let mut state = self.state.lock();
            state.since_ms = now;
            state.seen.1 = now;
        }
        self.repairs.add_shared(u64::from(phase == Phase::Repairing));
        self.last_turn_ms.store(now, Ordering::Relaxed);
        self.phase.send_replace(phase);
    }

    /// Enters [`Phase::Reading`], and returns a disk whose operations count as progress.
    pub(super) fn read(&self) -> CountedDisk {
        let disk = CountedDisk::default();
        self.state.lock().disk = Arc::clone(disk.counters());
        self.enter(Phase::Reading);
        disk
    }

    /// Enters [`Phase::Replaying`] for the entries after `applied`, up to `last`.
    pub(super) fn replay(&self, applied: Index, last: Index) {
        self.replayed.store(applied.0, Ordering::Relaxed);
        self.state.lock().replay = (applied.0, last.0.max(applied.0));
        self.enter(Phase::Replaying);
    }

    /// Records the last index that the replay has applied.
    pub(super) fn replayed(&self, applied: Index) {
        self.replayed.store(applied.0, Ordering::Relaxed);
    }

    /// Records the start of an event-loop iteration, in [`clock_ms`] time.
    pub(super) fn turn(&self, clock_ms: u64) {
        self.last_turn_ms.store(clock_ms, Ordering::Relaxed);
    }
}

/// Milliseconds since boot, including time spent suspended. Leases are measured with this clock.
pub(super) fn clock_ms() -> u64 {
    clock_ns() / 1_000_000
}

/// Milliseconds since the Unix epoch. This clock can jump.
pub(super) fn wall_clock_ms() -> u64 {
    unix_ms(SystemTime::now())
}

/// Liveness timeout for an event-loop iteration, which can take seconds on an overloaded machine.
const TURN_TIMEOUT: Duration = Duration::from_secs(30);
/// Liveness timeout while loading data. Exceeds the slowest disk operation (segment allocation).
const READING_TIMEOUT: Duration = Duration::from_secs(60);
/// Shorter than the default timeout of a Kubernetes probe.
const RESUME_TIMEOUT_MS: u64 = 750;
const RESUME_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// More than twice the longest sleep of an idle event loop.
const TURN_OVERDUE_MS: u64 = 400;
const ESTIMATE_AFTER: Duration = Duration::from_secs(1);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_recovery_reports_its_progress() {
        let of =
            |done, total, s| RecoveryProgress::new(done, total, Duration::from_secs(s)).to_string();
        assert_eq!(of(0, 0, 0), "0%");
        assert_eq!(of(41, 100, 0), "41%");
        assert_eq!(of(25, 100, 4), "25%, 13 s left");
        assert_eq!(of(u64::MAX, 7, 2), "100%, 1 s left");
        assert_eq!(of(0, u64::MAX, 9), "0%");
        let activity = Activity::default();
        activity.replay(Index(10), Index(20));
        activity.replayed(Index(15));
        assert_eq!(activity.progress().map(|it| it.percent), Some(50));
        activity.enter(Phase::Running);
        assert_eq!(activity.progress(), None);
    }

    #[tokio::test]
    async fn only_the_first_requests_of_each_stall_wait_for_a_turn() {
        use futures_util::FutureExt;

        let activity = Activity::default();
        activity.enter(Phase::Running);
        assert!(activity.wait_for_resume().now_or_never().is_some());

        activity.turn(clock_ms() - 9000);
        activity.wait_for_resume().await;
        assert!(activity.is_hung() && activity.wait_for_resume().now_or_never().is_some());

        activity.state.lock().stall_noticed_ms -= 9000;
        activity.turn(clock_ms() - 6000);
        let mut waiting = Box::pin(activity.wait_for_resume());
        assert!(waiting.as_mut().now_or_never().is_none());
        activity.turn(clock_ms());
        waiting.await;
    }

    #[test]
    fn disk_operations_count_as_progress_while_loading() {
        let activity = Activity::default();
        let is_alive = || activity.phase().is_alive(activity.stall_time());
        let disk = activity.read();
        let long_ago = clock_ms() - 90_000;
        activity.turn(long_ago);
        activity.state.lock().seen.1 = long_ago;
        assert!(!is_alive());
        let dir = tempfile::tempdir().unwrap();
        crate::disk::Disk::sync_dir(&disk, dir.path()).unwrap();
        assert!(is_alive());
        activity.enter(Phase::Running);
        assert!(is_alive());
        activity.turn(long_ago);
        assert!(!is_alive());
        activity.enter(Phase::Stopping);
        activity.turn(long_ago);
        assert!(is_alive(), "the supervisor enforces the shutdown timeout");
    }
}
