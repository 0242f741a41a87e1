//! Samples the load by key prefix, only while a [`Measurement`] is running.
//!
//! Frontends report events: a request, or a response or a part of one. At first every event is
//! recorded. After each [`SAMPLES_PER_STEP`] samples the probability is halved, and a sample stands
//! for twice as many events, so the cost grows only with the logarithm of the load. Large events
//! are always recorded, because they are rare and dominate the byte counts.
//!
//! A measurement's table uses the Space-Saving algorithm (Metwally, Agrawal and El Abbadi, 2005),
//! with evictions in batches. It retains every prefix that has more than 1/256 of the load.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};

use super::groups;
use crate::lock::Mutex;
use crate::proto::usage::{Grouping, Load, ROWS_MAX, Ranking};

#[derive(Default)]
pub struct PrefixSampler {
    /// The number of events that one sample stands for, a power of two; 0 if nothing is measuring.
    weight: AtomicU64,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The tables of the running measurements, by ID.
    tables: BTreeMap<u64, PrefixTable>,
    next_id: u64,
    /// The number of samples since the weight last changed.
    samples: u32,
}

/// A running measurement. Dropping it cancels it.
pub(crate) struct Measurement<'a> {
    sampler: &'a PrefixSampler,
    id: u64,
}

/// The load of the busiest prefixes.
pub(crate) struct PrefixTable {
    grouping: Grouping,
    /// The rows, by their names without the requested prefix.
    rows: BTreeMap<Box<[u8]>, Row>,
    /// The load of the evicted rows.
    other: Load,
    /// The highest priority of any evicted row.
    floor: u64,
    /// Whether some events were skipped, or a row was evicted.
    pub(crate) is_estimated: bool,
}

struct Row {
    load: Load,
    /// An upper bound on the rank that the row had when it was last evicted.
    missed: u64,
}

thread_local! {
    /// The state of this thread's xorshift generator.
    static RANDOM: Cell<u64> = const { Cell::new(0x9e37_79b9_7f4a_7c15) };
}

impl PrefixSampler {
    #[inline]
    pub fn is_measuring(&self) -> bool {
        self.weight.load(Ordering::Relaxed) != 0
    }

    /// Reports an event that concerns `key`, or the range that starts there.
    #[inline]
    pub fn record(&self, key: &[u8], load: Load) {
        if let Some(weight) = self.draw(load.received_bytes + load.sent_bytes) {
            self.add(key, load, weight);
        }
    }

    /// Like [`PrefixSampler::record`], for an event of `bytes` that is costly to describe. `event`
    /// is called only if the event is sampled.
    #[inline]
    pub fn record_with<'k>(&self, bytes: usize, event: impl FnOnce() -> Option<(&'k [u8], Load)>) {
        if let Some(weight) = self.draw(bytes as u64)
            && let Some((key, load)) = event()
        {
            self.add(key, load, weight);
        }
    }

    /// Starts a measurement, unless too many are running.
    pub(crate) fn start(&self, grouping: Grouping) -> Option<Measurement<'_>> {
        let mut state = self.state.lock();
        if state.tables.len() >= MEASUREMENTS_MAX {
            return None;
        }
        let id = state.next_id;
        state.next_id += 1;
        state.tables.insert(id, PrefixTable::new(grouping));
        state.samples = 0;
        self.weight.store(1, Ordering::Relaxed);
        Some(Measurement { sampler: self, id })
    }

    /// Decides whether to sample an event of this size, and returns the weight of the sample.
    #[inline]
    fn draw(&self, bytes: u64) -> Option<u64> {
        let weight = self.weight.load(Ordering::Relaxed);
        if weight == 0 {
            return None;
        }
        if bytes >= LARGE_BYTES {
            return Some(1);
        }
        // Taking every nth event instead would miss the keys of a periodic workload.
        let mut random = RANDOM.get();
        random ^= random << 13;
        random ^= random >> 7;
        random ^= random << 17;
        RANDOM.set(random);
        ((random >> 24) & (weight - 1) == 0).then_some(weight)
    }

    #[cold]
    fn add(&self, key: &[u8], load: Load, weight: u64) {
        let load = load.scaled(weight as f64);
        let mut state = self.state.lock();
        for table in state.tables.values_mut() {
            table.add(key, load);
            table.is_estimated |= weight > 1;
        }
        let current = self.weight.load(Ordering::Relaxed);
        // Large events do not count, or they would reduce the sample of the small ones to nothing.
        state.samples += u32::from(weight == current);
        if state.samples >= SAMPLES_PER_STEP {
            state.samples = 0;
            self.weight.store(2 * current, Ordering::Relaxed);
        }
    }

    fn stop(&self, id: u64) -> Option<PrefixTable> {
        let mut state = self.state.lock();
        let table = state.tables.remove(&id);
        if state.tables.is_empty() {
            self.weight.store(0, Ordering::Relaxed);
        }
        table
    }
}

