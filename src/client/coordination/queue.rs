//! The FIFO wait queue behind locks and elections.
//!
//! Each waiter creates a key that is attached to its lease. The key with the lowest create revision
//! is the holder, and every other waiter watches only its predecessor's key.
//!
//! # Invariants
//!
//! - The key layout and order match etcd's recipes ([`Queue`]), so native and etcd clients exclude
//!   each other.
//! - A key's create revision is the fencing revision, which increases with each holder.
//! - A waiter that loses its entry holds nothing yet, so it can safely rejoin at the end.

use std::time::Duration;

use tokio::time::sleep;

use super::lease::Lease;
use crate::client::data::rows::Row;
use crate::client::data::steps::{Read, Txn};
use crate::client::{
    Client, Condition, Error, Keys, Relation, Revision, ScanMode, ScanRequest, Sort, check_key,
    key, range,
};
use crate::proto::queue::Queue;
use crate::task::Boxed;

/// One client's entry in a wait queue.
#[derive(Debug)]
pub(in crate::client) struct QueueEntry {
    /// It is bound to the timeline in which the entry was created.
    pub(in crate::client) client: Client,
    /// A dedicated lease, so that dropping the entry removes it from the queue.
    pub(in crate::client) lease: Lease,
    queue: Queue,
    pub(in crate::client) key: Vec<u8>,
    /// The revision that created the key.
    pub(in crate::client) revision: Revision,
    /// Whether the entry was at the head of the queue when it was created.
    is_first: bool,
}

impl QueueEntry {
    /// Joins a queue and waits to reach its head. Fails only if the client cannot join initially,
    /// or if an error is permanent.
    pub(in crate::client) fn wait<'a>(
        client: &'a Client,
        name: &'a [u8],
        value: &'a [u8],
    ) -> Boxed<'a, Result<QueueEntry, Error>> {
        Box::pin(async move {
            let mut has_waited = false;
            loop {
                let error = match QueueEntry::enqueue(client, name, value).await {
                    Ok(entry) => match entry.wait_for_head().await {
                        Ok(()) => return Ok(entry),
                        Err(error) => {
                            has_waited = true;
                            // Leave the wait queue first, or the new entry waits behind the old.
                            entry.lease.revoke_with_retry().await;
                            error
                        }
                    },
                    Err(error) => error,
                };
                let is_transient = error.is_retryable() || !error.outcome_known();
                if error != Error::Lost && !(has_waited && is_transient) {
                    return Err(error);
                }
                sleep(RETRY).await;
            }
        })
    }

    /// Joins a queue only if the new entry would be at its head.
    pub(in crate::client) fn try_acquire<'a>(
        client: &'a Client,
        name: &'a [u8],
        value: &'a [u8],
    ) -> Boxed<'a, Result<Option<QueueEntry>, Error>> {
        Box::pin(async move {
            let entry = QueueEntry::enqueue(client, name, value).await?;
            if entry.predecessor().await?.0.is_none() {
                return Ok(Some(entry));
            }
            entry.lease.close().await?;
            Ok(None)
        })
    }

    /// Appends an entry to a queue.
    async fn enqueue(client: &Client, name: &[u8], value: &[u8]) -> Result<QueueEntry, Error> {
        check_key(name)?;
        let client = client.bound();
        let lease = client.lease(client.lock_ttl).await?;
        let queue = Queue::of(name);
        let own = queue.waiter_key(lease.id());
        // The key contains a fresh lease ID, so it cannot exist yet.
        let put = key(&*own).put(value).lease(lease.id());
        let done = client.txn().then(put).then(first(&queue)).commit().await.map_err(as_lost)?;
        let revision = done.revision;
        let is_first = done.rows(1).first().is_some_and(|row| row.create_revision == revision);
        Ok(QueueEntry { client, lease, queue, key: own, revision, is_first })
    }

    /// Waits until this entry is at the head of the queue.
    async fn wait_for_head(&self) -> Result<(), Error> {
        let turn = async {
            loop {
                match self.predecessor().await {
                    Ok((None, _)) => return Ok(()),
                    Ok((Some(before), at)) => {
                        wait_for_change(&self.client, &key(&*before.key), at).await;
                    }
                    Err(error) if error.is_retryable() => sleep(RETRY).await,
                    Err(error) => return Err(error),
                }
            }
        };
        tokio::select! {
            turn = turn => turn,
            () = self.lease.lost() => Err(Error::Lost),
        }
    }

    /// Returns the preceding entry, if any, and the revision at which the queue was read.
    async fn predecessor(&self) -> Result<(Option<Row>, Revision), Error> {
        if self.is_first {
            return Ok((None, self.revision));
        }
        let (mut entries, at) = entries(&self.client, &self.queue).await.map_err(as_lost)?;
        let is_own = |row: &Row| row.key == self.key && row.create_revision == self.revision;
        let own = entries.iter().position(is_own).ok_or(Error::Lost)?;
        entries.truncate(own);
        Ok((entries.pop(), at))
    }

    /// Completes when this entry's key is deleted or its lease is lost.
    pub(in crate::client) fn lost(&self) -> Boxed<'_, ()> {
        Box::pin(async move {
            let own = key(&*self.key);
            let has_lease = own.lease(Relation::Equal, self.lease.id());
            let check = Txn::new().when(self.condition()).when(has_lease).then(own.get());
            let removed = async {
                loop {
                    match self.client.transact(&check).await {
                        Ok(found) if found.succeeded => {
                            wait_for_change(&self.client, &own, found.revision).await;
                        }
                        Err(error) if error.is_retryable() => sleep(RETRY).await,
                        Ok(_) | Err(_) => return,
                    }
                }
            };
            tokio::select! {
                () = removed => {}
                () = self.lease.lost() => {}
            }
        })
    }

    /// A transaction condition that holds while this entry exists.
    pub(in crate::client) fn condition(&self) -> Condition {
        key(&*self.key).create_revision(Relation::Equal, self.revision)
    }
}

