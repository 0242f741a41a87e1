//! A cluster on a simulated network, with the controls and measurements that the tests need.

use std::net::SocketAddr;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU16, AtomicU64, Ordering};
use std::time::Duration;

use quinn::Endpoint;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::credentials::Ca;
use super::member::{self, LEADER, Shared, id_of, name_of};
use super::network::{Firewall, Host, Switch, ip_of};
use super::observations::Message;
use crate::pki::Credentials;
use crate::quic::{self, PortKind, fallback};
use crate::server::Service;

pub(super) type Period = Range<Instant>;

pub(super) struct Cluster {
    pub(super) switch: Switch,
    pub(super) shared: Arc<Shared>,
    members: Vec<(Endpoint, Arc<Service>)>,
}

/// Runs a test in simulated time.
pub(super) fn simulate<T>(test: impl Future<Output = T>) -> T {
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    runtime.enable_time().start_paused(true).build().unwrap().block_on(test)
}

/// A port of five digits that no other simulation uses. `quic::fallback` finds the sockets of the
/// whole process by their addresses.
pub(super) fn unused_port() -> u16 {
    static NEXT: AtomicU16 = AtomicU16::new(0);
    30_000 + NEXT.fetch_add(1, Ordering::Relaxed) % 30_000
}

pub(super) fn open_endpoint(
    switch: &Switch,
    kind: PortKind,
    (host, port): (usize, u16),
    credentials: &Credentials,
) -> Endpoint {
    let udp = switch.bind(SocketAddr::new(ip_of(host), port));
    quic::simulated_endpoint(kind, udp, switch.network(host), credentials, [host as u8; 32])
}

/// Lets the time pass, and returns it.
pub(super) async fn run_for(duration: Duration) -> Period {
    let start = Instant::now();
    sleep(duration).await;
    start..Instant::now()
}

impl Cluster {
    /// The members start dialing at the caller's next `await`.
    pub(super) fn new(size: usize, seed: u64) -> Cluster {
        let (switch, ca, port) = (Switch::start(size, seed), Ca::new(), unused_port());
        let shared = Arc::new(Shared {
            addresses: (0..size).map(|host| SocketAddr::new(ip_of(host), port)).collect(),
            load: Default::default(),
            observations: Default::default(),
        });
        let start = |own| {
            let credentials = ca.issue_node(&name_of(own));
            let endpoint = open_endpoint(&switch, PortKind::Peer, (own, port), &credentials);
            let service = member::start(own, &endpoint, credentials, Arc::clone(&shared));
            (endpoint, service)
        };
        Cluster { members: (0..size).map(start).collect(), switch, shared }
    }

    pub(super) fn followers(&self) -> Range<usize> {
        1..self.members.len()
    }

    pub(super) fn change<T>(&self, host: usize, change: impl FnOnce(&mut Host) -> T) -> T {
        change(&mut self.switch.state().hosts[host])
    }

    pub(super) fn set_firewalls(&self, firewall: Firewall) {
        self.switch.state().hosts.iter_mut().for_each(|host| host.firewall = firewall);
    }

    /// Makes the leader keep this many bytes of entries in flight to a follower.
    pub(super) fn send_entries(&self, follower: usize, bytes: usize) {
        self.shared.load.lock().entry_bytes.insert(follower, bytes);
    }

    /// Starts an endless TCP transfer from the leader's host.
    pub(super) fn start_neighbor(&self, to: usize) -> Neighbor {
        let addr = SocketAddr::new(ip_of(to), 9000);
        let (listener, switch) = (self.switch.listen(addr), self.switch.clone());
        let received = Arc::new(AtomicU64::new(0));
        let counter = Arc::clone(&received);
        let mut tasks = JoinSet::new();
        tasks.spawn(async move {
            let mut stream = switch.connect(ip_of(LEADER), addr).await.unwrap();
            while stream.write_all(&[0; 14_480]).await.is_ok() {}
        });
        tasks.spawn(async move {
            let (mut stream, mut buffer) = (listener.accept().await.unwrap().0, [0; 2048]);
            while let Ok(bytes @ 1..) = stream.read(&mut buffer).await {
                counter.fetch_add(bytes as u64, Ordering::Relaxed);
            }
        });
        Neighbor { received, _tasks: tasks }
    }

