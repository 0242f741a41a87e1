//! Chooses between UDP and TCP for each address that an endpoint dials.
//!
//! An address has a route, and a task, only from the start of a test until UDP has proved to work
//! or the address is no longer used. Probes are sent from the endpoint's own socket, because a
//! firewall may treat other ports differently.

use std::collections::BTreeMap;
use std::io::ErrorKind::ConnectionRefused;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use quinn::AsyncUdpSocket;
use quinn::udp::Transmit;
use tokio::runtime::Handle;
use tokio::sync::{Notify, broadcast, mpsc, watch};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::stalls::{Stalls, Traffic};
use super::wire::{self, Probe};
use crate::lock::Mutex;
use crate::quic::Error;
use crate::quic::network::{ANY_SOURCE, BoxedStream, Network, canonical};
use crate::quic::race::race;
use crate::quic::tunnel::{Batch, Tunnel};
use crate::random;
use crate::task;

/// The routes of one endpoint.
pub(crate) struct Routes {
    pub(super) local: SocketAddr,
    udp: Weak<dyn AsyncUdpSocket>,
    pub(crate) network: Arc<dyn Network>,
    received: mpsc::Sender<Batch>,
    runtime: Handle,
    policy: Policy,
    routes: Mutex<BTreeMap<SocketAddr, Arc<Route>>>,
    stalls: Mutex<Stalls>,
    /// The senders of probe responses.
    responders: broadcast::Sender<SocketAddr>,
}

/// The parameters of the fallback that depend on the links that an endpoint may have.
struct Policy {
    /// How long a TCP connection attempt lasts once it has been reported as slow.
    connect_timeout: Duration,
    /// How often probes are repeated while TCP connects, and afterwards, so that random loss does
    /// not cause a fallback.
    early_repeats: u32,
    last_repeats: u32,
    /// The time between the periodic tests for a connection that carries little more than pings.
    quiet_test_interval: Duration,
}

impl Policy {
    /// A node soon starts a new attempt, because TCP doubles the delay between retransmissions.
    const NODE: Policy = Policy {
        connect_timeout: Duration::from_secs(1),
        early_repeats: 10,
        last_repeats: 10,
        quiet_test_interval: TEST_INTERVAL,
    };
    /// On a client's link, the first response may only be slow, and more probes would congest it.
    /// A node may have thousands of idle clients.
    const CLIENT: Policy = Policy {
        connect_timeout: Duration::from_secs(3),
        early_repeats: 0,
        last_repeats: 4,
        quiet_test_interval: Duration::from_secs(10),
    };
}

struct Route {
    addr: SocketAddr,
    state: watch::Sender<State>,
    probe_id: u64,
    size_passed: Notify,
    handshake_passed: Notify,
    is_tcp_refused: AtomicBool,
    /// The time that the last greeting took, which is one round trip.
    tcp_rtt: Mutex<Duration>,
}

/// The parameters of a test of the UDP path.
#[derive(Clone, Copy)]
struct Test {
    /// The traffic that must pass.
    traffic: Traffic,
    /// Whether that traffic is known to make no progress.
    is_stalled: bool,
    /// The time from the first probes to the TCP connection, in addition to two round trips.
    head_start: Duration,
    /// Zero if it is unknown.
    rtt: Duration,
}

impl Test {
    const HANDSHAKE: Test = Test {
        traffic: Traffic::Handshake,
        is_stalled: false,
        head_start: UDP_HEAD_START,
        rtt: Duration::ZERO,
    };
    const DATA: Test = Test { traffic: Traffic::Data, ..Test::HANDSHAKE };
}

/// Datagrams use UDP in every state but `Tcp`.
#[derive(Clone)]
enum State {
    /// Both paths are being tested.
    Testing,
    /// TCP has failed, or is slow to connect.
    NoTcp,
    /// Handshakes in progress are being abandoned, because they cannot change their path.
    Switching,
    Tcp(Arc<Tunnel>),
    /// The route has been removed.
    Removed,
}

