//! The memory account of a connection, and the limits that follow from the node's memory.
//!
//! The account covers open streams, their headers, request bodies within the initial window, and
//! the connection's buffers. It draws on [`Quota::streams`] in steps, so that a request costs no
//! atomic operation. As that meter fills up, the connection gives way in this order:
//!
//! | Usage | Effect |
//! |---|---|
//! | 75% | Connections that buffer request bodies reduce their initial window (see `uploads`) |
//! | 87% | Connections that have many streams refuse new ones with `REFUSED_STREAM` |
//! | 100% | All connections refuse new streams, reset streams whose data does not fit, and shrink their output buffers |
//!
//! At any usage, a connection can serve two requests, [`PROBES_MAX`] health probes, and its oldest
//! upload.

use std::sync::Arc;

use http::Request;

use super::limits::{BURST_BYTES_MAX, DEFAULT_WINDOW_BYTES, OUT_BYTES_MAX};
use crate::quic::Meter;
use crate::server::GrpcKeepAlive;

/// The limits of a connection. It shares the memory limits with other connections.
#[derive(Clone)]
pub(in crate::api) struct Quota {
    /// The limit for everything that the connection's account covers.
    pub(in crate::api) streams: Arc<Meter>,
    /// The value below which the limit of `streams` never falls.
    pub(in crate::api) guaranteed_bytes: usize,
    /// The limit for the windows of request bodies that exceed the initial window.
    pub(in crate::api) uploads: Arc<Meter>,
    /// Recognizes a probe (monitoring or a backup), which is served even if the limits are reached.
    /// The flag is set if the connection has no other stream.
    pub(in crate::api) is_probe: fn(&Request<()>, bool) -> bool,
    /// Called for each request. Returns false if the connection may serve only probes.
    pub(in crate::api) admit: Arc<dyn Fn() -> bool + Send + Sync>,
    pub(in crate::api) keep_alive: GrpcKeepAlive,
}

impl Quota {
    /// The advertised stream limit. A single connection reaches it before the memory limit, so its
    /// client waits instead of having streams refused.
    pub(super) fn streams_max(&self) -> usize {
        let bytes = self.streams.effective_bytes_max().min(HEAVY_BYTES_MAX);
        (bytes / 4 * 3 / STREAM_BYTES).max(16)
    }

    /// The initial receive window of a stream.
    pub(super) fn stream_window(&self) -> usize {
        (self.uploads.bytes_max() / 256).clamp(16 << 10, DEFAULT_WINDOW_BYTES)
    }

    /// The receive window of the connection: the bytes that can still arrive after the server has
    /// reduced the initial window.
    pub(super) fn connection_window(&self) -> usize {
        (self.guaranteed_bytes / 16).clamp(2 * DEFAULT_WINDOW_BYTES, 8 << 20)
    }
}

/// The memory that one connection uses. Dropping the account returns it to the quota.
pub(super) struct Account {
    pub(super) quota: Quota,
    used: usize,
    /// The bytes that are counted in [`Quota::streams`]: at least `used` - [`FREE_BYTES`].
    drawn: usize,
    /// The part of `used` that the connection's buffers occupy.
    buffers: usize,
    /// Whether the quota was exhausted when the account was last settled.
    is_exhausted: bool,
}

impl Account {
    pub(super) fn new(quota: Quota) -> Account {
        Account { quota, used: 0, drawn: 0, buffers: 0, is_exhausted: false }
    }

    /// The bytes that are charged to the account.
    pub(super) fn used(&self) -> usize {
        self.used
    }

    /// Charges a new stream. The last part of the quota is kept for connections with few streams.
    pub(super) fn try_charge_stream(&mut self, bytes: usize) -> bool {
        let streams = &self.quota.streams;
        if self.used <= (streams.effective_bytes_max() / 1024).min(LIGHT_BYTES_MAX) {
            return self.try_charge(bytes);
        }
        streams.bytes() < HEAVY_BYTES_MAX / 100 * STREAMS_PERCENT
            && self.try_charge_below(bytes, STREAMS_PERCENT)
    }

    /// Charges request data, unless the quota is exhausted.
    pub(super) fn try_charge(&mut self, bytes: usize) -> bool {
        self.try_charge_below(bytes, 100)
    }

    fn try_charge_below(&mut self, bytes: usize, percent: usize) -> bool {
        let fits = self.used + bytes <= FREE_BYTES + self.drawn
            || !self.quota.streams.has_reached(percent);
        if fits {
            self.charge(bytes);
        }
        fits
    }

    /// Charges memory that cannot be refused.
    pub(super) fn charge(&mut self, bytes: usize) {
        self.used += bytes;
        let needed = self.needed();
        if needed > self.drawn {
            let has_spare = !self.quota.streams.has_reached(100);
            let drawn = needed + if has_spare { needed.min(STEP_BYTES) } else { 0 };
            self.quota.streams.add(drawn - self.drawn);
            self.drawn = drawn;
        }
    }

    pub(super) fn release(&mut self, bytes: usize) {
        self.used -= bytes;
    }

    /// Records the size of the connection's buffers, and returns unused memory to the quota.
    pub(super) fn settle(&mut self, buffers: usize) {
        self.used -= std::mem::replace(&mut self.buffers, buffers);
        self.charge(buffers);
        let needed = self.needed();
        if self.drawn > needed + needed.min(2 * STEP_BYTES) {
            self.quota.streams.remove(self.drawn - needed);
            self.drawn = needed;
        }
        self.is_exhausted = needed > 0 && self.quota.streams.has_reached(100);
    }

    fn needed(&self) -> usize {
        self.used.saturating_sub(FREE_BYTES)
    }

    pub(super) fn is_exhausted(&self) -> bool {
        self.is_exhausted
    }

    /// Whether the quota is so low that request bodies should wait in their clients.
    pub(super) fn is_low(&self) -> bool {
        self.quota.streams.has_reached(THROTTLE_PERCENT)
    }

    /// The size at which the output buffer is full.
    pub(super) fn out_bytes_max(&self) -> usize {
        if self.is_exhausted { BURST_BYTES_MAX } else { OUT_BYTES_MAX }
    }
}

impl Drop for Account {
    fn drop(&mut self) {
        self.quota.streams.remove(self.drawn);
    }
}

/// The cost of a stream whose header list has this size (RFC 9113 6.5.2).
pub(super) fn stream_bytes(header_bytes: usize) -> usize {
    // In a `HeaderMap`, a short field occupies three times its nominal size.
    STREAM_BYTES + 3 * header_bytes.saturating_sub(SHORT_BYTES)
}

/// The memory of an open stream and its task, measured for an etcd watch.
pub(crate) const STREAM_BYTES: usize = 9 << 10;
/// The size of the header list, and of the request body, that [`STREAM_BYTES`] includes.
pub(super) const SHORT_BYTES: usize = 1 << 10;
/// The memory that a connection may use without drawing on the quota. It is part of the charge
/// for the connection itself.
pub(super) const FREE_BYTES: usize = 24 << 10;
/// The number of health probes that a connection may have open beyond its limits.
pub(super) const PROBES_MAX: usize = 4;
/// How much an account draws in advance.
pub(super) const STEP_BYTES: usize = 64 << 10;
/// The limit that connections with many streams see, however much memory is free: a stream costs
/// its client only a few bytes.
const HEAVY_BYTES_MAX: usize = 208 << 20;
/// A connection that uses more memory has many streams.
const LIGHT_BYTES_MAX: usize = 2 << 20;
const THROTTLE_PERCENT: usize = 75;
const STREAMS_PERCENT: usize = 87;
