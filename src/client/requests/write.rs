//! Writes to keys, and the sessions and sequence numbers that apply every write exactly once.
//!
//! Each sequence number identifies one operation. A write is retried under a new session only if it
//! was definitely not applied under the old one: the cluster rejected the session as unknown or
//! was replaced, and no earlier attempt has an unknown outcome. Otherwise the caller gets
//! [`Error::Unknown`] (Raft thesis 6.3).
//!
//! A client's first write uses a random ID instead of a session, so a client that writes only once
//! costs one log entry and one round trip.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use tokio::sync::OnceCell;
use tokio::time::{Instant, sleep, timeout_at};
use tracing::{Instrument, debug_span};

use super::session::{Seq, Session, SessionSlot};
use crate::client::connections::dial_error::Target;
use crate::client::connections::response::Response;
use crate::client::connections::retry::{self, Attempts, Exchange, Request, random_u64};
use crate::client::connections::timeline::Binding;
use crate::client::data::rows::{Row, Value};
use crate::client::data::steps::{
    Action, Put, StepResult, Transacted, Txn, attached, dedicated_lease,
};
use crate::client::{
    Client, Condition, Deleted, Error, Keys, LeaseId, Revision, check_key, key, unexpected,
};
use crate::proto::command::{Command, Op, Outcome, SessionId};
use crate::proto::frame::FrameKind;
use crate::proto::limits::{FRAME_OVERHEAD_BYTES_MAX, VALUE_BYTES_CEILING};
use crate::proto::migration::MigrationOp;
use crate::proto::txn::{self, Compare, NewLease, Operand, Step};
use crate::task::Boxed;

const SESSION_FULL_WAIT: Duration = Duration::from_millis(20);
/// The estimated encoding overhead of one transaction step.
const STEP_BYTES: usize = 16;
/// The space in a frame for what the client and the nodes add to an operation.
const ENVELOPE_BYTES_MAX: usize = 8 << 10;

impl Client {
    /// Sets a key to a value.
    ///
    /// ```no_run
    /// # use quicraft::client::{Client, Error};
    /// # async fn example(client: Client) -> Result<(), Error> {
    /// let revision = client.put("greeting", "hello").await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// Any [`Error`]. Use [`Error::may_have_happened`] to check whether the write may nevertheless
    /// have been applied.
    pub async fn put(
        &self,
        key: impl AsRef<[u8]>,
        value: impl AsRef<[u8]>,
    ) -> Result<Revision, Error> {
        let op = Op::Put { key: key.as_ref(), value: value.as_ref() };
        Ok(self.apply(&op, FrameKind::Write, Response::written).await?.revision)
    }

    /// Appends to a key's value, treating a missing key as empty.
    ///
    /// ```no_run
    /// # use quicraft::client::{Client, Error};
    /// # async fn example(client: Client) -> Result<(), Error> {
    /// client.append("journal", "started\n").await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// As [`Client::put`].
    pub async fn append(
        &self,
        key: impl AsRef<[u8]>,
        value: impl AsRef<[u8]>,
    ) -> Result<Revision, Error> {
        let op = Op::Append { key: key.as_ref(), value: value.as_ref() };
        Ok(self.apply(&op, FrameKind::Write, Response::written).await?.revision)
    }

    /// Deletes a key.
    ///
    /// ```no_run
    /// # use quicraft::client::{Client, Error};
    /// # async fn example(client: Client) -> Result<(), Error> {
    /// if !client.delete("greeting").await?.existed {
    ///     println!("there was no such key");
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// As [`Client::put`]. A missing key is not an error.
    pub async fn delete(&self, key: impl AsRef<[u8]>) -> Result<Deleted, Error> {
        self.apply(&Op::Delete { key: key.as_ref() }, FrameKind::Write, Response::written).await
    }

