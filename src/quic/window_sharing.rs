//! Shares the flow-control window of a connection between its streams.
//!
//! When the window opens, quinn wakes the blocked writers in the reverse order of their last
//! attempt, and the first one takes all of it. The two writers at the ends of that order would
//! alternate, and the others would wait for as long as those two have data. A woken writer
//! therefore lets the others go first half of the time, which shuffles the order.

use std::future::poll_fn;
use std::pin::pin;
use std::task::Poll;

use quinn::StreamId;

/// The pseudorandom choices of one stream's writer.
pub(crate) struct Shuffler(u64);

impl Shuffler {
    pub(crate) fn new(stream: StreamId) -> Shuffler {
        Shuffler(stream.into())
    }

    /// Runs a write. One that does not have to wait is not delayed.
    pub(crate) async fn write<T>(&mut self, write: impl Future<Output = T>) -> T {
        let mut write = pin!(write);
        let mut yields = false;
        let attempt = poll_fn(|context| {
            if std::mem::take(&mut yields) {
                context.waker().wake_by_ref();
                return Poll::Pending;
            }
            let result = write.as_mut().poll(context);
            yields = result.is_pending() && self.flip_coin();
            result
        });
        attempt.await
    }

    /// The highest bit of Knuth's linear congruential generator for MMIX.
    fn flip_coin(&mut self) -> bool {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        self.0.leading_zeros() == 0
    }
}
