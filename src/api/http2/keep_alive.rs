//! Detects a client that has stopped responding, without cutting off one that reads slowly.
//!
//! A silent client is sent a PING. The PING queues behind the responses in the socket buffers of
//! both sides and of any proxy, where the server cannot observe the client's progress. The timeout
//! is therefore extended until a client that reads [`READ_BYTES_PER_S`] would have reached it.

use std::time::Duration;

/// The keep-alive state of a connection, which advances every [`TICK`].
#[derive(Default)]
pub(super) struct KeepAlive {
    /// The number of ticks since the client last sent data.
    silent_ticks: u32,
    /// The bytes written since the last tick.
    written: usize,
    /// The earlier bytes that the slowest supported client has yet to read.
    backlog: usize,
}

/// What the connection must do after a tick.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Action {
    None,
    Ping,
    Close,
}

impl KeepAlive {
    pub(super) fn on_read(&mut self) {
        self.silent_ticks = 0;
    }

    pub(super) fn on_write(&mut self, bytes: usize) {
        self.written += bytes;
    }

    pub(super) fn tick(&mut self) -> Action {
        let read = READ_BYTES_PER_S * TICK.as_secs() as usize;
        let unread = self.backlog.saturating_sub(read);
        self.backlog = (unread + std::mem::take(&mut self.written)).min(BACKLOG_BYTES_MAX);
        self.silent_ticks = self.silent_ticks.saturating_add(1);
        match self.silent_ticks {
            PING_TICKS => Action::Ping,
            CLOSE_TICKS.. if unread == 0 => Action::Close,
            _ => Action::None,
        }
    }
}

pub(super) const TICK: Duration = Duration::from_secs(30);
/// A client is sent a PING after 60 to 90 seconds of silence.
const PING_TICKS: u32 = 3;
/// A client without a backlog has 60 seconds to respond to the PING.
const CLOSE_TICKS: u32 = PING_TICKS + 2;
/// The lowest rate at which a silent client must read.
const READ_BYTES_PER_S: usize = 1 << 10;
/// An upper bound on the socket buffers between the server and a client.
const BACKLOG_BYTES_MAX: usize = 16 << 20;
