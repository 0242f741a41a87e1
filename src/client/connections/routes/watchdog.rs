//! Distinguishes a dead or deposed node from a slow one, long before QUIC's idle timeout.
//!
//! After [`PORT_CHECK_INTERVAL`] of silence, the watchdog checks whether the port is closed (on
//! most networks that yields an ICMP error). After [`CHECK_INTERVAL`] without progress, it checks
//! whether the node responds to a ping, and whether another node has become the leader. If the node
//! is dead, it closes the connection. If there is a new leader, it aborts the pending requests, and
//! `retry` sends them there.
//!
//! Only requests that are safe to retry are aborted. Nothing is sent unless a request or a watch is
//! pending. A pause of this process is not mistaken for an unresponsive node.

use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::Routes;
use crate::client::connections::connection::Link;
use crate::client::connections::response::Response;
use crate::proto::client::{RoleName, Status};
use crate::task::Boxed;

/// How often a connection with pending requests is checked.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// How often the port of a silent node is probed, which costs a live node almost nothing.
const PORT_CHECK_INTERVAL: Duration = Duration::from_millis(20);
/// A node that sends nothing for this long, not even a ping reply, is considered dead.
const SILENCE_MAX: Duration = Duration::from_millis(750);
/// The most that one check adds to a node's silence. Longer gaps mean that this process was paused.
const SILENCE_STEP_MAX: Duration = Duration::from_millis(300);
/// How often a node is pinged while the connection has watches.
const PING_INTERVAL: Duration = Duration::from_millis(500);
/// The timeout of a ping. After two consecutive timeouts, the node is considered dead.
const PING_TIMEOUT: Duration = Duration::from_millis(400);
/// The timeout of each of the watchdog's status requests.
const PROBE_TIMEOUT: Duration = Duration::from_millis(100);

/// Monitors one connection until it closes. The future is boxed because it is recursive: it may
/// dial, and each dial starts a watchdog.
pub(super) fn watch(routes: Weak<Routes>, link: Arc<Link>) -> Boxed<'static, ()> {
    Box::pin(async move {
        let mut silence = Duration::ZERO;
        let mut checked_at = Instant::now();
        while link.wait_for_request().await {
            if timeout(CHECK_INTERVAL, close_when_refused(&routes, &link)).await.is_ok() {
                return;
            }
            let Some(idle) = link.idle_times() else { continue };
            silence = silence_after(silence, idle.since_frame, checked_at.elapsed());
            checked_at = Instant::now();
            if idle.progress < CHECK_INTERVAL {
                continue;
            }
            let Some(routes) = routes.upgrade() else { return };
            if silence >= SILENCE_MAX {
                link.close("the node stopped responding");
                routes.forget_leader(link.node_id());
                return;
            }
            check(&routes, &link).await;
        }
    })
}

/// Closes the connection once the node's port is closed. Also completes if the client is dropped.
async fn close_when_refused(routes: &Weak<Routes>, link: &Link) {
    loop {
        sleep(PORT_CHECK_INTERVAL).await;
        if link.idle_times().is_none_or(|idle| idle.since_frame < PORT_CHECK_INTERVAL) {
            continue;
        }
        let Some(routes) = routes.upgrade() else { return };
        if routes.transport.is_refused(link.remote_address()).await {
            link.close("nothing is listening any more");
            return routes.forget_leader(link.node_id());
        }
    }
}

/// Pings a node that serves watches, and closes the connection if the node is dead. The cost is one
/// periodic status request, regardless of the number of watches.
pub(super) async fn guard(link: Arc<Link>) {
    let mut missed = 0;
    while link.is_open() {
        match timeout(PING_TIMEOUT, link.ping()).await {
            Ok(_) => {
                missed = 0;
                sleep(PING_INTERVAL).await;
            }
            // Tolerate one timeout, because this process may have been paused. Tolerate any number
            // while the node is reading a large request.
            Err(_) if missed == 0 || is_active(&link) => missed = 1,
            Err(_) => link.close("the node stopped responding"),
        }
    }
}

/// Whether requests are pending and the node has shown activity within the ping timeout.
fn is_active(link: &Link) -> bool {
    link.idle_times().is_some_and(|idle| idle.since_frame < PING_TIMEOUT)
}

/// Updates how long the node has been silent, excluding pauses of this process. `since_frame` and
/// `since_check` are the times since the node's last frame and since the last check.
fn silence_after(before: Duration, since_frame: Duration, since_check: Duration) -> Duration {
    let before = if since_frame < since_check { Duration::ZERO } else { before };
    before + since_frame.min(since_check).min(SILENCE_STEP_MAX)
}

async fn check(routes: &Arc<Routes>, link: &Arc<Link>) {
    routes.transport.on_silence(link);
    let (own, other) =
        tokio::join!(timeout(PROBE_TIMEOUT, status_of(link)), other_leader(routes, link.node_id()));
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
async fn other_leader(routes: &Arc<Routes>, node_id: u64) -> Option<Status> {
    if routes.is_pinned {
        return None;
    }
    let mut probes = JoinSet::new();
    for member in routes.members() {
        if member.id == node_id {
            continue;
        }
        let routes = Arc::clone(routes);
        probes.spawn(timeout(PROBE_TIMEOUT, async move {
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

    #[test]
    fn a_local_pause_is_not_counted_as_silence() {
        let ms = Duration::from_millis;
        let mut silence = silence_after(ms(0), ms(100), ms(5000));
        assert_eq!(silence, ms(100));
        silence = silence_after(silence, ms(9000), ms(8900));
        assert_eq!(silence, ms(400));
        // A frame from the node, read after this process resumes, resets the silence.
        assert_eq!(silence_after(silence, ms(20), ms(100)), ms(20));
        while silence < SILENCE_MAX {
            silence = silence_after(silence, ms(9999), ms(200));
        }
        assert_eq!(silence, ms(800));
    }
}