impl Routes {
    pub(super) fn new(
        local: SocketAddr,
        udp: Weak<dyn AsyncUdpSocket>,
        network: Arc<dyn Network>,
        received: mpsc::Sender<Batch>,
        is_server: bool,
    ) -> Routes {
        Routes {
            local,
            udp,
            network,
            received,
            runtime: Handle::current(),
            policy: if is_server { Policy::NODE } else { Policy::CLIENT },
            routes: Mutex::default(),
            stalls: Mutex::default(),
            responders: broadcast::Sender::new(RESPONDERS_MAX),
        }
    }

    pub(crate) fn uses_tcp(&self, addr: SocketAddr) -> bool {
        self.tunnel(addr).is_some()
    }

    /// Moves the connections to `addr` to TCP, unless it responds over UDP.
    pub(crate) fn test(self: &Arc<Self>, addr: SocketAddr, rtt: Duration) {
        self.get_or_start(addr, Test { rtt, ..Test::DATA });
    }

    /// The time between two periodic tests, for a connection that has used this many frames since.
    pub(super) fn test_interval(&self, frames: u64) -> Duration {
        if frames > QUIET_FRAMES_MAX { TEST_INTERVAL } else { self.policy.quiet_test_interval }
    }

    /// Like [`Routes::test`], but a lasting stall moves the connections despite the responses.
    pub(super) fn on_stall(self: &Arc<Self>, addr: SocketAddr, rtt: Duration) {
        self.get_or_start(addr, Test { is_stalled: true, rtt, ..Test::DATA });
    }

    pub(super) fn on_progress(&self, addr: SocketAddr) {
        if !self.uses_tcp(addr) {
            self.stalls.lock().on_progress(self.as_sent(addr), Traffic::Data, Instant::now());
        }
    }

    /// Records that a handshake was completed or rejected.
    pub(in crate::quic) fn on_handshake(&self, addr: SocketAddr) {
        if !self.uses_tcp(addr) {
            self.stalls.lock().on_progress(self.as_sent(addr), Traffic::Handshake, Instant::now());
            if let Some(route) = self.get(addr) {
                route.handshake_passed.notify_waiters();
            }
        }
    }

    /// Waits until a handshake with `addr` can start.
    pub(in crate::quic) async fn wait_for_switch(&self, addr: SocketAddr) {
        if let Some(route) = self.get(addr) {
            route.wait_for(|state| !matches!(state, State::Switching)).await;
        }
    }

    /// Runs alongside a handshake, and completes when the path changes, so that the handshake must
    /// be repeated. `udp_error` completes if the network rejects UDP.
    ///
    /// # Errors
    /// That error, if TCP is unavailable too, or [`Error::NothingListening`] if TCP is refused and
    /// UDP stays silent.
    pub(in crate::quic) async fn wait_for_new_path(
        self: &Arc<Self>,
        addr: SocketAddr,
        udp_error: impl Future<Output = Error>,
    ) -> Result<(), Error> {
        if let Some(route) = self.get(addr).filter(|_| self.uses_tcp(addr)) {
            route.wait_for(|state| !matches!(state, State::Tcp(_))).await;
            return Ok(());
        }
        let sent = Instant::now();
        let mut udp_error = pin!(async { (udp_error.await, sent.elapsed()) });
        let mut error = timeout(UDP_HEAD_START, &mut udp_error).await.ok();
        loop {
            let is_rejected = error.is_some();
            let head_start = if is_rejected { Duration::ZERO } else { UDP_HEAD_START };
            let test = Test { is_stalled: true, head_start, ..Test::HANDSHAKE };
            let (route, started) = (self.get_or_start(addr, test), Instant::now());
            let is_decided = |state: &State| match state {
                State::Testing => false,
                State::NoTcp => is_rejected,
                State::Switching | State::Tcp(_) | State::Removed => true,
            };
            tokio::select! {
                biased;
                rejected = &mut udp_error, if !is_rejected => error = Some(rejected),
                state = route.wait_for(is_decided) => match (state, error.take()) {
                    (State::Switching | State::Tcp(_), _) => return Ok(()),
                    // The rejection took one round trip, and TCP may only be slow.
                    (_, Some((error @ Error::NothingListening { .. }, rtt))) => {
                        return route.wait_for_tcp(TCP_ROUND_TRIPS * rtt).await.ok_or(error);
                    }
                    (_, Some((error, _))) => return Err(error),
                    (_, None) if route.is_closed(&*self.network, started.elapsed()).await => {
                        return Err(Error::NothingListening { addr: canonical(addr) });
                    }
                    (_, None) => sleep(RETRY_DELAY).await,
                },
            }
        }
    }

