//! A UDP socket wrapper that lets established connections overtake handshakes.
//!
//! A handshake costs as much CPU time as hundreds of requests. In the socket's arrival order, a
//! keep-alive would wait for the handshakes of a whole crowd, which takes seconds at a node that is
//! short of CPU time. Packets with a long header (RFC 9000, 17.2) therefore pass in *rounds* of a
//! few, and the rest wait here. A round starts once the socket is empty and the other tasks have
//! run.
//!
//! # Invariants
//!
//! - Handshakes in progress go before new ones, so that an overloaded node completes some.
//! - No datagram overtakes a handshake in progress from the same address, because QUIC discards
//!   requests that arrive before the end of their handshake.
//! - A size probe needs no cryptography, and is treated like the packets of an established
//!   connection. Its sender would otherwise conclude that UDP is blocked.
//! - A socket that is never empty still starts a round after every [`BATCHES_MAX`] reads.
//! - A datagram that does not fit in its queue is dropped, and its sender retransmits it.

use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::io::{self, IoSliceMut};
use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll};

use quinn::udp::{RecvMeta, Transmit};
use quinn::{AsyncUdpSocket, UdpPoller};
use quinn_proto::HashedConnectionIdGenerator;
use tokio::task::yield_now;

use super::fallback::wire::is_size_probe;
use super::rate_limit::{has_local_id, retain_datagrams};
use crate::lock::Mutex;

/// A socket that delays handshakes while it has other work.
pub(super) struct HandshakeQueue {
    socket: Arc<dyn AsyncUdpSocket>,
    state: Mutex<State>,
}

struct State {
    ids: HashedConnectionIdGenerator,
    in_progress: Queue,
    /// The number of datagrams in `in_progress`, by sender.
    senders: BTreeMap<SocketAddr, usize>,
    /// The first packets of handshakes.
    new: Queue,
    /// The datagrams that have passed in this round.
    passed: usize,
    /// The reads of the socket in this round.
    batches: usize,
    dropped: Arc<AtomicU64>,
}

#[derive(Default)]
struct Queue {
    datagrams: VecDeque<(RecvMeta, Box<[u8]>)>,
    bytes: usize,
}

impl HandshakeQueue {
    /// Wraps a socket. `id_key` is the key of the endpoint's connection ID generator, and `dropped`
    /// counts dropped datagrams.
    pub(super) fn new(
        socket: Arc<dyn AsyncUdpSocket>,
        id_key: u64,
        dropped: Arc<AtomicU64>,
    ) -> HandshakeQueue {
        let ids = HashedConnectionIdGenerator::from_key(id_key);
        let (in_progress, senders, new) = Default::default();
        let state = State { ids, in_progress, senders, new, passed: 0, batches: 0, dropped };
        HandshakeQueue { socket, state: Mutex::new(state) }
    }
}

impl State {
    /// Whether a datagram passes now. Otherwise it has been queued or dropped.
    fn admit(&mut self, meta: RecvMeta, datagram: &[u8]) -> bool {
        let has_long_header = datagram.first().is_some_and(|first| first & 0x80 != 0);
        let is_handshake = has_long_header && !is_size_probe(datagram);
        let follows_handshake = self.senders.contains_key(&meta.addr);
        if !is_handshake && !follows_handshake {
            return true;
        }
        if self.passed < ROUND_DATAGRAMS && self.is_empty() {
            self.passed += 1;
            return true;
        }

        let is_in_progress = !is_handshake || has_local_id(&self.ids, datagram);
        let queue = if is_in_progress { &mut self.in_progress } else { &mut self.new };
        if !queue.push(meta, datagram) {
            self.dropped.fetch_add(1, Ordering::Relaxed);
        } else if is_in_progress {
            *self.senders.entry(meta.addr).or_default() += 1;
        }
        false
    }

    /// Releases the rest of this round from an empty socket, or else schedules the next round.
    fn finish_round(
        &mut self,
        context: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        metas: &mut [RecvMeta],
    ) -> Poll<usize> {
        let count = self.release(buffers, metas);
        if count > 0 {
            return Poll::Ready(count);
        }
        self.start_round();
        if !self.is_empty() {
            // Unlike an immediate wakeup, this lets the runtime poll the sockets first.
            let _ = pin!(yield_now()).poll(context);
        }
        Poll::Pending
    }

