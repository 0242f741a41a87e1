//! Histograms with exponential (power-of-two) buckets, for durations and for batch sizes.

use std::time::Duration;

use super::Counter;

/// A histogram whose first bucket ends at `FIRST_BOUND`, and whose bounds double from there.
#[derive(Debug, Default)]
pub struct Buckets<const FIRST_BOUND: u64> {
    /// Non-cumulative counts per bucket. The last bucket has no upper bound.
    buckets: [Counter; BUCKETS + 1],
    total: Counter,
}

/// A histogram of durations in nanoseconds.
pub type Histogram = Buckets<FIRST_BOUND_NS>;

/// A histogram of batch sizes, with bounds 1, 2, 4, and so on up to 131,072.
pub type Sizes = Buckets<1>;

impl<const FIRST_BOUND: u64> Buckets<FIRST_BOUND> {
    /// Records `times` observations of a value. Only one thread may update the histogram.
    pub fn observe(&self, value: u64, times: u64) {
        self.buckets[bucket(value, FIRST_BOUND)].add(times);
        self.total.add(value.wrapping_mul(times));
    }

    /// Records a value. Safe with multiple writers.
    pub fn observe_shared(&self, value: u64) {
        self.buckets[bucket(value, FIRST_BOUND)].add_shared(1);
        self.total.add_shared(value);
    }

    /// The count in each bucket. The last one holds the values above all bounds.
    pub fn counts(&self) -> [u64; BUCKETS + 1] {
        std::array::from_fn(|index| self.buckets[index].get())
    }

    /// The sum of all recorded values.
    pub fn total(&self) -> u64 {
        self.total.get()
    }
}

impl Histogram {
    /// The sum of all recorded durations.
    pub fn sum(&self) -> Duration {
        Duration::from_nanos(self.total())
    }
}

/// The upper bound of a bucket: 62.5 us for the first, 8.192 s for the last.
pub fn bound(bucket: usize) -> Duration {
    Duration::from_nanos(FIRST_BOUND_NS << bucket)
}

fn bucket(value: u64, first_bound: u64) -> usize {
    // Upper bounds are inclusive.
    let firsts = value.saturating_sub(1) / first_bound;
    BUCKETS.min((u64::BITS - firsts.leading_zeros()) as usize)
}

/// Number of bounded buckets. The bounds include etcd's, which start at 1 ms.
pub const BUCKETS: usize = 18;
const FIRST_BOUND_NS: u64 = 62_500;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_falls_into_the_first_bucket_whose_bound_it_does_not_exceed() {
        assert_eq!(bound(BUCKETS - 1), Duration::from_millis(8192));
        let bucket = |took_ns| bucket(took_ns, FIRST_BOUND_NS);
        assert_eq!((bucket(0), bucket(u64::MAX)), (0, BUCKETS));
        for index in 0..BUCKETS {
            let bound_ns = u64::try_from(bound(index).as_nanos()).unwrap();
            assert_eq!((bucket(bound_ns), bucket(bound_ns + 1)), (index, index + 1));
        }
    }

    #[test]
    fn times_are_counted_and_summed() {
        let histogram = Histogram::default();
        histogram.observe(1_000_000, 3);
        histogram.observe_shared(20_000_000_000);
        let counts = histogram.counts();
        assert_eq!((counts[4], counts[BUCKETS], counts.iter().sum()), (3, 1, 4));
        assert_eq!(histogram.sum(), Duration::from_millis(20_003));
    }

    #[test]
    fn batches_are_counted_by_their_size() {
        let sizes = Sizes::default();
        for size in [1, 2, 3, 4, 5, 1 << (BUCKETS - 1), u64::from(u32::MAX)] {
            sizes.observe(size, 1);
        }
        let counts = sizes.counts();
        assert_eq!((&counts[..4], &counts[BUCKETS - 1..]), (&[1, 1, 2, 1][..], &[1, 1][..]));
        assert_eq!(sizes.total(), 15 + (1 << (BUCKETS - 1)) + u64::from(u32::MAX));
    }
}
