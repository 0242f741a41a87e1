//! Estimates the rate and the delay of a path from its acknowledgments.
//!
//! The *base RTT* is the round-trip time without queueing. A longer route and a queue look the same
//! to a sender, so the base RTT rises only after the sender has drained its own share of the queue
//! (like ProbeRTT in BBR). A mere minimum of recent samples would rise with a standing queue, and
//! permit a longer one.

use std::time::{Duration, Instant};

#[derive(Clone, Copy)]
pub(super) struct PathEstimate {
    base_rtt: Duration,
    /// When a sample last confirmed the base RTT.
    confirmed_at: Instant,
    /// When the current drain started. It ends with a new sample of the base RTT.
    draining_since: Option<Instant>,
    /// The delivery rate in bytes per second.
    rate: f64,
    round: Round,
    previous_rtt_min: Duration,
}

/// The acknowledgments of one round trip.
#[derive(Clone, Copy)]
struct Round {
    started: Instant,
    acked_bytes: u64,
    rtt_min: Duration,
    was_app_limited: bool,
}

impl Round {
    fn new(started: Instant) -> Round {
        Round { started, acked_bytes: 0, rtt_min: Duration::MAX, was_app_limited: false }
    }
}

impl PathEstimate {
    pub(super) fn new(now: Instant) -> PathEstimate {
        PathEstimate {
            base_rtt: BASE_RTT_MAX,
            confirmed_at: now,
            draining_since: None,
            rate: 0.0,
            round: Round::new(now),
            previous_rtt_min: Duration::ZERO,
        }
    }

    /// The bandwidth-delay product: the bytes in flight that use the path without a queue.
    pub(super) fn bdp_bytes(&self) -> u64 {
        (self.rate * self.base_rtt.as_secs_f64()) as u64
    }

    /// Whether every packet of the last round trip has waited in a queue. Jitter delays only some.
    pub(super) fn has_queue(&self) -> bool {
        self.is_delayed(self.round.rtt_min.min(self.previous_rtt_min))
    }

    pub(super) fn is_draining(&self) -> bool {
        self.draining_since.is_some()
    }

    pub(super) fn on_ack(&mut self, now: Instant, sent: Instant, bytes: u64, is_app_limited: bool) {
        let rtt = now.saturating_duration_since(sent);
        if sent.min(now) > self.round.started {
            self.finish_round(now);
        }
        self.round.acked_bytes += bytes;
        self.round.rtt_min = self.round.rtt_min.min(rtt);
        self.round.was_app_limited |= is_app_limited || self.is_draining();
        self.update_base_rtt(now, sent, rtt);

        // The estimate matters only to a sender that uses its whole window.
        let lifetime = LIFETIME_MIN + LIFETIME_ROUND_TRIPS * self.base_rtt;
        if now > self.confirmed_at + lifetime && !is_app_limited {
            self.draining_since.get_or_insert(now);
        }
    }

    fn finish_round(&mut self, now: Instant) {
        let round = std::mem::replace(&mut self.round, Round::new(now));
        self.previous_rtt_min = round.rtt_min;

        // A sender that did not use its window has measured only a lower bound.
        let rate = round.acked_bytes as f64 / (now - round.started).as_secs_f64();
        self.rate = if round.was_app_limited { self.rate.max(rate) } else { rate };
    }

    fn update_base_rtt(&mut self, now: Instant, sent: Instant, rtt: Duration) {
        if self.draining_since.is_some_and(|since| sent >= since) {
            self.base_rtt = rtt.min(BASE_RTT_MAX);
            self.draining_since = None;
        }
        self.base_rtt = self.base_rtt.min(rtt);
        if !self.is_delayed(rtt) {
            self.confirmed_at = now;
        }
    }

    /// Whether a packet has waited for longer than its own burst and the two hosts explain.
    fn is_delayed(&self, rtt: Duration) -> bool {
        let share = BURST_BYTES / self.bdp_bytes().max(1) as f64;
        rtt > self.base_rtt.mul_f64(1.0 + share.clamp(DELAY_SHARE_MIN, DELAY_SHARE_MAX))
    }
}

/// Packets are sent and acknowledged in bursts, which queue briefly even on an idle link.
const BURST_BYTES: f64 = 32.0 * 1024.0;
/// The range of the delay that indicates a queue, as a share of the base RTT.
const DELAY_SHARE_MIN: f64 = 1.0 / 32.0;
const DELAY_SHARE_MAX: f64 = 1.0 / 8.0;
/// How long the base RTT is valid without confirmation. Draining leaves the path idle for one round
/// trip, so it costs at most 1/`LIFETIME_ROUND_TRIPS` of the throughput.
const LIFETIME_MIN: Duration = Duration::from_secs(1);
const LIFETIME_ROUND_TRIPS: u32 = 64;
/// The idle timeout. Only a pause of either process causes a longer sample.
const BASE_RTT_MAX: Duration = Duration::from_secs(3);