    /// Discards the history before `revision`. The cluster also compacts automatically, according
    /// to the `history_age` and `history_revisions` settings.
    ///
    /// ```no_run
    /// # use quicraft::client::{Client, Error};
    /// # async fn example(client: Client) -> Result<(), Error> {
    /// let revision = client.delete("secret").await?.revision;
    /// client.compact(revision).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`Error::Compacted`] if `revision` is already compacted or is the oldest retained revision,
    /// [`Error::FutureRevision`] if it is in the future; otherwise as [`Client::put`].
    pub async fn compact(&self, revision: Revision) -> Result<(), Error> {
        let done = |done| matches!(done, Response::Outcome(Outcome::Done)).then_some(());
        self.apply(&Op::Compact { revision }, FrameKind::Write, done).await
    }

    /// Applies an operation. `take` extracts the result, or returns `None` for an unexpected
    /// response.
    pub(in crate::client) async fn apply<T>(
        &self,
        op: &Op<'_>,
        kind: FrameKind,
        take: fn(Response) -> Option<T>,
    ) -> Result<T, Error> {
        op.key().map_or(Ok(()), check_key)?;
        let limit = self.inner.routes.value_bytes_max().unwrap_or(VALUE_BYTES_CEILING as u64);
        let size = Size::of(op);
        if size.value as u64 > limit {
            return Err(Error::TooLarge { limit });
        }
        if !fits_in_frame(op, limit) {
            let reason =
                format!("a transaction's keys and values are limited to {limit} bytes (value_max)");
            return Err(Error::Invalid { reason });
        }
        let deadline = Instant::now() + self.timeout;
        let mut attempts = Attempts::default();
        let write = PendingWrite { op, kind, bytes: size.all };
        let span = debug_span!("quicraft_write", kind = name_of(op), bytes = size.all);
        let written = self.write_with_retry(&write, &mut attempts).instrument(span);
        let result = match timeout_at(deadline, written).await {
            Ok(Ok(done)) => conclude(op, done, take, &mut attempts.unresolved),
            Ok(Err(error)) => Err(error),
            Err(_) => return Err(attempts.timeout(&self.inner.routes)),
        };
        if result.is_err() && attempts.unresolved { Err(Error::Unknown) } else { result }
    }

