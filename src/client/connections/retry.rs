//! The retry loop of a request: node selection, redirects and backoff.
//!
//! # Invariants
//!
//! - A retried write keeps its session and sequence number, so the cluster applies it once.
//! - A request with a [`Binding`] is sent only to nodes with that timeline.
//! - [`Attempts`] always reflects whether any attempt has an unknown outcome.
//! - While there is no leader, only one request at a time searches for it and the rest wait, so
//!   that thousands of waiting tasks do not disturb the election.
//!
//! Callers enforce the deadline, and `write` replaces expired sessions.

use std::collections::hash_map::RandomState;
use std::hash::{BuildHasher, Hasher};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{sleep, timeout};

use super::connection::{ConnectionLost, Encode, Link, Purpose};
use super::dial_error::Target;
use super::relay;
use super::response::{Failure, Replies, Response};
use super::routes::Routes;
use super::timeline::{Binding, Timeline};
use crate::client::Error;
use crate::client::data::error::refusal_text;
use crate::proto::client::{Consistency, Denial, Get, Query, Refusal};
use crate::proto::frame::FrameKind;
use crate::proto::limits::LARGE_BYTES;
use crate::proto::{Malformed, decode, encode};

const BACKOFF_MIN: Duration = Duration::from_millis(20);
const BACKOFF_MAX: Duration = Duration::from_millis(500);
/// The number of redirects followed without a delay. Prevents a busy loop between two nodes.
const REDIRECTS_MAX: u32 = 2;
/// How long a follower may take before a read that took the shortcut is sent to the leader.
const SHORTCUT_TIMEOUT: Duration = Duration::from_millis(100);

/// The retry state of one request.
#[derive(Debug, Default)]
pub(in crate::client) struct Attempts {
    /// Whether the node may have received the current attempt, or may still receive it.
    in_flight: bool,
    /// Whether an earlier attempt has an unknown outcome.
    pub(in crate::client) unresolved: bool,
    /// The error of the last failed attempt.
    pub(in crate::client) last: Option<String>,
    backoff: Backoff,
    redirects: u32,
    /// Whether to have another node forward the write, because the leader is unreachable.
    use_forwarding: bool,
    /// Whether [`try_proxy`] has returned a connection.
    has_tried_proxy: bool,
}

impl Attempts {
    /// Whether the request may have been executed, or may still be.
    fn may_have_happened(&self) -> bool {
        self.in_flight || self.unresolved
    }

    /// The error for a request whose deadline has passed.
    pub(in crate::client) fn timeout(self, routes: &Routes) -> Error {
        let may_have_happened = self.may_have_happened();
        Error::Timeout { may_have_happened, last: self.last_error(routes) }
    }

    /// Why the request has got no response, as far as that is known.
    pub(in crate::client) fn last_error(self, routes: &Routes) -> Option<String> {
        routes.silence().or(self.last)
    }
}

/// The form of a request and its response, which decides how a connection carries them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::client) enum Exchange {
    /// A request with one reply.
    Single,
    /// A request with any number of replies, which the caller reads at its own pace.
    Streamed,
    KeepAlive,
}

impl Exchange {
    /// The usual form of this kind of request.
    pub(in crate::client) fn of(kind: FrameKind) -> Exchange {
        use FrameKind::{GetSnapshot, History, Page, Scan, Watch};
        match kind {
            Scan | History | GetSnapshot | Watch | Page => Exchange::Streamed,
            _ => Exchange::Single,
        }
    }
}

/// One request, ready to be sent any number of times.
pub(in crate::client) struct Request<'a> {
    pub(in crate::client) kind: FrameKind,
    pub(in crate::client) exchange: Exchange,
    pub(in crate::client) to: Target,
    /// A lower estimate of the encoded size.
    pub(in crate::client) bytes: usize,
    /// Encodes the request body. Called per attempt, as the lowest pending sequence number changes.
    pub(in crate::client) encode: Encode<'a>,
    /// The timelines of the earlier responses that the request depends on: those to its client, and
    /// the one that opened its session.
    pub(in crate::client) bindings: [Option<&'a Binding>; 2],
}

impl Request<'_> {
    fn body(&self) -> Vec<u8> {
        let mut body = Vec::with_capacity(self.bytes);
        (self.encode)(&mut body);
        body
    }

    /// Whether the request may be sent on this connection, and if so, the timeline to bind to.
    ///
    /// # Errors
    /// As [`Binding::admits`].
    async fn admission(&self, routes: &Routes, link: &Link) -> Result<Admission, Error> {
        if self.bindings.iter().all(Option::is_none) {
            return Ok(Admission::Granted(None));
        }
        let Some(timeline) = routes.timeline_of(link).await else {
            return Ok(Admission::Elsewhere);
        };
        for binding in self.bindings.iter().flatten() {
            if !binding.admits(timeline)? {
                return Ok(Admission::Elsewhere);
            }
        }
        Ok(Admission::Granted(Some(timeline)))
    }

    fn bind(&self, timeline: Option<Timeline>) {
        let Some(timeline) = timeline else { return };
        for binding in self.bindings.iter().flatten() {
            binding.bind(timeline);
        }
    }
}

