//! Distributed locks, and leader elections, which are locks with a value.

use std::ops::Deref;
use std::time::Duration;

use super::queue::{Head, QueueEntry, as_lost};
use crate::client::data::rows::Row;
use crate::client::{Client, Condition, Error, LeaseId, Revision, key};
use crate::proto::queue::Queue;

/// The default TTL of a lock's lease.
pub(in crate::client) const LOCK_TTL: Duration = Duration::from_secs(10);

/// A guard for a distributed lock that this client holds, created by [`Client::lock`].
///
/// ```no_run
/// # async fn example(client: quicraft::client::Client) -> Result<(), quicraft::client::Error> {
/// let lock = client.lock("reports").await?;
/// tokio::select! {
///     () = work(lock.fencing_revision()) => {}
///     () = lock.lost() => eprintln!("another process may have the lock now"),
/// }
/// lock.release().await
/// # }
/// # async fn work(_fence: u64) {}
/// ```
///
/// The guard holds the lock until it is released, dropped or lost. Waiters acquire the lock in FIFO
/// order.
///
/// # Paused processes
///
/// **A lock does not protect a process that is paused** in the middle of a write to an external
/// service. By its own clock, a client loses the lock before the cluster grants it to the next
/// waiter (see [`Lease`](crate::client::Lease)), but a paused process cannot act on that. Each
/// holder therefore has a [fencing revision](Lock::fencing_revision), greater than any earlier
/// holder's, and the external service should reject lower ones. Writes to this cluster can use the
/// [`Lock::is_mine`] condition instead.
#[derive(Debug)]
#[must_use = "the lock is released when this is dropped"]
pub struct Lock {
    entry: QueueEntry,
}

impl Client {
    /// Acquires a lock, waiting for as long as other clients hold it. Dropping the future removes
    /// this client from the wait queue. A lock [does not protect](Lock#paused-processes) a process
    /// that is paused.
    ///
    /// If this client's lease expires while it waits, it rejoins the queue at the end, so the wait
    /// survives any cluster outage.
    ///
    /// If this process exits or cannot reach the cluster, the lock is released after 10 seconds.
    /// Use [`Client::with_lock_ttl`] to change that.
    ///
    /// ```no_run
    /// # use quicraft::client::{Client, Error};
    /// # async fn example(client: Client) -> Result<(), Error> {
    /// let lock = client.lock("reports").await?;
    /// println!("fencing revision {}", lock.fencing_revision());
    /// lock.release().await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// As [`Client::put`], if the client cannot join the wait queue.
    pub async fn lock(&self, name: impl AsRef<[u8]>) -> Result<Lock, Error> {
        Ok(Lock { entry: QueueEntry::wait(self, name.as_ref(), b"").await? })
    }

    /// Acquires a lock unless others hold or await it. [`Client::leader_of`] returns the holder.
    ///
    /// ```no_run
    /// # use quicraft::client::{Client, Error};
    /// # async fn example(client: Client) -> Result<(), Error> {
    /// match client.try_lock("reports").await? {
    ///     Some(lock) => lock.release().await?,
    ///     None => println!("another process holds the lock"),
    /// }
    /// # Ok(())
    /// # }
    /// ```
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

    /// Campaigns in an election and waits until this client is the leader. Observers see `value`.
    ///
    /// ```no_run
    /// # use quicraft::client::{Client, Error};
    /// # async fn example(client: Client) -> Result<(), Error> {
    /// let leadership = client.elect("scheduler", "10.0.0.1:8080").await?;
    /// leadership.lost().await;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// As [`Client::lock`].
    pub async fn elect(
        &self,
        name: impl AsRef<[u8]>,
        value: impl AsRef<[u8]>,
    ) -> Result<Leadership, Error> {
        let entry = QueueEntry::wait(self, name.as_ref(), value.as_ref()).await?;
        Ok(Leadership { lock: Lock { entry } })
    }

    /// Becomes the leader without waiting. Returns `None` if there is a leader or other candidates.
    ///
    /// ```no_run
    /// # use quicraft::client::{Client, Error};
    /// # async fn example(client: Client) -> Result<(), Error> {
    /// if let Some(leadership) = client.try_elect("scheduler", "10.0.0.1:8080").await? {
    ///     leadership.resign().await?;
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// As [`Client::put`].
    pub async fn try_elect(
        &self,
        name: impl AsRef<[u8]>,
        value: impl AsRef<[u8]>,
    ) -> Result<Option<Leadership>, Error> {
        let entry = QueueEntry::try_acquire(self, name.as_ref(), value.as_ref()).await?;
        Ok(entry.map(|entry| Leadership { lock: Lock { entry } }))
    }

    /// Returns the current leader of an election or the holder of a lock: its key, its value, and
    /// the revision at which it became a candidate.
    ///
    /// ```no_run
    /// # use quicraft::client::{Client, Error};
    /// # async fn example(client: Client) -> Result<(), Error> {
    /// if let Some(leader) = client.leader_of("scheduler").await? {
    ///     println!("the leader is {:?}", leader.value);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// As [`Client::get`].
    pub async fn leader_of(&self, name: impl AsRef<[u8]>) -> Result<Option<Row>, Error> {
        Ok(Head::read(self, &Queue::of(name.as_ref())).await?.holder)
    }