    /// Retries a write until it has an outcome.
    fn write_with_retry<'a>(
        &'a self,
        write: &'a PendingWrite<'a>,
        attempts: &'a mut Attempts,
    ) -> Boxed<'a, Result<Response, Error>> {
        Box::pin(async move {
            let has_written = &self.inner.has_written;
            let is_first = !has_written.load(Relaxed) && !has_written.swap(true, Relaxed);
            if is_first && let Some(done) = self.write_sessionless(write, attempts).await? {
                return Ok(done);
            }
            let slot = self.inner.sessions.for_write(write.bytes);
            loop {
                let cell = Arc::clone(&slot.lock());
                let session = self.open_session(&cell, attempts).await?;
                let seq = session.take().await;
                let done = self.write_in_session(write, &seq, attempts).await?;
                if matches!(done, Response::Outcome(Outcome::SessionUnknown)) {
                    renew_session(slot, &cell);
                    if !attempts.unresolved {
                        continue;
                    }
                }
                return Ok(done);
            }
        })
    }

    /// Sends a write without a session. Returns `None` if a session is required, because the
    /// client's last known log index is too old or its principal has too many sessionless writes.
    async fn write_sessionless(
        &self,
        write: &PendingWrite<'_>,
        attempts: &mut Attempts,
    ) -> Result<Option<Response>, Error> {
        // The cluster deduplicates this write by `id`, which can be random as it keeps few IDs per
        // principal. Retries must reuse `id` and `since_index`: with a later log index, the cluster
        // could apply the write a second time after it has discarded the ID.
        let id = random_u64();
        let since_index = self.inner.routes.applied_index();
        let op = write.op;
        let encode = |body: &mut Vec<u8>| {
            crate::proto::encode(&Command::WriteOnce { id, since_index, op: op.clone() }, body);
        };
        let done = self.send_command(write.kind, write.bytes, &encode, None, attempts).await?;
        let needs_session =
            matches!(done, Response::Outcome(Outcome::SessionUnknown | Outcome::SessionFull));
        Ok((!needs_session || attempts.unresolved).then_some(done))
    }

    /// Retries a write under one sequence number until it has an outcome.
    async fn write_in_session(
        &self,
        write: &PendingWrite<'_>,
        seq: &Seq,
        attempts: &mut Attempts,
    ) -> Result<Response, Error> {
        let encode = |body: &mut Vec<u8>| {
            let command = Command::Write {
                session: seq.session.id,
                seq: seq.number,
                acked_below: seq.acked_below(),
                op: write.op.clone(),
            };
            crate::proto::encode(&command, body);
        };
        let session = Some(&seq.session.binding);
        loop {
            match self.send_command(write.kind, write.bytes, &encode, session, attempts).await {
                Ok(Response::Outcome(Outcome::SessionFull)) => sleep(SESSION_FULL_WAIT).await,
                Err(Error::ClusterReplaced { .. }) => {
                    return Ok(Response::Outcome(Outcome::SessionUnknown));
                }
                done => return done,
            }
        }
    }

    /// Sends a command to the leader. The response is an outcome or a transaction's results.
    async fn send_command(
        &self,
        kind: FrameKind,
        bytes: usize,
        encode: &(dyn Fn(&mut Vec<u8>) + Send + Sync),
        session: Option<&Binding>,
        attempts: &mut Attempts,
    ) -> Result<Response, Error> {
        let bindings = [self.binding.as_deref(), session];
        let exchange = Exchange::Single;
        let request = Request { kind, exchange, to: Target::Leader, bytes, encode, bindings };
        let response = retry::send_with_retry(&self.inner.routes, &request, attempts).await?;
        match response.first {
            done @ (Response::Outcome(_) | Response::Transacted(_)) => Ok(done),
            _ => {
                attempts.unresolved = true;
                Err(unexpected(response.node_id, "a write"))
            }
        }
    }

    /// Returns the session in `cell`, opening it if necessary. If a retry opens a duplicate
    /// session, the first one is simply left idle.
    async fn open_session(
        &self,
        cell: &OnceCell<Arc<Session>>,
        attempts: &mut Attempts,
    ) -> Result<Arc<Session>, Error> {
        if let Some(session) = cell.get() {
            return Ok(Arc::clone(session));
        }
        let open = || async {
            // An unknown outcome of opening the session does not make the write's outcome unknown.
            let mut opening = Attempts::default();
            let encode = |body: &mut Vec<u8>| crate::proto::encode(&Command::OpenSession, body);
            let binding = Binding::default();
            match self
                .send_command(FrameKind::Write, 0, &encode, Some(&binding), &mut opening)
                .await?
            {
                Response::Outcome(Outcome::SessionOpened(id)) => {
                    Ok(Arc::new(Session::new(id, binding)))
                }
                _ => Err(unexpected(self.leader().unwrap_or(0), "a request to open a session")),
            }
        };
        attempts.last.get_or_insert_with(|| "waiting for a leader to open a session".into());
        let session = cell.get_or_try_init(open).await?;
        attempts.last = None;
        Ok(Arc::clone(session))
    }

    /// Closes the sessions, on a best-effort basis. Otherwise they expire after an idle hour.
    pub(in crate::client) async fn close_sessions(&self) {
        let sessions = &self.inner.sessions;
        tokio::join!(self.close_session(&sessions.small), self.close_session(&sessions.bulk));
    }

    async fn close_session(&self, slot: &SessionSlot) {
        let cell = std::mem::take(&mut *slot.lock());
        let Some(session) = cell.get() else { return };
        let id = session.id;
        let encode =
            move |body: &mut Vec<u8>| crate::proto::encode(&Command::CloseSession(id), body);
        let mut attempts = Attempts::default();
        // Ignore errors: the session is either already closed or will expire.
        let _ = self
            .send_command(FrameKind::Write, 0, &encode, Some(&session.binding), &mut attempts)
            .await;
    }

    /// The session of this client's small writes, if one is open.
    #[cfg_attr(not(interior), doc(hidden))]
    pub fn session(&self) -> Option<SessionId> {
        self.inner.sessions.small.lock().get().map(|session| session.id)
    }

    /// Starts a single-key write with conditions or options. Finish it with [`Write::put`],
    /// [`Write::append`] or [`Write::delete`].
    ///
    /// ```no_run
    /// # use quicraft::client::{Client, Error};
    /// # async fn example(client: Client) -> Result<(), Error> {
    /// client.write("owner").if_value("ann").put("bob").await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn write(&self, key: impl Into<Vec<u8>>) -> Write<'_> {
        let key = key.into();
        Write { client: self, key, conditions: Vec::new(), lease: None, previous: false }
    }

    /// Deletes the keys atomically, at a single revision.
    ///
    /// ```no_run
    /// # use quicraft::client::{Client, Error};
    /// # async fn example(client: Client) -> Result<(), Error> {
    /// use quicraft::client::prefix;
    ///
    /// let removed = client.delete_keys(prefix("tmp/")).await?;
    /// println!("deleted {} keys", removed.count);
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// As [`Client::put`].
    pub async fn delete_keys(&self, keys: impl Into<Keys>) -> Result<Removed, Error> {
        removed(self.txn().then(keys.into().delete()).commit().await?)
    }
}

