//! Limits the bytes that a bulk command has in flight to what its link delivers in time.
//!
//! Each write has its own timeout, which includes its wait behind the earlier writes. The window is
//! the amount that was acknowledged within the last third of that timeout, so a full window takes
//! about that long to send. On a fast link, it doubles with each round trip.

use std::collections::VecDeque;
use std::time::Duration;

use tokio::time::Instant;

/// The window before the first acknowledgment: about a second's worth at 128 kbit/s.
const BYTES_MIN: usize = 16 << 10;
const BYTES_MAX: usize = 4 << 20;
/// About the bytes that a write needs in addition to its key and value.
const OVERHEAD_BYTES: usize = 64;

pub(super) struct Window {
    period: Duration,
    /// The time and size of the recent acknowledgments, as far as they can affect the window.
    acknowledged: VecDeque<(Instant, usize)>,
    /// The sum of those sizes.
    bytes: usize,
}

impl Window {
    pub(super) fn new(timeout: Duration) -> Window {
        Window { period: timeout / 3, acknowledged: VecDeque::new(), bytes: 0 }
    }

    /// The share of the window that a write takes.
    pub(super) fn size_of(key: &[u8], value: &[u8]) -> usize {
        key.len() + value.len() + OVERHEAD_BYTES
    }

    pub(super) fn on_acknowledged(&mut self, bytes: usize) {
        self.acknowledged.push_back((Instant::now(), bytes));
        self.bytes += bytes;
    }

    /// The bytes that may be in flight now.
    pub(super) fn bytes(&mut self) -> usize {
        let now = Instant::now();
        while let Some(&(at, bytes)) = self.acknowledged.front()
            && (now - at > self.period || self.bytes - bytes >= BYTES_MAX)
        {
            self.acknowledged.pop_front();
            self.bytes -= bytes;
        }
        self.bytes.clamp(BYTES_MIN, BYTES_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_window_follows_the_rate_of_acknowledgments() {
        let mut window = Window::new(Duration::from_secs(3));
        assert_eq!(window.bytes(), BYTES_MIN);
        for (bytes, expected) in [(1 << 20, BYTES_MAX), (10_000, 110_000), (100, BYTES_MIN)] {
            for _ in 0..30 {
                tokio::time::advance(Duration::from_millis(100)).await;
                window.on_acknowledged(bytes);
            }
            assert_eq!(window.bytes(), expected, "{bytes} bytes per 100 ms");
        }
    }
}
