//! Shares the flow-control window of a connection between its streams.
//!
//! When the window opens, quinn wakes the blocked writers in the reverse order of their last
//! attempt, and the first one takes all of it. The two writers at the ends of that order would
//! alternate, and the others would wait for as long as those two have data. A woken writer
//! therefore yields once or twice at random, which shuffles the order.
//!
//! A short write on a connection's first stream does not yield, so small requests and replies wait
//! for one opening, however many streams compete. A longer write has no such priority, because a
//! client can keep that stream busy too.

use std::future::poll_fn;
use std::pin::pin;
use std::task::Poll;

use quinn::{Dir, Side, StreamId};

/// The pseudorandom choices of one stream's writer.
pub(crate) struct Shuffler {
    state: u64,
    is_first_stream: bool,
}

impl Shuffler {
    pub(crate) fn new(stream: StreamId) -> Shuffler {
        let is_first_stream = stream == StreamId::new(Side::Client, Dir::Bi, 0);
        Shuffler { state: stream.into(), is_first_stream }
    }

    /// Runs a write of `bytes` bytes. One that does not have to wait is not delayed.
    pub(crate) async fn write<T>(&mut self, bytes: usize, write: impl Future<Output = T>) -> T {
        let has_priority = self.is_first_stream && bytes <= PRIORITY_BYTES_MAX;
        let mut write = pin!(write);
        let mut yields = 0;
        let attempt = poll_fn(|context| {
            if yields > 0 {
                yields -= 1;
                context.waker().wake_by_ref();
                return Poll::Pending;
            }
            let result = write.as_mut().poll(context);
            if result.is_pending() && !has_priority {
                yields = 1 + self.random_bit();
            }
            result
        });
        attempt.await
    }

    /// The highest bit of Knuth's linear congruential generator for MMIX.
    fn random_bit(&mut self) -> u64 {
        self.state = self.state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        self.state >> 63
    }
}

const PRIORITY_BYTES_MAX: usize = 16 << 10;
