//! The wait queue behind locks and elections. Clients are ordered by their keys' create revision.
//!
//! Key names and ordering match those of the etcd client libraries ([`Queue`]), so all clients
//! share one queue. A client that cancels its request is removed from the queue.

use std::convert::Infallible;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::sleep;

use super::watch::event;
use super::{Call, Result, errors, keys, lease, pb};
use crate::api::etcd::messages::mvccpb::Event;
use crate::api::subscription::Subscription;
use crate::auth::{Access, Verb};
use crate::proto::client::{ChangeKinds, Refusal, Watch};
use crate::proto::command::Revision;
use crate::proto::lease::LeaseId;
use crate::proto::queue::Queue;
use crate::proto::range::KeyRange;
use crate::proto::txn::{Compare, NewLease, NewValue, Operand, Relation, Step, Txn};
use crate::store::{Range, Reader, Row};

/// A client's entry in the queue of a lock or an election.
pub(crate) struct QueueEntry {
    call: Call,
    queue: Queue,
    pub(crate) key: Bytes,
    pub(crate) lease: i64,
    /// Whether the server created the lease, and so must keep it alive while the client waits.
    has_new_lease: bool,
    /// The create revision of the entry's key.
    pub(crate) created: Revision,
    /// The value of the entry's key.
    pub(crate) value: Bytes,
    /// The revision at which this client's key in the queue was created, or found to exist.
    at: Revision,
    /// Whether the client is still waiting, in which case dropping the entry deletes its key.
    is_waiting: bool,
}

impl QueueEntry {
    /// Appends an entry to the queue, or finds the one that the lease already has. If `lease` is 0,
    /// creates a lease, which the client must keep alive once it is first in the queue.
    pub(crate) async fn enqueue(
        call: &Call,
        name: &[u8],
        lease: i64,
        value: &[u8],
    ) -> Result<QueueEntry> {
        let queue = Queue::of(name);
        // Whether the client has to wait depends on all keys of the queue.
        call.confirm_auth().await?;
        let accesses = [Access::range(Verb::Read, queue.keys())];
        call.caller.authorize(&accesses).map_err(errors::of_read)?;
        let has_new_lease = lease == 0;
        let lease = lease_or_new(call, lease).await?;
        let id = LeaseId(lease as u64);
        let key = queue.waiter_key(id);
        keys::check(&key)?;
        let value = NewValue::Set(value);
        let lease_of_key = NewLease::Attach(id);
        let put = Step::Put { key: &key, value, lease: lease_of_key, previous: false };
        let (_, reader, at) = write_if(call, &key, Revision(0), put).await?;
        let row = reader.row(&key, at).ok_or(errors::LEASE_UNKNOWN)?;
        let created = row.create_revision;
        let value = Bytes::copy_from_slice(row.value);
        let call = call.clone();
        let key = key.clone().into();
        Ok(QueueEntry {
            call,
            queue,
            key,
            lease,
            has_new_lease,
            created,
            value,
            at,
            is_waiting: true,
        })
    }

    /// Waits until the entry is first in the queue, and returns a revision at which it is first.
    /// Returns `None` if its key has been deleted.
    pub(crate) async fn wait_until_first(&mut self) -> Result<Option<Revision>> {
        let call = self.call.clone();
        let lease = self.has_new_lease.then_some(self.lease);
        tokio::select! {
            first = self.wait() => first,
            never = renew_lease(&call, lease) => match never {},
        }
    }

    async fn wait(&mut self) -> Result<Option<Revision>> {
        let mut has_waited = false;
        loop {
            // Wait until the local store has this entry's key. Just after a snapshot is installed,
            // the store may be older, and so lack the entries ahead of this one.
            let view = self.call.with_new_deadline().catch_up(self.created).await?;
            let at = view.at;
            let Some(before) = self.predecessor(&view.reader, at) else { break };
            drop(view);
            let keys = KeyRange::key(&before);
            let mut end = subscribe(&self.call, keys, at.next(), ChangeKinds::Deletes).await?;
            next_events(&self.call, &mut end).await?;
            has_waited = true;
        }
        if !has_waited {
            self.is_waiting = false;
            return Ok(Some(self.at));
        }
        let view = self.call.with_new_deadline().read_view(&[], false).await?;
        let own = view.reader.row(&self.key, view.at);
        self.is_waiting = false;
        Ok(own.filter(|own| own.create_revision == self.created).map(|_| view.at))
    }

