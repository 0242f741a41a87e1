//! Congestion control for peer connections: Cubic, with the window clamped to a range.
//!
//! - Floor: after a partition, Cubic shrinks to two datagrams, and heartbeats alone never fill the
//!   window, so it never grows again. In the next partition, heartbeats would fill that window and
//!   leave only exponentially spaced probes, so the link would stay dead long after the network has
//!   healed. With the floor, heartbeats keep flowing, and the first to arrive is acknowledged.
//! - Restart: persistent congestion between nodes indicates a partition, so Cubic's state is
//!   discarded and the connection starts over like a new one.
//! - Sporadic loss: a long path drops the occasional packet, and each time Cubic would cut the
//!   window by a third and take many seconds to recover. Loss is treated as congestion only if it
//!   exceeds 1/[`LOSS_DIVISOR`] of the bytes of the last two round trips, and [`LOSS_BYTES_MIN`].
//!   An overflowing bottleneck loses more than that.
//! - Ceiling: Cubic grows until a queue overflows, and heartbeats would wait in that queue. The
//!   ceiling is the bandwidth-delay product of [`RATE_BYTES`] and the minimum RTT. The minimum RTT
//!   excludes queueing delay, so a growing queue does not raise the ceiling.

use std::any::Any;
use std::sync::Arc;
use std::time::{Duration, Instant};

use quinn::congestion::{Controller, ControllerFactory, ControllerMetrics, CubicConfig};
use quinn_proto::RttEstimator;

/// The minimum window: enough for many seconds of heartbeats, votes and read-index rounds.
pub(super) const FLOOR_BYTES: u64 = 128 << 10;
/// The window ceiling on a low-latency path.
const CEILING_BYTES_MIN: u64 = 256 << 10;
/// The window ceiling on a high-latency path. Equals the receive window of one stream.
pub(super) const CEILING_BYTES_MAX: u64 = 16 << 20;
/// The target throughput of a connection in bytes per second, for RTTs up to 125 ms.
const RATE_BYTES: u64 = 128 << 20;

/// A loss rate of up to 1/`LOSS_DIVISOR` of the bytes is not treated as congestion.
const LOSS_DIVISOR: u64 = 50;
/// The smallest loss that counts as congestion. Less is harmless with a window of `FLOOR_BYTES`.
const LOSS_BYTES_MIN: u64 = FLOOR_BYTES / 4;

const _: () = assert!(FLOOR_BYTES <= CEILING_BYTES_MIN && CEILING_BYTES_MIN <= CEILING_BYTES_MAX);

/// The congestion controller factory for peer connections.
#[derive(Debug)]
pub(super) struct Bounded {
    cubic: Arc<CubicConfig>,
}

impl Bounded {
    pub(super) fn new() -> Bounded {
        let mut cubic = CubicConfig::default();
        cubic.initial_window(CEILING_BYTES_MIN);
        Bounded { cubic: Arc::new(cubic) }
    }
}

impl ControllerFactory for Bounded {
    fn build(self: Arc<Self>, now: Instant, current_mtu: u16) -> Box<dyn Controller> {
        let inner = Arc::clone(&self.cubic).build(now, current_mtu);
        Box::new(BoundedCubic {
            factory: self,
            inner,
            mtu: current_mtu,
            ceiling: CEILING_BYTES_MIN,
            restarted_at: None,
            losses: Losses { ends: now, acked: [0; 2], lost: [0; 2] },
        })
    }
}

struct BoundedCubic {
    factory: Arc<Bounded>,
    inner: Box<dyn Controller>,
    mtu: u16,
    ceiling: u64,
    /// When Cubic was last restarted. Losses of packets sent before then are ignored.
    restarted_at: Option<Instant>,
    losses: Losses,
}

/// The bytes acknowledged and lost in the current and the previous round trip.
#[derive(Clone, Copy)]
struct Losses {
    /// The end of the current round trip.
    ends: Instant,
    acked: [u64; 2],
    lost: [u64; 2],
}

impl Losses {
    fn on_ack(&mut self, now: Instant, bytes: u64, round_trip: Duration) {
        if now >= self.ends {
            self.ends = now + round_trip;
            self.acked = [0, self.acked[0]];
            self.lost = [0, self.lost[0]];
        }
        self.acked[0] += bytes;
    }

    /// Records a loss. Returns whether the loss rate indicates congestion.
    fn on_lost(&mut self, bytes: u64) -> bool {
        self.lost[0] += bytes;
        let lost = self.lost[0] + self.lost[1];
        lost > LOSS_BYTES_MIN && lost * LOSS_DIVISOR > lost + self.acked[0] + self.acked[1]
    }
}

impl Controller for BoundedCubic {
    fn on_sent(&mut self, now: Instant, bytes: u64, last_packet_number: u64) {
        self.inner.on_sent(now, bytes, last_packet_number);
    }

    fn on_ack(
        &mut self,
        now: Instant,
        sent: Instant,
        bytes: u64,
        app_limited: bool,
        rtt: &RttEstimator,
    ) {
        self.losses.on_ack(now, bytes, rtt.get());
        self.ceiling = ceiling(rtt.min());
        // Stop Cubic's window from growing past the ceiling, where the excess could not be used.
        let is_limited = app_limited || self.inner.window() >= self.ceiling;
        self.inner.on_ack(now, sent, bytes, is_limited, rtt);
    }

