//! One direction of a host's link: a drop-tail queue in front of a fixed rate, and then a delay.

use std::time::Duration;

use harness::rng::Rng;

/// The properties of a link, which a test may change at any time.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LinkConfig {
    pub(crate) bytes_per_second: u64,
    pub(crate) queue_bytes: u64,
    /// Whether the link drops what exceeds its rate, after a burst of `queue_bytes`, instead of
    /// queueing it.
    pub(crate) is_policer: bool,
    pub(crate) delay: Duration,
    /// The most additional delay of a packet. It reorders packets.
    pub(crate) jitter: Duration,
    pub(crate) loss_permille: u32,
}

impl LinkConfig {
    pub(crate) const FAST: LinkConfig = LinkConfig::new(1000, Duration::from_millis(12));

    /// A link whose full queue delays a packet by `queue`.
    pub(crate) const fn new(megabits: u64, queue: Duration) -> LinkConfig {
        let bytes_per_second = megabits * 125_000;
        LinkConfig {
            bytes_per_second,
            queue_bytes: bytes_per_second * queue.as_millis() as u64 / 1000,
            is_policer: false,
            delay: Duration::ZERO,
            jitter: Duration::ZERO,
            loss_permille: 0,
        }
    }

    pub(crate) fn time_to_send(&self, bytes: u64) -> Duration {
        Duration::from_nanos(bytes * 1_000_000_000 / self.bytes_per_second)
    }
}

pub(crate) struct Link {
    pub(crate) config: LinkConfig,
    /// When the queue will be empty.
    idle_at: Duration,
    pub(crate) offered_bytes: u64,
    /// The bytes that did not fit in the queue.
    pub(crate) overflow_bytes: u64,
}

/// What becomes of a packet.
pub(super) struct Transmission {
    pub(super) leaves_at: Duration,
    /// `None` if the packet is lost.
    pub(super) arrives_at: Option<Duration>,
}

impl Link {
    pub(super) fn new() -> Link {
        let (config, idle_at) = (LinkConfig::FAST, Duration::ZERO);
        Link { config, idle_at, offered_bytes: 0, overflow_bytes: 0 }
    }

    pub(super) fn transmit(&mut self, now: Duration, bytes: u64, rng: &mut Rng) -> Transmission {
        let config = self.config;
        self.offered_bytes += bytes;
        let idle_at = self.idle_at.max(now) + config.time_to_send(bytes);
        if idle_at > now + config.time_to_send(config.queue_bytes) {
            self.overflow_bytes += bytes;
            return Transmission { leaves_at: now, arrives_at: None };
        }
        self.idle_at = idle_at;

        let leaves_at = if config.is_policer { now } else { idle_at };
        if rng.permille(config.loss_permille) {
            return Transmission { leaves_at, arrives_at: None };
        }
        let jitter = Duration::from_micros(rng.between(0, config.jitter.as_micros() as u64));
        Transmission { leaves_at, arrives_at: Some(leaves_at + config.delay + jitter) }
    }

    /// The time that a packet without size would take now.
    pub(super) fn latency(&self, now: Duration) -> Duration {
        let queue = self.idle_at.saturating_sub(now);
        self.config.delay + if self.config.is_policer { Duration::ZERO } else { queue }
    }
}