    /// The tunnel to `addr`, if it uses TCP.
    pub(super) fn tunnel(&self, addr: SocketAddr) -> Option<Arc<Tunnel>> {
        let route = self.get(addr)?;
        let State::Tcp(tunnel) = &*route.state.borrow() else { return None };
        Some(Arc::clone(tunnel))
    }

    /// Completes when `addr` responds to any probe from the endpoint's socket.
    pub(crate) async fn wait_for_probe_response(&self, addr: SocketAddr) {
        let mut responders = self.responders.subscribe();
        while responders.recv().await != Ok(self.as_sent(addr)) {}
    }

    pub(super) fn on_probe_response(&self, from: SocketAddr, probe: Probe, id: u64) {
        // Fails only if no dial is waiting.
        let _ = self.responders.send(self.as_sent(from));
        if let Some(route) = self.get(from).filter(|route| route.probe_id == id)
            && !self.stalls.lock().is_held_down(route.addr, Instant::now())
        {
            match probe {
                Probe::Size => route.size_passed.notify_waiters(),
                Probe::Handshake => route.handshake_passed.notify_waiters(),
            }
        }
    }

    fn get(&self, addr: SocketAddr) -> Option<Arc<Route>> {
        self.routes.lock().get(&self.as_sent(addr)).cloned()
    }

    /// The form in which quinn passes an address to this socket.
    fn as_sent(&self, addr: SocketAddr) -> SocketAddr {
        match addr {
            SocketAddr::V4(v4) if self.local.is_ipv6() => {
                (v4.ip().to_ipv6_mapped(), v4.port()).into()
            }
            _ => addr,
        }
    }

    fn get_or_start(self: &Arc<Self>, addr: SocketAddr, test: Test) -> Arc<Route> {
        let addr = self.as_sent(addr);
        let start = || {
            let route = Arc::new(Route {
                addr,
                state: watch::Sender::new(State::Testing),
                probe_id: random::number(),
                size_passed: Notify::new(),
                handshake_passed: Notify::new(),
                is_tcp_refused: AtomicBool::new(false),
                tcp_rtt: Mutex::default(),
            });
            let _context = self.runtime.enter();
            task::spawn(Arc::clone(self).run(Arc::clone(&route), test));
            route
        };
        Arc::clone(self.routes.lock().entry(addr).or_insert_with(start))
    }

    /// The task of a route. It also exits when the socket is dropped.
    async fn run(self: Arc<Self>, route: Arc<Route>, test: Test) {
        let work = async {
            let mut next = self.choose(&route, test).await;
            while let Some(stream) = next
                && self.carry(&route, stream).await
            {
                route.state.send_replace(State::Testing);
                let reconnected = self
                    .await_connection(&route, reconnect(&*self.network, self.local, route.addr));
                next = tokio::select! {
                    biased;
                    () = self.probe(&route, Traffic::Handshake) => None,
                    new = reconnected => match new {
                        Some(stream) => Some(stream),
                        None => self.choose(&route, Test::HANDSHAKE).await,
                    },
                };
            }
        };
        tokio::select! {
            () = work => {}
            () = self.received.closed() => {}
        }
        self.routes.lock().remove(&route.addr);
        route.state.send_replace(State::Removed);
    }