    fn on_end_acks(
        &mut self,
        now: Instant,
        in_flight: u64,
        app_limited: bool,
        largest_packet_num_acked: Option<u64>,
    ) {
        self.inner.on_end_acks(now, in_flight, app_limited, largest_packet_num_acked);
    }

    fn on_congestion_event(
        &mut self,
        now: Instant,
        sent: Instant,
        is_persistent_congestion: bool,
        lost_bytes: u64,
    ) {
        if is_persistent_congestion {
            self.inner = Arc::clone(&self.factory.cubic).build(now, self.mtu);
            self.restarted_at = Some(now);
            self.losses = Losses { ends: now, acked: [0; 2], lost: [0; 2] };
            return;
        }
        // An event without lost bytes is an explicit congestion notification (ECN).
        let is_full = self.losses.on_lost(lost_bytes) || lost_bytes == 0;
        if is_full && self.restarted_at.is_none_or(|restarted_at| sent > restarted_at) {
            self.inner.on_congestion_event(now, sent, false, lost_bytes);
        }
    }

    fn on_mtu_update(&mut self, new_mtu: u16) {
        self.mtu = new_mtu;
        self.inner.on_mtu_update(new_mtu);
    }

    fn window(&self) -> u64 {
        self.inner.window().clamp(FLOOR_BYTES, self.ceiling)
    }

    fn metrics(&self) -> ControllerMetrics {
        let mut metrics = self.inner.metrics();
        metrics.congestion_window = self.window();
        metrics
    }

    fn clone_box(&self) -> Box<dyn Controller> {
        Box::new(BoundedCubic {
            factory: Arc::clone(&self.factory),
            inner: self.inner.clone_box(),
            ..*self
        })
    }

    fn initial_window(&self) -> u64 {
        self.inner.initial_window()
    }

    fn into_any(self: Box<Self>) -> Box<dyn Any> {
        self
    }
}

/// The maximum bytes in flight for a given minimum RTT.
fn ceiling(round_trip: Duration) -> u64 {
    // Capping the RTT at 10 s prevents overflow, and loses nothing: the idle timeout is 3 s.
    let micros = u64::try_from(round_trip.min(Duration::from_secs(10)).as_micros()).unwrap_or(0);
    (RATE_BYTES * micros / 1_000_000).clamp(CEILING_BYTES_MIN, CEILING_BYTES_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn controller(now: Instant) -> Box<dyn Controller> {
        Arc::new(Bounded::new()).build(now, 1200)
    }

    #[test]
    fn losses_never_take_the_window_below_the_floor() {
        let start = Instant::now();
        let mut controller = controller(start);
        for round in 1..100 {
            let now = start + Duration::from_millis(round * 10);
            controller.on_congestion_event(now, now - Duration::from_millis(1), false, 100_000);
            assert!(controller.window() >= FLOOR_BYTES);
        }
        assert_eq!(controller.window(), FLOOR_BYTES);
    }

    #[test]
    fn a_partition_restarts_cubic_and_earlier_losses_are_ignored() {
        let start = Instant::now();
        let mut controller = controller(start);
        let at = |ms| start + Duration::from_millis(ms);
        for ms in 1..50 {
            controller.on_congestion_event(at(10 * ms), at(10 * ms - 1), false, 100_000);
        }
        controller.on_congestion_event(at(1000), at(900), true, 100_000);
        assert_eq!(controller.window(), CEILING_BYTES_MIN);
        controller.on_congestion_event(at(1001), at(950), false, 100_000);
        assert_eq!(controller.window(), CEILING_BYTES_MIN, "sent before the restart");
        controller.on_congestion_event(at(1100), at(1050), false, 100_000);
        assert!(controller.window() < CEILING_BYTES_MIN);
    }

    #[test]
    fn sporadic_loss_is_not_congestion() {
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        let mut losses = Losses { ends: start, acked: [0; 2], lost: [0; 2] };
        assert!(!losses.on_lost(3600), "a few packets of a handshake");
        for ms in 0..140 {
            losses.on_ack(at(ms), 60_000, Duration::from_millis(70));
        }
        assert!(!losses.on_lost(100_000), "one of eighty");
        assert!(losses.on_lost(100_000), "one of forty");
        for ms in 140..400 {
            losses.on_ack(at(ms), 60_000, Duration::from_millis(70));
        }
        assert!(!losses.on_lost(100_000), "earlier losses have aged out");
    }

    #[test]
    fn the_ceiling_scales_with_the_rtt_within_its_bounds() {
        assert_eq!(ceiling(Duration::from_micros(200)), CEILING_BYTES_MIN);
        let far = ceiling(Duration::from_millis(70));
        assert!((9_000_000..CEILING_BYTES_MAX).contains(&far), "{far}");
        assert_eq!(ceiling(Duration::from_secs(1)), CEILING_BYTES_MAX);
        assert_eq!(ceiling(Duration::MAX), CEILING_BYTES_MAX);
    }
}