/// Discards the session `old` so that the next write opens one, unless it was already replaced.
fn renew_session(slot: &SessionSlot, old: &Arc<OnceCell<Arc<Session>>>) {
    let mut cell = slot.lock();
    if Arc::ptr_eq(&cell, old) {
        *cell = Arc::default();
    }
}

/// Converts the cluster's final response to the write's result. Sets `unresolved` if the write
/// failed but an earlier attempt may have been applied.
fn conclude<T>(
    op: &Op<'_>,
    done: Response,
    take: fn(Response) -> Option<T>,
    unresolved: &mut bool,
) -> Result<T, Error> {
    if let Response::Outcome(outcome) = done {
        // With these outcomes, the cluster rejected this attempt and cannot determine whether an
        // earlier attempt of the same write was applied.
        let is_lost = matches!(
            outcome,
            Outcome::SequenceStale | Outcome::SessionUnknown | Outcome::SessionFull
        );
        *unresolved = is_lost;
        if is_lost {
            return Err(Error::Unknown);
        }
        if let Some(error) = Error::from_outcome(outcome, op.key().map_or(0, <[u8]>::len)) {
            return Err(error);
        }
    }
    let result = take(done);
    *unresolved = result.is_none();
    result.ok_or(Error::Unknown)
}

/// A write that is being sent.
struct PendingWrite<'a> {
    op: &'a Op<'a>,
    kind: FrameKind,
    /// A lower estimate of the encoded size.
    bytes: usize,
}

/// The size of an operation in bytes.
pub(in crate::client) struct Size {
    /// The length of the longest value that is put or appended.
    pub(in crate::client) value: usize,
    /// The total length of all keys and values.
    pub(in crate::client) all: usize,
}

impl Size {
    pub(in crate::client) fn of(op: &Op<'_>) -> Size {
        match op {
            Op::Put { key, value } | Op::Append { key, value } => {
                Size { value: value.len(), all: key.len() + value.len() }
            }
            Op::Delete { key } => Size { value: 0, all: key.len() },
            Op::Migrate {
                op: MigrationOp::Stage { part, .. } | MigrationOp::Apply { part, .. },
                ..
            } => Size { value: 0, all: part.len() },
            Op::Transact(txn) => Size::of_txn(txn),
            Op::GrantLease { .. }
            | Op::RevokeLease { .. }
            | Op::RevokeUnused { .. }
            | Op::Compact { .. }
            | Op::Migrate { .. }
            | Op::PutCompressed { .. }
            | Op::AddDictionary { .. }
            | Op::Users(_) => Size { value: 0, all: 0 },
        }
    }

