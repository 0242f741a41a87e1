//! Distinguishes a dead or deposed node from a slow one, long before QUIC's idle timeout.
//!
//! While a request is pending on a connection, three checks run concurrently:
//!
//! - If the node's port is closed (on most networks that yields an ICMP error), the connection is
//!   closed.
//! - If the connection makes no progress in either direction, although the node is pinged, it is
//!   closed too. Any part of a response is progress, so a slow link is not taken for a dead node.
//! - If another node has become the leader, the pending requests are aborted, and `retry` sends
//!   them there. Only requests that are safe to retry are aborted.
//!
//! Every timeout grows with the connection's round-trip time, which includes the time in the
//! network's queues. Nothing is sent unless a request or a watch is pending, and only pings for a
//! watch. A pause of this process is not mistaken for an unresponsive node.

use std::convert::Infallible;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::Routes;
use crate::client::connections::connection::{Link, Traffic};
use crate::client::connections::response::Response;
use crate::proto::client::{RoleName, Status};
use crate::task::Boxed;

/// How long requests may go without a response before the node and its peers are queried.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// How often the port of a silent node is probed, which costs a live node almost nothing.
const PORT_CHECK_INTERVAL: Duration = Duration::from_millis(20);
/// A node is considered dead after this much silence, plus [`SILENCE_ROUND_TRIPS`].
const SILENCE_MAX: Duration = Duration::from_millis(750);
/// Covers the wait for a response, a ping, and the retransmission of a lost packet.
const SILENCE_ROUND_TRIPS: u32 = 4;
const SILENCE_STEP: Duration = Duration::from_millis(50);
/// The most that one step adds to a node's silence. Longer gaps mean that this process was paused.
const SILENCE_STEP_MAX: Duration = Duration::from_millis(300);
/// The sent bytes whose acknowledgment is progress. Pings stay below it, because QUIC acknowledges
/// them even if the node does not serve requests.
const UPLOAD_BYTES_MIN: u64 = 2 << 10;
/// How often a node is pinged while the connection has watches.
const PING_INTERVAL: Duration = Duration::from_millis(500);
/// How long the pings need to replace a pause in QUIC's estimate of the round-trip time.
const RTT_RECOVERY: Duration = Duration::from_secs(30);
/// The timeout of each of the watchdog's status requests, in addition to two round trips.
const PROBE_TIMEOUT: Duration = Duration::from_millis(100);

/// Monitors one connection until it closes. The future is boxed because it is recursive: it may
/// dial, and each dial starts a watchdog.
pub(super) fn watch(routes: Weak<Routes>, link: Arc<Link>) -> Boxed<'static, ()> {
    Box::pin(async move {
        while link.wait_for_request().await {
            let reason = tokio::select! {
                is_refused = check_port(&routes, &link) => {
                    if !is_refused {
                        continue;
                    }
                    "nothing is listening any more"
                }
                () = wait_for_silence(&link) => "the node stopped responding",
                never = follow_leader(&routes, &link) => match never {},
            };
            link.close(reason);
            if let Some(routes) = routes.upgrade() {
                routes.forget_leader(link.node_id());
            }
        }
    })
}

/// Pings a node that serves watches, so that [`watch`] detects its failure. The cost is one
/// periodic status request, regardless of the number of watches.
pub(super) async fn guard(link: Arc<Link>) {
    let pings = async {
        while link.is_open() {
            // A failure means that the connection was closed, or that the ping was aborted.
            let _ = link.ping().await;
            sleep(PING_INTERVAL).await;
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
        sleep(PING_INTERVAL).await;
        if started.elapsed() > PING_INTERVAL + SILENCE_MAX {
            link.limit_rtt(before, RTT_RECOVERY);
        }
    }
}

/// Returns true once the node's port is closed, or false once no request is pending.
async fn check_port(routes: &Weak<Routes>, link: &Link) -> bool {
    loop {
        sleep(PORT_CHECK_INTERVAL).await;
        let Some(idle) = link.idle_times() else { return false };
        if idle.progress.is_none() || idle.since_frame < PORT_CHECK_INTERVAL.max(2 * link.rtt()) {
            continue;
        }
        let Some(routes) = routes.upgrade() else { return false };
        if routes.transport.is_refused(link).await {
            return true;
        }
    }
}

/// Completes once the connection has made no progress for too long.
async fn wait_for_silence(link: &Link) {
    let mut silence = Silence::new(link.traffic());
    while silence.duration < SILENCE_MAX + SILENCE_ROUND_TRIPS * link.rtt() {
        let started = Instant::now();
        sleep(SILENCE_STEP).await;
        silence.update(link.traffic(), started.elapsed());
        // The node was not expected to send anything before the oldest pending request.
        let since_frame = link.idle_times().map_or(Duration::ZERO, |idle| idle.since_frame);
        silence.duration = silence.duration.min(since_frame);
    }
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

/// Pings a node whose responses are overdue, and redirects its requests if it has been deposed.
async fn follow_leader(routes: &Weak<Routes>, link: &Link) -> Infallible {
    loop {
        sleep(CHECK_INTERVAL).await;
        let waited = link.idle_times().and_then(|idle| idle.progress);
        if waited.is_some_and(|waited| waited >= CHECK_INTERVAL.max(2 * link.rtt()))
            && let Some(routes) = routes.upgrade()
        {
            check(&routes, link).await;
        }
    }
}

async fn check(routes: &Arc<Routes>, link: &Link) {
    routes.transport.on_silence(link);
    let limit = PROBE_TIMEOUT + 2 * link.rtt();
    let (own, other) =
        tokio::join!(timeout(limit, status_of(link)), other_leader(routes, link.node_id(), limit));
    let own_term = own.ok().flatten().map_or(0, |status| status.term);
    if let Some(other) = other
        && other.term > own_term
        && routes.set_leader(other.node_id)
    {
        link.abort_pending();
    }
}

async fn status_of(link: &Link) -> Option<Box<Status>> {
    let response = Response::from_frame(&link.ping().await.ok()?).ok()?;
    if let Response::Status(status) = response { Some(status) } else { None }
}

/// Queries nodes other than `node_id`, and returns the status of the one that claims leadership
/// with the highest term. Always `None` for a client that is pinned to its endpoints.
async fn other_leader(routes: &Arc<Routes>, node_id: u64, limit: Duration) -> Option<Status> {
    if routes.is_pinned {
        return None;
    }
    let mut probes = JoinSet::new();
    for member in routes.members() {
        if member.id == node_id {
            continue;
        }
        let routes = Arc::clone(routes);
        probes.spawn(timeout(limit, async move {
            let link = routes.link_to_member(&member).await.ok()?;
            status_of(&link).await
        }));
    }
    let mut best: Option<Status> = None;
    while let Some(response) = probes.join_next().await {
        let Ok(Ok(Some(status))) = response else { continue };
        if status.role == RoleName::Leader && best.as_ref().is_none_or(|b| b.term < status.term) {
            best = Some(*status);
        }
    }
    best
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