    /// Returns the key of the entry immediately ahead of this one.
    fn predecessor(&self, reader: &Reader, at: Revision) -> Option<Vec<u8>> {
        let all = entries(&self.queue, reader, at);
        let earlier = all.filter(|entry| entry.create_revision < self.created);
        earlier.max_by_key(|entry| entry.create_revision).map(|entry| entry.key.to_vec())
    }
}

impl Drop for QueueEntry {
    fn drop(&mut self) {
        let Ok(runtime) = tokio::runtime::Handle::try_current() else { return };
        if self.is_waiting {
            let call = self.call.with_new_deadline();
            let key = self.key.clone();
            let created = self.created;
            runtime.spawn(async move {
                let delete = Step::Delete { keys: KeyRange::key(&key), previous: false };
                // If the delete fails, the key is removed when its lease expires.
                let _ = write_if(&call, &key, created, delete).await;
            });
        }
    }
}

/// Returns all entries of a queue, in key order.
pub(crate) fn entries<'r>(
    queue: &'r Queue,
    reader: &'r Reader,
    at: Revision,
) -> impl Iterator<Item = Row<'r>> {
    let rows = reader.scan(Range::of(&queue.keys()), at);
    rows.filter(|row| queue.is_waiter_key(row.key, LeaseId(row.lease), row.version))
}

/// Renews the lease, if there is one, while its client waits. Never returns.
async fn renew_lease(call: &Call, lease: Option<i64>) -> Infallible {
    loop {
        sleep(Duration::from_secs(LEASE_TTL_S as u64 / 3)).await;
        if let Some(lease) = lease {
            let id = LeaseId(lease as u64);
            // Ignore a failed renewal: the next one, a third of the TTL later, is still in time.
            let _ = lease::renew(&call.with_new_deadline(), id).await;
        }
    }
}

/// Returns `lease`, or grants a new lease if it is 0. The client must then keep the new lease
/// alive.
pub(crate) async fn lease_or_new(call: &Call, lease: i64) -> Result<i64> {
    if lease != 0 {
        return Ok(lease);
    }
    let request = pb::LeaseGrantRequest { ttl: LEASE_TTL_S, id: 0 };
    Ok(lease::grant(call.clone(), request).await?.id)
}

/// Applies `step` if the key's create revision is `created` (0 if the key must not exist). Returns
/// whether the step was applied, a reader, and the revision after the transaction.
pub(crate) async fn write_if(
    call: &Call,
    key: &[u8],
    created: Revision,
    step: Step<'_>,
) -> Result<(bool, Reader, Revision)> {
    let operand = Operand::CreateRevision(created.0);
    let compare = Compare { keys: KeyRange::key(key), relation: Relation::Equal, operand };
    let condition = Step::If { compares: vec![compare], then: 1, otherwise: 0 };
    let txn = Txn { steps: vec![condition, step] };
    lease::check_txn(call, &txn).await?;
    let (_, view, done) = call.transact(txn).await?;
    Ok((done.has_changed, view.reader, done.revision))
}

/// Subscribes to changes of these keys, starting at revision `from`.
pub(crate) async fn subscribe(
    call: &Call,
    keys: KeyRange<'_>,
    from: Revision,
    kinds: ChangeKinds,
) -> Result<Subscription> {
    let watch = Watch { keys, from: Some(from.0), previous: false, kinds };
    let started = Subscription::start(call.service(), &call.caller, &watch).await;
    started.map_err(errors::of_read)
}

/// Waits for the next changes. The result is never empty.
pub(crate) async fn next_events(call: &Call, keys: &mut Subscription) -> Result<Vec<Event>> {
    loop {
        let events: Vec<Event> = match keys.read(call.service(), &call.caller, |news, _| {
            news.changes.iter().map(|change| event(change, false)).collect()
        }) {
            Ok(events) => events,
            Err(Refusal::NotLeader { .. }) if call.requires_leader => {
                return Err(errors::NO_LEADER.into());
            }
            // As in etcd, keep waiting for the lock or election while the cluster has no leader.
            Err(Refusal::NotLeader { .. }) => {
                sleep(LEADER_POLL_INTERVAL).await;
                continue;
            }
            Err(refusal) => return Err(errors::of_read(refusal)),
        };
        // Recheck permissions after the read, so that no event newer than a revocation is sent.
        call.recheck_auth()?;
        if !events.is_empty() {
            return Ok(events);
        }
        keys.changed().await;
    }
}

/// The TTL of a lease that the server creates for a client, in seconds.
const LEASE_TTL_S: i64 = 60;
/// How often a waiting call checks whether the cluster has a leader again.
const LEADER_POLL_INTERVAL: Duration = Duration::from_millis(100);
