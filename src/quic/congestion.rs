//! Congestion control for peer connections: Cubic, with a ceiling and a tolerance for light loss.
//!
//! - Ceiling: Cubic grows until a queue overflows, and heartbeats would wait in that queue. The
//!   window is therefore limited to twice the bandwidth-delay product of the path.
//! - Light loss: a long path drops the occasional packet, and each time Cubic would cut the window
//!   by 30% and take many seconds to recover. While at most 1/[`LOSS_DIVISOR`] of the bytes are
//!   lost, the sender gives up only the part of its window that waits in a queue. A link that is
//!   shared with other traffic has a queue when it drops packets, so both senders slow down.
//!
//! The transport model (`server/peers/tests`) fails without either rule.

mod path;

use std::any::Any;
use std::sync::Arc;
use std::time::Instant;

use quinn::congestion::{Controller, ControllerFactory, ControllerMetrics, CubicConfig};
use quinn_proto::RttEstimator;

use self::path::PathEstimate;

/// The initial window, and the ceiling on a low-latency path.
const CEILING_BYTES_MIN: u64 = 256 << 10;
/// The ceiling on a high-latency path. Equals the receive window of one stream.
pub(super) const CEILING_BYTES_MAX: u64 = 16 << 20;
/// The window while the queue of the path drains.
pub(super) const DRAIN_PACKETS: u64 = 16;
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
        config.initial_window(CEILING_BYTES_MIN);
        let mtu = u64::from(current_mtu);
        Box::new(PeerCubic {
            cubic: Arc::new(config).build(now, current_mtu),
            path: PathEstimate::new(now),
            mtu,
            loss_allowance: LOSS_BURST_PACKETS * mtu,
            queueless_window: 0,
        })
    }
}

struct PeerCubic {
    cubic: Box<dyn Controller>,
    path: PathEstimate,
    mtu: u64,
    /// The bytes whose loss would still be light. Acknowledgments replenish it.
    loss_allowance: u64,
    /// The window that the path carried without a queue at the last loss, if that loss was light.
    queueless_window: u64,
}

impl PeerCubic {
    fn ceiling(&self) -> u64 {
        if self.path.is_draining() {
            return DRAIN_PACKETS * self.mtu;
        }
        self.path.bdp_bytes().saturating_mul(2).clamp(CEILING_BYTES_MIN, CEILING_BYTES_MAX)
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
        let allowance = self.loss_allowance + bytes / LOSS_DIVISOR;
        self.loss_allowance = allowance.min(LOSS_BURST_PACKETS * self.mtu);

        // Stop Cubic's window from growing past the ceiling, where the excess could not be used.
        let is_limited = app_limited || self.cubic.window() >= self.ceiling();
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
        self.cubic.on_mtu_update(new_mtu);
    }

    fn window(&self) -> u64 {
        self.cubic.window().max(self.queueless_window).min(self.ceiling())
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
