//! Builds the per-member time series and the event list of the status page.
//!
//! All timestamps are converted to the responding node's clock, so clock skew does not matter.

use std::collections::BTreeMap;

use serde::Serialize;

use crate::health::MemberView;
use crate::proto::report::Sample;
use crate::text;

/// A member's time series: one column per metric, with one element per sampled second.
#[derive(Debug, Default, Serialize)]
pub(super) struct Series {
    pub(super) id: u64,
    at_ms: Vec<u64>,
    /// 1 for each second in which the member was the leader, otherwise 0.
    leads: Vec<u8>,
    writes: Vec<u64>,
    /// The columns of [`LOCAL_METRICS`]; `None` for seconds that only other members reported.
    #[serde(flatten)]
    own: BTreeMap<&'static str, Vec<Option<u64>>>,
    /// The timestamps of the samples in `lag` (Raft entries that the member has not acknowledged).
    lag_at_ms: Vec<u64>,
    lag: Vec<u64>,
}

/// A cluster event, with the node that recorded it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(super) struct ClusterEvent {
    pub(super) at_ms: u64,
    node: String,
    is_warning: bool,
    text: String,
}

/// Returns the time series of all members, starting at `since_ms`.
pub(super) fn of(seen: &[MemberView], own: u64, since_ms: u64) -> Vec<Series> {
    let samples = clocks(seen, own).flat_map(|(seen, clock)| {
        let samples = seen.report.iter().flat_map(|report| &report.samples);
        samples.map(move |sample| (seen.member.id, clock.read(sample.at_ms), sample))
    });
    let mut samples: Vec<(u64, u64, &Sample)> = samples.collect();
    samples.retain(|&(_, at_ms, _)| at_ms >= since_ms);
    // Sort by time, because samples from successive leaders are merged into one lag series.
    samples.sort_by_key(|&(_, at_ms, _)| at_ms);
    seen.iter().map(|seen| Series::of(seen.member.id, &samples)).collect()
}

/// The events of all members, oldest first.
pub(super) fn events(seen: &[MemberView], own: u64) -> Vec<ClusterEvent> {
    let mut all = Vec::new();
    for (seen, clock) in clocks(seen, own) {
        let Ok(report) = &seen.report else { continue };
        all.extend(report.events.iter().map(|event| ClusterEvent {
            at_ms: clock.read(event.at_ms),
            node: text::sanitize_fragment(&seen.member.name),
            is_warning: event.is_warning,
            text: text::sanitize_fragment(&event.text),
        }));
    }
    all.sort_by_key(|event| event.at_ms);
    all
}

impl Series {
    /// Builds one member's series from all samples, each a tuple of (reporter, time, sample).
    fn of(id: u64, samples: &[(u64, u64, &Sample)]) -> Series {
        let columns = LOCAL_METRICS.map(|(name, _)| (name, Vec::new()));
        let mut series = Series { id, own: columns.into(), ..Series::default() };
        let own = samples.iter().filter(|(by, ..)| *by == id);
        own.for_each(|&(_, at_ms, sample)| series.push(at_ms, sample));
        let others = || samples.iter().filter(|(by, ..)| *by != id);
        for &(_, at_ms, sample) in others().filter(|(.., sample)| sample.led_by == Some(id)) {
            series.fill(at_ms, sample.entries);
        }
        for &(_, at_ms, sample) in others().filter(|(.., sample)| sample.leads) {
            if let Some((_, lag)) = sample.lags.iter().find(|(of, _)| *of == id) {
                series.lag_at_ms.push(at_ms);
                series.lag.push(*lag);
            }
        }
        series
    }

    fn push(&mut self, at_ms: u64, sample: &Sample) {
        self.at_ms.push(at_ms);
        self.leads.push(sample.leads.into());
        self.writes.push(sample.writes.count);
        for (name, metric) in LOCAL_METRICS {
            self.own.entry(name).or_default().push(Some(metric(sample)));
        }
    }

    /// Inserts a sample that a follower reported about this member while it was the leader, unless
    /// the series already has a sample for that second.
    fn fill(&mut self, at_ms: u64, entries: u64) {
        let index = self.at_ms.partition_point(|&known| known < at_ms);
        let around = &self.at_ms[index.saturating_sub(1)..self.at_ms.len().min(index + 1)];
        if around.iter().any(|known| known.abs_diff(at_ms) < SECOND_MS) {
            return;
        }
        self.at_ms.insert(index, at_ms);
        self.leads.insert(index, 1);
        self.writes.insert(index, entries);
        self.own.values_mut().for_each(|column| column.insert(index, None));
    }
}

type Metric = fn(&Sample) -> u64;

/// The metrics that only the member itself reports. Latencies are 0 for an idle second.
const LOCAL_METRICS: [(&str, Metric); 8] = [
    ("reads", |sample| sample.reads.count),
    ("read_p50_us", |sample| sample.reads.p50_us),
    ("read_p99_us", |sample| sample.reads.p99_us),
    ("write_p50_us", |sample| sample.writes.p50_us),
    ("write_p99_us", |sample| sample.writes.p99_us),
    ("sync_p99_us", |sample| sample.syncs.p99_us),
    // 100 means one fully used CPU.
    ("cpu_percent", |sample| sample.cpu_percent),
    ("memory_bytes", |sample| sample.memory_bytes),
];

/// Samples less than this far apart belong to the same second, whichever node recorded them.
const SECOND_MS: u64 = 800;

/// Simultaneous readings of this node's clock and another node's clock.
struct Clock {
    ours_ms: u64,
    theirs_ms: u64,
}

impl Clock {
    /// Converts a time on the other node's clock to this node's clock.
    fn read(&self, at_ms: u64) -> u64 {
        self.ours_ms.saturating_sub(self.theirs_ms.saturating_sub(at_ms))
    }
}

/// Returns the current time on the responding node's clock.
pub(super) fn now_ms(seen: &[MemberView], own: u64) -> u64 {
    let ours = seen.iter().find(|seen| seen.member.id == own);
    ours.and_then(|seen| seen.report.as_ref().ok()).map_or(0, |report| report.now_ms)
}

/// Pairs each member with the clock reading from its report.
fn clocks(seen: &[MemberView], own: u64) -> impl Iterator<Item = (&MemberView, Clock)> {
    let ours_ms = now_ms(seen, own);
    seen.iter().map(move |seen| {
        let theirs_ms = seen.report.as_ref().map_or(0, |report| report.now_ms);
        (seen, Clock { ours_ms, theirs_ms })
    })
}
