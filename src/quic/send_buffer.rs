//! Sizes the send buffer of an endpoint's socket to a few milliseconds of the machine's link.
//!
//! If that link is the bottleneck, a large buffer lets the connections overflow its queue. Their
//! shares then depend on whose packets are dropped, and a follower can fall seconds behind another
//! one. A small buffer fills first, so that the connections send in turn (`backpressure`). Linux
//! limits each TCP connection in the same way.

use std::net::UdpSocket;
use std::time::Duration;

use socket2::SockRef;

use super::transport::SOCKET_BUFFER_BYTES;

/// The requested size, which starts small and only grows. Linux grants twice as much.
#[derive(Debug)]
pub(super) struct SendBuffer(usize);

impl SendBuffer {
    /// A buffer that does not drain in this time holds datagrams for an unresponsive neighbor, or
    /// belongs to a link that is too slow for its size to matter.
    pub(super) const STALL_TIMEOUT: Duration = Duration::from_millis(100);

    pub(super) fn new(socket: &UdpSocket) -> SendBuffer {
        let mut buffer = SendBuffer(0);
        buffer.grow_to(socket, BYTES_MIN);
        buffer
    }

    /// Records how long the full buffer has taken to become half empty.
    pub(super) fn on_drained(&mut self, socket: &UdpSocket, elapsed: Duration) {
        if elapsed < DRAIN_TIME_MIN {
            self.grow_to(socket, 2 * self.0);
        }
    }

    pub(super) fn on_stalled(&mut self, socket: &UdpSocket) {
        self.grow_to(socket, SOCKET_BUFFER_BYTES);
    }

    fn grow_to(&mut self, socket: &UdpSocket, bytes: usize) {
        if self.0 < SOCKET_BUFFER_BYTES {
            self.0 = bytes.min(SOCKET_BUFFER_BYTES);
            // Ignore the error: the socket works with any size.
            let _ = SockRef::from(socket).set_send_buffer_size(self.0);
        }
    }
}

const BYTES_MIN: usize = 32 << 10;
/// A buffer that drains faster would wake its connections too often.
const DRAIN_TIME_MIN: Duration = Duration::from_millis(3);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_buffer_grows_only_on_a_fast_link_or_after_a_stall() {
        let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
        let granted = || SockRef::from(&socket).send_buffer_size().unwrap();
        let mut buffer = SendBuffer::new(&socket);
        let initial = granted();
        buffer.on_drained(&socket, 2 * DRAIN_TIME_MIN);
        assert_eq!(granted(), initial);
        buffer.on_drained(&socket, DRAIN_TIME_MIN / 2);
        assert_eq!(granted(), 2 * initial);
        buffer.on_stalled(&socket);
        assert!(granted() > 2 * initial);
    }
}
