//! Writes of one key with a condition, a lease, or the old value in return.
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

use crate::client::connections::dial_error::To;
use crate::client::data::results::{StepResult, Transacted};
use crate::client::data::rows::{Row, Value};
use crate::client::data::steps::{Action, Put, Txn, attached, own};
use crate::client::{Client, Condition, Error, Keys, LeaseId, Revision, check_key, key};
use crate::proto::txn::NewLease;
use crate::task::Boxed;

/// A write of one key on its way to the cluster; made by [`Client::write`].
#[derive(Clone, Debug)]
#[must_use = "nothing happens before `put`, `append` or `delete`"]
pub struct Write<'c> {
    client: &'c Client,
    key: Vec<u8>,
    conditions: Vec<Condition>,
    /// `None` for the usual one: a value that is set has none, an appended one keeps its own.
    lease: Option<NewLease>,
    previous: bool,
}

/// The result of a write.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Written {
    /// Its revision.
    pub revision: Revision,
    /// The old value, if it was asked for and the key existed.
    pub previous: Option<Value>,
    /// The lease that [`Write::ttl`] made for the key; [`LeaseId::NONE`] without that.
    pub own_lease: LeaseId,
}

/// The result of a removal.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Removed {
    /// Its revision, or the newest one if there was nothing to remove.
    pub revision: Revision,
    /// The number of removed keys.
    pub count: u64,
    /// Their old values, if they were asked for.
    pub previous: Vec<Row>,
}

impl Client {
    /// Begins a write of one key with conditions or options. End it with [`Write::put`],
    /// [`Write::append`] or [`Write::delete`].
    pub fn write(&self, key: impl Into<Vec<u8>>) -> Write<'_> {
        let (key, conditions) = (key.into(), Vec::new());
        Write { client: self, key, conditions, lease: None, previous: false }
    }

    /// Removes all these keys together, at one revision.
    ///
    /// # Errors
    /// As [`Client::put`].
    pub async fn delete_keys(&self, keys: impl Into<Keys>) -> Result<Removed, Error> {
        removed(self.txn().then(keys.into().delete()).commit().await?)
    }
}

impl<'a> Write<'a> {
    /// Only if the key is not there.
    pub fn if_absent(self) -> Self {
        self.when(Keys::is_missing)
    }

    /// Only if the key is there.
    pub fn if_exists(self) -> Self {
        self.when(Keys::exists)
    }

    /// Only if this revision wrote the key last.
    pub fn if_revision(self, revision: Revision) -> Self {
        self.when(|key| key.has_revision(revision))
    }

    /// Only if the key has this value.
    pub fn if_value(self, value: impl Into<Vec<u8>>) -> Self {
        self.when(|key| key.has_value(value))
    }

    /// Only if this condition holds, too.
    pub fn when(mut self, condition: impl FnOnce(&Keys) -> Condition) -> Self {
        self.conditions.push(condition(&key(&*self.key)));
        self
    }

    /// The key ends with this lease, which must exist.
    pub fn lease(mut self, lease: LeaseId) -> Self {
        self.lease = Some(attached(lease));
        self
    }

    /// The key ends after this time: whole seconds, 2 at least. For that it gets a lease of its
    /// own, which ends when the key is removed or written without it.
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.lease = Some(own(ttl));
        self
    }

    /// The key keeps its lease, if it has one. It must exist.
    pub fn keep_lease(mut self) -> Self {
        self.lease = Some(NewLease::Keep);
        self
    }

    /// The result has the old value.
    pub fn previous(mut self) -> Self {
        self.previous = true;
        self
    }

    /// Sets the key to a value.
    ///
    /// # Errors
    /// [`Error::ConditionFailed`] with the present value if a condition does not hold,
    /// [`Error::LeaseUnknown`] if the lease has ended; otherwise as [`Client::put`].
    pub async fn put(self, value: impl Into<Vec<u8>>) -> Result<Written, Error> {
        let put = key(&*self.key).put(value);
        self.commit_put(put).await
    }

    /// Appends to the key's value. A missing key counts as an empty value.
    ///
    /// # Errors
    /// As [`Write::put`].
    pub async fn append(self, value: impl Into<Vec<u8>>) -> Result<Written, Error> {
        let append = key(&*self.key).append(value);
        self.commit_put(append).await
    }

    /// Removes the key.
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

    /// Does the action if the conditions hold.
    fn commit(self, action: Action) -> Boxed<'a, Result<(Transacted, Vec<LeaseId>), Error>> {
        Box::pin(async move {
            check_key(&self.key)?;
            let mut txn = Txn { conditions: self.conditions, ..Txn::new() }.then(action);
            if !txn.conditions.is_empty() {
                txn = txn.otherwise(key(self.key).get());
            }
            let (done, leases) = self.client.transact_at(&txn, To::Leader).await?;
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