    /// Moves as many queued datagrams into the buffers as this round allows. Returns their number.
    fn release(&mut self, buffers: &mut [IoSliceMut<'_>], metas: &mut [RecvMeta]) -> usize {
        let mut count = 0;
        while self.passed < ROUND_DATAGRAMS
            && count < buffers.len()
            && let Some((meta, datagram)) = self.pop()
        {
            buffers[count][..datagram.len()].copy_from_slice(&datagram);
            metas[count] = meta;
            count += 1;
            self.passed += 1;
        }
        count
    }

    fn pop(&mut self) -> Option<(RecvMeta, Box<[u8]>)> {
        let Some((meta, datagram)) = self.in_progress.pop() else { return self.new.pop() };
        let count = self.senders.get_mut(&meta.addr).expect("each queued datagram is counted");
        *count -= 1;
        if *count == 0 {
            self.senders.remove(&meta.addr);
        }
        Some((meta, datagram))
    }

    fn start_round(&mut self) {
        self.passed = 0;
        self.batches = 0;
    }

    fn is_empty(&self) -> bool {
        self.in_progress.datagrams.is_empty() && self.new.datagrams.is_empty()
    }
}

impl Queue {
    /// Returns whether the datagram fits.
    fn push(&mut self, meta: RecvMeta, datagram: &[u8]) -> bool {
        let len = datagram.len();
        if self.bytes + len + ENTRY_BYTES > QUEUE_BYTES_MAX {
            return false;
        }
        self.bytes += len + ENTRY_BYTES;
        self.datagrams.push_back((RecvMeta { len, stride: len, ..meta }, datagram.into()));
        true
    }

    fn pop(&mut self) -> Option<(RecvMeta, Box<[u8]>)> {
        self.datagrams.pop_front().inspect(|(meta, _)| self.bytes -= meta.len + ENTRY_BYTES)
    }
}

impl AsyncUdpSocket for HandshakeQueue {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Arc::clone(&self.socket).create_io_poller()
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        self.socket.try_send(transmit)
    }

    fn poll_recv(
        &self,
        context: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        metas: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        let mut state = self.state.lock();
        // quinn limits its reads per poll, so a batch that has been queued is not returned.
        while state.batches < BATCHES_MAX {
            let Poll::Ready(count) = self.socket.poll_recv(context, buffers, metas)? else {
                return state.finish_round(context, buffers, metas).map(Ok);
            };
            state.batches += 1;
            for (meta, buffer) in metas.iter_mut().zip(&mut *buffers).take(count) {
                let batch = *meta;
                let admit = |datagram: &[u8]| state.admit(batch, datagram);
                meta.len = retain_datagrams(&mut buffer[..batch.len], batch.stride, admit);
            }
            if metas[..count].iter().any(|meta| meta.len > 0) {
                return Poll::Ready(Ok(count));
            }
        }
        state.start_round();
        Poll::Ready(Ok(state.release(buffers, metas)))
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.socket.local_addr()
    }

    fn max_transmit_segments(&self) -> usize {
        self.socket.max_transmit_segments()
    }

    fn max_receive_segments(&self) -> usize {
        self.socket.max_receive_segments()
    }

    fn may_fragment(&self) -> bool {
        self.socket.may_fragment()
    }
}

impl fmt::Debug for HandshakeQueue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("HandshakeQueue").field("socket", &self.socket).finish_non_exhaustive()
    }
}