    /// Sends the leader the start of a handshake from this host, and closes the TCP connection.
    pub(super) async fn abandon_handshake_over_tcp(&self, from: usize) {
        let leader = self.shared.addresses[LEADER];
        let mut stream = self.switch.connect(ip_of(from), leader).await.unwrap();
        fallback::wire::greet(&mut stream, 1).await.unwrap();
        let (socket, pump) = quic::socket_over(stream, (ip_of(from), 1).into(), leader);
        let runtime = Arc::new(quinn::TokioRuntime);
        let endpoint =
            Endpoint::new_with_abstract_socket(Default::default(), None, socket, runtime);
        let (endpoint, credentials) = (endpoint.unwrap(), self.members[from].1.credentials());
        let name = name_of(LEADER);
        tokio::select! {
            biased;
            _ = quic::dial(&endpoint, leader, &name, &credentials, PortKind::Peer) => {}
            _ = pump => {}
            () = sleep(Duration::from_millis(1)) => {}
        }
    }

    /// Waits for a condition, for up to 60 s.
    pub(super) async fn wait_until(&self, what: &str, condition: impl Fn(&Cluster) -> bool) {
        let deadline = Instant::now() + Duration::from_secs(60);
        while !condition(self) {
            assert!(Instant::now() < deadline, "timed out waiting until {what}");
            sleep(Duration::from_millis(100)).await;
        }
    }

    /// Waits until the members are connected, and the followers have their reverse links.
    pub(super) async fn connect(&self) {
        self.wait_until("every member has dialed the others", Cluster::has_dialed_links).await;
        sleep(Duration::from_secs(2)).await;
    }

    /// Whether each member sends to each other member on a connection that it has dialed.
    pub(super) fn has_dialed_links(&self) -> bool {
        self.pairs().all(|(from, to)| {
            let traffic = &self.members[from].1.monitoring.traffic;
            let is_dialed = traffic.link(id_of(to)).is_some_and(|link| link.side().is_client());
            is_dialed && traffic.unreachable_reason(id_of(to)).is_none()
        })
    }

    pub(super) fn uses_tcp(&self, from: usize, to: usize) -> bool {
        fallback::routes(&self.members[from].0).unwrap().uses_tcp(self.shared.addresses[to])
    }

    pub(super) fn uses_only_udp(&self) -> bool {
        self.pairs().all(|(from, to)| !self.uses_tcp(from, to))
    }

    fn pairs(&self) -> impl Iterator<Item = (usize, usize)> {
        let size = self.members.len();
        let all = (0..size).flat_map(move |from| (0..size).map(move |to| (from, to)));
        all.filter(|(from, to)| from != to)
    }

    /// The rate of a follower's bulk data, in bytes per second.
    pub(super) fn bulk_rate(&self, follower: usize, period: &Period) -> f64 {
        let bytes = self.shared.observations.lock().bulk_bytes(follower, period);
        bytes as f64 / (period.end - period.start).as_secs_f64()
    }

    pub(super) fn longest_gap(&self, follower: usize, kind: Message, period: &Period) -> Duration {
        self.shared.observations.lock().longest_gap(follower, kind, period)
    }

    pub(super) fn heartbeat_latency(
        &self,
        follower: usize,
        percent: usize,
        period: &Period,
    ) -> Duration {
        self.shared.observations.lock().heartbeat_latency(follower, percent, period)
    }
}

/// A TCP transfer of another program, until it is dropped.
pub(super) struct Neighbor {
    received: Arc<AtomicU64>,
    _tasks: JoinSet<()>,
}

impl Neighbor {
    pub(super) fn received_bytes(&self) -> u64 {
        self.received.load(Ordering::Relaxed)
    }
}
