//! Distributed locks.
//!
//! ```no_run
//! # async fn example(client: quicraft::client::Client) -> Result<(), quicraft::client::Error> {
//! let lock = client.lock("reports").await?;
//! tokio::select! {
//!     () = work(lock.fencing_revision()) => {}
//!     () = lock.lost() => eprintln!("another process may have the lock now"),
//! }
//! lock.release().await
//! # }
//! # async fn work(_fence: u64) {}
//! ```
//!
//! A [`Lock`] guard holds the lock until it is released, dropped or lost. Waiters acquire the lock
//! in FIFO order.
//!
//! By its own clock, a client loses the lock before the cluster grants it to the next waiter (see
//! [`Lease`](crate::client::Lease)). That does not protect a process that is paused in the middle
//! of a write to an external service. Each holder therefore has a fencing revision, greater than
//! that of all earlier holders, and the external service should reject lower ones. Writes to this
//! cluster can use the [`Lock::is_mine`] condition instead.

use std::time::Duration;

use super::queue::QueueEntry;
use crate::client::{Client, Condition, Error, LeaseId, Revision};

/// A guard for a distributed lock that this client holds.
#[derive(Debug)]
#[must_use = "the lock is released when this is dropped"]
pub struct Lock {
    pub(in crate::client) entry: QueueEntry,
}

impl Client {
    /// Acquires a lock, waiting for as long as other clients hold it. Dropping the future removes
    /// this client from the wait queue.
    ///
    /// If this client's lease expires while it waits, it rejoins the queue at the end, so the wait
    /// survives any cluster outage.
    ///
    /// If this process exits or cannot reach the cluster, the lock is released after 10 seconds.
    /// Use [`Client::with_lock_ttl`] to change that.
    ///
    /// # Errors
    /// As [`Client::put`], if the client cannot join the wait queue.
    pub async fn lock(&self, name: impl AsRef<[u8]>) -> Result<Lock, Error> {
        Ok(Lock { entry: QueueEntry::wait(self, name.as_ref(), b"").await? })
    }

    /// Acquires a lock unless others hold or await it. [`Client::leader_of`] returns the holder.
    ///
    /// # Errors
    /// As [`Client::put`].
    pub async fn try_lock(&self, name: impl AsRef<[u8]>) -> Result<Option<Lock>, Error> {
        let entry = QueueEntry::try_acquire(self, name.as_ref(), b"").await?;
        Ok(entry.map(|entry| Lock { entry }))
    }

    /// Returns a client that shares these connections and this session, but whose locks and
    /// elections use this lease TTL, rounded up to whole seconds (minimum 2).
    pub fn with_lock_ttl(&self, ttl: Duration) -> Client {
        Client { lock_ttl: ttl, ..self.clone() }
    }
}

impl Lock {
    /// The revision at which this client joined the wait queue. It is greater than that of every
    /// earlier holder, so it can serve as a fencing token.
    pub fn fencing_revision(&self) -> Revision {
        self.entry.revision
    }

    /// The key that represents this holder: `NAME/LEASE`.
    pub fn key(&self) -> &[u8] {
        &self.entry.key
    }

    /// The lease that backs the lock. Other keys may be attached to it.
    pub fn lease(&self) -> LeaseId {
        self.entry.lease.id()
    }

    /// Whether the lock can still be relied on, according to the local clock. Unlike
    /// [`Lock::lost`], this does not detect that the lock's key was deleted.
    pub fn is_held(&self) -> bool {
        self.entry.lease.is_alive()
    }

    /// The time until which the lock is held if the cluster becomes unreachable.
    pub fn safe_until(&self) -> std::time::Instant {
        self.entry.lease.safe_until()
    }

    /// Completes when the lock can no longer be relied on, because its lease expired or was
    /// revoked, or its key was deleted.
    pub async fn lost(&self) {
        self.entry.lost().await;
    }

    /// A transaction condition that holds only while this client holds the lock.
    pub fn is_mine(&self) -> Condition {
        self.entry.condition()
    }

    /// Releases the lock to the next waiter.
    ///
    /// # Errors
    /// As [`Client::put`]. Even after an error, the lock is released when its TTL expires.
    pub async fn release(self) -> Result<(), Error> {
        self.entry.lease.close().await
    }
}

/// The default TTL of a lock's lease.
pub(in crate::client) const LOCK_TTL: Duration = Duration::from_secs(10);
