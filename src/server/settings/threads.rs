//! The threads that serve a node's connections.
//!
//! With one API thread, that thread serves the etcd port, and all QUIC connections share the thread
//! of the event loop, because passing work between threads costs more than a small machine gains.
//! With more, the API threads serve both client ports, and the peers have threads of their own, so
//! that no client can delay a heartbeat.

/// The numbers of threads that follow from `api_threads`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ThreadLayout {
    /// The value of `api_threads`.
    pub api: usize,
}

impl ThreadLayout {
    /// The layout of a small machine.
    pub const MINIMAL: ThreadLayout = ThreadLayout { api: 1 };

    /// The threads that serve the native port; 0 if the event loop's thread does.
    pub fn clients(self) -> usize {
        if self.api > 1 { self.api } else { 0 }
    }

    /// The threads that serve the peer port; 0 if the event loop's thread does.
    pub fn peers(self) -> usize {
        self.clients().div_ceil(2).min(PEER_THREADS_MAX)
    }

    /// How many more threads there are than in the minimal layout.
    pub(super) fn additional(self) -> usize {
        self.api - 1 + self.peers()
    }
}

impl Default for ThreadLayout {
    fn default() -> ThreadLayout {
        ThreadLayout::MINIMAL
    }
}

/// A connection uses one thread at a time, and a leader of five nodes sends on four.
const PEER_THREADS_MAX: usize = 4;
