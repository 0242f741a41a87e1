//! Condenses the per-second samples of the last 24 hours into a fixed number of intervals.
//!
//! An interval has the mean of the rates and of the CPU usage, and the maximum of everything else,
//! so that a short latency spike stays visible.

use std::collections::VecDeque;

use crate::proto::report::{Sample, Times};

#[derive(Default)]
pub(super) struct DaySamples(VecDeque<Interval>);

#[derive(Default)]
struct Interval {
    seconds: u64,
    /// The sums of the rates, and the maxima of the other values.
    total: Sample,
}

impl DaySamples {
    pub(super) fn add(&mut self, sample: &Sample) {
        let is_current = |it: &Interval| it.total.at_ms / INTERVAL_MS == sample.at_ms / INTERVAL_MS;
        let current = if self.0.back().is_some_and(is_current) { self.0.pop_back() } else { None };
        let mut interval = current.unwrap_or_default();
        interval.add(sample);
        if self.0.len() == INTERVALS_MAX {
            self.0.pop_front();
        }
        self.0.push_back(interval);
    }

    /// One sample for each interval that ends at or after `from_ms`, including the current one.
    pub(super) fn since(&self, from_ms: u64) -> Vec<Sample> {
        self.0.iter().filter(|it| it.total.at_ms >= from_ms).map(Interval::sample).collect()
    }
}

impl Interval {
    fn add(&mut self, sample: &Sample) {
        let total = &mut self.total;
        self.seconds += 1;
        (total.at_ms, total.leads) = (sample.at_ms, sample.leads);
        total.cpu_percent += sample.cpu_percent;
        total.memory_bytes = total.memory_bytes.max(sample.memory_bytes);
        for (sum, new) in times(total).into_iter().zip([sample.reads, sample.writes, sample.syncs])
        {
            sum.count += new.count;
            (sum.p50_us, sum.p99_us) = (sum.p50_us.max(new.p50_us), sum.p99_us.max(new.p99_us));
        }
        for &(id, lag) in &sample.lags {
            match total.lags.iter_mut().find(|(known, _)| *known == id) {
                Some((_, highest)) => *highest = lag.max(*highest),
                None => total.lags.push((id, lag)),
            }
        }
    }

    fn sample(&self) -> Sample {
        let mut sample = self.total.clone();
        sample.cpu_percent /= self.seconds;
        for sum in times(&mut sample) {
            sum.count = sum.count.div_ceil(self.seconds);
        }
        sample
    }
}

fn times(sample: &mut Sample) -> [&mut Times; 3] {
    [&mut sample.reads, &mut sample.writes, &mut sample.syncs]
}

const INTERVAL_MS: u64 = 180_000;
const INTERVALS_MAX: usize = 480;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_days_leave_one_day_of_mean_rates_and_highest_latencies() {
        let mut day = DaySamples::default();
        for second in 0..2 * 86_400 {
            let writes = Times { count: second % 2 * 10, p50_us: 1, p99_us: 179 - second % 180 };
            day.add(&Sample { at_ms: second * 1000, writes, ..Sample::default() });
        }
        let samples = day.since(0);
        assert_eq!((samples.len(), samples[0].at_ms), (INTERVALS_MAX, 86_579_000));
        assert!(samples.iter().all(|it| it.writes == Times { count: 5, p50_us: 1, p99_us: 179 }));
    }
}
