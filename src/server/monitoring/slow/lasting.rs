//! Detects sustained causes of slow requests, and logs when each one starts and ends.
//!
//! | cause | measurement |
//! |---|---|
//! | disk | WAL fsync latency of this node and, on the leader, of its followers |
//! | network | round-trip time and packet loss to each peer |
//! | cpu | delay of this node's event loop |
//!
//! The driver calls this module after each turn. A second is slow if a latency in it exceeded
//! `slow_request`, or if [`LOST_PERCENT`] of the packets were lost. A cause starts when
//! [`SLOW_SECONDS`] of the last [`SECONDS`] were slow, and ends when none of them was.
//!
//! Every start message is followed by an end message, or by one that explains why this node no
//! longer monitors the cause.

use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::time::Duration;

use crate::metrics::{BUCKETS, Metrics, WalMetrics, bound};
use crate::node::Node;
use crate::raft::{NodeId, RoleKind};
use crate::server::settings::setup::TICK;
use crate::server::{SlowSyncs, Traffic};

/// Detects and logs sustained causes of slow requests.
pub(crate) struct SustainedCauses {
    /// The slow-request threshold; 0 disables the log.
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

/// A monitored quantity, with the name of the node that it refers to.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Measure {
    Disk(String),
    Cpu(String),
    RoundTrips(String),
    LostPackets(String),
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
        traffic: &Traffic,
        syncs: &SlowSyncs,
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
        if self.limit_ns == 0 {
            return;
        }
        let synced = SyncHistogram::of(&metrics.log);
        let sync_ns = synced.worst_since(&self.synced).max(metrics.log.running_ns(now_ns));
        self.synced = synced;
        let measured = self.measure(sync_ns, node, traffic, syncs);
        let leads = node.role() == RoleKind::Leader;
        self.windows.retain(|measure, window| {
            let is_watched = measured.contains_key(measure);
            // If this measurement was logged as slow, log that it is no longer monitored.
            if !is_watched && window.since.is_some() {
                tracing::info!("no longer monitoring {measure}: {}", measure.end(leads));
            }
            is_watched
        });
        for (measure, worst) in measured {
            let limit = match measure {
                Measure::LostPackets(_) => LOST_PERCENT,
                _ => self.limit_ns,
            };
            match self.windows.entry(measure.clone()).or_default().observe(worst, limit) {
                None => {}
                Some(Transition::Started { worst }) => {
                    tracing::warn!("{measure} is slow: {}", measure.describe(worst));
                }
                Some(Transition::Ended { after_s }) => {
                    tracing::info!("{measure} is back to normal after {after_s} s");
                }
            }
        }
    }

    /// The worst value of each measurement in the past second.
    fn measure(
        &mut self,
        sync_ns: u64,
        node: &Node,
        traffic: &Traffic,
        syncs: &SlowSyncs,
    ) -> BTreeMap<Measure, u64> {
        let own = node.core().id();
        let members = node.core().membership();
        let mut measured = BTreeMap::from([
            (Measure::Cpu(node.name_of(own)), self.late_ns.1),
            (Measure::Disk(node.name_of(own)), sync_ns),
        ]);
        // Only the leader receives the fsync times of other nodes.
        let leads = node.role() == RoleKind::Leader;
        for (id, worst_ns) in syncs.take_worst(|id| id == own || leads && members.is_member(id)) {
            measured.entry(Measure::Disk(node.name_of(id))).or_insert(worst_ns);
        }
        let mut packets = BTreeMap::new();
        for id in members.members() {
            let Some(link) = traffic.link(id) else { continue };
            let path = link.stats().path;
            let round_trip_ns = u64::try_from(path.rtt.as_nanos()).unwrap_or(u64::MAX);
            measured.insert(Measure::RoundTrips(node.name_of(id)), round_trip_ns);
            let before = self.packets.get(&id);
            let now = (path.sent_packets, path.lost_packets);
            let lost = lost_percent(before.copied().unwrap_or_default(), now);
            measured.insert(Measure::LostPackets(node.name_of(id)), lost);
            packets.insert(id, now);
        }
        self.packets = packets;
        measured
    }
}

