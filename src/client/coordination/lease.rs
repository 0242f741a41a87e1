//! A lease that is kept alive in the background.

use std::sync::Arc;
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::sync::{Notify, watch};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, sleep, sleep_until};

use crate::client::{Client, Error, LeaseId};
use crate::task;

/// A lease that is kept alive until it is closed, dropped or lost. Clones share the lease, and
/// dropping the last clone revokes it. It is created by [`Client::lease`].
///
/// A background task sends three keep-alives per TTL, and follows leader changes. They wait behind
/// no other request of the client.
///
/// The client measures the TTL from when it sent the last successful keep-alive, and the cluster
/// from when it received it, so the client always considers the lease lost before the cluster
/// expires it. A lost lease stays lost, even if the cluster is slow to expire it. The check is
/// local, so a process that was paused for too long detects the loss immediately.
///
/// The monotonic clock stops while a machine is suspended, so in that case only the next keep-alive
/// detects the loss. A [fencing revision](crate::client::Lock#paused-processes) protects against
/// this.
#[derive(Clone, Debug)]
pub struct Lease {
    inner: Arc<LeaseInner>,
}

#[derive(Debug)]
struct LeaseInner {
    client: Client,
    id: LeaseId,
    ttl: Duration,
    state: Arc<watch::Sender<LeaseState>>,
    keep_alive_task: AbortHandle,
    /// Notified to send the next keep-alive early.
    #[cfg_attr(not(feature = "server"), expect(dead_code, reason = "only the CLI renews early"))]
    early_renewal: Arc<Notify>,
    /// The runtime on which the lease is revoked after a drop.
    runtime: Handle,
}

/// The client's view of a lease.
#[derive(Clone, Copy, Debug)]
struct LeaseState {
    /// The earliest time at which the cluster can expire the lease.
    until: Instant,
    phase: Phase,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Phase {
    Held,
    /// The lease can no longer be relied on, though it may still exist in the cluster.
    Lost,
    /// The lease no longer exists in the cluster, or is being revoked.
    Ended,
}

impl Client {
    /// Grants a lease and keeps it alive. The lease and its keys are deleted when the result is
    /// closed or dropped, or after `ttl` if this process exits or cannot reach the cluster. `ttl`
    /// is rounded up to whole seconds (minimum 2).
    ///
    /// ```no_run
    /// # use quicraft::client::{Client, Error};
    /// # async fn example(client: Client) -> Result<(), Error> {
    /// use std::time::Duration;
    ///
    /// let lease = client.lease(Duration::from_secs(10)).await?;
    /// client.write("services/web/a").lease(lease.id()).put("10.0.0.1:8080").await?;
    /// lease.lost().await;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// As [`Leases::grant`](crate::client::Leases::grant).
    pub async fn lease(&self, ttl: Duration) -> Result<Lease, Error> {
        let mut sent = Instant::now();
        let bound = self.bound();
        let (id, ttl) = bound.leases().grant(ttl).await?;
        // A grant waits behind the client's other writes, and that time counts toward the TTL.
        let granted = Instant::now();
        if granted > sent + ttl / RENEWALS && bound.leases().keep_alive(id).await.is_ok() {
            sent = granted;
        }

        let state =
            Arc::new(watch::Sender::new(LeaseState { until: sent + ttl, phase: Phase::Held }));
        let early_renewal = Arc::<Notify>::default();
        let keep_alive_task =
            task::spawn(keep_alive(bound, id, ttl, Arc::clone(&state), Arc::clone(&early_renewal)));
        let inner = LeaseInner {
            // A restored cluster may still have the lease, which must then be revoked there.
            client: self.unbound(),
            id,
            ttl,
            state,
            keep_alive_task: keep_alive_task.abort_handle(),
            early_renewal,
            runtime: Handle::current(),
        };
        Ok(Lease { inner: Arc::new(inner) })
    }
}

impl Lease {
    /// The lease ID, for attaching keys.
    pub fn id(&self) -> LeaseId {
        self.inner.id
    }

    /// The TTL that each keep-alive restores.
    pub fn ttl(&self) -> Duration {
        self.inner.ttl
    }

    /// Whether the lease can still be relied on. Checks only the local clock.
    pub fn is_alive(&self) -> bool {
        self.inner.state.borrow().is_alive()
    }

    /// The time until which the lease is valid if no further keep-alive succeeds.
    pub fn safe_until(&self) -> std::time::Instant {
        self.inner.state.borrow().until.into_std()
    }

    /// Sends the next keep-alive now.
    #[cfg(feature = "server")]
    pub(in crate::client) fn renew_early(&self) {
        self.inner.early_renewal.notify_one();
    }

