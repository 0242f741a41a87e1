//! The wait queue behind locks and elections. Clients are ordered by their keys' create revision.
//!
//! Key names and ordering are the same as in the etcd client libraries ([`Queue`]), so all clients
//! share one queue.
//!
//! # Invariants
//!
//! - A call that is canceled or fails deletes its key, even if the key's write commits later.
//! - That delete never releases a lock that the client has acquired by retrying with the same
//!   lease, on any node: the retry rewrites the key, and the delete applies only to an unmodified
//!   key.

use std::convert::Infallible;
use std::time::Duration;

use bytes::Bytes;
use scopeguard::ScopeGuard;
use tokio::runtime::Handle;
use tokio::time::{Instant, sleep, timeout_at};

use super::{Call, Result, errors, keys, lease, pb};
use crate::api::etcd::keys::event;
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
use crate::task::Boxed;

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
    /// The revision that last modified the entry's key, as far as this call knows.
    modified: Revision,
    /// The revision at which this client's key in the queue was created, or found to exist.
    at: Revision,
    /// Whether dropping the entry deletes its key. Never set if the client may hold the lock.
    is_waiting: bool,
}

impl QueueEntry {
    /// Appends an entry to the queue, or adopts the one that the lease already has. If `lease` is
    /// 0, creates a lease, which the client must keep alive once it is first in the queue. Only the
    /// entries of an election have a `value`.
    pub(crate) async fn enqueue(
        call: &Call,
        name: &[u8],
        lease: i64,
        value: Option<&[u8]>,
    ) -> Result<QueueEntry> {
        let queue = Queue::of(name);
        // Whether the client has to wait depends on all keys of the queue.
        call.confirm_auth().await?;
        let accesses = [Access::range(Verb::Read, queue.keys())];
        call.caller.authorize(&accesses).map_err(errors::of_read)?;
        let has_new_lease = lease == 0;
        let lease = lease_or_new(call, lease).await?;
        let key = Bytes::from(queue.waiter_key(LeaseId(lease as u64)));
        keys::check(&key)?;
        loop {
            let entry = QueueEntry {
                call: call.clone(),
                queue: queue.clone(),
                key: key.clone(),
                lease,
                has_new_lease,
                created: Revision(0),
                modified: Revision(0),
                at: Revision(0),
                is_waiting: false,
            };
            let bytes = key.len() + value.map_or(0, <[u8]>::len);
            let create = Box::pin(entry.create(value.map(<[u8]>::to_vec)));
            let (mut entry, needs_rewrite) = complete_if_canceled(call, bytes, create).await?;
            if !needs_rewrite || entry.rewrite(value).await? {
                return Ok(entry);
            }
        }
    }

    /// Creates the key unless it exists. Also returns whether the key must be rewritten, because it
    /// has another value or a canceled call may be about to delete it.
    async fn create(mut self, value: Option<Vec<u8>>) -> Result<(QueueEntry, bool)> {
        let put = self.put(NewValue::Set(value.as_deref().unwrap_or_default()));
        let call = with_cleanup_deadline(&self.call);
        let (is_new, reader, at) = write_if(&call, &self.key, Revision(0), put).await?;
        let row = reader.row(&self.key, at).ok_or(errors::LEASE_UNKNOWN)?;
        (self.created, self.modified, self.at) = (row.create_revision, row.revision, at);
        self.is_waiting = is_new;
        let has_value = value.is_none_or(|value| row.value == value);
        let is_settled = is_new || has_value && call.shared.waiters.was_granted(self.created);
        Ok((self, !is_settled))
    }

    /// Rewrites an existing key, which keeps its position. Returns `false` if it has been deleted.
    async fn rewrite(&mut self, value: Option<&[u8]>) -> Result<bool> {
        let put = self.put(value.map_or(NewValue::Keep, NewValue::Set));
        let (exists, _, at) = write_if(&self.call, &self.key, self.created, put).await?;
        self.modified = at;
        Ok(exists)
    }

    fn put<'a>(&'a self, value: NewValue<'a>) -> Step<'a> {
        let lease = NewLease::Attach(LeaseId(self.lease as u64));
        Step::Put { key: &self.key, value, lease, previous: false }
    }

    /// Waits until the entry is first in the queue, and returns a revision at which it is first.
    /// Returns `None` if its key has been deleted.
    pub(crate) async fn wait_until_first(&mut self) -> Result<Option<Revision>> {
        let call = self.call.clone();
        let lease = self.has_new_lease.then_some(self.lease);
        let first = tokio::select! {
            first = self.wait() => first?,
            never = renew_lease(call.clone(), lease) => match never {},
        };
        self.is_waiting = false;
        Ok(first.inspect(|_| call.shared.waiters.record_grant(self.created)))
    }

