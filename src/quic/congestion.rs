//! Congestion control for peer connections: Cubic, with a ceiling and a tolerance for light loss.
//!
//! - Ceiling: Cubic grows until a queue overflows, and heartbeats would wait in that queue. The
//!   window is therefore limited to twice the bandwidth-delay product of the path, or somewhat more
//!   while no queue is noticeable. The ceiling rises gradually during each transfer, because on a
//!   slow link a sudden burst would separate two heartbeats by more than the election timeout.
//! - Light loss: a long path drops the occasional packet, and each time Cubic would cut the window
//!   by 30% and take many seconds to recover. While at most 1/[`LOSS_DIVISOR`] of the bytes are
//!   lost, the sender gives up only the part of its window that waits in a queue. A link that is
//!   shared with other traffic has a queue when it drops packets, so both senders slow down.
//!
//! The transport model (`server/peers/tests`) fails without either rule.

mod path;

use std::any::Any;
use std::sync::Arc;
use std::time::{Duration, Instant};

use quinn::congestion::{Controller, ControllerFactory, ControllerMetrics, CubicConfig};
use quinn_proto::RttEstimator;

use self::path::PathEstimate;

/// Cubic's initial window, and the ceiling on a low-latency path without a noticeable queue.
const SHORT_PATH_BYTES: u64 = 256 << 10;
const NOTICEABLE_DELAY: Duration = Duration::from_millis(25);
/// A transfer starts with the window that a link with this many bytes per second needs.
const ASSUMED_RATE: f64 = 1_250_000.0;
/// The ceiling rises by 1/`RISE_DIVISOR` of the acknowledged bytes, so the interval between two
/// heartbeats grows by at most that share.
const RISE_DIVISOR: u64 = 3;
/// A transfer has ended once the window has been large enough for this long.
const TRANSFER_PAUSE: Duration = Duration::from_millis(100);
/// The ceiling on a high-latency path. Equals the receive window of one stream.
pub(super) const CEILING_BYTES_MAX: u64 = 16 << 20;
/// The window while the queue of the path drains, and the lowest ceiling.
pub(super) const DRAIN_PACKETS: u64 = 10;
/// Loss is light up to 1/`LOSS_DIVISOR` of the bytes, in bursts of up to [`LOSS_BURST_PACKETS`].
const LOSS_DIVISOR: u64 = 50;
const LOSS_BURST_PACKETS: u64 = 16;
/// Lost packets and delayed acknowledgments occupy about 1/`OVERHEAD_DIVISOR` of the window.
const OVERHEAD_DIVISOR: u64 = 16;
/// On a lossy path without a queue, the window exceeds the measured need by 1/`GROWTH_DIVISOR`.
const GROWTH_DIVISOR: u64 = 8;

/// The congestion controller factory for peer connections.
#[derive(Debug)]
pub(super) struct PeerCubicFactory;

impl ControllerFactory for PeerCubicFactory {
    fn build(self: Arc<Self>, now: Instant, current_mtu: u16) -> Box<dyn Controller> {
        let mut config = CubicConfig::default();
        config.initial_window(SHORT_PATH_BYTES);
        let mtu = u64::from(current_mtu);
        Box::new(PeerCubic {
            cubic: Arc::new(config).build(now, current_mtu),
            path: PathEstimate::new(now),
            mtu,
            ceiling: SHORT_PATH_BYTES,
            limited_at: now,
            loss_allowance: LOSS_BURST_PACKETS * mtu,
            queueless_window: 0,
        })
    }
}

struct PeerCubic {
    cubic: Box<dyn Controller>,
    path: PathEstimate,
    mtu: u64,
    ceiling: u64,
    /// When the sender last had more data than it could send.
    limited_at: Instant,
    /// The bytes whose loss would still be light. Acknowledgments replenish it.
    loss_allowance: u64,
    /// The window that the path carried without a queue at the last loss, if that loss was light.
    queueless_window: u64,
}

impl PeerCubic {
    fn window_max(&self) -> u64 {
        if self.path.is_draining() {
            self.ceiling.min(DRAIN_PACKETS * self.mtu)
        } else {
            self.ceiling
        }
    }

