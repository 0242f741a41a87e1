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
    /// The times of the leader's samples. `lag` has the member's unacknowledged entries at each.
    lag_at_ms: Vec<u64>,
    lag: Vec<u64>,
}

/// A cluster event, with the node that recorded it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(super) struct Happened {
    pub(super) at_ms: u64,
    node: String,
    is_warning: bool,
    text: String,
}

/// Returns the time series of all members, starting at `since_ms`.
pub(super) fn of(told: &[MemberView], own: u64, since_ms: u64) -> Vec<Series> {
    let samples = clocks(told, own).flat_map(|(told, clock)| {
        let samples = told.report.iter().flat_map(|report| &report.samples);
        samples.map(move |sample| (told.member.id, clock.read(sample.at_ms), sample))
    });
    let mut samples: Vec<(u64, u64, &Sample)> = samples.collect();
    samples.retain(|&(_, at_ms, _)| at_ms >= since_ms);
    // Sort by time, because samples from successive leaders are merged into one lag series.
    samples.sort_by_key(|&(_, at_ms, _)| at_ms);
    told.iter().map(|told| Series::of(told.member.id, &samples)).collect()
}

/// The events of all members, oldest first.
pub(super) fn events(told: &[MemberView], own: u64) -> Vec<Happened> {
    let mut all = Vec::new();
    for (told, clock) in clocks(told, own) {
        let Ok(report) = &told.report else { continue };
        all.extend(report.events.iter().map(|event| Happened {
            at_ms: clock.read(event.at_ms),
            node: text::part(&told.member.name),
            is_warning: event.is_warning,
            text: text::part(&event.text),
        }));
    }
    all.sort_by_key(|event| event.at_ms);
    all
}

impl Series {
    /// Builds one member's series from all samples, each a tuple of (reporter, time, sample).
    fn of(id: u64, samples: &[(u64, u64, &Sample)]) -> Series {
        let columns = OWN.map(|(name, _)| (name, Vec::new()));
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
        for (name, figure) in OWN {
            self.own.entry(name).or_default().push(Some(figure(sample)));
        }
    }

    /// Adds a second in which a follower saw this member as the leader, unless the member has
    /// reported that second itself.
    fn fill(&mut self, at_ms: u64, entries: u64) {
        let place = self.at_ms.partition_point(|&known| known < at_ms);
        let around = &self.at_ms[place.saturating_sub(1)..self.at_ms.len().min(place + 1)];
        if around.iter().any(|known| known.abs_diff(at_ms) < SECOND_MS) {
            return;
        }
        self.at_ms.insert(place, at_ms);
        self.leads.insert(place, 1);
        self.writes.insert(place, entries);
        self.own.values_mut().for_each(|column| column.insert(place, None));
    }
}

type Figure = fn(&Sample) -> u64;

/// The metrics that only the member itself reports. Latencies are 0 for an idle second.
const OWN: [(&str, Figure); 8] = [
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
pub(super) fn now_ms(told: &[MemberView], own: u64) -> u64 {
    let ours = told.iter().find(|told| told.member.id == own);
    ours.and_then(|told| told.report.as_ref().ok()).map_or(0, |report| report.now_ms)
}

/// Pairs each member with the clock reading from its report.
fn clocks(told: &[MemberView], own: u64) -> impl Iterator<Item = (&MemberView, Clock)> {
    let ours_ms = now_ms(told, own);
    told.iter().map(move |told| {
        let theirs_ms = told.report.as_ref().map_or(0, |report| report.now_ms);
        (told, Clock { ours_ms, theirs_ms })
    })
}
