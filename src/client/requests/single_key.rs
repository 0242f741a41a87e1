//! Single-key writes with options: conditions, a lease, or returning the previous value.
//!
//! ```no_run
//! # async fn example(client: quicraft::client::Client) -> Result<(), quicraft::client::Error> {
//! use quicraft::client::Error;
//!
//! match client.write("owner").if_absent().put("ann").await {
//!     Ok(written) => println!("ann owns it since revision {}", written.revision),
//!     Err(Error::ConditionFailed { found }) => println!("it has an owner: {found:?}"),
//!     Err(error) => return Err(error),
//! }
//! # Ok(())
//! # }
//! ```

use std::time::Duration;

use crate::client::connections::dial_error::Target;
use crate::client::data::results::{StepResult, Transacted};
use crate::client::data::rows::{Row, Value};
use crate::client::data::steps::{Action, Put, Txn, attached, dedicated_lease};
use crate::client::{Client, Condition, Error, Keys, LeaseId, Revision, check_key, key};
use crate::proto::txn::NewLease;
use crate::task::Boxed;

/// A builder for a single-key write, created by [`Client::write`].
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

impl Client {
    /// Starts a single-key write with conditions or options. Finish it with [`Write::put`],
    /// [`Write::append`] or [`Write::delete`].
    pub fn write(&self, key: impl Into<Vec<u8>>) -> Write<'_> {
        let key = key.into();
        let conditions = Vec::new();
        Write { client: self, key, conditions, lease: None, previous: false }
    }

    /// Deletes the keys atomically, at a single revision.
    ///
    /// # Errors
    /// As [`Client::put`].
    pub async fn delete_keys(&self, keys: impl Into<Keys>) -> Result<Removed, Error> {
        removed(self.txn().then(keys.into().delete()).commit().await?)
    }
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
    /// # Errors
    /// [`Error::ConditionFailed`] with the current value if a condition does not hold,
    /// [`Error::LeaseUnknown`] if the lease no longer exists; otherwise as [`Client::put`].
    pub async fn put(self, value: impl Into<Vec<u8>>) -> Result<Written, Error> {
        let put = key(&*self.key).put(value);
        self.commit_put(put).await
    }

    /// Appends to the key's value, treating a missing key as empty.
    ///
    /// # Errors
    /// As [`Write::put`].
    pub async fn append(self, value: impl Into<Vec<u8>>) -> Result<Written, Error> {
        let append = key(&*self.key).append(value);
        self.commit_put(append).await
    }

    /// Deletes the key.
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
                txn = txn.otherwise(key(self.key).get());
            }
            let (done, leases) = self.client.transact_at(&txn, Target::Leader).await?;
            match done.succeeded {
                true => Ok((done, leases)),
                false => {
                    let found = done.rows(0).first().cloned().map(Value::from);
                    Err(Error::ConditionFailed { found })
                }
            }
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