    /// Returns a TCP connection if it is established before UDP responds.
    async fn choose(&self, route: &Route, test: Test) -> Option<BoxedStream> {
        let rtt = test.rtt.min(RTT_MAX);
        let over_tcp = async {
            sleep(test.head_start + 2 * rtt).await;
            let started = Instant::now();
            let repeat = async {
                self.repeat_probes(route, test.traffic, self.policy.early_repeats).await;
                std::future::pending().await
            };
            let stream = tokio::select! {
                biased;
                connected = self.connect(route) => connected?,
                never = repeat => never,
            };
            let last_timeout = started.elapsed().clamp(LAST_PROBE_TIMEOUT_MIN, RETRY_DELAY) + rtt;
            // The earlier probes may have been lost, or the node may have been paused or starting.
            self.repeat_probes(route, test.traffic, self.policy.last_repeats).await;
            sleep(last_timeout).await;
            Ok(stream)
        };
        let pause = tokio::select! {
            biased;
            () = self.probe(route, test.traffic) => {
                if test.is_stalled {
                    self.stalls.lock().report(route.addr, test.traffic, test.rtt, Instant::now());
                }
                return None;
            }
            connected = over_tcp => match connected {
                Ok(stream) => return Some(stream),
                Err(pause) => pause,
            },
        };
        route.state.send_replace(State::NoTcp);
        sleep(pause).await;
        None
    }

    /// Connects and exchanges greetings. The error is the time to wait before another attempt.
    async fn connect(&self, route: &Route) -> Result<BoxedStream, Duration> {
        let connecting = async {
            let connected = self.network.connect(self.local, route.addr).await;
            let is_refused = connected.as_ref().is_err_and(|it| it.kind() == ConnectionRefused);
            route.is_tcp_refused.store(is_refused, Ordering::Relaxed);
            connected.ok()
        };
        let mut stream = self.await_connection(route, connecting).await.ok_or(Duration::ZERO)?;
        let started = Instant::now();
        match timeout(GREETING_TIMEOUT, wire::greet(&mut stream, self.local.port())).await {
            Ok(Ok(())) => {
                *route.tcp_rtt.lock() = started.elapsed();
                Ok(stream)
            }
            Ok(Err(_)) => Err(OTHER_PROTOCOL_DELAY),
            Err(_) => Err(Duration::ZERO),
        }
    }

    async fn await_connection(
        &self,
        route: &Route,
        connecting: impl Future<Output = Option<BoxedStream>>,
    ) -> Option<BoxedStream> {
        let mut connecting = pin!(connecting);
        if let Ok(stream) = timeout(RETRY_DELAY, &mut connecting).await {
            return stream;
        }
        // A firewall that drops TCP must not delay the report that a node is down.
        route.state.send_replace(State::NoTcp);
        timeout(self.policy.connect_timeout, connecting).await.ok()?
    }

    /// Sends the route's datagrams over `stream`. Returns whether another connection is needed.
    async fn carry(&self, route: &Route, stream: BoxedStream) -> bool {
        route.state.send_replace(State::Switching);
        sleep(SWITCH_DELAY).await;
        tracing::debug!("using TCP to {}, which does not respond over UDP", route.addr);
        let tunnel = Tunnel::trusted(route.addr);
        let mut pump = Box::pin(Arc::clone(&tunnel).pump(stream, self.received.clone()));
        route.state.send_replace(State::Tcp(Arc::clone(&tunnel)));
        let silence_timeout = SILENCE_TIMEOUT + 2 * *route.tcp_rtt.lock();
        let went_silent = async {
            loop {
                sleep(silence_timeout).await;
                let activity = tunnel.take_activity();
                if !activity.has_received {
                    return activity.has_sent;
                }
            }
        };
        tokio::select! {
            biased;
            _ = &mut pump => tunnel.was_used(),
            is_used = went_silent => is_used,
            () = self.wait_for_udp(route) => {
                tracing::debug!("using UDP to {} again", route.addr);
                // The other side uses TCP until it has received a packet over UDP.
                task::spawn(timeout(SILENCE_TIMEOUT, pump));
                false
            }
        }
    }