/// Enough for one side of a handshake, which an idle node therefore never queues.
const ROUND_DATAGRAMS: usize = 4;
const BATCHES_MAX: usize = 16;
/// The size limit of each queue: about as many datagrams as a port starts handshakes per second.
const QUEUE_BYTES_MAX: usize = 512 << 10;
const ENTRY_BYTES: usize = size_of::<(RecvMeta, Box<[u8]>)>();

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use quinn_proto::ConnectionIdGenerator;

    use super::*;
    use crate::quic::fallback::wire;
    use crate::quic::transport::bind;

    const ID_KEY: u64 = 7;

    /// A socket with the datagrams of two senders waiting in it.
    struct Port {
        queue: HandshakeQueue,
        senders: [std::net::UdpSocket; 2],
    }

    impl Port {
        fn open() -> Port {
            let open = || bind("127.0.0.1:0".parse().unwrap(), false).unwrap();
            let socket = quinn::Runtime::wrap_udp_socket(&quinn::TokioRuntime, open()).unwrap();
            let queue = HandshakeQueue::new(socket, ID_KEY, Arc::default());
            Port { queue, senders: [open(), open()] }
        }

        /// Sends a packet whose last byte is `label`.
        fn send(&self, sender: usize, first: u8, id: &[u8], label: u8) {
            let packet = [&[first, 0, 0, 0, 1, id.len() as u8], id, &[label]].concat();
            self.send_datagram(sender, &packet);
        }

        fn send_datagram(&self, sender: usize, datagram: &[u8]) {
            self.senders[sender].send_to(datagram, self.queue.local_addr().unwrap()).unwrap();
        }

        /// Reads at most one datagram, and returns its label.
        async fn read(&self) -> Option<u8> {
            let (mut buffer, mut metas) = ([0; 64], [RecvMeta::default()]);
            let read = poll_fn(|context| {
                self.queue.poll_recv(context, &mut [IoSliceMut::new(&mut buffer)], &mut metas)
            });
            read.await.unwrap();
            buffer[..metas[0].len].last().copied()
        }

        async fn read_labels(&self, count: usize) -> Vec<u8> {
            let mut labels = Vec::new();
            while labels.len() < count {
                labels.extend(self.read().await);
            }
            labels
        }
    }

    #[tokio::test]
    async fn established_connections_go_first_and_new_handshakes_last() {
        let port = Port::open();
        let local = HashedConnectionIdGenerator::from_key(ID_KEY).generate_cid();
        (1..=6).for_each(|label| port.send(0, 0xc0, &[1; 20], label));
        port.send(0, 0xe0, &local, 7);
        port.send(0, 0x40, &local, 8);
        port.send(1, 0x40, &local, 9);
        assert_eq!(port.read_labels(9).await, [1, 2, 3, 4, 9, 7, 8, 5, 6]);
    }

    #[tokio::test]
    async fn a_size_probe_keeps_its_position_among_the_packets_of_an_established_connection() {
        let port = Port::open();
        let local = HashedConnectionIdGenerator::from_key(ID_KEY).generate_cid();
        (1..=5).for_each(|label| port.send(0, 0xc0, &[1; 20], label));
        port.send(0, 0xe0, &local, 6);
        for (sender, label) in [(0, 10), (1, 20)] {
            port.send(sender, 0x40, &local, label);
            port.send_datagram(sender, &[&wire::probe(1)[..32], &[label + 1]].concat());
            port.send(sender, 0x40, &local, label + 2);
        }
        assert_eq!(port.read_labels(12).await, [1, 2, 3, 4, 20, 21, 22, 6, 10, 11, 12, 5]);
    }

    #[tokio::test]
    async fn handshakes_pass_although_the_socket_is_never_empty() {
        let port = Port::open();
        (1..=5).for_each(|label| port.send(0, 0xc0, &[1; 20], label));
        (0..2 * BATCHES_MAX).for_each(|_| port.send(1, 0x40, &[], 0));
        assert!(port.read_labels(2 * BATCHES_MAX).await.contains(&5));
    }

    #[test]
    fn a_full_queue_accepts_datagrams_again_after_one_has_left() {
        let mut queue = Queue::default();
        while queue.push(RecvMeta::default(), &[0; 1200]) {}
        assert_eq!(queue.datagrams.len(), QUEUE_BYTES_MAX / (1200 + ENTRY_BYTES));
        queue.pop().unwrap();
        assert!(queue.push(RecvMeta::default(), &[0; 1200]));
    }
}