    async fn wait(&mut self) -> Result<Option<Revision>> {
        let mut has_waited = false;
        loop {
            // Wait until the local store has this entry's key. Just after a snapshot is installed,
            // the store may be older, and so lack the entries ahead of this one.
            let view = self.call.with_new_deadline().wait_for_revision(self.created).await?;
            let at = view.at;
            let Some(before) = self.predecessor(&view.reader, at) else { break };
            drop(view);
            self.is_waiting = true;
            let keys = KeyRange::key(&before);
            let mut end = subscribe(&self.call, keys, at.next(), ChangeKinds::Deletes).await?;
            next_events(&mut self.call, &mut end).await?;
            let accesses =
                [Access::range(Verb::Read, self.queue.keys()), Access::key(Verb::Write, &self.key)];
            self.call.caller.authorize(&accesses).map_err(errors::of_read)?;
            has_waited = true;
        }
        if !has_waited {
            return Ok(Some(self.at));
        }
        let view = self.call.with_new_deadline().read_view(&[], false).await?;
        let own = view.reader.row(&self.key, view.at);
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
        let Ok(runtime) = Handle::try_current() else { return };
        if self.is_waiting {
            let permit = self.call.shared.waiters.reserve_cleanup(self.key.len());
            let call = match permit {
                Some(_) => with_cleanup_deadline(&self.call),
                None => self.call.with_new_deadline(),
            };
            let key = self.key.clone();
            let unchanged = Operand::Revision(self.modified.0);
            runtime.spawn(async move {
                let delete = Step::Delete { keys: KeyRange::key(&key), previous: false };
                // If the delete fails, the key is removed when its lease expires.
                let _ = write_if_equal(&call, &key, unchanged, delete).await;
                drop(permit);
            });
        }
    }
}

/// Awaits a write of this size until the call's deadline. If the call is canceled or times out
/// first, the write may still commit, so a task completes it and drops its result.
async fn complete_if_canceled<T: 'static>(
    call: &Call,
    bytes: usize,
    write: Boxed<'static, Result<T>>,
) -> Result<T> {
    let mut write = scopeguard::guard(write, |write| {
        if let Ok(runtime) = Handle::try_current()
            && let Some(permit) = call.shared.waiters.reserve_cleanup(bytes)
        {
            runtime.spawn(async move {
                let result = write.await;
                // Dropping the result may need the same memory.
                drop((permit, result));
            });
        }
    });
    let result = timeout_at(call.deadline, &mut *write).await;
    let result = result.map_err(|_| errors::UNKNOWN_OUTCOME)?;
    drop(ScopeGuard::into_inner(write));
    result
}

fn with_cleanup_deadline(call: &Call) -> Call {
    Call { deadline: Instant::now() + CLEANUP_TIMEOUT, ..call.clone() }
}

/// Returns all entries of a queue, in key order. As in etcd, every key under the prefix is an
/// entry, however its client has named it.
pub(crate) fn entries<'r>(
    queue: &'r Queue,
    reader: &'r Reader,
    at: Revision,
) -> impl Iterator<Item = Row<'r>> {
    reader.scan(Range::of(&queue.keys()), at)
}

/// Renews the lease, if there is one, while its client waits. Never returns.
async fn renew_lease(mut call: Call, lease: Option<i64>) -> Infallible {
    loop {
        sleep(Duration::from_secs(LEASE_TTL_S as u64 / 3)).await;
        if let Some(lease) = lease
            && call.refresh_auth().is_ok()
        {
            let id = LeaseId(lease as u64);
            let until = call.with_new_deadline().deadline;
            // Ignore a failed renewal: the next one, a third of the TTL later, is still in time.
            let _ = call.service().renew_leases(&call.caller, &[id], until).await;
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
    write_if_equal(call, key, Operand::CreateRevision(created.0), step).await
}

async fn write_if_equal(
    call: &Call,
    key: &[u8],
    operand: Operand<'_>,
    step: Step<'_>,
) -> Result<(bool, Reader, Revision)> {
    let compare = Compare { keys: KeyRange::key(key), relation: Relation::Equal, operand };
    let condition = Step::If { compares: vec![compare], then: 1, otherwise: 0 };
    let txn = Txn { steps: vec![condition, step] };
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
    let mut subscription = started.map_err(errors::of_read)?;
    subscription.watching.watcher.ignore_compactions_after(from);
    Ok(subscription)
}

/// Waits for the next changes. The result is never empty.
pub(crate) async fn next_events(call: &mut Call, keys: &mut Subscription) -> Result<Vec<Event>> {
    loop {
        let events: Vec<Event> = match keys.read(call.service(), &call.caller, |news, _| {
            news.changes.iter().map(event).collect::<Result<_>>()
        }) {
            Ok(events) => events?,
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
        call.refresh_auth()?;
        let accesses = [Access::range(Verb::Read, keys.watching.watcher.keys())];
        call.caller.authorize(&accesses).map_err(errors::of_read)?;
        if !events.is_empty() {
            return Ok(events);
        }
        // Watches are woken only once when the leader is lost, which may have preceded the read.
        if call.service().read_changes().is_ok() {
            keys.changed().await;
        }
    }
}

/// The TTL of a lease that the server creates for a client, in seconds.
const LEASE_TTL_S: i64 = 60;
/// How long the cleanup of a canceled call waits for a quorum. Leases do not expire without one.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(3600);
/// How often a waiting call checks whether the cluster has a leader again.
const LEADER_POLL_INTERVAL: Duration = Duration::from_millis(100);
