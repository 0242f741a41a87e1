//! The responses that an etcd connection has not read, which are part of the [`ClientMemory`].
//!
//! A small response never waits. A larger one waits while its connection has many unread bytes, or
//! while the memory is full. In the second case, `tcp` closes the connections that have stopped
//! reading, so that they cannot keep other clients waiting.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use tokio::time::{Instant, timeout};

use super::client_memory::ClientMemory;
use crate::lock::Mutex;
use crate::quic::{Meter, MeterGuard};

/// The unread responses of one connection.
pub struct UnreadResponses {
    memory: Arc<ClientMemory>,
    /// One meter per [`ResponseKind`], so that unread lists do not delay the client's watches.
    meters: [Arc<Meter>; 2],
    /// The bytes in the buffers of a blocked socket.
    socket_bytes: AtomicUsize,
    progress: Mutex<Progress>,
}

/// When the client last made progress, and the bytes that it has accepted since.
struct Progress {
    at: Instant,
    bytes: usize,
}

impl Progress {
    fn now() -> Progress {
        Progress { at: Instant::now(), bytes: 0 }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum ResponseKind {
    Unary,
    Stream,
}

impl UnreadResponses {
    /// The size up to which a response never waits.
    pub const SMALL_BYTES: usize = 4 << 10;

    pub fn new(memory: &Arc<ClientMemory>) -> Arc<UnreadResponses> {
        Arc::new(UnreadResponses {
            memory: Arc::clone(memory),
            meters: [(); 2].map(|()| Meter::child_of(&memory.responses, CONNECTION_BYTES_MAX)),
            socket_bytes: AtomicUsize::new(0),
            progress: Mutex::new(Progress::now()),
        })
    }

    /// Charges a response until the guard is dropped.
    pub fn track(&self, kind: ResponseKind, bytes: usize) -> MeterGuard {
        self.on_sent(0);
        self.meters[kind as usize].track(bytes)
    }

    /// Charges the buffers of the socket, or releases them.
    pub fn set_socket_bytes(&self, bytes: usize) {
        self.on_sent(0);
        self.memory.responses.add(bytes);
        self.memory.responses.remove(self.socket_bytes.swap(bytes, Ordering::Relaxed));
        self.memory.check_commitment();
    }

    /// Records that the client has accepted data. Only 1/32 of its unread bytes counts as progress,
    /// so that keep-alives do not hide a stream that is stuck.
    pub fn on_sent(&self, bytes: usize) {
        let mut progress = self.progress.lock();
        progress.bytes += bytes;
        if progress.bytes >= self.bytes() / 32 {
            *progress = Progress::now();
        }
    }

    /// Whether a response that is not small can be built now.
    pub fn has_capacity(&self, kind: ResponseKind) -> bool {
        let own = self.meters[kind as usize].bytes();
        let max = match kind {
            ResponseKind::Unary => self.memory.unary_bytes_max(),
            ResponseKind::Stream => self.memory.response_bytes_max(),
        };
        // Counting its own bytes twice limits a connection to half of what other ones leave.
        own < CONNECTION_BYTES_MAX && self.memory.responses.bytes() + own < max
    }

    /// Waits until [`UnreadResponses::has_capacity`].
    pub async fn wait_for_capacity(&self, kind: ResponseKind) {
        let own = &self.meters[kind as usize];
        while !self.has_capacity(kind) {
            own.wait_until(|| own.bytes() < CONNECTION_BYTES_MAX).await;
            let has_memory = || {
                if self.memory.missing_response_bytes() > 0 {
                    self.memory.overcommitted.notify_one();
                }
                self.has_capacity(kind) || own.bytes() >= CONNECTION_BYTES_MAX
            };
            self.memory.responses.wait_until(has_memory).await;
        }
    }

    /// Waits until a unary response of this size can be built, in the order of `response_queue`.
    pub async fn wait_in_queue(&self, bytes: usize) {
        let (since, kind) = (Instant::now(), ResponseKind::Unary);
        while !self.has_capacity(kind) {
            if self.memory.has_unary_capacity() {
                // Only this connection is at its limit.
                let _ = timeout(Duration::from_secs(1), self.wait_for_capacity(kind)).await;
            } else {
                self.memory.queue.wait(since, bytes).await;
            }
        }
    }

    pub(super) fn bytes(&self) -> usize {
        let [unary, stream] = &self.meters;
        unary.bytes() + stream.bytes() + self.socket_bytes.load(Ordering::Relaxed)
    }

    /// Whether the client has stopped reading.
    pub(super) fn is_stalled(&self) -> bool {
        self.bytes() > 0 && self.progress.lock().at.elapsed() >= STALL_TIMEOUT
    }
}

/// The limit on a connection's unread responses of one kind. One message may exceed it.
const CONNECTION_BYTES_MAX: usize = 16 << 20;
/// How long a client may make no progress while other clients are waiting for memory.
const STALL_TIMEOUT: Duration = Duration::from_secs(4);
