//! Simulated TCP with Cubic (RFC 9438), for tunnels and for competing transfers.
//!
//! Segments pass the same queues as datagrams. Acknowledgments and the handshake only take time. A
//! sender learns of each loss after a round trip, or after its retransmission timeout if too
//! little is in flight.

use std::collections::{BTreeMap, VecDeque};
use std::future::poll_fn;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::{Buf, Bytes};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::mpsc;
use tokio::time::sleep;

use super::{Packet, Payload, State, Switch, host_of};
use crate::quic::network::{BoxedStream, Listener, Stream, UNSENT_BYTES_MAX};
use crate::task::Boxed;

#[derive(Default)]
pub(super) struct Sockets {
    /// The flows `2 * n` and `2 * n + 1` are the directions of one connection.
    flows: Vec<Flow>,
    listeners: BTreeMap<SocketAddr, mpsc::Sender<(BoxedStream, IpAddr)>>,
}

/// One direction of a connection.
struct Flow {
    from: SocketAddr,
    to: SocketAddr,
    is_reset: bool,
    /// An empty chunk is the end of the stream, here and in `readable`.
    unsent: VecDeque<Bytes>,
    unsent_bytes: usize,
    writer: Option<Waker>,
    next_number: u64,
    lost: BTreeMap<u64, Bytes>,
    in_flight: usize,
    /// When the last acknowledgment arrived, or the flow last stopped being idle.
    progressed_at: Duration,
    rtt: Duration,
    cubic: Cubic,
    out_of_order: BTreeMap<u64, Bytes>,
    expected_number: u64,
    readable: VecDeque<Bytes>,
    reader: Option<Waker>,
}

pub(super) struct Segment {
    flow: usize,
    number: u64,
    sent_at: Duration,
    pub(super) data: Bytes,
}

pub(super) enum Event {
    Acked { flow: usize, sent_at: Duration },
    Lost(Segment),
}

/// The congestion window, in segments.
struct Cubic {
    window: f64,
    /// The window before the last reduction, and its time. `None` in slow start.
    reduced: Option<(f64, Duration)>,
}

impl Cubic {
    const BETA: f64 = 0.7;
    const C: f64 = 0.4;

    fn on_ack(&mut self, now: Duration, rtt: Duration) {
        let Some((peak, at)) = self.reduced else {
            self.window += 1.0;
            return;
        };
        let (elapsed, rtt) = ((now - at).as_secs_f64(), rtt.as_secs_f64());
        let plateau = (peak * (1.0 - Self::BETA) / Self::C).cbrt();
        let cubic = Self::C * (elapsed + rtt - plateau).powi(3) + peak;
        let growth = ((cubic - self.window) / self.window).min(0.5);
        let reno = 3.0 * (1.0 - Self::BETA) / (1.0 + Self::BETA) / self.window;
        self.window += growth.max(reno);
    }

    fn on_loss(&mut self, now: Duration, sent_at: Duration) {
        if self.reduced.is_none_or(|(_, at)| sent_at > at) {
            self.reduced = Some((self.window, now));
            self.window = (self.window * Self::BETA).max(2.0);
        }
    }
}

impl Flow {
    fn new(from: SocketAddr, to: SocketAddr, rtt: Duration) -> Flow {
        Flow {
            from,
            to,
            is_reset: false,
            unsent: VecDeque::new(),
            unsent_bytes: 0,
            writer: None,
            next_number: 0,
            lost: BTreeMap::new(),
            in_flight: 0,
            progressed_at: Duration::ZERO,
            rtt,
            cubic: Cubic { window: 10.0, reduced: None },
            out_of_order: BTreeMap::new(),
            expected_number: 0,
            readable: VecDeque::new(),
            reader: None,
        }
    }

    fn next_segment(&mut self) -> Option<(u64, Bytes)> {
        if self.is_reset || self.in_flight >= self.cubic.window as usize {
            return None;
        }
        self.lost.pop_first().or_else(|| {
            let data = self.unsent.pop_front()?;
            self.unsent_bytes -= data.len();
            self.next_number += 1;
            Some((self.next_number - 1, data))
        })
    }

