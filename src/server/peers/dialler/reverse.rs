//! Sends to a peer on the connection that the peer has dialed.
//!
//! Such a *reverse link* has the same streams and the same hello as any link. It has two uses:
//!
//! - A follower responds to its leader on the leader's connection. Responses then carry the ACKs,
//!   and a commit notice shares its packet with the response to a forwarded write.
//! - A peer that cannot be dialed stays reachable. The dialler keeps dialing, and the reverse link
//!   is given up once a dialed connection is stable.
//!
//! The listener owns the connection, so this module never closes it.

use std::time::Duration;

use quinn::{Connection, ConnectionError};
use tokio::time::{sleep, timeout};

use super::{BACKOFF_MAX, Dialler, Established, OPEN_TIMEOUT, STABLE_AFTER, wait_silent};
use crate::quic::fallback::PathMonitor;

#[derive(Clone, Copy)]
enum Purpose {
    Leader,
    Fallback,
}

impl Dialler {
    /// Maintains a reverse link whenever the dialed connection is unusable.
    pub(super) async fn run_fallback(&self) {
        loop {
            self.wait_until_dialed(false).await;
            tokio::select! {
                () = self.wait_until_stable() => {}
                () = self.maintain_fallback() => {}
            }
            self.set_reverse(Purpose::Fallback, None);
            self.set_reachable_by(None);
        }
    }

    async fn wait_until_dialed(&self, is_dialed: bool) {
        // Cannot fail, because `self` owns the channel's sender.
        let _ = self.is_dialed.subscribe().wait_for(|it| *it == is_dialed).await;
    }

    /// A dial also succeeds if the address leads to another node, or if the peer is about to reject
    /// this node's certificate.
    async fn wait_until_stable(&self) {
        loop {
            self.wait_until_dialed(true).await;
            if timeout(STABLE_AFTER, self.wait_until_dialed(false)).await.is_err() {
                return;
            }
        }
    }

    async fn maintain_fallback(&self) {
        // A peer that has just started, or was partitioned, can usually be dialed a moment later.
        self.responsive_incoming().await;
        sleep(DIAL_GRACE).await;
        let mut reported = Vec::new();
        loop {
            self.wait_until_dialed(false).await;
            let connection = self.responsive_incoming().await;
            if let Ok(up) = self.open_streams(connection.clone()).await {
                let name = &self.name;
                let text = format!("{name} cannot be dialed: using the connection that it opened");
                self.report(&mut reported, text);
                self.set_reachable_by(Some(connection));
                self.send_on(Purpose::Fallback, up).await;
                self.set_reachable_by(None);
            }
            sleep(BACKOFF_MAX).await;
        }
    }

    /// Maintains a reverse link whenever the peer is the leader.
    pub(super) async fn follow_leader(&self) {
        loop {
            self.wait_until_leader(true).await;
            let respond = async {
                // A hello restarts the replication, which must not delay a failover.
                sleep(DIAL_GRACE).await;
                if let Ok(up) = self.open_streams(self.responsive_incoming().await).await {
                    // The leader discards a forwarding stream that overtakes the hello.
                    sleep(BACKOFF_MAX + 2 * up.connection.rtt()).await;
                    self.send_on(Purpose::Leader, up).await;
                }
            };
            tokio::select! {
                () = respond => {}
                () = self.wait_until_leader(false) => self.set_reverse(Purpose::Leader, None),
            }
        }
    }

    async fn wait_until_leader(&self, is_leader: bool) {
        while self.is_leader() != is_leader {
            self.context.service.pulse.next().await;
        }
    }

    /// Uses a reverse link until its connection is closed or unresponsive.
    async fn send_on(&self, purpose: Purpose, up: Established) {
        let (connection, is_bound) = (up.connection.clone(), up.is_bound);
        self.set_reverse(purpose, Some(up));
        let mut monitor = PathMonitor::new(None, &connection);
        tokio::select! {
            _ = connection.closed() => {}
            () = wait_silent(&mut monitor, &self.context.service.pulse) => {}
        }
        self.set_reverse(purpose, None);
        if let Some(ConnectionError::ApplicationClosed(closed)) = connection.close_reason() {
            self.maybe_shut_down(&closed, is_bound);
        }
    }

    /// Waits for an incoming connection on which the peer acknowledges an empty stream. The
    /// connection of a peer that has crashed stays open until its idle timeout.
    async fn responsive_incoming(&self) -> Connection {
        loop {
            if let Some(connection) = self.context.service.monitoring.traffic.reversible(self.to) {
                let acknowledged = async {
                    let (mut send, _receive) = connection.open_bi().await.ok()?;
                    send.finish().ok()?;
                    send.stopped().await.ok()
                };
                if let Ok(Some(_)) = timeout(OPEN_TIMEOUT, acknowledged).await {
                    return connection;
                }
            }
            sleep(BACKOFF_MAX).await;
        }
    }

    fn set_reverse(&self, purpose: Purpose, up: Option<Established>) {
        let is_up = up.is_some();
        let previous = match purpose {
            Purpose::Leader => std::mem::replace(&mut self.up.lock().to_leader, up),
            Purpose::Fallback => std::mem::replace(&mut self.up.lock().fallback, up),
        };
        if is_up || previous.is_some() {
            // Messages on the previous connection may be lost or overtaken.
            self.context.service.inbox.update(|input| {
                input.has_connected = true;
                input.unreachable.push(self.to);
            });
        }
    }

    fn set_reachable_by(&self, incoming: Option<Connection>) {
        self.context.service.monitoring.traffic.set_reverse(self.to, incoming);
    }
}

/// Exceeds the longest delay between two dials, plus a fallback to TCP.
const DIAL_GRACE: Duration = Duration::from_millis(600);