    /// Raises or lowers the ceiling after an acknowledgment during a transfer.
    fn adjust_ceiling(&mut self, bytes: u64, delay: Duration) {
        let short_path = if delay < NOTICEABLE_DELAY {
            SHORT_PATH_BYTES
        } else {
            SHORT_PATH_BYTES.min(self.ceiling)
        };
        let target = self.path.bdp_bytes().saturating_mul(2).clamp(short_path, CEILING_BYTES_MAX);
        self.ceiling = target.min(self.ceiling + bytes / RISE_DIVISOR);
    }

    /// Lowers the ceiling to a burst that the path carries without a long queue.
    fn reset_ceiling(&mut self, rtt_min: Duration) {
        let assumed_bdp = (ASSUMED_RATE * rtt_min.as_secs_f64()) as u64;
        let burst = assumed_bdp.max(self.path.bdp_bytes()).max(DRAIN_PACKETS * self.mtu);
        self.ceiling = self.ceiling.min(burst);
    }
}

impl Controller for PeerCubic {
    fn on_ack(
        &mut self,
        now: Instant,
        sent: Instant,
        bytes: u64,
        app_limited: bool,
        rtt: &RttEstimator,
    ) {
        self.path.on_ack(now, sent, bytes, app_limited);
        let light_loss = self.loss_allowance + bytes / LOSS_DIVISOR;
        self.loss_allowance = light_loss.min(LOSS_BURST_PACKETS * self.mtu);

        if !app_limited {
            self.limited_at = now;
            self.adjust_ceiling(bytes, now.saturating_duration_since(sent + rtt.min()));
        } else if sent > self.limited_at + TRANSFER_PAUSE {
            self.reset_ceiling(rtt.min());
        }

        // Stop Cubic's window from growing past the ceiling, where the excess could not be used.
        let is_limited = app_limited || self.cubic.window() >= self.window_max();
        self.cubic.on_ack(now, sent, bytes, is_limited, rtt);
    }

    fn on_congestion_event(
        &mut self,
        now: Instant,
        sent: Instant,
        is_persistent_congestion: bool,
        lost_bytes: u64,
    ) {
        // An event without lost bytes is an explicit congestion notification (ECN).
        let is_light = (1..=self.loss_allowance).contains(&lost_bytes);
        if is_light {
            self.loss_allowance -= lost_bytes;
            let bdp = self.path.bdp_bytes();
            if !self.path.has_queue() {
                // Cubic would take many seconds to undo a reduction for a passing delay.
                self.queueless_window = self.queueless_window.max(bdp + bdp / GROWTH_DIVISOR);
                return;
            }
            self.queueless_window = self.window().min(bdp + bdp / OVERHEAD_DIVISOR);
        } else {
            self.queueless_window = 0;
        }
        self.cubic.on_congestion_event(now, sent, is_persistent_congestion, lost_bytes);
    }

    fn on_mtu_update(&mut self, new_mtu: u16) {
        self.mtu = new_mtu.into();
        // A window of fewer packets would wait for delayed acknowledgments.
        self.ceiling = self.ceiling.max(DRAIN_PACKETS * self.mtu);
        self.cubic.on_mtu_update(new_mtu);
    }

    fn window(&self) -> u64 {
        self.cubic.window().max(self.queueless_window).min(self.window_max())
    }

    fn metrics(&self) -> ControllerMetrics {
        let mut metrics = self.cubic.metrics();
        metrics.congestion_window = self.window();
        metrics
    }

    fn clone_box(&self) -> Box<dyn Controller> {
        Box::new(PeerCubic { cubic: self.cubic.clone_box(), ..*self })
    }

    fn initial_window(&self) -> u64 {
        self.cubic.initial_window()
    }

    fn into_any(self: Box<Self>) -> Box<dyn Any> {
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lowest_ceiling_grows_with_the_mtu() {
        let controller = Arc::new(PeerCubicFactory).build(Instant::now(), 1200);
        let mut controller = controller.into_any().downcast::<PeerCubic>().unwrap();
        controller.reset_ceiling(Duration::ZERO);
        assert_eq!(controller.window(), DRAIN_PACKETS * 1200);
        controller.on_mtu_update(6500);
        assert_eq!(controller.window(), DRAIN_PACKETS * 6500);
    }
}