    fn of_txn(txn: &txn::Txn<'_>) -> Size {
        let of_compare = |compare: &Compare<'_>| match compare.operand {
            Operand::Value(value) => compare.keys.from.len() + value.len(),
            _ => compare.keys.from.len(),
        };
        let mut size = Size { value: 0, all: 0 };
        for step in &txn.steps {
            size.all += STEP_BYTES
                + match step {
                    Step::If { compares, .. } => compares.iter().map(of_compare).sum(),
                    Step::Put { key, value, .. } => {
                        size.value = size.value.max(value.plain_bytes());
                        key.len() + value.plain_bytes()
                    }
                    Step::Delete { keys, .. } => keys.from.len(),
                    Step::Select(select) => select.keys.from.len(),
                };
        }
        size
    }
}

/// Whether a node whose values have at most `limit` bytes accepts the frame of an operation.
fn fits_in_frame(op: &Op<'_>, limit: u64) -> bool {
    let bytes = postcard::serialize_with_flavor(op, postcard::ser_flavors::Size::default());
    let bytes_max = limit + (FRAME_OVERHEAD_BYTES_MAX - ENVELOPE_BYTES_MAX) as u64;
    bytes.is_ok_and(|bytes| bytes as u64 <= bytes_max)
}

/// The name of an operation in traces.
fn name_of(op: &Op<'_>) -> &'static str {
    match op {
        Op::Put { .. } | Op::PutCompressed { .. } => "put",
        Op::AddDictionary { .. } => "dictionary",
        Op::Delete { .. } => "delete",
        Op::Append { .. } => "append",
        Op::Transact(_) => "transact",
        Op::GrantLease { .. } => "grant",
        Op::RevokeLease { .. } => "revoke",
        Op::Compact { .. } => "compact",
        Op::Users(_) => "users",
        Op::Migrate { .. } => "migrate",
        Op::RevokeUnused { .. } => "revoke_unused",
    }
}

/// A builder for a single-key write, created by [`Client::write`].
///
/// ```no_run
/// # async fn example(client: quicraft::client::Client) -> Result<(), quicraft::client::Error> {
/// use quicraft::client::Error;
///
/// match client.write("owner").if_absent().put("ann").await {
///     Ok(written) => println!("ann owns it since revision {}", written.revision),
///     Err(Error::ConditionFailed { found }) => println!("it has an owner: {found:?}"),
///     Err(error) => return Err(error),
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
#[must_use = "a write does nothing until `put`, `append` or `delete` is called"]
pub struct Write<'c> {
    client: &'c Client,
    key: Vec<u8>,
    conditions: Vec<Condition>,
    /// The lease to set. With `None`, a put clears the key's lease and an append keeps it.
    lease: Option<NewLease>,
    previous: bool,
}

/// The result of a write.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Written {
    /// The revision of the write.
    pub revision: Revision,
    /// The previous value, if it was requested and the key existed.
    pub previous: Option<Value>,
    /// The lease that [`Write::ttl`] created for the key, or [`LeaseId::NONE`].
    pub own_lease: LeaseId,
}

/// The result of deleting a key or a range of keys.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Removed {
    /// The revision of the delete, or the current revision if nothing was deleted.
    pub revision: Revision,
    /// The number of deleted keys.
    pub count: u64,
    /// The previous values of the deleted keys, if they were requested.
    pub previous: Vec<Row>,
}

impl<'a> Write<'a> {
    /// Writes only if the key does not exist.
    pub fn if_absent(self) -> Self {
        self.when(Keys::is_missing)
    }

    /// Writes only if the key exists.
    pub fn if_exists(self) -> Self {
        self.when(Keys::exists)
    }

    /// Writes only if the key was last modified at this revision.
    pub fn if_revision(self, revision: Revision) -> Self {
        self.when(|key| key.has_revision(revision))
    }

    /// Writes only if the key has this value (compare-and-swap).
    pub fn if_value(self, value: impl Into<Vec<u8>>) -> Self {
        self.when(|key| key.has_value(value))
    }

    /// Adds an arbitrary condition. The write happens only if all conditions hold.
    pub fn when(mut self, condition: impl FnOnce(&Keys) -> Condition) -> Self {
        self.conditions.push(condition(&key(&*self.key)));
        self
    }

