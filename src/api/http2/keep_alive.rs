//! Detects a client that has stopped responding, by etcd's rule: a silent client is sent a PING,
//! and is disconnected unless it responds in time. TCP keep-alive detects a lost machine earlier.

use std::time::Duration;

use crate::server::GrpcKeepAlive;

/// The keep-alive state of a connection, which advances every [`KeepAlive::period`].
pub(super) struct KeepAlive {
    settings: GrpcKeepAlive,
    /// The time since the client last sent data, or since the PING.
    silence: Duration,
    has_pinged: bool,
}

/// What the connection must do after a tick.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Action {
    None,
    Ping,
    Close,
}

impl KeepAlive {
    pub(super) fn new(mut settings: GrpcKeepAlive) -> KeepAlive {
        if settings.interval.is_zero() || settings.timeout.is_zero() {
            settings.interval = Duration::MAX;
        }
        KeepAlive { settings, silence: Duration::ZERO, has_pinged: false }
    }

    pub(super) fn period(&self) -> Duration {
        self.settings.interval.clamp(Duration::from_secs(1), TICK)
    }

    pub(super) fn on_read(&mut self) {
        (self.silence, self.has_pinged) = (Duration::ZERO, false);
    }

    pub(super) fn tick(&mut self) -> Action {
        self.silence += self.period();
        if self.has_pinged && self.silence >= self.settings.timeout {
            return Action::Close;
        }
        if !self.has_pinged && self.silence >= self.settings.interval {
            (self.silence, self.has_pinged) = (Duration::ZERO, true);
            return Action::Ping;
        }
        Action::None
    }
}

/// The longest period. Each tick also frees the connection's unused buffers.
pub(super) const TICK: Duration = Duration::from_secs(30);
