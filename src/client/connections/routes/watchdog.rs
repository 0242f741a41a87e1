//! Distinguishes a dead or deposed node from a slow one, long before QUIC's idle timeout.
//!
//! While a reply is overdue, the watchdog probes the node's port and polls all nodes:
//!
//! | Condition | Action |
//! |---|---|
//! | The port is closed (on most networks that yields an ICMP error) | The connection is closed |
//! | Another node has become the leader | Requests that are safe to retry are sent there |
//! | The node is silent, and another node responds | The connection is bypassed |
//! | The node is silent, and a new connection may succeed | That connection replaces this one |
//!
//! A node is *silent* if its connection makes no progress in either direction, although the node is
//! pinged. Any part of a response is progress, so a slow link is not taken for a dead node.
//!
//! # Invariants
//!
//! - Silence alone discards no work: the connection and its requests wait for a slow node.
//! - The slower a node is, the fewer probes it gets. A poll is not repeated while it is pending,
//!   and the intervals grow with the wait and with the round-trip time, which includes all queues.
//! - Nothing is sent unless a request or a watch is pending, or the node is silent.
//! - A pause of this process is not mistaken for an unresponsive node.

use std::convert::Infallible;
use std::future::pending;
use std::net::SocketAddr;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use tokio::task::JoinSet;
use tokio::time::{sleep, sleep_until, timeout};

use super::{Candidate, Routes};
use crate::client::connections::connection::{Link, Traffic};
use crate::client::connections::response::Response;
use crate::proto::client::{RoleName, Status};
use crate::quic::network::canonical;
use crate::quic::{self, Endpoint};
use crate::task::Boxed;

/// The time after which a reply is overdue, and the shortest interval between probes of the port.
const OVERDUE: Duration = Duration::from_millis(20);
/// The time after which the nodes are polled, and the shortest interval between polls.
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(100);
const POLL_INTERVAL_MAX: Duration = Duration::from_secs(2);
/// The polls of the other nodes back off after this time, which covers an election.
const ELECTION_TIME: Duration = Duration::from_millis(1500);
/// How long a node has to report its term before another leader is believed, in addition to two
/// round trips.
const TERM_TIMEOUT: Duration = Duration::from_millis(100);
/// A node is considered silent after this time without progress, plus [`SILENCE_ROUND_TRIPS`].
const SILENCE_MAX: Duration = Duration::from_millis(750);
/// Covers the wait for a response, a ping, and the retransmission of a lost packet.
const SILENCE_ROUND_TRIPS: u32 = 4;
const SILENCE_STEP: Duration = Duration::from_millis(50);
/// The most that one step adds to a node's silence. Longer gaps mean that this process was paused.
const SILENCE_STEP_MAX: Duration = Duration::from_millis(300);
/// The sent bytes whose acknowledgment is progress. Pings stay below it, because QUIC acknowledges
/// them even if the node does not serve requests.
const UPLOAD_BYTES_MIN: u64 = 2 << 10;
/// How long a connection with watches may be idle before its node is pinged. It bounds the
/// time for which the watches stay with a leader that has crashed or frozen.
const PING_INTERVAL: Duration = Duration::from_secs(1);
const PAUSE_CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// How long the pings need to replace a pause in QUIC's estimate of the round-trip time.
const RTT_RECOVERY: Duration = Duration::from_secs(60);
/// How long after a probe a node may acknowledge an earlier packet, in addition to two round trips.
const ACK_TIMEOUT: Duration = Duration::from_millis(250);
/// The delay between two attempts to replace a connection, or to find its node's new address.
const REPLACE_DELAY: Duration = Duration::from_secs(2);

/// Monitors one connection until it closes. The future is boxed because it is recursive: it may
/// dial, and each dial starts a watchdog.
pub(super) fn watch(routes: Weak<Routes>, link: Arc<Link>) -> Boxed<'static, ()> {
    Box::pin(async move {
        while link.wait_for_request().await {
            sleep(OVERDUE).await;
            if let Some(since) = link.waiting_since().filter(|since| since.elapsed() >= OVERDUE) {
                Box::pin(investigate(&routes, &link, since)).await;
            }
        }
    })
}

