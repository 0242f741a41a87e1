//! Detects sustained causes of slow requests, for the node's health report.
//!
//! | cause | measurement |
//! |---|---|
//! | disk | WAL fsync latency of this node |
//! | network | round-trip time and packet loss to each peer |
//! | cpu | delay of this node's event loop |
//!
//! The driver calls this module after each turn. A second is slow if a latency in it exceeded
//! `slow_request`, or if [`LOST_PERCENT`] of the packets were lost. A cause starts when
//! [`SLOW_SECONDS`] of the last [`SECONDS`] were slow, and ends when none of them was.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use crate::metrics::{BUCKETS, Metrics, WalMetrics, bound};
use crate::node::Node;
use crate::proto::report::Slowness;
use crate::raft::{NodeId, RoleKind};
use crate::server::Traffic;
use crate::server::monitoring::Monitoring;
use crate::server::settings::setup::TICK;

pub(crate) struct SustainedCauses {
    /// The slow-request threshold; 0 disables the detection.
    limit_ns: u64,
    second: u64,
    /// Start time of the last event-loop iteration.
    last_turn_ns: u64,
    /// The ticks after which the next iteration is due, even without input.
    pub(crate) due_ticks: u32,
    /// The longest event-loop delay in the current second, and in the previous one.
    late_ns: (u64, u64),
    /// The local fsync histogram at the start of the current second.
    synced: SyncHistogram,
    /// Per-peer counts of sent and lost packets at the start of the current second.
    packets: BTreeMap<NodeId, (u64, u64)>,
    windows: BTreeMap<Measure, SlidingWindow>,
}

/// A monitored quantity.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Measure {
    Disk,
    Cpu,
    RoundTrips(NodeId),
    LostPackets(NodeId),
}

impl SustainedCauses {
    /// Creates the detector with the slow-request threshold `limit_ns`; 0 disables it.
    pub(crate) fn new(limit_ns: u64, now_ns: u64) -> SustainedCauses {
        let (late_ns, synced, packets, windows) = Default::default();
        let second = now_ns / SECOND_NS;
        SustainedCauses {
            limit_ns,
            second,
            last_turn_ns: now_ns,
            due_ticks: 1,
            late_ns,
            synced,
            packets,
            windows,
        }
    }

    /// Updates the measurements after the event-loop iteration that started at `now_ns`.
    pub(crate) fn update(
        &mut self,
        now_ns: u64,
        node: &Node,
        metrics: &Metrics,
        monitoring: &Monitoring,
    ) {
        let due_ns = self.last_turn_ns + TICK_NS * u64::from(self.due_ticks);
        let late_ns = now_ns.saturating_sub(due_ns);
        self.late_ns.0 = self.late_ns.0.max(late_ns);
        self.last_turn_ns = now_ns;
        metrics.turns.late_ns.set(self.late_ns.0.max(self.late_ns.1));
        let second = now_ns / SECOND_NS;
        if second == self.second {
            return;
        }
        self.second = second;
        self.late_ns = (0, self.late_ns.0);
        // Only the leader receives the fsync times of other nodes.
        let (core, leads) = (node.core(), node.role() == RoleKind::Leader);
        let is_watched = |id| id == core.id() || leads && core.membership().is_member(id);
        monitoring.slow_syncs.retain(is_watched);
        if self.limit_ns == 0 {
            return;
        }
        let synced = SyncHistogram::of(&metrics.log);
        let sync_ns = synced.worst_since(&self.synced).max(metrics.log.running_ns(now_ns));
        self.synced = synced;
        let measured = self.measure(sync_ns, node, &monitoring.traffic);
        *monitoring.slowness.lock() = self.observe(measured);
    }

    /// Adds the measurements of a second, and returns those that have been slow.
    fn observe(&mut self, measured: BTreeMap<Measure, u64>) -> Slowness {
        self.windows.retain(|measure, _| measured.contains_key(measure));
        let mut slowness = Slowness::default();
        for (measure, value) in measured {
            let limit = match measure {
                Measure::LostPackets(_) => LOST_PERCENT,
                _ => self.limit_ns,
            };
            let window = self.windows.entry(measure).or_default();
            let Some(worst) = window.observe(value, limit) else { continue };
            let worst_ms = worst / 1_000_000;
            match measure {
                Measure::Disk => slowness.sync_ms = Some(worst_ms),
                Measure::Cpu => slowness.delay_ms = Some(worst_ms),
                Measure::RoundTrips(id) => slowness.round_trip_ms.extend([(id.0, worst_ms)]),
                Measure::LostPackets(id) => slowness.lost_percent.extend([(id.0, worst)]),
            }
        }
        slowness
    }

    /// The worst value of each measurement in the past second.
    fn measure(&mut self, sync_ns: u64, node: &Node, traffic: &Traffic) -> BTreeMap<Measure, u64> {
        let members = node.core().membership();
        let mut measured =
            BTreeMap::from([(Measure::Cpu, self.late_ns.1), (Measure::Disk, sync_ns)]);
        let mut packets = BTreeMap::new();
        for id in members.members() {
            let Some(link) = traffic.link(id) else { continue };
            let path = link.stats().path;
            let round_trip_ns = u64::try_from(path.rtt.as_nanos()).unwrap_or(u64::MAX);
            measured.insert(Measure::RoundTrips(id), round_trip_ns);
            let before = self.packets.get(&id);
            let now = (path.sent_packets, path.lost_packets);
            let lost = lost_percent(before.copied().unwrap_or_default(), now);
            measured.insert(Measure::LostPackets(id), lost);
            packets.insert(id, now);
        }
        self.packets = packets;
        measured
    }
}