    /// Observes an election: see [`Observer::next`].
    ///
    /// ```no_run
    /// # use quicraft::client::{Client, Error};
    /// # async fn example(client: Client) -> Result<(), Error> {
    /// let mut leaders = client.observe("scheduler");
    /// loop {
    ///     println!("the leader is {:?}", leaders.next().await?.value);
    /// }
    /// # }
    /// ```
    pub fn observe(&self, name: impl Into<Vec<u8>>) -> Observer {
        Observer { client: self.clone(), queue: Queue::of(&name.into()), last: None }
    }
}

impl Lock {
    /// The revision at which this client joined the wait queue. It is greater than every earlier
    /// holder's revision, so it can serve as a fencing token.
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

    /// Sends the next keep-alive of the lock's lease now.
    #[cfg(feature = "server")]
    pub(crate) fn renew_early(&self) {
        self.entry.lease.renew_early();
    }

    /// Completes when the lock can no longer be relied on, because its lease expired or was
    /// revoked, its key was deleted, or the cluster was restored or replaced.
    pub async fn lost(&self) {
        self.entry.lost().await;
    }

    /// A transaction condition that holds only while this client holds the lock.
    ///
    /// ```no_run
    /// # use quicraft::client::{Client, Error};
    /// # async fn example(client: Client) -> Result<(), Error> {
    /// use quicraft::client::key;
    ///
    /// let lock = client.lock("reports").await?;
    /// let done = client.txn().when(lock.is_mine()).then(key("report").put("ok")).commit().await?;
    /// if !done.succeeded {
    ///     println!("the lock was lost, and nothing was written");
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn is_mine(&self) -> Condition {
        self.entry.condition()
    }

    /// Releases the lock to the next waiter.
    ///
    /// ```no_run
    /// # use quicraft::client::{Client, Error};
    /// # async fn example(client: Client) -> Result<(), Error> {
    /// let lock = client.lock("reports").await?;
    /// lock.release().await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// As [`Client::put`]. Even after an error, the lock is released when its TTL expires.
    pub async fn release(self) -> Result<(), Error> {
        self.entry.lease.close().await
    }
}

/// A guard for the leadership of an election that this client has won.
///
/// It is a [`Lock`] with a value, such as the leader's address, and has the same guarantees.
/// [`Client::observe`] reports each new leader.
#[derive(Debug)]
#[must_use = "the leadership is released when this is dropped"]
pub struct Leadership {
    lock: Lock,
}

/// Follows the successive leaders of an election. Created by [`Client::observe`].
#[derive(Debug)]
pub struct Observer {
    client: Client,
    queue: Queue,
    /// The election's leader when the observer last read it.
    last: Option<Head>,
}

impl Leadership {
    /// Updates the value that observers see.
    ///
    /// ```no_run
    /// # use quicraft::client::{Error, Leadership};
    /// # async fn example(leadership: Leadership) -> Result<(), Error> {
    /// leadership.proclaim("10.0.0.1:9090").await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`Error::Lost`] if this client is no longer the leader; otherwise as [`Client::put`].
    pub async fn proclaim(&self, value: impl Into<Vec<u8>>) -> Result<Revision, Error> {
        let QueueEntry { client, key: own, .. } = &self.lock.entry;
        let put = key(&**own).put(value).lease(self.lease());
        let done = client.txn().when(self.is_mine()).then(put).commit().await.map_err(as_lost)?;
        if done.succeeded { Ok(done.revision) } else { Err(Error::Lost) }
    }

    /// Gives up the leadership, so that the next candidate is elected.
    ///
    /// ```no_run
    /// # use quicraft::client::{Error, Leadership};
    /// # async fn example(leadership: Leadership) -> Result<(), Error> {
    /// leadership.resign().await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// As [`Lock::release`].
    pub async fn resign(self) -> Result<(), Error> {
        self.lock.release().await
    }
}

impl Deref for Leadership {
    type Target = Lock;

    fn deref(&self) -> &Lock {
        &self.lock
    }
}

impl Observer {
    /// Returns the current leader on the first call, and afterwards each new leader or updated
    /// value. Waits while there is no leader. A leader that is replaced quickly may be skipped.
    ///
    /// ```no_run
    /// # use quicraft::client::{Error, Observer};
    /// # async fn example(mut leaders: Observer) -> Result<(), Error> {
    /// let address = leaders.next().await?.value;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// As [`Client::get`]. The observer remains usable after an error.
    pub async fn next(&mut self) -> Result<Row, Error> {
        loop {
            if let Some(last) = &self.last {
                last.changed(&self.queue).await;
            }
            let head = Head::read(&self.client, &self.queue).await?;
            let leader = head.holder.clone();
            let before = self.last.replace(head).and_then(|last| last.holder);
            if let Some(leader) = leader
                && before.as_ref() != Some(&leader)
            {
                return Ok(leader);
            }
        }
    }
}