    /// Attaches the key to an existing lease.
    pub fn lease(mut self, lease: LeaseId) -> Self {
        self.lease = Some(attached(lease));
        self
    }

    /// Expires the key after `ttl`, rounded up to whole seconds (minimum 2). The key gets a
    /// dedicated lease, which is revoked when the key is deleted or overwritten without it.
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.lease = Some(dedicated_lease(ttl));
        self
    }

    /// Keeps the key's current lease, if any. The key must exist.
    pub fn keep_lease(mut self) -> Self {
        self.lease = Some(NewLease::Keep);
        self
    }

    /// Returns the previous value in the result.
    pub fn previous(mut self) -> Self {
        self.previous = true;
        self
    }

    /// Sets the key to a value.
    ///
    /// ```no_run
    /// # use quicraft::client::{Client, Error};
    /// # async fn example(client: Client) -> Result<(), Error> {
    /// use std::time::Duration;
    ///
    /// client.write("session/ann").ttl(Duration::from_secs(30)).put("active").await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`Error::ConditionFailed`] with the current value if a condition does not hold,
    /// [`Error::LeaseUnknown`] if the lease no longer exists; otherwise as [`Client::put`].
    pub async fn put(self, value: impl Into<Vec<u8>>) -> Result<Written, Error> {
        let put = key(&*self.key).put(value);
        self.commit_put(put).await
    }

    /// Appends to the key's value, treating a missing key as empty.
    ///
    /// ```no_run
    /// # use quicraft::client::{Client, Error};
    /// # async fn example(client: Client) -> Result<(), Error> {
    /// client.write("journal").if_exists().append("stopped\n").await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// As [`Write::put`].
    pub async fn append(self, value: impl Into<Vec<u8>>) -> Result<Written, Error> {
        let append = key(&*self.key).append(value);
        self.commit_put(append).await
    }

    /// Deletes the key.
    ///
    /// ```no_run
    /// # use quicraft::client::{Client, Error};
    /// # async fn example(client: Client) -> Result<(), Error> {
    /// client.write("owner").if_value("ann").delete().await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// As [`Write::put`].
    pub async fn delete(self) -> Result<Removed, Error> {
        let delete = key(&*self.key).delete();
        let delete = if self.previous { delete.previous() } else { delete };
        removed(self.commit(delete.into()).await?.0)
    }

    async fn commit_put(self, put: Put) -> Result<Written, Error> {
        let lease = self.lease.unwrap_or(put.lease);
        let put = Put { lease, previous: self.previous, ..put };
        let (Transacted { revision, results, .. }, leases) = self.commit(put.into()).await?;
        match results.as_deref() {
            Some([StepResult::Put { previous }]) => Ok(Written {
                revision,
                previous: previous.clone().map(Value::from),
                own_lease: leases.first().copied().unwrap_or_default(),
            }),
            _ => Err(Error::ResultsLost { revision }),
        }
    }

    /// Executes the action in a transaction that is guarded by the conditions.
    fn commit(self, action: Action) -> Boxed<'a, Result<(Transacted, Vec<LeaseId>), Error>> {
        Box::pin(async move {
            check_key(&self.key)?;
            let mut txn = Txn { conditions: self.conditions, ..Txn::new() }.then(action);
            if !txn.conditions.is_empty() {
                txn = txn.otherwise(key(&*self.key).get());
            }
            let (done, leases) = self.client.transact_at(&txn, Target::Leader).await?;
            if done.succeeded {
                return Ok((done, leases));
            }
            let found = if done.results.is_some() {
                done.rows(0).first().cloned().map(Value::from)
            } else {
                // The value that failed the condition has been compacted, or is too large.
                self.client.get(&self.key).await?
            };
            Err(Error::ConditionFailed { found })
        })
    }
}

fn removed(done: Transacted) -> Result<Removed, Error> {
    let revision = done.revision;
    match done.results.into_iter().flatten().next() {
        Some(StepResult::Deleted { count, previous }) => Ok(Removed { revision, count, previous }),
        _ => Err(Error::ResultsLost { revision }),
    }
}