/// Runs until the connection makes progress, which it has not done since `since`, or is closed.
async fn investigate(routes: &Weak<Routes>, link: &Arc<Link>, since: Instant) {
    let has_ended = async {
        while link.waiting_since() == Some(since) {
            sleep(OVERDUE).await;
        }
    };
    tokio::select! {
        biased;
        () = has_ended => {}
        () = wait_for_closed_port(routes, link, since) => {
            link.close("nothing is listening any more");
            if let Some(routes) = routes.upgrade() {
                routes.forget_leader(link.node_id());
            }
        }
        () = Polls::new(routes, link, since).run() => {}
        () = replace_if_obsolete(routes, link) => {}
    }
}

/// Pings a node that serves watches, so that [`watch`] detects its failure. The cost is one
/// periodic status request, regardless of the number of watches.
pub(super) async fn guard(link: Arc<Link>) {
    let pings = async {
        while link.is_open() {
            if link.progress_at().elapsed() < PING_INTERVAL {
                sleep_until((link.progress_at() + PING_INTERVAL).into()).await;
            } else {
                // A failure means that the connection was closed.
                let _ = link.ping().await;
                sleep(PING_INTERVAL).await;
            }
        }
    };
    tokio::select! {
        () = pings => {}
        never = discount_pauses(&link) => match never {},
    }
}

/// Keeps a pause of this process out of the round-trip time, and so out of every timeout.
async fn discount_pauses(link: &Link) -> Infallible {
    loop {
        let before = link.rtt();
        let started = Instant::now();
        sleep(PAUSE_CHECK_INTERVAL).await;
        if started.elapsed() > PAUSE_CHECK_INTERVAL + SILENCE_MAX {
            link.limit_rtt(before, RTT_RECOVERY);
        }
    }
}

/// Completes once the node's port is closed.
async fn wait_for_closed_port(routes: &Weak<Routes>, link: &Link, since: Instant) {
    let received = || {
        let Traffic { received_frames, acks, .. } = link.traffic();
        received_frames + acks
    };
    let mut before = received();
    sleep_until((since + 2 * link.rtt()).into()).await;
    loop {
        // Any packet shows that the port was open a moment ago.
        let now = received();
        if now == before
            && let Some(routes) = routes.upgrade()
            && routes.transport.is_refused(link).await
        {
            return;
        }
        before = now;
        let backoff = if link.is_silent() { POLL_INTERVAL_MAX } else { since.elapsed() / 2 };
        sleep(backoff.clamp(OVERDUE, POLL_INTERVAL_MAX).max(2 * link.rtt())).await;
    }
}

/// Replaces a silent connection if there is a reason to expect more from a new one. Runs until the
/// client is dropped.
async fn replace_if_obsolete(routes: &Weak<Routes>, link: &Arc<Link>) {
    loop {
        while !link.is_silent() {
            sleep(SILENCE_STEP).await;
        }
        let Some(client) = routes.upgrade() else { return };
        let is_balanced = link.is_usable() && client.is_balanced(link);
        let endpoint = client.transport.endpoint();
        drop(client);

        let replace = async {
            if !is_balanced {
                wait_for_obsolescence(endpoint, link).await;
            }
            if let Some(routes) = routes.upgrade() {
                routes.replace(link).await;
            }
            sleep(REPLACE_DELAY).await;
        };
        let has_responded = async {
            while link.is_silent() {
                sleep(SILENCE_STEP).await;
            }
        };
        tokio::select! {
            () = replace => {}
            () = has_responded => {}
        }
    }
}

/// Completes if a new connection may succeed although this one is silent: the host name has another
/// address now, or the port responds to a probe and the connection does not. A node that is only
/// slow responds to both, in the order of their arrival.
async fn wait_for_obsolescence(endpoint: Option<Endpoint>, link: &Link) {
    // On the etcd port, TCP reports a connection that its peer has forgotten.
    let Some(endpoint) = &endpoint else { return pending().await };
    let Some(paths) = quic::fallback::routes(endpoint) else { return pending().await };
    let addr = canonical(link.remote_address());

    let is_forgotten = async {
        let acks = link.traffic().acks;
        let probe = async {
            paths.test(addr, link.rtt());
            paths.wait_for_probe_response(addr).await;
            sleep(ACK_TIMEOUT + 2 * link.rtt()).await;
        };
        // The ping only has to be sent, so that the node has a packet to acknowledge.
        let _ = tokio::join!(biased; timeout(Duration::ZERO, link.ping()), probe);
        link.traffic().acks == acks
    };
    let has_moved = async {
        let lacks_node = |found: Vec<SocketAddr>| found.into_iter().all(|it| canonical(it) != addr);
        while !quic::resolve(endpoint, &link.address).await.is_ok_and(lacks_node) {
            sleep(REPLACE_DELAY).await;
        }
    };
    tokio::select! {
        true = is_forgotten => {}
        () = has_moved => {}
    }
}