    fn wake(&mut self) {
        self.writer.take().into_iter().chain(self.reader.take()).for_each(Waker::wake);
    }
}

impl Switch {
    pub(crate) fn listen(&self, local: SocketAddr) -> Box<dyn Listener> {
        let (sender, receiver) = mpsc::channel(BACKLOG);
        self.state().tcp.listeners.insert(local, sender);
        Box::new(Backlog(receiver.into()))
    }

    pub(crate) async fn connect(&self, ip: IpAddr, to: SocketAddr) -> io::Result<BoxedStream> {
        let from = SocketAddr::new(ip, 0);
        while !self.state().accepts(from, to) {
            sleep(SYN_TIMEOUT).await;
        }
        let rtt = self.state().round_trip(from, to);
        sleep(rtt).await;

        let (flow, listener) = {
            let tcp = &mut self.state().tcp;
            let listener = tcp.listeners.get(&to).ok_or(io::ErrorKind::ConnectionRefused)?.clone();
            tcp.flows.extend([Flow::new(from, to, rtt), Flow::new(to, from, rtt)]);
            (tcp.flows.len() - 2, listener)
        };
        let end = |flow| Box::new(End { switch: self.clone(), flow });
        let _ = listener.try_send((end(flow + 1), ip));
        Ok(end(flow))
    }
}

impl State {
    fn accepts(&self, from: SocketAddr, to: SocketAddr) -> bool {
        self.is_connected(from, to) && self.hosts[host_of(to)].firewall.allows_new_tcp()
    }

    fn round_trip(&self, from: SocketAddr, to: SocketAddr) -> Duration {
        self.latency(from, to) + self.latency(to, from) + Duration::from_micros(100)
    }

    fn write(&mut self, id: usize, chunks: impl Iterator<Item = Bytes>) {
        let flow = &mut self.tcp.flows[id];
        if flow.in_flight == 0 {
            flow.progressed_at = self.now;
        }
        for chunk in chunks {
            flow.unsent_bytes += chunk.len();
            flow.unsent.push_back(chunk);
        }
        self.send_segments(id);
    }

    fn send_segments(&mut self, id: usize) {
        while let Some((number, data)) = self.tcp.flows[id].next_segment() {
            let flow = &mut self.tcp.flows[id];
            flow.in_flight += 1;
            let segment = Segment { flow: id, number, sent_at: self.now, data };
            let packet =
                Packet { from: flow.from, to: flow.to, payload: Payload::Segment(segment) };
            self.transmit(packet);
        }
        let flow = &mut self.tcp.flows[id];
        if flow.unsent_bytes < UNSENT_BYTES_MAX as usize / 2 {
            flow.writer.take().into_iter().for_each(Waker::wake);
        }
    }

    pub(super) fn on_segment(&mut self, Segment { flow: id, number, sent_at, data }: Segment) {
        let flow = &mut self.tcp.flows[id];
        flow.out_of_order.insert(number, data);
        while let Some(data) = flow.out_of_order.remove(&flow.expected_number) {
            flow.expected_number += 1;
            flow.readable.push_back(data);
            flow.reader.take().into_iter().for_each(Waker::wake);
        }
        let (from, to) = (flow.from, flow.to);
        let acked = super::Event::Tcp(Event::Acked { flow: id, sent_at });
        self.schedule(self.now + self.latency(to, from), acked);
    }

    pub(super) fn on_segment_lost(&mut self, segment: Segment) {
        let flow = &self.tcp.flows[segment.flow];
        let is_alone = flow.in_flight <= 2 || !self.is_connected(flow.from, flow.to);
        let delay = flow.rtt + if is_alone { RETRANSMISSION_TIMEOUT } else { flow.rtt / 4 };
        let at = self.now.max(segment.sent_at + delay);
        self.schedule(at, super::Event::Tcp(Event::Lost(segment)));
    }

