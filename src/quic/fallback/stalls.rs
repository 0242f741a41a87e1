//! Detects UDP paths on which the probes pass while QUIC makes no progress.
//!
//! Probe responses from such an address are ignored for a *hold-down* period, which moves its
//! connections to TCP. Only real traffic can show that the path has recovered, so UDP is tried
//! again after the period, which doubles each time.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use tokio::time::Instant;

/// The traffic that a firewall can block separately.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Traffic {
    Handshake,
    Data,
}

/// The addresses of one endpoint that have stalled within [`RETENTION`].
#[derive(Default)]
pub(super) struct Stalls(BTreeMap<(SocketAddr, Traffic), Stall>);

struct Stall {
    /// The first report since the last progress or interruption.
    since: Option<Instant>,
    reports: usize,
    last_report: Instant,
    held_down_until: Instant,
    next_hold_down: Duration,
}

impl Stalls {
    /// Records that the probes have passed while `traffic` was stalled.
    pub(super) fn report(
        &mut self,
        addr: SocketAddr,
        traffic: Traffic,
        rtt: Duration,
        now: Instant,
    ) {
        self.0.retain(|_, stall| now < stall.last_report + RETENTION);
        let stall = self.0.entry((addr, traffic)).or_insert(Stall {
            since: None,
            reports: 0,
            last_report: now,
            held_down_until: now,
            next_hold_down: HOLD_DOWN_MIN,
        });
        if stall.since.is_none() || now > stall.last_report + REPORT_GAP_MAX + rtt {
            (stall.since, stall.reports) = (Some(now), 0);
        }
        stall.last_report = now;
        stall.reports += 1;
        let timeout = (STALL_MIN + ROUND_TRIPS * rtt).min(STALL_MAX);
        let is_long = stall.since.is_some_and(|since| now >= since + timeout);
        if is_long && stall.reports >= REPORTS_MIN {
            stall.since = None;
            stall.held_down_until = now + stall.next_hold_down;
            stall.next_hold_down = HOLD_DOWN_MAX.min(2 * stall.next_hold_down);
        }
    }

    /// Records that `traffic` has passed over UDP.
    pub(super) fn on_progress(&mut self, addr: SocketAddr, traffic: Traffic, now: Instant) {
        if let Some(stall) = self.0.get_mut(&(addr, traffic)) {
            (stall.since, stall.held_down_until) = (None, now);
        }
    }

    pub(super) fn is_held_down(&self, addr: SocketAddr, now: Instant) -> bool {
        let mut stalls = self.0.range((addr, Traffic::Handshake)..=(addr, Traffic::Data));
        stalls.any(|(_, stall)| now < stall.held_down_until)
    }
}

/// With [`ROUND_TRIPS`], the time that QUIC gets to recover, for example by lowering its MTU.
const STALL_MIN: Duration = Duration::from_millis(1500);
const ROUND_TRIPS: u32 = 20;
/// QUIC doubles the delay between retransmissions, and one must follow the fallback within the idle
/// timeout, also on a slow path or after a pause has inflated the estimate of the round-trip time.
const STALL_MAX: Duration = Duration::from_millis(2500);
/// Keeps a pause of either process from counting as a stall.
const REPORTS_MIN: usize = 6;
/// Exceeds the delay between two dials of a peer.
const REPORT_GAP_MAX: Duration = Duration::from_secs(1);
const HOLD_DOWN_MIN: Duration = Duration::from_secs(15);
const HOLD_DOWN_MAX: Duration = Duration::from_secs(10 * 60);
const RETENTION: Duration = HOLD_DOWN_MAX.saturating_mul(2);

#[cfg(test)]
mod tests {
    use std::net::{IpAddr, Ipv4Addr};

    use super::*;

    const ADDR: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 1);

    /// Reports a stalled handshake `count` times. Returns whether the address is then held down.
    fn report(stalls: &mut Stalls, now: &mut Instant, count: usize, interval_ms: u64) -> bool {
        for _ in 0..count {
            *now += Duration::from_millis(interval_ms);
            stalls.report(ADDR, Traffic::Handshake, Duration::ZERO, *now);
        }
        stalls.is_held_down(ADDR, *now)
    }

    #[test]
    fn only_an_uninterrupted_stall_causes_a_hold_down() {
        let (mut stalls, mut now) = (Stalls::default(), Instant::now());
        assert!(!report(&mut stalls, &mut now, 20, 2000));
        assert!(!report(&mut stalls, &mut now, 10, 100));
        stalls.on_progress(ADDR, Traffic::Handshake, now);
        assert!(!report(&mut stalls, &mut now, 10, 100));
        stalls.on_progress(ADDR, Traffic::Data, now);
        assert!(report(&mut stalls, &mut now, 10, 100));
    }

    #[test]
    fn a_long_round_trip_does_not_delay_the_hold_down_until_the_idle_timeout() {
        let (mut stalls, started) = (Stalls::default(), Instant::now());
        for half_seconds in 0..=6 {
            let now = started + half_seconds * Duration::from_millis(500);
            stalls.report(ADDR, Traffic::Data, Duration::from_secs(1), now);
        }
        assert!(stalls.is_held_down(ADDR, started + Duration::from_secs(3)));
    }

    #[test]
    fn the_hold_down_doubles_up_to_its_limit() {
        let (mut stalls, mut now) = (Stalls::default(), Instant::now());
        for seconds in [15, 30, 60, 120, 240, 480, 600, 600] {
            assert!(report(&mut stalls, &mut now, 16, 100));
            now += Duration::from_secs(seconds);
            assert!(stalls.is_held_down(ADDR, now - Duration::from_secs(1)));
            assert!(!stalls.is_held_down(ADDR, now));
        }
    }
}
