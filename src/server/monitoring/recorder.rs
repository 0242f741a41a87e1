//! Records the last 10 minutes of per-second samples, a summary of 24 hours, and state changes.
//!
//! [`Recorder::record`] takes the node's status and metrics once per second. [`Recorder::since`]
//! returns samples and events, with monotonic timestamps, for a
//! [`Report`](crate::proto::report::Report).
//!
//! At most [`SAMPLES_MAX`] samples and [`EVENTS_MAX`] events are kept; the oldest are dropped. A
//! node records its own role changes, and only the leader records events about other members, so
//! merging the events of all nodes produces no duplicates.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::day::DaySamples;
use crate::disk::ProcessLoad;
use crate::lock::Mutex;
use crate::metrics::{BUCKETS, Histogram, Metrics, bound};
use crate::proto::client::{MemberInfo, MemberKind, PeerStatus, RoleName, Status};
use crate::proto::report::{Event, Sample, Times};
use crate::text;

/// Keeps recent samples and events for the status page.
#[derive(Default)]
pub(crate) struct Recorder(Mutex<Records>);

#[derive(Default)]
struct Records {
    samples: VecDeque<Sample>,
    day: DaySamples,
    events: VecDeque<Event>,
    before: Option<RecordedStatus>,
    /// The commit index at the previous sample.
    committed: u64,
    sampler: Sampler,
}

/// The status fields whose changes are recorded as events.
#[derive(Clone, Debug, Default)]
struct RecordedStatus {
    role: RoleName,
    has_leader: bool,
    /// Whether the node had a leader and has lost it.
    has_lost_leader: bool,
    members: BTreeMap<u64, (String, MemberKind)>,
    /// Members that are not responding to this leader.
    silent: BTreeSet<u64>,
    /// Members that have been unresponsive for two consecutive samples.
    lost: BTreeSet<u64>,
}

impl Recorder {
    /// Records the sample and events of the past second.
    pub(crate) fn record(
        &self,
        status: &Status,
        members: &[MemberInfo],
        metrics: &Metrics,
        load: ProcessLoad,
        at_ms: u64,
    ) {
        let mut records = self.0.lock();
        let sample = records.sampler.sample(metrics, load, at_ms);
        let before = records.before.take();
        let view = RecordedStatus::of(status, members, before.as_ref());
        if let Some(before) = before {
            let found = changes(&before, &view, status);
            let event = |(is_warning, text)| Event { at_ms, is_warning, text };
            records.events.extend(found.into_iter().map(event));
        }
        records.before = Some(view);
        let leads = status.role == RoleName::Leader;
        let led_by = status.leader;
        let committed = std::mem::replace(&mut records.committed, status.commit_index);
        // The first sample has no previous commit index to subtract.
        let entries = if committed > 0 { status.commit_index.saturating_sub(committed) } else { 0 };
        let lag =
            |peer: &PeerStatus| (peer.id, status.last_log_index.saturating_sub(peer.match_index));
        // A new leader does not know its followers' match indexes yet.
        let is_known = |peer: &&PeerStatus| peer.match_index > 0;
        let lags = status.peers.iter().filter(is_known).map(lag).collect();
        let sample = Sample { leads, led_by, entries, lags, ..sample };
        records.day.add(&sample);
        records.samples.push_back(sample);
        while records.samples.len() > SAMPLES_MAX {
            records.samples.pop_front();
        }
        while records.events.len() > EVENTS_MAX {
            records.events.pop_front();
        }
    }

    /// Returns the samples and events of a period. A long period has condensed samples.
    pub(crate) fn last(&self, period_ms: u64, now_ms: u64) -> (Vec<Sample>, Vec<Event>) {
        let from_ms = now_ms.saturating_sub(period_ms);
        let (samples, events) = self.since(from_ms);
        let is_long = period_ms > SAMPLES_MAX as u64 * 1000;
        (if is_long { self.0.lock().day.since(from_ms) } else { samples }, events)
    }

    /// Returns the samples and events recorded at or after `from_ms`.
    pub(crate) fn since(&self, from_ms: u64) -> (Vec<Sample>, Vec<Event>) {
        let records = self.0.lock();
        let samples = records.samples.iter().filter(|sample| sample.at_ms >= from_ms);
        let events = records.events.iter().filter(|event| event.at_ms >= from_ms);
        (samples.cloned().collect(), events.cloned().collect())
    }
}

