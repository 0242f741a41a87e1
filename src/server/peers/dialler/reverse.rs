//! Sends to a peer that cannot be dialed, on the connection that the peer has dialed.
//!
//! Such a *reverse link* has the same streams and the same hello as any link. The dialler keeps
//! dialing, and the reverse link is given up once a dialed connection is stable. The listener owns
//! the connection, so this module never closes it.

use std::time::Duration;

use quinn::{Connection, ConnectionError};
use tokio::time::{sleep, timeout};

use super::{BACKOFF_MAX, Dialler, Established, OPEN_TIMEOUT, STABLE_AFTER, wait_silent};
use crate::quic::fallback::PathMonitor;

impl Dialler {
    /// Maintains a reverse link whenever the dialed connection is unusable.
    pub(super) async fn run_reverse(&self) {
        loop {
            self.wait_until_dialed(false).await;
            tokio::select! {
                () = self.wait_until_stable() => {}
                () = self.maintain_reverse() => {}
            }
            self.set_reverse(None);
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

    async fn maintain_reverse(&self) {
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
                let is_bound = up.is_bound;
                self.set_reverse(Some(up));
                let mut monitor = PathMonitor::new(None, &connection);
                tokio::select! {
                    _ = connection.closed() => {}
                    () = wait_silent(&mut monitor, &self.context.service.pulse) => {}
                }
                self.set_reverse(None);
                if let Some(ConnectionError::ApplicationClosed(closed)) = connection.close_reason()
                {
                    self.maybe_shut_down(&closed, is_bound);
                }
            }
            sleep(BACKOFF_MAX).await;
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

    fn set_reverse(&self, up: Option<Established>) {
        let service = &self.context.service;
        let connection = up.as_ref().map(|up| up.connection.clone());
        let previous = std::mem::replace(&mut self.up.lock().reverse, up);
        if connection.is_some() {
            service.inbox.update(|input| input.has_connected = true);
        }
        if connection.is_some() || previous.is_some() {
            // Messages on the previous connection may be lost or overtaken.
            service.inbox.update(|input| input.unreachable.push(self.to));
        }
        service.monitoring.traffic.set_reverse(self.to, connection);
    }
}

/// Exceeds the longest delay between two dials, plus a fallback to TCP.
const DIAL_GRACE: Duration = Duration::from_millis(600);
