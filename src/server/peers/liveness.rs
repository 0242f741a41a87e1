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
pub(crate) struct SilenceDetector {
    /// Number of ack-eliciting frames sent.
    sent: u64,
    /// Number of datagrams received.
    received: u64,
    /// When a frame was first seen to be sent since the last received datagram.
    unacked_since: Option<Instant>,
}

impl SilenceDetector {
    /// Completes once sent frames have gone unacknowledged for [`SILENCE`].
    pub(crate) async fn wait_silent(&mut self, connection: &Connection) {
        while self.poll(connection).is_none_or(|for_how_long| for_how_long < SILENCE) {
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Completes once a datagram has arrived.
    pub(crate) async fn wait_responsive(&mut self, connection: &Connection) {
        while self.poll(connection).is_some() {
            sleep(POLL_INTERVAL).await;
        }
    }

    /// How long the connection has been silent, if an acknowledgement is outstanding.
    fn poll(&mut self, connection: &Connection) -> Option<Duration> {
        let stats = connection.stats();
        // ACK frames are not acknowledged, and neither are MTU probes that exceed the path MTU.
        let sent = stats.frame_tx.stream + stats.frame_tx.ping;
        let sent = sent.saturating_sub(stats.path.sent_plpmtud_probes);
        self.on_counts(sent, stats.udp_rx.datagrams, Instant::now())
    }

    fn on_counts(&mut self, sent: u64, received: u64, now: Instant) -> Option<Duration> {
        if received != self.received {
            (self.sent, self.received, self.unacked_since) = (sent, received, None);
        } else if sent != self.sent {
            self.sent = sent;
            self.unacked_since.get_or_insert(now);
        }
        self.unacked_since.map(|since| now.saturating_duration_since(since))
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
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Delay between the starts of hedged attempts.
const HEDGE_AFTER: Duration = Duration::from_millis(250);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn silence_starts_at_the_first_unacknowledged_frame() {
        let started = Instant::now();
        let at = |ms| started + Duration::from_millis(ms);
        let ms = Duration::from_millis;
        let mut silence = SilenceDetector::default();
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
        let started = AtomicUsize::new(0);
        let attempt = || {
            let number = started.fetch_add(1, Ordering::Relaxed);
            async move {
                if number < 2 {
                    std::future::pending::<()>().await;
                }
                number
            }
        };
        assert_eq!(hedged(attempt, 2).await, 2);
        assert_eq!(started.load(Ordering::Relaxed), 3);
    }
}