enum Admission {
    Granted(Option<Timeline>),
    /// Another connection may have the right timeline.
    Elsewhere,
}

/// A node's response to a request.
pub(in crate::client) struct NodeResponse {
    /// The first reply.
    pub(in crate::client) first: Response,
    /// The remaining replies of a scan, snapshot or watch.
    pub(in crate::client) rest: Option<Replies>,
    /// The ID of the responding node.
    pub(in crate::client) node_id: u64,
}

/// Retries the request until it gets a response or a permanent error.
pub(in crate::client) async fn send_with_retry(
    routes: &Arc<Routes>,
    request: &Request<'_>,
    attempts: &mut Attempts,
) -> Result<NodeResponse, Error> {
    if may_take_shortcut(request)
        && let Some(follower) = routes.take_shortcut()
        // On a longer path, the attempt would time out before a large value has arrived.
        && follower.rtt() < SHORTCUT_TIMEOUT / 4
        && let Some(response) = Box::pin(send_through(&follower, routes, request, attempts)).await?
    {
        return Ok(response);
    }
    loop {
        let link = match request.to {
            Target::Node(id) if relay::supports(request.kind) => {
                Box::pin(relay::link(routes, id)).await
            }
            to => routes.link(to).await.or_else(|it| try_proxy(routes, to, attempts).ok_or(it)),
        };
        let link = match link {
            Ok(link) => link,
            Err(error) if error.is_final(request.to) => return Err(error.into_error()),
            Err(_) if routes.is_closed() => return Err(Error::Closed),
            Err(error) => {
                attempts.use_forwarding = true;
                attempts.last = Some(error.to_string());
                routes.rotate();
                pause(routes, request.to, attempts).await;
                continue;
            }
        };

        let Admission::Granted(timeline) = request.admission(routes, &link).await? else {
            attempts.last = Some(format!("{}: it has not joined the cluster", link.address));
            routes.forget_leader(link.node_id());
            routes.rotate();
            pause(routes, request.to, attempts).await;
            continue;
        };

        let forwards = attempts.use_forwarding || routes.is_pinned;
        let kind = if forwards { forwarded(request.kind) } else { request.kind };
        match send(&link, kind, request, attempts).await {
            Ok(response) => {
                let Response::Refused(refusal) = &response.first else {
                    attempts.in_flight = false;
                    request.bind(timeline);
                    // Any node serves these requests, so a response does not identify the leader.
                    let needs_leader = request.to == Target::Leader
                        && !matches!(request.kind, FrameKind::Watch | FrameKind::Manage)
                        && !routes.is_pinned;
                    if needs_leader && routes.leader.borrow().is_none() {
                        routes.set_leader(link.node_id());
                    }
                    return Ok(response);
                };
                let retry = on_refusal(routes, request.to, &link, refusal, attempts).await;
                retry.inspect_err(|_| request.bind(timeline))?;
            }
            Err(Failure::Lost(lost)) => {
                on_lost(routes, request.to, &link, &lost, attempts).await;
            }
            Err(Failure::Malformed(what)) => {
                attempts.in_flight = false;
                attempts.unresolved = true;
                return Err(Error::Protocol { node_id: link.node_id(), what: what.to_string() });
            }
        }
    }
}

/// The kind of frame with which any node accepts the request.
fn forwarded(kind: FrameKind) -> FrameKind {
    match kind {
        FrameKind::Write => FrameKind::WriteAnywhere,
        FrameKind::Transact => FrameKind::TransactAnywhere,
        kind => kind,
    }
}

/// Whether a follower serves the request as the leader would, and a second attempt is cheap. An
/// abandoned write would have an unknown outcome.
fn may_take_shortcut(request: &Request<'_>) -> bool {
    matches!(request.kind, FrameKind::Get | FrameKind::Scan)
        && request.to == Target::Leader
        && request.bytes <= LARGE_BYTES
}