/// Polls a node whose reply is overdue, and the nodes that could take its requests.
struct Polls<'a> {
    routes: &'a Weak<Routes>,
    link: &'a Arc<Link>,
    since: Instant,
    /// One poll per node, which is pending or waits for its time.
    tasks: JoinSet<Poll>,
    silence: Silence,
    /// When the node is next pinged, if it has responded to all earlier pings.
    next_ping: Option<Instant>,
    /// The term of the node, once it has responded.
    term: Option<u64>,
    /// The latest claim of another node to be the leader that has not been acted on.
    other_leader: Option<Box<Status>>,
    has_other_responded: bool,
}

/// The result of one poll.
struct Poll {
    /// `None` for the node whose reply is overdue.
    node: Option<Candidate>,
    status: Option<Box<Status>>,
    duration: Duration,
}

impl<'a> Polls<'a> {
    fn new(routes: &'a Weak<Routes>, link: &'a Arc<Link>, since: Instant) -> Polls<'a> {
        Polls {
            routes,
            link,
            since,
            tasks: JoinSet::new(),
            silence: Silence { duration: OVERDUE, ..Silence::new(link.traffic()) },
            next_ping: None,
            term: None,
            other_leader: None,
            has_other_responded: false,
        }
    }

    /// Runs until the client is dropped.
    async fn run(mut self) {
        let mut started = None;
        let mut updated = Instant::now();
        loop {
            tokio::select! {
                () = sleep(SILENCE_STEP) => {}
                Some(Ok(poll)) = self.tasks.join_next() => self.on_poll(poll),
            }
            let now = Instant::now();
            self.update_silence(now - std::mem::replace(&mut updated, now));

            let Some(routes) = self.routes.upgrade() else { return };
            let round_trips = 2 * self.link.rtt();
            if started.is_none() && now >= self.since + POLL_INTERVAL_MIN.max(round_trips) {
                started = Some(now);
                self.start(None, Duration::ZERO);
                for node in routes.alternatives(self.link) {
                    self.start(Some(node), Duration::ZERO);
                }
            }
            if self.term.is_some()
                || started.is_some_and(|at| now >= at + TERM_TIMEOUT + round_trips)
            {
                self.follow_other_leader(&routes);
            }
            self.check_silence(&routes);
        }
    }

    fn start(&mut self, node: Option<Candidate>, delay: Duration) {
        let (routes, link) = (self.routes.clone(), Arc::clone(self.link));
        self.tasks.spawn(async move {
            sleep(delay).await;
            let started = Instant::now();
            let status = poll(&routes, link, node.clone()).await;
            Poll { node, status, duration: started.elapsed() }
        });
    }

    /// Records a result, and schedules the next poll of its node.
    fn on_poll(&mut self, Poll { node, status, duration }: Poll) {
        let waited = self.since.elapsed();
        let backoff = if node.is_some() { waited.saturating_sub(ELECTION_TIME) } else { waited };
        let delay = backoff.max(duration).clamp(POLL_INTERVAL_MIN, POLL_INTERVAL_MAX);
        match (&node, status) {
            (_, None) => {}
            (None, Some(status)) => {
                self.term = Some(status.term);
                self.next_ping = Some(Instant::now() + delay);
            }
            (Some(_), Some(status)) => {
                self.has_other_responded = true;
                let is_newest = self.other_leader.as_ref().is_none_or(|it| it.term < status.term);
                let is_other = status.node_id != self.link.node_id();
                if status.role == RoleName::Leader && is_other && is_newest {
                    self.other_leader = Some(status);
                }
            }
        }
        self.start(node, delay);
    }

    fn update_silence(&mut self, elapsed: Duration) {
        self.silence.update(self.link.traffic(), elapsed);
        // The node is not expected to send anything between two pings.
        if let Some(next_ping) = self.next_ping {
            self.silence.duration = self.silence.duration.min(next_ping.elapsed());
        }
    }

    /// Redirects the requests if another node is the leader in a later term.
    fn follow_other_leader(&mut self, routes: &Routes) {
        let Some(other) = self.other_leader.take() else { return };
        let was_leader = *routes.leader.borrow() == Some(self.link.node_id());
        if other.term <= self.term.unwrap_or(0) || !routes.set_leader(other.node_id) {
            return;
        }
        if was_leader && self.silence.duration >= TERM_TIMEOUT + 2 * self.link.rtt() {
            // A deposed leader that responds ends its watches itself.
            self.link.bypass();
        } else if !routes.is_pinned {
            self.link.abort_pending();
        }
    }

    fn check_silence(&self, routes: &Routes) {
        let link = self.link;
        if !link.is_usable()
            || self.silence.duration < SILENCE_MAX + SILENCE_ROUND_TRIPS * link.rtt()
        {
            return;
        }
        if self.has_other_responded {
            link.bypass();
            routes.forget_leader(link.node_id());
        } else {
            link.set_silent();
        }
    }
}

