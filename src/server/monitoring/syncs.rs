//! Tracks slow fsyncs. Followers report theirs to the leader, so that a slow disk is not mistaken
//! for a slow network.
//!
//! In each iteration, the event loop passes [`LogSyncs`] the WAL's indexes and the end time of the
//! last fsync. A slow fsync yields a [`SyncTime`], which is stored in the [`SlowSyncs`] of this
//! node and of the leader, where it can be looked up by log index.
//!
//! The cost per turn is constant, regardless of the number of entries. Fast fsyncs are not
//! reported. Time between the end of an fsync and a busy event loop noticing it is not attributed
//! to the disk.

use std::collections::{BTreeMap, VecDeque};

use crate::lock::Mutex;
use crate::proto::peer::SyncTime;
use crate::raft::{Index, NodeId};

/// Measures the fsync latency of the local WAL.
#[derive(Default)]
pub(crate) struct LogSyncs {
    /// The last log index and append time of each batch of entries that is not yet durable.
    open: VecDeque<(Index, u64)>,
    durable: Index,
    /// When the last fsync completed.
    pub(crate) ended_ns: u64,
}

/// Recent slow fsyncs of this node and its followers, oldest first.
#[derive(Default)]
pub(crate) struct SlowSyncs(Mutex<BTreeMap<NodeId, VecDeque<SyncTime>>>);

impl LogSyncs {
    /// Records the log's last and durable indexes for the event-loop iteration that started at
    /// `now_ns`. If a slow fsync has completed, returns its duration and index range.
    pub(crate) fn turn(&mut self, last: Index, durable: Index, now_ns: u64) -> Option<SyncTime> {
        // A new leader may have truncated the log.
        while self.open.pop_back_if(|(end, _)| *end > last).is_some() {}
        let newest = self.open.back().map_or(self.durable, |&(end, _)| end);
        if newest < last {
            let is_full = self.open.len() >= OPEN_MAX;
            match self.open.back_mut() {
                Some((end, _)) if is_full => *end = last,
                _ => self.open.push_back((last, now_ns)),
            }
        }
        let first = self.durable.next();
        self.durable = durable;
        let mut started_ns = self.ended_ns;
        while let Some((_, since_ns)) = self.open.pop_front_if(|(end, _)| *end <= durable) {
            started_ns = started_ns.min(since_ns);
        }
        let took_us = (self.ended_ns - started_ns) / 1000;
        (took_us >= REPORT_US_MIN).then_some(SyncTime { first, last: durable, took_us })
    }
}

impl SlowSyncs {
    /// Records a slow fsync reported by a member.
    pub(crate) fn record(&self, from: NodeId, time: SyncTime) {
        let mut reported = self.0.lock();
        let times = reported.entry(from).or_default();
        times.push_back(time);
        if times.len() > REPORTS_MAX {
            times.pop_front();
        }
    }

    /// A member's fsync time for this entry, or 0 if it was fast.
    pub(crate) fn of(&self, member: NodeId, entry: Index) -> u64 {
        let reported = self.0.lock();
        let newest = reported.get(&member).into_iter().flatten().rev();
        let mut newest = newest.take_while(|time| time.last >= entry);
        newest.find(|time| time.first <= entry).map_or(0, nanos)
    }

    /// Forgets the members that are no longer monitored.
    pub(crate) fn retain(&self, is_watched: impl Fn(NodeId) -> bool) {
        self.0.lock().retain(|&id, _| is_watched(id));
    }
}

fn nanos(time: &SyncTime) -> u64 {
    time.took_us.saturating_mul(1000)
}

/// Minimum fsync duration that is reported. Shorter fsyncs cannot make a request slow.
const REPORT_US_MIN: u64 = 1000;
/// Maximum tracked entry batches that await an fsync. Further ones are merged into the newest.
const OPEN_MAX: usize = 1024;
/// Maximum fsyncs remembered per member, which covers at least one second.
const REPORTS_MAX: usize = 1024;

#[cfg(test)]
mod tests {
    use super::*;

    const MS: u64 = 1_000_000;

    /// The slow fsyncs reported for event-loop iterations given as `(last, durable, ms)`.
    fn reported(turns: &[(u64, u64, u64)]) -> Vec<(u64, u64, u64)> {
        let mut syncs = LogSyncs::default();
        let reported = turns.iter().filter_map(|&(last, durable, at)| {
            syncs.ended_ns = at * MS;
            syncs.turn(Index(last), Index(durable), at * MS)
        });
        reported.map(|time| (time.first.0, time.last.0, time.took_us / 1000)).collect()
    }

    #[test]
    fn a_follower_reports_the_longest_wait_of_newly_durable_entries() {
        assert_eq!(reported(&[(3, 0, 10), (3, 3, 10), (9, 9, 50)]), [], "a fast disk");
        assert_eq!(
            reported(&[(3, 0, 10), (5, 0, 20), (5, 3, 210), (5, 5, 400)]),
            [(1, 3, 200), (4, 5, 380)]
        );
        assert_eq!(reported(&[(3, 0, 10), (5, 0, 20), (5, 5, 210)]), [(1, 5, 200)]);
        assert_eq!(reported(&[(5, 0, 10), (2, 0, 90), (4, 0, 100), (4, 4, 300)]), [(1, 4, 210)]);
    }

    #[test]
    fn cpu_delay_is_not_attributed_to_the_disk() {
        let mut syncs = LogSyncs::default();
        assert_eq!(syncs.turn(Index(3), Index(0), 10 * MS), None);
        syncs.ended_ns = 15 * MS;
        let reported = syncs.turn(Index(3), Index(3), 400 * MS);
        assert_eq!(reported, Some(SyncTime { first: Index(1), last: Index(3), took_us: 5000 }));
    }

    #[test]
    fn memory_stays_bounded_while_the_disk_hangs() {
        let mut syncs = LogSyncs::default();
        for last in 1..=3 * OPEN_MAX as u64 {
            assert_eq!(syncs.turn(Index(last), Index(0), last * MS), None);
        }
        assert_eq!(syncs.open.len(), OPEN_MAX);
        let last = Index(3 * OPEN_MAX as u64);
        syncs.ended_ns = 9_001 * MS;
        let reported = syncs.turn(last, last, 9_001 * MS);
        assert_eq!(reported, Some(SyncTime { first: Index(1), last, took_us: 9_000_000 }));
    }

    #[test]
    fn a_leader_knows_the_time_for_each_entry() {
        let syncs = SlowSyncs::default();
        let node = NodeId(2);
        for first in 1..=2 * REPORTS_MAX as u64 {
            let (first, last) = (Index(10 * first), Index(10 * first + 4));
            syncs.record(node, SyncTime { first, last, took_us: first.0 });
        }
        let newest = 20 * REPORTS_MAX as u64;
        let of = |entry| syncs.of(node, Index(entry));
        assert_eq!((of(newest + 4), of(newest + 5), of(newest - 5)), (newest * 1000, 0, 0));
        assert_eq!((of(10), syncs.of(NodeId(3), Index(newest))), (0, 0), "forgotten, and unknown");
        syncs.retain(|_| false);
        assert!(syncs.0.lock().is_empty());
    }
}
