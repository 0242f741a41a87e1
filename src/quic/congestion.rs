//! Congestion control for peer connections: Cubic, with three adjustments.
//!
//! - Ceiling: Cubic grows until a queue overflows, and heartbeats would wait in that queue. The
//!   window is therefore limited to twice the bandwidth-delay product of the path.
//! - Sporadic loss: a long path drops the occasional packet, and each time Cubic would cut the
//!   window by 30% and take many seconds to recover. A loss is ignored if the path has no standing
//!   queue, and loses at most 1/[`LOSS_DIVISOR`] of the bytes. A link that is shared with other
//!   traffic has a queue when it drops packets, so both senders slow down.
//! - Floor: loss shrinks Cubic's window to two datagrams, and heartbeats alone never make it grow.
//!   In a partition, they would fill it and leave only exponentially spaced probes. A connection
//!   that sends less than [`SMALL_WINDOW_PACKETS`] therefore always has that window.
//!
//! The transport model (`server/peers/model`) fails without any one of them.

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
/// Enough for many seconds of heartbeats, votes and read-index rounds, and too little for a queue.
pub(super) const SMALL_WINDOW_PACKETS: u64 = 16;
/// A loss rate of up to 1/`LOSS_DIVISOR` of the bytes can be sporadic.
const LOSS_DIVISOR: u64 = 50;

/// The congestion controller factory for peer connections.
#[derive(Debug)]
pub(super) struct PeerCubicFactory;

impl ControllerFactory for PeerCubicFactory {
    fn build(self: Arc<Self>, now: Instant, current_mtu: u16) -> Box<dyn Controller> {
        let mut config = CubicConfig::default();
        config.initial_window(CEILING_BYTES_MIN);
        let small_window = SMALL_WINDOW_PACKETS * u64::from(current_mtu);
        Box::new(PeerCubic {
            cubic: Arc::new(config).build(now, current_mtu),
            path: PathEstimate::new(now),
            small_window,
            loss_allowance: small_window,
            is_app_limited: true,
        })
    }
}

struct PeerCubic {
    cubic: Box<dyn Controller>,
    path: PathEstimate,
    /// [`SMALL_WINDOW_PACKETS`] in bytes.
    small_window: u64,
    /// The bytes whose loss would still be sporadic. Acknowledgments replenish it.
    loss_allowance: u64,
    /// Whether the connection had nothing to send at the last acknowledgment.
    is_app_limited: bool,
}

impl PeerCubic {
    fn ceiling(&self) -> u64 {
        if self.path.is_draining() {
            return self.small_window;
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
        self.is_app_limited = app_limited;
        self.loss_allowance = self.small_window.min(self.loss_allowance + bytes / LOSS_DIVISOR);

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
        let is_sporadic = (1..=self.loss_allowance).contains(&lost_bytes) && !self.path.has_queue();
        if is_sporadic {
            self.loss_allowance -= lost_bytes;
        } else {
            self.cubic.on_congestion_event(now, sent, is_persistent_congestion, lost_bytes);
        }
    }

    fn on_mtu_update(&mut self, new_mtu: u16) {
        self.small_window = SMALL_WINDOW_PACKETS * u64::from(new_mtu);
        self.cubic.on_mtu_update(new_mtu);
    }

    fn window(&self) -> u64 {
        let floor = if self.is_app_limited { self.small_window } else { 0 };
        self.cubic.window().min(self.ceiling()).max(floor)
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