    async fn wait_for_udp(&self, route: &Route) {
        let mut responses = 0;
        while responses < RESPONSES_BEFORE_RETURN {
            let probe = timeout(PROBE_INTERVAL, self.probe(route, Traffic::Handshake));
            let (response, ()) = tokio::join!(probe, sleep(PROBE_INTERVAL));
            responses = if response.is_ok() { responses + 1 } else { 0 };
        }
    }

    /// Sends probes, and completes when their responses show that `traffic` can pass.
    async fn probe(&self, route: &Route, traffic: Traffic) {
        let (size, handshake) = (route.size_passed.notified(), route.handshake_passed.notified());
        self.send_probes(route, traffic);
        size.await;
        if traffic == Traffic::Handshake {
            handshake.await;
        }
    }

    async fn repeat_probes(&self, route: &Route, traffic: Traffic, count: u32) {
        for _ in 0..count {
            sleep(REPEAT_PERIOD / count).await;
            self.send_probes(route, traffic);
        }
    }

    /// Sends two probes in one call, as QUIC sends its data, because some packet filters and
    /// drivers drop only such batches.
    fn send_probes(&self, route: &Route, traffic: Traffic) {
        let second = match traffic {
            Traffic::Handshake => wire::handshake_probe(route.probe_id),
            Traffic::Data => wire::probe(route.probe_id),
        };
        self.send_from_endpoint(route.addr, &[wire::probe(route.probe_id), second].concat());
    }

    pub(super) fn send_from_endpoint(&self, addr: SocketAddr, probes: &[u8]) {
        let Some(udp) = self.udp.upgrade() else { return };
        for contents in probes.chunks(udp.max_transmit_segments() * wire::PROBE_BYTES) {
            // A probe that cannot be sent is treated as lost.
            let _ = udp.try_send(&Transmit {
                destination: self.as_sent(addr),
                ecn: None,
                contents,
                segment_size: Some(wire::PROBE_BYTES).filter(|bytes| *bytes < contents.len()),
                src_ip: None,
            });
        }
    }
}

impl Route {
    /// Whether the port is closed although no ICMP error has reported it. Except on loopback, Linux
    /// sends about one such error per second to each machine, but it refuses every TCP connection.
    /// A refusal alone is not proof, because a firewall or a port mapping may pass only UDP.
    async fn is_closed(&self, network: &dyn Network, rtt: Duration) -> bool {
        let addr = canonical(self.addr);
        if !self.is_tcp_refused.load(Ordering::Relaxed) || addr.ip().is_loopback() {
            return false;
        }
        let Ok(socket) = network.probe_socket(ANY_SOURCE, addr) else { return false };
        let mut deadline = Instant::now();
        for _ in 0..SILENT_PROBES {
            deadline += (SILENT_FOR + rtt) / SILENT_PROBES;
            let exchange = async {
                socket.send(&wire::probe(self.probe_id))?;
                socket.receive().await
            };
            if let Ok(result) = timeout_at(deadline, exchange).await {
                return result.is_err_and(|error| error.kind() == ConnectionRefused);
            }
        }
        true
    }

    /// Waits up to `limit` for a slow TCP connection to be established.
    async fn wait_for_tcp(&self, limit: Duration) -> Option<()> {
        let state = timeout(limit, self.wait_for(|state| !matches!(state, State::NoTcp))).await;
        matches!(state, Ok(State::Switching | State::Tcp(_))).then_some(())
    }