/// Converts the errors which show that an entry has gone to [`Error::Lost`].
pub(in crate::client) fn as_lost(error: Error) -> Error {
    match error {
        Error::LeaseUnknown | Error::ClusterReplaced { .. } => Error::Lost,
        other => other,
    }
}

/// The head of a queue at one revision.
#[derive(Debug)]
pub(in crate::client) struct Head {
    pub(in crate::client) holder: Option<Row>,
    revision: Revision,
    /// It is bound to the timeline of `revision`.
    client: Client,
}

impl Head {
    pub(in crate::client) fn read<'a>(
        client: &'a Client,
        queue: &'a Queue,
    ) -> Boxed<'a, Result<Head, Error>> {
        Box::pin(async move {
            loop {
                let client = client.unbound().bound();
                match holder(&client, queue).await {
                    Err(Error::ClusterReplaced { .. }) => {}
                    read => {
                        return read.map(|(holder, revision)| Head { holder, revision, client });
                    }
                }
            }
        })
    }

    /// Waits until the queue may have changed.
    pub(in crate::client) async fn changed(&self, queue: &Queue) {
        wait_for_change(&self.client, &all_keys(queue), self.revision).await;
    }
}

/// Returns the entry at the head of a queue, and the revision at which the queue was read.
async fn holder(client: &Client, queue: &Queue) -> Result<(Option<Row>, Revision), Error> {
    let done = client.txn().then(first(queue)).commit().await?;
    match done.rows(0).first() {
        Some(row) if !is_entry(queue, row) => {}
        first => return Ok((first.cloned(), done.revision)),
    }
    let (entries, at) = entries(client, queue).await?;
    let Some(first) = entries.first() else { return Ok((None, at)) };
    let done = client.txn().then(key(&*first.key).get().at(at)).commit().await?;
    Ok((done.rows(0).first().cloned(), at))
}

/// Returns all entries in queue order, without values, and the revision at which they were read.
async fn entries(client: &Client, queue: &Queue) -> Result<(Vec<Row>, Revision), Error> {
    let all = ScanRequest::range(&*queue.from, &*queue.to);
    let mut rows = client.scan(ScanRequest { mode: ScanMode::Keys, ..all }).await?;
    let mut entries = Vec::new();
    while let Some(row) = rows.next().await? {
        if is_entry(queue, &row) {
            entries.push(row);
        }
    }
    entries.sort_by_key(|row| row.create_revision);
    Ok((entries, rows.finish().await?.revision))
}

fn is_entry(queue: &Queue, row: &Row) -> bool {
    queue.is_waiter_key(&row.key, row.lease, row.version)
}

/// A read of the oldest key in a wait queue's key range, which may be an unrelated key.
fn first(queue: &Queue) -> Read {
    all_keys(queue).get().sort(Sort::CreateRevision).limit(1)
}

/// The key range of a queue.
fn all_keys(queue: &Queue) -> Keys {
    range(&*queue.from, &*queue.to)
}

/// Waits for a change to `keys` after a revision. May return spuriously, so the caller must
/// recheck.
fn wait_for_change<'a>(client: &'a Client, keys: &'a Keys, after: Revision) -> Boxed<'a, ()> {
    Box::pin(async move {
        let limit = WATCH_START_TIMEOUT + 4 * client.inner.routes.rtt();
        let short_timeout = client.with_timeout(client.timeout().min(limit));
        match short_timeout.watch(keys.clone()).since(after + 1).start().await {
            // Ignore watch errors, because the caller rereads the keys in any case.
            Ok(mut changes) => drop(changes.next().await),
            Err(_) => sleep(POLL).await,
        }
    })
}

/// The delay between retries while the cluster is unavailable.
const RETRY: Duration = Duration::from_millis(100);
/// How long a node may take to start a watch before the caller rechecks the queue, in addition to
/// four round trips, which are long at an overloaded node.
const WATCH_START_TIMEOUT: Duration = Duration::from_secs(2);
/// The polling interval if the cluster rejects watches.
const POLL: Duration = Duration::from_millis(50);