/// Makes one short attempt at a follower, which may be lagging or partitioned. Returns `None` if
/// the request must be sent to the leader.
async fn send_through(
    follower: &Arc<Link>,
    routes: &Arc<Routes>,
    request: &Request<'_>,
    attempts: &mut Attempts,
) -> Result<Option<NodeResponse>, Error> {
    let Admission::Granted(timeline) = request.admission(routes, follower).await? else {
        return Ok(None);
    };

    let sent = timeout(SHORTCUT_TIMEOUT, send(follower, request.kind, request, attempts)).await;
    attempts.in_flight = false;
    let Ok(Ok(response)) = sent else { return Ok(None) };

    let Response::Refused(refusal) = &response.first else {
        request.bind(timeline);
        return Ok(Some(response));
    };
    let retry = on_refusal(routes, request.to, follower, refusal, attempts).await;
    retry.inspect_err(|_| request.bind(timeline))?;
    Ok(None)
}

/// Returns the connection to a proxy after a failed dial, because the other advertised addresses
/// are probably unreachable too. Does so once per request, because its node may be partitioned.
fn try_proxy(routes: &Routes, to: Target, attempts: &mut Attempts) -> Option<Arc<Link>> {
    if attempts.has_tried_proxy || routes.is_pinned || matches!(to, Target::Node(_)) {
        return None;
    }
    let link = routes.proxy_link()?;
    attempts.has_tried_proxy = true;
    attempts.use_forwarding = true;
    routes.rotate();
    routes.is_outdated.notify_one();
    Some(link)
}

async fn send(
    link: &Arc<Link>,
    kind: FrameKind,
    request: &Request<'_>,
    attempts: &mut Attempts,
) -> Result<NodeResponse, Failure> {
    if let Target::Node(node_id) = request.to
        && node_id != link.node_id()
    {
        let relayed = Box::pin(relay::call(link, node_id, kind, request.encode)).await?;
        let first = relayed.map_err(|failure| {
            let member = link.hello.members.iter().find(|member| member.id == node_id);
            let name = member.map_or_else(|| format!("node {node_id}"), |it| it.name.clone());
            ConnectionLost { reason: format!("cannot reach {name}: {}", failure.reason) }
        })?;
        return Ok(NodeResponse { first, rest: None, node_id });
    }

    let node_id = link.node_id();
    let first = match request.exchange {
        Exchange::Single => call(link, kind, request, attempts).await?,
        Exchange::KeepAlive => {
            Response::from_frame(&Box::pin(link.keep_alive(request.encode)).await?)?
        }
        Exchange::Streamed => return Box::pin(open(link, kind, request, attempts)).await,
    };
    Ok(NodeResponse { first, rest: None, node_id })
}

/// Sends a request that has a single reply.
async fn call(
    link: &Link,
    kind: FrameKind,
    request: &Request<'_>,
    attempts: &mut Attempts,
) -> Result<Response, Failure> {
    let is_sent = &mut attempts.in_flight;
    let body = if link.needs_transfer(kind, request.bytes) {
        request.body()
    } else {
        let purpose =
            if matches!(request.to, Target::Node(_)) { Purpose::Direct } else { Purpose::Retried };
        let frame = link.call(kind, request.encode, request.bytes, purpose, is_sent).await?;
        match Response::from_frame(&frame)? {
            Response::Large => {
                // If this is a transaction, it was applied, even if the refetch below is rejected.
                attempts.unresolved = true;
                as_local(kind, request.body())?
            }
            response => return Ok(response),
        }
    };
    Ok(Response::from_frame(&Box::pin(link.transfer(kind, &body, is_sent)).await?)?)
}

/// Sends a request whose replies are streamed, and waits for the first one.
async fn open(
    link: &Arc<Link>,
    kind: FrameKind,
    request: &Request<'_>,
    attempts: &mut Attempts,
) -> Result<NodeResponse, Failure> {
    let (frames, reader) = link.open(kind, &request.body(), &mut attempts.in_flight).await?;
    let mut arrived = frames.into_iter();
    let first = Response::from_frame(&arrived.next().expect("a batch has a frame"))?;

    let is_watch = matches!(kind, FrameKind::Watch | FrameKind::Page);
    let reader = if is_watch { reader.quiet() } else { reader };
    let _guard = is_watch.then(|| Routes::guard(link));
    let rest = Replies { reader, arrived, link: Arc::clone(link), _guard };
    Ok(NodeResponse { first, rest: Some(rest), node_id: link.node_id() })
}

/// Rewrites a request so that it refetches a large result from the same node. A read skips the
/// quorum check, because that node is already up to date. A transaction is resent unchanged: the
/// node recognizes it as a duplicate and returns its results without executing it again.
fn as_local(kind: FrameKind, body: Vec<u8>) -> Result<Vec<u8>, Malformed> {
    let consistency = Consistency::Local;
    let mut local = Vec::new();
    match kind {
        FrameKind::Get => {
            let get: Get<'_> = decode(&body, "get")?;
            encode(&Get { consistency, ..get }, &mut local);
        }
        FrameKind::Query => {
            let query: Query<'_> = decode(&body, "query")?;
            encode(&Query { consistency, ..query }, &mut local);
        }
        _ => return Ok(body),
    }
    Ok(local)
}