    async fn wait_for(&self, condition: impl Fn(&State) -> bool) -> State {
        let mut states = self.state.subscribe();
        states.wait_for(condition).await.map_or(State::Removed, |state| state.clone())
    }
}

/// Replaces a TCP connection that has worked. The attempts overlap, because TCP retransmits a lost
/// SYN only after a second, which is the default election timeout.
async fn reconnect(
    network: &dyn Network,
    local: SocketAddr,
    addr: SocketAddr,
) -> Option<BoxedStream> {
    let attempt = move |_: &()| async move {
        let mut stream = network.connect(local, addr).await?;
        let greeted = wire::greet(&mut stream, local.port()).await;
        if greeted.is_err() {
            sleep(RESET_DELAY).await;
        }
        greeted.map(|()| stream)
    };
    sleep(RECONNECT_DELAY).await;
    race(&[(); RECONNECT_ATTEMPTS], attempt).await.ok()
}

const TEST_INTERVAL: Duration = Duration::from_secs(2);
/// Exceeds the frames of a client's pings between two tests.
const QUIET_FRAMES_MAX: u64 = 32;
/// The time from the start of a dial to its first probe, and from a probe to the TCP connection.
pub(super) const UDP_HEAD_START: Duration = Duration::from_millis(50);
/// Limits the delay of a test, because a pause inflates the estimate of the round-trip time.
const RTT_MAX: Duration = Duration::from_millis(500);
/// The time over which repeated probes are spread.
const REPEAT_PERIOD: Duration = Duration::from_millis(20);
const LAST_PROBE_TIMEOUT_MIN: Duration = Duration::from_millis(20);
/// A port that refuses TCP is closed if this many probes get no response for this long, plus one
/// round trip. The result must precede the 1 s timeout of a status request.
const SILENT_PROBES: u32 = 8;
const SILENT_FOR: Duration = Duration::from_millis(400);
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// The TCP handshake, the greeting, and the wait for the last probes.
const TCP_ROUND_TRIPS: u32 = 3;
const GREETING_TIMEOUT: Duration = Duration::from_secs(3);
/// Limits the rate of connections if the network resets each one.
const RECONNECT_DELAY: Duration = Duration::from_millis(10);
const RECONNECT_ATTEMPTS: usize = 8;
/// Spreads the attempts over a burst of resets.
const RESET_DELAY: Duration = Duration::from_millis(40);
/// The delay after a rejected greeting. The server may be etcd, which logs each attempt.
const OTHER_PROTOCOL_DELAY: Duration = Duration::from_secs(1);
/// Lets an abandoned handshake send its last packet over UDP. Over TCP, the server would count that
/// packet as a failed handshake.
const SWITCH_DELAY: Duration = Duration::from_millis(2);
/// Exceeds the longest QUIC keep-alive interval, so a TCP connection that is silent for this long,
/// plus two round trips, is unused or dead.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(5);
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// The consecutive probes that must succeed, so that a lossy path does not alternate.
const RESPONSES_BEFORE_RETURN: usize = 3;
/// The probe responses that may arrive before a waiting dial has run.
const RESPONDERS_MAX: usize = 32;

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::*;
    use crate::quic::network::OsNetwork;

    #[tokio::test]
    async fn a_reconnection_passes_a_closed_and_a_stalled_attempt() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addr = listener.local_addr().unwrap();
        let server = async {
            drop(listener.accept().await.unwrap());
            let stalled = listener.accept().await.unwrap();
            let (mut stream, _) = listener.accept().await.unwrap();
            stream.write_all(wire::GREETING).await.unwrap();
            stream.write_u8(3).await.unwrap();
            (stream, stalled)
        };
        let (stream, _accepted) = tokio::join!(reconnect(&OsNetwork, addr, addr), server);
        assert_eq!(stream.unwrap().read_u8().await.unwrap(), 3);
    }
}
