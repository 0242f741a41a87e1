//! Keeps the client's member list current.
//!
//! A node reports the members when a connection is opened. A long-lived client asks again at
//! regular intervals, so that it still knows a node after all original members have been replaced,
//! and whenever a request shows that the list may be outdated. It also connects to all its
//! endpoints, so that a failover does not wait for a handshake.

use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::{DIAL_ROUND_TRIPS, FOREIGN_CLUSTER, Routes};
use crate::client::connections::connection::Link;
use crate::client::connections::dial_error::Target;
use crate::client::connections::response::Response;
use crate::client::connections::timeline::Timeline;
use crate::proto::client::HelloReply;
use crate::proto::encode;
use crate::proto::frame::FrameKind;
use crate::proto::handshake::Hello;
use crate::task::Boxed;

/// The interval between refreshes while no request fails.
const INTERVAL: Duration = Duration::from_secs(10);
/// The minimum time between refreshes that failing requests cause.
const INTERVAL_MIN: Duration = Duration::from_millis(200);
/// How long a refresh waits for the nodes.
const TIMEOUT: Duration = Duration::from_secs(1);
/// The age at which a client is expected to send more than a few requests.
const LONG_LIVED: Duration = Duration::from_millis(100);

pub(super) async fn keep_current(routes: Weak<Routes>, is_outdated: Arc<Notify>) {
    let connect = async {
        sleep(LONG_LIVED).await;
        if let Some(routes) = routes.upgrade() {
            routes.dial_unused_endpoints();
        }
    };
    tokio::join!(connect, refresh_periodically(&routes, &is_outdated));
}

/// Refreshes the member list periodically, and when `is_outdated` is notified.
async fn refresh_periodically(routes: &Weak<Routes>, is_outdated: &Notify) {
    loop {
        let _ = timeout(INTERVAL, is_outdated.notified()).await;
        let Some(routes) = routes.upgrade().filter(|routes| !routes.is_closed()) else { return };
        routes.refresh_members(&|| false).await;
        drop(routes);
        sleep(INTERVAL_MIN).await;
    }
}

impl Routes {
    /// The timeline of a connection's node; `None` if the node has not identified its cluster, or
    /// the connection has to be replaced.
    pub(in crate::client) async fn timeline_of(&self, link: &Link) -> Option<Timeline> {
        if let Some(timeline) = link.timeline.get() {
            return Some(*timeline);
        }
        let hello = Box::pin(request_hello(link)).await?;

        let mut state = self.state.lock();
        let Ok(foreign_links) = state.learn(&link.address, &hello) else {
            link.close(FOREIGN_CLUSTER);
            return None;
        };
        // A switch to this node's cluster discards all connections, including this one.
        let timeline = if foreign_links.is_empty() { state.identify(link, &hello) } else { None };
        drop(state);
        self.close_foreign(foreign_links);
        timeline
    }

    /// Requests the member list from all connected nodes, because any one of them may lag. Returns
    /// early if `is_enough` holds after a response.
    pub(in crate::client) fn refresh_members<'a>(
        self: &'a Arc<Self>,
        is_enough: &'a (dyn Fn() -> bool + Sync),
    ) -> Boxed<'a, ()> {
        let refresh = async move {
            let links = self.links();
            if links.is_empty() {
                // The handshake of a new connection includes the member list.
                return drop(self.link(Target::Any).await);
            }
            let mut responses = JoinSet::new();
            for link in links {
                responses.spawn(async move { request_hello(&link).await });
            }
            while let Some(response) = responses.join_next().await {
                let Ok(Some(hello)) = response else { continue };
                let foreign_links = self.state.lock().learn("", &hello);
                self.close_foreign(foreign_links.unwrap_or_default());
                if is_enough() {
                    return;
                }
            }
        };
        Box::pin(async move {
            self.within(TIMEOUT, DIAL_ROUND_TRIPS, refresh).await.unwrap_or_default()
        })
    }
}

async fn request_hello(link: &Link) -> Option<HelloReply> {
    let hello = |body: &mut Vec<u8>| encode(&Hello::OWN, body);
    let frame = link.call_direct(FrameKind::Hello, &hello).await.ok()?;
    match Response::from_frame(&frame) {
        Ok(Response::Hello(hello)) => Some(*hello),
        _ => None,
    }
}