    pub(super) fn on_tcp_event(&mut self, event: Event) {
        match event {
            Event::Acked { flow: id, sent_at } => {
                let flow = &mut self.tcp.flows[id];
                flow.rtt = (7 * flow.rtt + (self.now - sent_at)) / 8;
                if flow.in_flight >= flow.cubic.window as usize {
                    flow.cubic.on_ack(self.now, flow.rtt);
                }
                flow.in_flight -= 1;
                flow.progressed_at = self.now;
                self.send_segments(id);
            }
            Event::Lost(Segment { flow: id, number, sent_at, data }) => {
                let flow = &mut self.tcp.flows[id];
                flow.cubic.on_loss(self.now, sent_at);
                flow.in_flight -= 1;
                flow.lost.insert(number, data);
                if self.now > flow.progressed_at + USER_TIMEOUT {
                    self.reset(id);
                }
                self.send_segments(id);
            }
        }
    }

    fn reset(&mut self, id: usize) {
        for id in [id, id ^ 1] {
            self.tcp.flows[id].is_reset = true;
            self.tcp.flows[id].wake();
        }
    }
}

struct Backlog(tokio::sync::Mutex<mpsc::Receiver<(BoxedStream, IpAddr)>>);

impl Listener for Backlog {
    fn accept(&self) -> Boxed<'_, io::Result<(BoxedStream, IpAddr)>> {
        Box::pin(async { Ok(self.0.lock().await.recv().await.unwrap()) })
    }
}

/// The end of a connection that sends on `flow`.
struct End {
    switch: Switch,
    flow: usize,
}

impl End {
    /// Passes the next chunk to `read`, which may consume any part of it.
    fn poll_chunk<T>(
        &self,
        context: &Context<'_>,
        read: impl FnOnce(&mut Bytes) -> T,
    ) -> Poll<io::Result<T>> {
        let flow = &mut self.switch.state().tcp.flows[self.flow ^ 1];
        if flow.is_reset {
            return Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()));
        }
        let Some(chunk) = flow.readable.front_mut() else {
            flow.reader = Some(context.waker().clone());
            return Poll::Pending;
        };
        let is_end = chunk.is_empty();
        let result = read(chunk);
        if chunk.is_empty() && !is_end {
            flow.readable.pop_front();
        }
        Poll::Ready(Ok(result))
    }
}

impl Drop for End {
    fn drop(&mut self) {
        self.switch.state.lock().write(self.flow, [Bytes::new()].into_iter());
    }
}

impl Stream for End {
    fn peek(&mut self) -> Boxed<'_, io::Result<u8>> {
        let first = |chunk: &mut Bytes| chunk.first().copied().unwrap_or(0);
        Box::pin(poll_fn(move |context| self.poll_chunk(context, first)))
    }

    fn configure(&self) -> io::Result<IpAddr> {
        Ok(self.switch.state().tcp.flows[self.flow].from.ip())
    }

    fn into_std(self: Box<Self>) -> io::Result<std::net::TcpStream> {
        Err(io::ErrorKind::Unsupported.into())
    }
}

impl AsyncRead for End {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let copy = |chunk: &mut Bytes| {
            let bytes = chunk.len().min(buffer.remaining());
            buffer.put_slice(&chunk[..bytes]);
            chunk.advance(bytes);
        };
        self.poll_chunk(context, copy)
    }
}

impl AsyncWrite for End {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let mut state = self.switch.state();
        let flow = &mut state.tcp.flows[self.flow];
        if flow.is_reset {
            return Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()));
        }
        if flow.unsent_bytes >= UNSENT_BYTES_MAX as usize {
            flow.writer = Some(context.waker().clone());
            return Poll::Pending;
        }
        let bytes = &bytes[..bytes.len().min(WRITE_BYTES_MAX)];
        state.write(self.flow, bytes.chunks(SEGMENT_BYTES).map(Bytes::copy_from_slice));
        Poll::Ready(Ok(bytes.len()))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.switch.state().write(self.flow, [Bytes::new()].into_iter());
        Poll::Ready(Ok(()))
    }
}

const SEGMENT_BYTES: usize = 1448;
/// What Linux accepts before it checks the limit on unsent data again.
const WRITE_BYTES_MAX: usize = 45 * SEGMENT_BYTES;
const BACKLOG: usize = 128;
const SYN_TIMEOUT: Duration = Duration::from_secs(1);
const RETRANSMISSION_TIMEOUT: Duration = Duration::from_millis(200);
const USER_TIMEOUT: Duration = Duration::from_secs(2);
