//! Derives per-second samples from cumulative metrics.

use crate::disk::ProcessLoad;
use crate::metrics::{BUCKETS, Histogram, Metrics, bound};
use crate::proto::report::{Sample, Times};

/// The metric values at the previous sample.
#[derive(Debug, Default)]
pub(crate) struct Sampler {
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
    pub(crate) fn sample(&mut self, metrics: &Metrics, load: ProcessLoad, at_ms: u64) -> Sample {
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
        // Round up, so that a single event is visible.
        count: count.saturating_mul(1000).div_ceil(took_ms),
        p50_us: quantile(&counts, count.div_ceil(2)),
        p99_us: quantile(&counts, (count * 99).div_ceil(100)),
    }
}

/// The latency in microseconds at this rank, interpolated within its bucket; 0 for rank 0.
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

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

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
