//! Measures the progress of a connection from its counters, and has its UDP path tested.
//!
//! An acknowledgment alone is not progress, because a path may drop only large datagrams. The path
//! is tested when nothing is acknowledged, and when most bytes are lost. Only a sender observes its
//! losses, so the path of a connection that is in use is also tested periodically.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use quinn::{Connection, ConnectionStats};
use tokio::time::{Instant, sleep};

use super::routes::Routes;

/// Monitors one connection.
pub(crate) struct PathMonitor {
    connection: Connection,
    /// `None` for an accepted connection, whose path the other side chooses.
    routes: Option<Arc<Routes>>,
    detector: Detector,
    tested_at: Instant,
    /// [`Counters::usage`] at the last periodic test.
    tested_usage: u64,
}

impl PathMonitor {
    pub(crate) fn new(routes: Option<Arc<Routes>>, connection: &Connection) -> PathMonitor {
        PathMonitor {
            connection: connection.clone(),
            routes: routes.filter(|_| connection.side().is_client()),
            detector: Detector { last: Counters::of(&connection.stats()), ..Detector::default() },
            tested_at: Instant::now(),
            tested_usage: 0,
        }
    }

    /// Polls the connection, and does so less often while it is idle.
    pub(crate) async fn run(&mut self) -> Infallible {
        let mut is_idle = false;
        loop {
            sleep(if is_idle { IDLE_POLL_INTERVAL } else { POLL_INTERVAL }).await;
            let usage = self.detector.last.usage;
            is_idle = self.poll().is_none() && self.detector.last.usage == usage;
        }
    }

    /// Starts a test of the path if one is due. Returns how long the connection has been silent, if
    /// an acknowledgment is outstanding. Must be called about every [`POLL_INTERVAL`].
    pub(crate) fn poll(&mut self) -> Option<Duration> {
        let (stats, now) = (self.connection.stats(), Instant::now());
        let (counters, rtt) = (Counters::of(&stats), stats.path.rtt);
        let delivery = self.detector.update(counters, rtt, now);
        if let Some(routes) = &self.routes {
            let addr = self.connection.remote_address();
            match delivery {
                Delivery::Stalled => routes.on_stall(addr, rtt),
                Delivery::Progressing => routes.on_progress(addr),
                Delivery::Unknown => {}
            }
            let usage = counters.usage - self.tested_usage;
            if usage > 0 && now >= self.tested_at + routes.test_interval(usage) {
                (self.tested_at, self.tested_usage) = (now, counters.usage);
                routes.test(addr, rtt);
            }
        }
        self.detector.unacked_since.map(|since| now - since)
    }
}

#[derive(Clone, Copy, Default)]
struct Counters {
    /// The sent frames that elicit an ACK, except MTU probes, which may be lost.
    sent: u64,
    /// The received ACK frames. Other frames also arrive if only one direction works.
    acks: u64,
    sent_bytes: u64,
    lost_bytes: u64,
    /// The frames that carry or request stream data.
    usage: u64,
}

impl Counters {
    fn of(ConnectionStats { frame_tx, frame_rx, udp_tx, path, .. }: &ConnectionStats) -> Counters {
        // A loss probe may repeat only control frames, but always has an IMMEDIATE_ACK frame.
        // An MTU probe has that frame and a PING.
        let without_mtu_probes = |frames: u64| frames.saturating_sub(path.sent_plpmtud_probes);
        Counters {
            sent: frame_tx.stream
                + frame_tx.datagram
                + without_mtu_probes(frame_tx.ping)
                + without_mtu_probes(frame_tx.immediate_ack),
            acks: frame_rx.acks,
            sent_bytes: udp_tx.bytes,
            lost_bytes: path.lost_bytes,
            usage: frame_tx.stream + frame_rx.stream + frame_tx.max_stream_data + frame_tx.max_data,
        }
    }
}

/// What became of the sent data between two polls.
#[derive(Debug, PartialEq, Eq)]
enum Delivery {
    Progressing,
    Stalled,
    Unknown,
}

#[derive(Default)]
struct Detector {
    last: Counters,
    /// When a poll first observed a frame sent after the last received ACK.
    unacked_since: Option<Instant>,
}

impl Detector {
    fn update(&mut self, counters: Counters, rtt: Duration, now: Instant) -> Delivery {
        let last = std::mem::replace(&mut self.last, counters);
        if counters.acks != last.acks {
            self.unacked_since = None;
        } else if counters.sent != last.sent {
            self.unacked_since.get_or_insert(now);
        }
        let is_silent = self.unacked_since.is_some_and(|since| now > since + 2 * rtt);
        let lost_bytes = counters.lost_bytes - last.lost_bytes;
        if is_silent || 2 * lost_bytes > counters.sent_bytes - last.sent_bytes {
            Delivery::Stalled
        } else if counters.acks == last.acks {
            Delivery::Unknown
        } else {
            Delivery::Progressing
        }
    }
}

const POLL_INTERVAL: Duration = Duration::from_millis(100);
const IDLE_POLL_INTERVAL: Duration = Duration::from_secs(1);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_loss_probe_awaits_an_ack_and_an_mtu_probe_does_not() {
        let mut stats = ConnectionStats::default();
        stats.path.sent_plpmtud_probes = 1;
        (stats.frame_tx.ping, stats.frame_tx.immediate_ack) = (1, 1);
        assert_eq!(Counters::of(&stats).sent, 0);
        stats.frame_tx.immediate_ack += 1;
        assert_eq!(Counters::of(&stats).sent, 1);
    }

    #[test]
    fn silence_and_the_loss_of_most_bytes_are_stalls() {
        let (started, mut detector) = (Instant::now(), Detector::default());
        let ms = Duration::from_millis;
        for (at_ms, sent, acks, sent_bytes, lost_bytes, expected) in [
            (0, 5, 5, 500, 0, Delivery::Progressing),
            (5000, 5, 5, 500, 0, Delivery::Unknown),
            (5100, 6, 5, 600, 0, Delivery::Unknown),
            (5200, 6, 5, 600, 0, Delivery::Unknown),
            (5300, 7, 5, 700, 0, Delivery::Stalled),
            (5400, 8, 6, 2000, 200, Delivery::Progressing),
            (5500, 11, 7, 5000, 3100, Delivery::Stalled),
            (9000, 11, 7, 5000, 3100, Delivery::Unknown),
        ] {
            let counters = Counters { sent, acks, sent_bytes, lost_bytes, usage: 0 };
            assert_eq!(detector.update(counters, ms(70), started + ms(at_ms)), expected, "{at_ms}");
        }
    }
}