/// Requests the status of `node`, or else of the node at `link`.
async fn poll(
    routes: &Weak<Routes>,
    link: Arc<Link>,
    node: Option<Candidate>,
) -> Option<Box<Status>> {
    let link = match node {
        // The requests have been sent elsewhere, so only the node's own response matters.
        Some(_) if !link.is_usable() => return None,
        Some((address, name)) => {
            let routes = routes.upgrade()?;
            routes.link_to(address, name).await.ok()?
        }
        None => {
            routes.upgrade()?.transport.on_silence(&link);
            link
        }
    };
    let response = Response::from_frame(&link.ping().await.ok()?).ok()?;
    if let Response::Status(status) = response { Some(status) } else { None }
}

/// The time for which a connection has made no progress, excluding pauses of this process.
struct Silence {
    duration: Duration,
    /// The counters at the last progress, and at the last update.
    start: Traffic,
    last: Traffic,
}

impl Silence {
    fn new(traffic: Traffic) -> Silence {
        Silence { duration: Duration::ZERO, start: traffic, last: traffic }
    }

    fn update(&mut self, traffic: Traffic, elapsed: Duration) {
        let is_downloading = traffic.received_frames != self.last.received_frames;
        let is_uploading = traffic.acks != self.last.acks
            && traffic.sent_bytes - self.start.sent_bytes >= UPLOAD_BYTES_MIN;
        if is_downloading || is_uploading {
            *self = Silence::new(traffic);
        } else {
            self.duration += elapsed.min(SILENCE_STEP_MAX);
            self.last = traffic;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const STEP: Duration = Duration::from_millis(50);

    /// The silence after steps with these received frames, acknowledgments and sent bytes.
    fn silence_after(steps: &[(u64, u64, u64)]) -> Duration {
        let mut silence = Silence::new(Traffic::default());
        for &(received_frames, acks, sent_bytes) in steps {
            silence.update(Traffic { received_frames, acks, sent_bytes }, STEP);
        }
        silence.duration
    }

    #[test]
    fn part_of_a_response_is_progress() {
        assert_eq!(silence_after(&[(0, 0, 0), (0, 0, 0), (1, 0, 0), (1, 0, 0)]), STEP);
    }

    #[test]
    fn an_acknowledged_upload_is_progress_but_pings_and_retransmissions_are_not() {
        assert_eq!(silence_after(&[(0, 0, 1500), (0, 1, 3000)]), Duration::ZERO);
        assert_eq!(silence_after(&[(0, 1, 50), (0, 2, 100), (0, 3, 150)]), 3 * STEP);
        assert_eq!(silence_after(&[(0, 1, 50), (0, 1, 5000), (0, 1, 9000)]), 3 * STEP);
    }

    #[test]
    fn a_local_pause_is_not_counted_as_silence() {
        let mut silence = Silence::new(Traffic::default());
        silence.update(Traffic::default(), Duration::from_secs(9));
        assert!(silence.duration < SILENCE_MAX / 2, "{:?}", silence.duration);
    }
}