impl RecordedStatus {
    fn of(
        status: &Status,
        members: &[MemberInfo],
        before: Option<&RecordedStatus>,
    ) -> RecordedStatus {
        let silent: BTreeSet<u64> =
            status.peers.iter().filter(|peer| !peer.alive).map(|peer| peer.id).collect();
        // Mark a member as lost only after two samples: a new leader may not have heard from it.
        let lost = before.map_or_else(BTreeSet::new, |before| &before.silent & &silent);
        let has_leader = status.leader.is_some();
        let has_known = |before: &RecordedStatus| before.has_leader || before.has_lost_leader;
        let member = |one: &MemberInfo| (one.id, (text::sanitize_fragment(&one.name), one.kind));
        RecordedStatus {
            role: status.role,
            has_leader,
            has_lost_leader: !has_leader && before.is_some_and(has_known),
            members: members.iter().map(member).collect(),
            silent,
            lost,
        }
    }
}

/// The events between two samples of the same node, each with a flag that marks warnings.
fn changes(before: &RecordedStatus, now: &RecordedStatus, status: &Status) -> Vec<(bool, String)> {
    let own = text::sanitize_fragment(&status.name);
    let term = status.term;
    let mut found = Vec::new();
    if before.role != now.role {
        match now.role {
            RoleName::Leader => found.push((false, format!("{own} became leader in term {term}"))),
            RoleName::Repairing => found.push((true, format!("{own} is repairing its data"))),
            _ => {}
        }
    }
    match (before.has_lost_leader, now.has_lost_leader) {
        (false, true) => found.push((true, format!("{own} has no leader"))),
        (true, false) if now.role != RoleName::Leader => {
            found.push((false, format!("{own} has a leader again")));
        }
        _ => {}
    }
    if now.role != RoleName::Leader || before.role != RoleName::Leader {
        return found;
    }
    let name = |id: &u64| now.members.get(id).map_or_else(|| id.to_string(), |one| one.0.clone());
    let lost = now.lost.difference(&before.lost);
    found.extend(lost.map(|id| (true, format!("{} is unreachable", name(id)))));
    let back = before.lost.difference(&now.lost).filter(|id| now.members.contains_key(id));
    found.extend(back.map(|id| (false, format!("{} is reachable again", name(id)))));
    for (id, (name, kind)) in &now.members {
        let text = match (before.members.get(id).map(|one| one.1), kind) {
            (Some(old), new) if old == *new => continue,
            (_, MemberKind::Voter) => format!("{name} is now a voter"),
            (_, MemberKind::Learner) => format!("{name} is now a learner"),
            (_, MemberKind::Leaving) => format!("{name} is leaving"),
        };
        found.push((false, text));
    }
    let gone = before.members.iter().filter(|(id, _)| !now.members.contains_key(id));
    found.extend(gone.map(|(_, (name, _))| (false, format!("{name} is no longer a member"))));
    found
}

/// The metric values at the previous sample.
#[derive(Debug, Default)]
struct Sampler {
    at_ms: u64,
    /// Histogram counts of reads, writes and fsyncs.
    counts: [Counts; 3],
    /// The process's CPU and memory usage.
    load: ProcessLoad,
}

/// The number of observations in each histogram bucket.
type Counts = [u64; BUCKETS + 1];

impl Sampler {
    /// Computes request, fsync and load statistics since the previous sample.
    fn sample(&mut self, metrics: &Metrics, load: ProcessLoad, at_ms: u64) -> Sample {
        let now = [&metrics.turns.reads, &metrics.turns.writes, &metrics.log.sync];
        let now = now.map(Histogram::counts);
        // Two samples can fall in the same millisecond, so avoid dividing by zero.
        let took_ms = at_ms.saturating_sub(self.at_ms).max(1);
        self.at_ms = at_ms;
        let before = std::mem::replace(&mut self.counts, now);
        let [reads, writes, syncs] = std::array::from_fn(|kind| {
            let now = now[kind];
            let before = before[kind];
            times(std::array::from_fn(|bucket| now[bucket].wrapping_sub(before[bucket])), took_ms)
        });
        // The load is unavailable while the process is out of file descriptors.
        let load = if load == ProcessLoad::default() { self.load } else { load };
        let worked = load.cpu.saturating_sub(std::mem::replace(&mut self.load, load).cpu);
        let cpu_percent = worked.as_millis() as u64 * 100 / took_ms;
        let memory_bytes = load.resident_bytes;
        Sample { at_ms, reads, writes, syncs, cpu_percent, memory_bytes, ..Sample::default() }
    }
}

fn times(counts: Counts, took_ms: u64) -> Times {
    let count: u64 = counts.iter().sum();
    Times {
        // Round the per-second rate up, so that a single event is not shown as 0.
        count: count.saturating_mul(1000).div_ceil(took_ms),
        p50_us: quantile(&counts, count.div_ceil(2)),
        p99_us: quantile(&counts, (count * 99).div_ceil(100)),
    }
}