/// Chooses another node after a request has got no response.
async fn on_lost(
    routes: &Routes,
    to: Target,
    link: &Link,
    lost: &ConnectionLost,
    attempts: &mut Attempts,
) {
    attempts.unresolved |= std::mem::take(&mut attempts.in_flight);
    attempts.last = Some(format!("{}: {}", link.address, lost.reason));
    if !link.is_usable() {
        routes.forget_leader(link.node_id());
    }
    routes.rotate();
    let is_leader = *routes.leader.borrow() == Some(link.node_id());
    if is_leader || !link.is_usable() || matches!(to, Target::Node(_)) {
        pause(routes, to, attempts).await;
    }
}

/// Backs off or redirects after a temporary rejection. Returns the error for a permanent one.
async fn on_refusal(
    routes: &Arc<Routes>,
    to: Target,
    link: &Link,
    refusal: &Refusal,
    attempts: &mut Attempts,
) -> Result<(), Error> {
    attempts.in_flight = false;
    attempts.last = Some(format!("{}: {}", link.address, refusal_text(refusal)));
    match refusal {
        Refusal::NotLeader { leader } => {
            let redirect = leader.filter(|&leader| leader != link.node_id());
            match redirect {
                Some(leader) if routes.set_leader(leader) && attempts.redirects < REDIRECTS_MAX => {
                    attempts.redirects += 1;
                }
                _ => {
                    // If the leader is known but unreachable, have this node forward the write.
                    // Otherwise try another node, which may know a newer leader.
                    attempts.use_forwarding = redirect.is_some();
                    if redirect.is_none() {
                        routes.rotate();
                    }
                    routes.forget_leader(link.node_id());
                    pause(routes, to, attempts).await;
                }
            }
        }
        Refusal::Busy { retry_after_ms } => {
            let retry_after = Duration::from_millis(u64::from(*retry_after_ms));
            sleep(retry_after.min(BACKOFF_MAX) + attempts.backoff.next()).await;
        }
        Refusal::Unknown => {
            attempts.unresolved = true;
            pause(routes, to, attempts).await;
        }
        // The users have changed since the connection logged in.
        _ if refusal.denial() == Some(Denial::Unauthenticated) => {
            link.close("the login is no longer valid");
            pause(routes, to, attempts).await;
        }
        other => return Err(Error::from_refusal(other).expect("other rejections are permanent")),
    }
    Ok(())
}

/// Waits before the next attempt. The task that searches for the leader backs off briefly; other
/// tasks wait until a leader is found or the maximum backoff elapses.
async fn pause(routes: &Routes, to: Target, attempts: &mut Attempts) {
    attempts.redirects = 0;
    // The leader may be a new member, or the node may have a new address.
    routes.is_outdated.notify_one();
    let wait = attempts.backoff.next();
    if to != Target::Leader || routes.is_pinned {
        sleep(wait).await;
        return;
    }
    let mut leader = routes.leader.subscribe();
    let known = *leader.borrow_and_update();
    match routes.leader_search.try_acquire() {
        Ok(_searching) => {
            // Only this task is searching for the leader, so it can retry often at little cost.
            sleep(wait.min(BACKOFF_MIN * 2)).await;
        }
        Err(_) => {
            let news = leader.wait_for(|now| now.is_some() && *now != known);
            let _ = timeout(jitter(BACKOFF_MAX), news).await;
        }
    }
}

/// Exponential backoff with jitter, from [`BACKOFF_MIN`] to [`BACKOFF_MAX`].
#[derive(Debug, Default)]
pub(in crate::client) struct Backoff {
    doublings: u32,
}

impl Backoff {
    pub(in crate::client) fn next(&mut self) -> Duration {
        let full = (BACKOFF_MIN * (1 << self.doublings)).min(BACKOFF_MAX);
        self.doublings = (self.doublings + 1).min(5);
        jitter(full)
    }
}

/// A random duration between `full / 2` and `full`, which desynchronizes clients.
fn jitter(full: Duration) -> Duration {
    full / 2 + full.mul_f64((random_u64() % 1024) as f64 / 2048.0)
}

/// A non-cryptographic random number, derived from the standard library's hash seeds.
pub(in crate::client) fn random_u64() -> u64 {
    RandomState::new().build_hasher().finish()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backoff_doubles_from_its_minimum_to_its_maximum() {
        let mut backoff = Backoff::default();
        for full in [20, 40, 80, 160, 320, 500, 500].map(Duration::from_millis) {
            let wait = backoff.next();
            assert!(wait >= full / 2 && wait <= full, "{wait:?} of {full:?}");
        }
    }
}