    /// Completes when the lease can no longer be relied on, because it was revoked or expired, or
    /// the cluster was restored or replaced.
    pub async fn lost(&self) {
        let mut state = self.inner.state.subscribe();
        loop {
            let now = *state.borrow_and_update();
            if !now.is_alive() {
                self.inner.state.send_if_modified(|state| state.advance_to(Phase::Lost));
                return;
            }
            tokio::select! {
                () = sleep_until(now.until) => {}
                // Cannot fail, because `self` owns the channel's sender.
                _ = state.changed() => {}
            }
        }
    }

    /// Revokes the lease and deletes its keys. Other clones see the lease as lost.
    ///
    /// ```no_run
    /// # use quicraft::client::{Error, Lease};
    /// # async fn example(lease: Lease) -> Result<(), Error> {
    /// let clone = lease.clone();
    /// lease.close().await?;
    /// assert!(!clone.is_alive());
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// As [`Client::put`]. It is not an error if the lease has already expired.
    pub async fn close(self) -> Result<(), Error> {
        // A lost lease is revoked in the background when it is dropped, which also covers the
        // cancellation of this call.
        if !self.inner.state.send_if_modified(|state| state.advance_to(Phase::Lost)) {
            return Ok(());
        }
        self.inner.keep_alive_task.abort();
        let revoked = self.inner.client.leases().revoke(self.inner.id).await;
        self.inner.end();
        match revoked {
            Ok(_) | Err(Error::LeaseUnknown) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Revokes the lease, retrying for as long as the cluster is unavailable.
    pub(in crate::client) async fn revoke_with_retry(self) {
        while let Err(error) = self.inner.client.leases().revoke(self.inner.id).await {
            if !error.is_retryable() && error.outcome_known() {
                break;
            }
            sleep(RETRY).await;
        }
        self.inner.end();
    }
}

impl LeaseInner {
    /// Stops the keep-alives and marks the lease as ended. Returns false if it already was.
    fn end(&self) -> bool {
        self.keep_alive_task.abort();
        self.state.send_if_modified(|state| state.advance_to(Phase::Ended))
    }
}

impl Drop for LeaseInner {
    fn drop(&mut self) {
        if self.end() {
            let client = self.client.clone();
            let id = self.id;
            let mut cleanup_tasks = self.client.inner.cleanup_tasks.lock();
            while cleanup_tasks.try_join_next().is_some() {}
            // If the revocation fails, the lease expires.
            let revoke = async move { drop(client.leases().revoke(id).await) };
            cleanup_tasks.spawn_on(revoke, &self.runtime);
        }
    }
}

impl LeaseState {
    fn is_alive(self) -> bool {
        self.phase == Phase::Held && Instant::now() < self.until
    }

    /// Applies the result of a keep-alive sent at `sent`. Returns whether the state changed.
    fn on_keep_alive(&mut self, sent: Instant, result: &Result<Duration, Error>) -> bool {
        match result {
            // Extend only a live lease: a caller may already have seen it as lost.
            Ok(ttl) if self.is_alive() => {
                self.until = self.until.max(sent + *ttl);
                true
            }
            Ok(_) => self.advance_to(Phase::Lost),
            Err(Error::LeaseUnknown) => self.advance_to(Phase::Ended),
            // Even if the lease was restored, the keys that were attached later are gone.
            Err(Error::ClusterReplaced { .. }) => self.advance_to(Phase::Lost),
            // The cluster may be temporarily without a leader.
            Err(_) => false,
        }
    }

    /// Moves the lease to `phase`, unless it is in a later one. Returns whether it changed.
    fn advance_to(&mut self, phase: Phase) -> bool {
        let is_new = self.phase < phase;
        self.phase = self.phase.max(phase);
        is_new
    }
}

/// Sends keep-alives until the lease is lost or revoked. A keep-alive stays pending while the next
/// ones are sent, because even a late reply extends the lease.
async fn keep_alive(
    client: Client,
    id: LeaseId,
    ttl: Duration,
    state: Arc<watch::Sender<LeaseState>>,
    early_renewal: Arc<Notify>,
) {
    let client = client.with_timeout(ttl);
    let interval = ttl / RENEWALS;
    let mut due = state.borrow().until - (ttl - interval);
    let mut pending = JoinSet::new();
    while state.borrow().is_alive() {
        tokio::select! {
            biased;
            Some(Ok((sent, result))) = pending.join_next() => {
                state.send_if_modified(|state| state.on_keep_alive(sent, &result));
                if result.is_err() && pending.is_empty() {
                    due = due.min(Instant::now() + RETRY);
                }
            }
            () = early_renewal.notified() => due = Instant::now(),
            () = sleep_until(due) => {
                let (client, sent) = (client.clone(), Instant::now());
                pending.spawn(async move { (sent, client.leases().keep_alive(id).await) });
                due = sent + interval;
            }
        }
    }
    state.send_if_modified(|state| state.advance_to(Phase::Lost));
}

/// The number of keep-alives sent per TTL, chosen so that two in a row may fail.
const RENEWALS: u32 = 3;
/// The delay before retrying a failed keep-alive or revocation.
const RETRY: Duration = Duration::from_millis(50);