impl Measurement<'_> {
    pub(crate) fn finish(self) -> PrefixTable {
        self.sampler.stop(self.id).expect("only its measurement removes a table")
    }
}

impl Drop for Measurement<'_> {
    fn drop(&mut self) {
        self.sampler.stop(self.id);
    }
}

impl PrefixTable {
    fn new(grouping: Grouping) -> PrefixTable {
        let rows = BTreeMap::new();
        PrefixTable { grouping, rows, other: Load::default(), floor: 0, is_estimated: false }
    }

    pub(crate) fn add(&mut self, key: &[u8], load: Load) {
        // etcd clients start the range of all keys at a zero byte.
        let key = if key == [0] { &[][..] } else { key };
        let Some(rest) = groups::rest(&self.grouping, key) else { return };
        let name = groups::name(&self.grouping, rest);
        if let Some(row) = self.rows.get_mut(name) {
            row.load += load;
            return;
        }
        if self.rows.len() >= 2 * usize::from(ROWS_MAX) {
            self.evict();
        }
        self.rows.insert(name.into(), Row { load, missed: self.floor });
    }

    /// Evicts at least half of the rows: those with the lowest priority.
    fn evict(&mut self) {
        let priority = |row: &Row| row.load.rank().saturating_add(row.missed);
        let mut priorities: Vec<u64> = self.rows.values().map(priority).collect();
        let middle = priorities.len() / 2;
        self.floor = *priorities.select_nth_unstable(middle).1;
        self.is_estimated = true;
        self.rows.retain(|_, row| {
            let is_kept = priority(row) > self.floor;
            if !is_kept {
                self.other += row.load;
            }
            is_kept
        });
    }

    /// The busiest rows, with their full names.
    pub(crate) fn into_ranking(self) -> Ranking<Vec<u8>, Load> {
        let prefix = &self.grouping.prefix[..];
        let rows = self.rows.iter().map(|(name, row)| ([prefix, &name[..]].concat(), row.load));
        let mut ranking = Ranking { rows: rows.collect(), other: self.other };
        ranking.keep(ROWS_MAX.into(), Load::rank);
        ranking
    }
}

/// The most measurements that run at a time. Each sample is added to all of them.
const MEASUREMENTS_MAX: usize = 16;
/// The number of samples after which the sampling probability is halved.
const SAMPLES_PER_STEP: u32 = 4096;
/// An event of this size is always recorded.
const LARGE_BYTES: u64 = 32 << 10;

#[cfg(test)]
mod tests {
    use super::*;

    fn all_keys() -> Grouping {
        Grouping { limit: 10, ..Grouping::default() }
    }

    #[test]
    fn a_low_load_is_counted_exactly_and_only_during_a_measurement() {
        let sampler = PrefixSampler::default();
        sampler.record(b"before/1", Load::request(true, 5));
        let measurement = sampler.start(all_keys()).unwrap();
        for _ in 0..1000 {
            sampler.record(b"a/1", Load::request(true, 5));
            sampler.record(b"a/2", Load::response(7));
        }
        let table = measurement.finish();
        assert!(!table.is_estimated && !sampler.is_measuring());
        let load = Load { sent_bytes: 7000, ..Load::request(true, 5).scaled(1000.0) };
        assert_eq!(table.into_ranking().rows, [(b"a/".to_vec(), load)]);
    }

    #[test]
    fn busy_prefixes_are_found_among_many_in_a_periodic_high_load() {
        let sampler = PrefixSampler::default();
        let measurement = sampler.start(all_keys()).unwrap();
        for number in 0..400_000_u32 {
            let key = match number % 8 {
                0 => "steady/key".to_owned(),
                1 if number >= 200_000 => "late/key".to_owned(),
                _ => format!("{number}/key"),
            };
            sampler.record(key.as_bytes(), Load::request(false, 10));
        }
        assert!(sampler.weight.load(Ordering::Relaxed) >= 32);
        sampler.record(b"large/key", Load::response(10 << 20));
        let table = measurement.finish();
        assert!(table.is_estimated && table.rows.len() <= 512);
        let ranking = table.into_ranking();
        let is_near = |found: u64, expected: u64| found.abs_diff(expected) < expected / 5;
        let [steady, late, large] = [0, 1, 2].map(|at| &ranking.rows[at]);
        assert!(steady.0 == b"steady/" && is_near(steady.1.requests, 50_000), "{steady:?}");
        assert!(late.0 == b"late/" && is_near(late.1.requests, 25_000), "{late:?}");
        assert_eq!(large, &(b"large/".to_vec(), Load::response(10 << 20)));
        assert!(is_near(ranking.total().requests, 400_000));
    }

    #[test]
    fn measurements_are_limited_and_a_cancelled_one_stops_the_sampling() {
        let sampler = PrefixSampler::default();
        let running: Vec<_> = (0..100).filter_map(|_| sampler.start(all_keys())).collect();
        assert_eq!(running.len(), MEASUREMENTS_MAX);
        drop(running);
        assert!(!sampler.is_measuring());
    }
}