/// The packet loss between two readings, in percent. A few lost packets are ignored as noise.
fn lost_percent(before: (u64, u64), now: (u64, u64)) -> u64 {
    // The counters restart at 0 with each connection.
    let sent = now.0.saturating_sub(before.0);
    let lost = now.1.saturating_sub(before.1);
    if lost < LOST_MIN { 0 } else { lost * 100 / sent.max(lost) }
}

/// A reading of the fsync histogram: bucket counts and total time.
#[derive(Clone, Copy, Debug, Default)]
struct SyncHistogram {
    counts: [u64; BUCKETS + 1],
    sum: Duration,
}

impl SyncHistogram {
    fn of(log: &WalMetrics) -> SyncHistogram {
        SyncHistogram { counts: log.sync.counts(), sum: log.sync.sum() }
    }

    /// A lower bound on the longest fsync since the reading `before`: the lower edge of the highest
    /// histogram bucket that grew, or the mean fsync time if that is greater.
    fn worst_since(&self, before: &SyncHistogram) -> u64 {
        let new = |bucket: usize| self.counts[bucket].saturating_sub(before.counts[bucket]);
        let Some(longest) = (0..=BUCKETS).rev().find(|&bucket| new(bucket) > 0) else { return 0 };
        let least = longest.checked_sub(1).map_or(Duration::ZERO, bound);
        let count: u64 = (0..=BUCKETS).map(new).sum();
        let mean_ns = self.sum.saturating_sub(before.sum).as_nanos() / u128::from(count);
        u64::try_from(least.as_nanos().max(mean_ns)).unwrap_or(u64::MAX)
    }
}

/// The last few seconds of one latency or packet loss measurement, to detect sustained slowness.
#[derive(Debug, Default)]
struct SlidingWindow {
    /// The worst value in each recent second, newest first.
    worst: VecDeque<u64>,
    is_slow: bool,
}

impl SlidingWindow {
    /// Adds the worst value of the past second (0 if none). While the measurement is slow, returns
    /// the worst value in the window.
    fn observe(&mut self, worst: u64, limit: u64) -> Option<u64> {
        self.worst.push_front(worst);
        self.worst.truncate(SECONDS);
        let slow_seconds = self.worst.iter().filter(|worst| **worst >= limit).count();
        self.is_slow = slow_seconds >= if self.is_slow { 1 } else { SLOW_SECONDS };
        self.worst.iter().copied().max().filter(|_| self.is_slow)
    }
}

/// Length of the sliding window, in seconds.
const SECONDS: usize = 10;
/// Seconds in the sliding window that must exceed the threshold before slowness is reported.
const SLOW_SECONDS: usize = 5;
const SECOND_NS: u64 = 1_000_000_000;
/// The packet loss threshold. A healthy network loses less than 1%.
const LOST_PERCENT: u64 = 5;
/// Fewer lost packets per second than this are ignored as noise.
const LOST_MIN: u64 = 3;
const TICK_NS: u64 = TICK.as_nanos() as u64;

#[cfg(test)]
mod tests {
    use super::*;

    /// Feeds one latency digit per second to a sliding window with threshold 5, and returns the
    /// result of each second as a digit, or as a dot if it is not slow.
    fn results(seconds: &str) -> String {
        let mut window = SlidingWindow::default();
        let results = seconds.bytes().map(|digit| window.observe(u64::from(digit - b'0'), 5));
        results.map(|worst| worst.map_or(".".to_owned(), |worst| worst.to_string())).collect()
    }

    #[test]
    fn the_longest_sync_is_estimated_from_the_histogram() {
        let log = WalMetrics::default();
        log.sync.observe(3_000_000_000, 1);
        let before = SyncHistogram::of(&log);
        assert_eq!(SyncHistogram::of(&log).worst_since(&before), 0);
        log.sync.observe(100_000, 50);
        log.sync.observe(300_000_000, 1);
        assert_eq!(
            SyncHistogram::of(&log).worst_since(&before),
            256_000_000,
            "the bucket's lower bound"
        );
        let before = SyncHistogram::of(&log);
        log.sync.observe(120_000_000, 3);
        assert_eq!(SyncHistogram::of(&log).worst_since(&before), 120_000_000, "the mean");
    }

    #[test]
    fn a_cause_is_reported_from_its_fifth_second_until_it_has_left_the_window() {
        for (seconds, expected) in [
            ("11411111411", "..........."),
            ("99991111111111111", "................."),
            ("9111119111119111119111119", "........................."),
            ("55555", "....5"),
            ("005060708090", "..........99"),
            ("666660000000000", "....6666666666."),
            ("66666000000000700000000000", "....66666666667777777777.."),
            ("6666600000000006666600", "....6666666666.....666"),
        ] {
            assert_eq!(results(seconds), expected, "{seconds}");
        }
    }

    #[test]
    fn packet_loss_is_computed_between_readings() {
        let mut before = (0, 0);
        let percents = [(100, 2), (200, 2), (300, 32), (310, 34), (50, 1), (150, 11)]
            .map(|packets| lost_percent(std::mem::replace(&mut before, packets), packets));
        assert_eq!(percents, [0, 0, 30, 0, 0, 10], "small losses and counter resets are ignored");
    }
}