/// The `rank`-th lowest latency in microseconds, interpolated within its bucket; 0 for rank 0.
fn quantile(counts: &Counts, mut rank: u64) -> u64 {
    let mut below_us = 0;
    for (bucket, &count) in counts.iter().enumerate() {
        let above_us = if bucket < BUCKETS { bound(bucket).as_micros() as u64 } else { below_us };
        if rank <= count {
            return if rank == 0 { 0 } else { below_us + (above_us - below_us) * rank / count };
        }
        rank -= count;
        below_us = above_us;
    }
    below_us
}

/// Maximum number of samples kept: 10 minutes at one sample per second.
const SAMPLES_MAX: usize = 600;
/// Maximum number of events kept, which is more than the status page shows.
const EVENTS_MAX: usize = 200;

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn status(role: RoleName, alive: bool) -> Status {
        let peers = match role {
            RoleName::Leader => vec![PeerStatus { id: 2, match_index: 90, alive }],
            _ => Vec::new(),
        };
        let leader = (role == RoleName::Leader).then_some(1);
        let name = "n1".to_owned();
        Status { name, role, leader, term: 4, last_log_index: 100, peers, ..Status::default() }
    }

    fn member(id: u64, kind: MemberKind) -> MemberInfo {
        let client_address = String::new();
        let peer_address = String::new();
        MemberInfo { id, name: format!("n{id}"), client_address, peer_address, kind }
    }

    #[test]
    fn a_change_of_state_is_recorded_once() {
        use MemberKind::{Learner, Voter};
        use RoleName::{Candidate, Leader};
        let two = || vec![member(1, Voter), member(2, Voter)];
        let three = |kind| [two(), vec![member(3, kind)]].concat();
        let recorder = Recorder::default();
        let mut at_ms = 0;
        for (status, members, texts) in [
            (status(Candidate, true), two(), vec![]),
            (status(Leader, false), two(), vec!["n1 became leader in term 4"]),
            // A follower that is silent for one sample after an election causes no event.
            (status(Leader, true), two(), vec![]),
            (status(Leader, false), two(), vec![]),
            (status(Leader, false), two(), vec!["n2 is unreachable"]),
            (status(Leader, false), two(), vec![]),
            (
                status(Leader, true),
                three(Learner),
                vec!["n2 is reachable again", "n3 is now a learner"],
            ),
            (status(Leader, true), three(Voter), vec!["n3 is now a voter"]),
            (status(Leader, true), two(), vec!["n3 is no longer a member"]),
            (status(Candidate, true), two(), vec!["n1 has no leader"]),
        ] {
            at_ms += 1000;
            recorder.record(&status, &members, &Metrics::default(), ProcessLoad::default(), at_ms);
            let (_, events) = recorder.since(at_ms);
            let found: Vec<&str> = events.iter().map(|event| &event.text[..]).collect();
            assert_eq!(found, texts, "at {at_ms}");
        }
        let (samples, events) = recorder.since(2000);
        assert_eq!((samples.len(), events.len()), (9, 7));
        assert_eq!((samples[0].leads, &samples[0].lags[..]), (true, &[(2, 10)][..]));
    }

    #[test]
    fn the_oldest_samples_go_first() {
        let recorder = Recorder::default();
        let metrics = Metrics::default();
        let status = status(RoleName::Follower, true);
        for at_ms in 0..2 * SAMPLES_MAX as u64 {
            recorder.record(&status, &[], &metrics, ProcessLoad::default(), at_ms);
        }
        let (samples, _) = recorder.since(0);
        assert_eq!((samples.len(), samples[0].at_ms), (SAMPLES_MAX, SAMPLES_MAX as u64));
    }

    #[test]
    fn each_sample_covers_only_its_own_interval() {
        let metrics = Metrics::default();
        let mut sampler = Sampler::default();
        let load = |cpu_ms| ProcessLoad { cpu: Duration::from_millis(cpu_ms), resident_bytes: 7 };
        metrics.turns.writes.observe(900_000, 1000);
        sampler.sample(&metrics, load(9000), 10_000);
        metrics.turns.writes.observe(200_000, 98);
        metrics.turns.writes.observe(3_900_000, 2);
        metrics.log.sync.observe(u64::MAX, 1);
        let sample = sampler.sample(&metrics, load(9750), 10_500);
        let Sample { reads, writes, syncs, .. } = sample;
        assert_eq!(reads, Times::default());
        // The median falls in the middle of the bucket from 125 to 250 us.
        assert_eq!(writes, Times { count: 200, p50_us: 188, p99_us: 3000 });
        assert_eq!((syncs.count, syncs.p99_us), (2, 8_192_000));
        assert_eq!((sample.cpu_percent, sample.memory_bytes), (150, 7));
        let again = sampler.sample(&metrics, load(9750), 10_500);
        assert_eq!(again, Sample { at_ms: 10_500, memory_bytes: 7, ..Sample::default() });
    }
}