impl Measure {
    /// Describes the worst measured value, for the log message.
    fn describe(&self, worst: u64) -> String {
        let time = Duration::from_millis(worst / 1_000_000);
        match self {
            Measure::Disk(_) => format!("fsyncs take up to {time:?}"),
            Measure::Cpu(_) => format!("the event loop is delayed by up to {time:?}"),
            Measure::RoundTrips(_) => format!("round trips take up to {time:?}"),
            Measure::LostPackets(_) => format!("packet loss is up to {worst}%"),
        }
    }

    /// The reason this node no longer receives this measurement.
    fn end(&self, leads: bool) -> String {
        match self {
            Measure::Disk(node) if leads => format!("{node} is no longer a member"),
            Measure::Disk(node) => {
                format!("this node is no longer the leader; see the logs of {node}")
            }
            _ => "not connected".to_owned(),
        }
    }
}

impl fmt::Display for Measure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Measure::Disk(node) => write!(f, "the disk of {node}"),
            Measure::Cpu(node) => write!(f, "the CPU of {node}"),
            Measure::RoundTrips(node) | Measure::LostPackets(node) => {
                write!(f, "the network to {node}")
            }
        }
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
    /// Number of seconds observed so far.
    second: u64,
    /// The worst value in each recent second, newest first.
    worst: VecDeque<u64>,
    /// The second at which the measurement became slow; `None` unless it is logged as slow.
    since: Option<u64>,
    /// The most recent second in which the measurement exceeded its threshold.
    last_slow: u64,
}

/// The start or end of a period of sustained slowness, which is logged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Transition {
    /// A slow episode started. `worst` is the highest value in the window.
    Started { worst: u64 },
    /// The slow episode ended, having lasted `after_s` seconds.
    Ended { after_s: u64 },
}

impl SlidingWindow {
    /// Adds the worst value of the past second (0 if none), and returns any state change.
    fn observe(&mut self, worst: u64, limit: u64) -> Option<Transition> {
        self.second += 1;
        self.worst.push_front(worst);
        self.worst.truncate(SECONDS);
        if worst >= limit {
            self.last_slow = self.second;
        }
        let slow = || (0..).zip(&self.worst).filter(|(_, worst)| **worst >= limit);
        match self.since {
            None if slow().count() >= SLOW_SECONDS => {
                self.since = slow().map(|(ago, _)| self.second - ago).min();
                let worst = self.worst.iter().copied().max().unwrap_or_default();
                Some(Transition::Started { worst })
            }
            Some(since) if slow().count() == 0 => {
                self.since = None;
                Some(Transition::Ended { after_s: self.last_slow - since + 1 })
            }
            None | Some(_) => None,
        }
    }
}

/// Length of the sliding window, in seconds.
const SECONDS: usize = 10;
/// Seconds in the sliding window that must exceed the threshold before slowness is logged.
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

    /// Feeds one latency digit per second to a sliding window with threshold 5, and returns each
    /// start or end of slowness with the second at which it occurred.
    fn changes(seconds: &str) -> Vec<(usize, Transition)> {
        let mut window = SlidingWindow::default();
        let times = seconds.bytes().map(|digit| u64::from(digit - b'0'));
        (1..).zip(times).filter_map(|(at, time)| Some((at, window.observe(time, 5)?))).collect()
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
    fn a_sustained_cause_is_logged_at_its_start_and_end() {
        let begins = |at, worst| (at, Transition::Started { worst });
        let ends = |at, after_s| (at, Transition::Ended { after_s });
        for (seconds, expected) in [
            ("", vec![]),
            ("11411111411", vec![]),
            ("99991111111111111", vec![]),
            ("9111119111119111119111119", vec![]),
            ("55555", vec![begins(5, 5)]),
            ("005060708090", vec![begins(11, 9)]),
            ("999999999999999999", vec![begins(5, 9)]),
            ("666660000000000", vec![begins(5, 6), ends(15, 5)]),
            ("66666000000000600000000000", vec![begins(5, 6), ends(25, 15)]),
            ("6666600000000006666600", vec![begins(5, 6), ends(15, 5), begins(20, 6)]),
        ] {
            assert_eq!(changes(seconds), expected, "{seconds}");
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
