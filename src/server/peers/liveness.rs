//! Detects a dead peer link before QUIC does, by noticing that no packets arrive.
//!
//! A connection with a full congestion window sends only probes, with exponential backoff. After a
//! partition heals, it can stay silent for as long as the partition lasted, and its idle timeout is
//! longer still. The dialler therefore races a new connection against the silent one.

use std::pin::Pin;
use std::time::{Duration, Instant};

use quinn::Connection;
use tokio::time::sleep;

/// Detects an unresponsive connection from its packet counters.
#[derive(Default)]
pub(crate) struct Silence {
    /// Number of ack-eliciting frames sent.
    asked: u64,
    /// Number of datagrams received.
    received: u64,
    /// When a frame was first seen to be sent since the last received datagram.
    unanswered: Option<Instant>,
}

impl Silence {
    /// Completes once sent frames have gone unacknowledged for [`SILENCE`].
    pub(crate) async fn begins(&mut self, connection: &Connection) {
        while self.look(connection).is_none_or(|for_how_long| for_how_long < SILENCE) {
            sleep(LOOK_EVERY).await;
        }
    }

    /// Completes once a datagram has arrived.
    pub(crate) async fn ends(&mut self, connection: &Connection) {
        while self.look(connection).is_some() {
            sleep(LOOK_EVERY).await;
        }
    }

    /// How long the connection has been silent, if an acknowledgement is outstanding.
    fn look(&mut self, connection: &Connection) -> Option<Duration> {
        let stats = connection.stats();
        // ACK frames are not acknowledged, and neither are MTU probes that exceed the path MTU.
        let asked = stats.frame_tx.stream + stats.frame_tx.ping;
        let asked = asked.saturating_sub(stats.path.sent_plpmtud_probes);
        self.on_counts(asked, stats.udp_rx.datagrams, Instant::now())
    }

    fn on_counts(&mut self, asked: u64, received: u64, now: Instant) -> Option<Duration> {
        if received != self.received {
            (self.asked, self.received, self.unanswered) = (asked, received, None);
        } else if asked != self.asked {
            self.asked = asked;
            self.unanswered.get_or_insert(now);
        }
        self.unanswered.map(|since| now.saturating_duration_since(since))
    }
}

/// Runs staggered, overlapping attempts, returns the first result, and cancels the rest. New
/// handshakes start at shorter intervals than one handshake's backed-off retransmissions.
pub(crate) fn hedged<'a, T: Send + 'a, F: Future<Output = T> + Send + 'a>(
    attempt: impl Fn() -> F + Copy + Send + 'a,
    hedges: usize,
) -> Pin<Box<dyn Future<Output = T> + Send + 'a>> {
    Box::pin(async move {
        if hedges == 0 {
            return attempt().await;
        }
        let later = async move {
            sleep(HEDGE_AFTER).await;
            hedged(attempt, hedges - 1).await
        };
        tokio::select! {
            result = attempt() => result,
            result = later => result,
        }
    })
}

/// Longer than a heartbeat round trip on any network, and than most pauses on a busy machine.
const SILENCE: Duration = Duration::from_millis(400);
/// Polling is cheap: it only takes a lock.
const LOOK_EVERY: Duration = Duration::from_millis(100);
/// Delay between the starts of hedged attempts.
const HEDGE_AFTER: Duration = Duration::from_millis(250);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn silence_counts_from_the_first_frame_without_an_answer() {
        let begun = Instant::now();
        let at = |ms| begun + Duration::from_millis(ms);
        let ms = Duration::from_millis;
        let mut silence = Silence::default();
        assert_eq!(silence.on_counts(5, 5, at(0)), None);
        assert_eq!(silence.on_counts(5, 5, at(5000)), None, "nothing was sent");
        assert_eq!(silence.on_counts(6, 5, at(5100)), Some(ms(0)));
        assert_eq!(silence.on_counts(7, 5, at(5300)), Some(ms(200)));
        assert_eq!(silence.on_counts(8, 6, at(5400)), None, "a datagram arrived");
        assert_eq!(silence.on_counts(8, 6, at(9000)), None);
    }

    #[tokio::test]
    async fn a_later_attempt_wins_where_an_earlier_one_hangs() {
        use std::sync::atomic::{AtomicUsize, Ordering};
        let begun = AtomicUsize::new(0);
        let attempt = || {
            let number = begun.fetch_add(1, Ordering::Relaxed);
            async move {
                if number < 2 {
                    std::future::pending::<()>().await;
                }
                number
            }
        };
        assert_eq!(hedged(attempt, 2).await, 2);
        assert_eq!(begun.load(Ordering::Relaxed), 3);
    }
}
