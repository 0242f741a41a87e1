//! Atomic multi-key transactions.

use super::leases::new_id;
use crate::client::connections::dial_error::Target;
use crate::client::connections::response::Response;
use crate::client::data::steps::{Action, StepResult, Transacted, Txn};
use crate::client::{Client, Condition, Error, LeaseId, unexpected};
use crate::proto::client::{Consistency, Query};
use crate::proto::command::{Op, Outcome};
use crate::proto::frame::FrameKind;
use crate::proto::txn::{self, NewLease, Step};
use crate::task::Boxed;

/// A builder for an atomic multi-key transaction, created by [`Client::txn`].
///
/// ```no_run
/// # async fn example(client: quicraft::client::Client) -> Result<(), quicraft::client::Error> {
/// use quicraft::client::key;
///
/// let done = client
///     .txn()
///     .when(key("stock").has_value("5"))
///     .when(key("order/7").is_missing())
///     .then(key("stock").put("4"))
///     .then(key("order/7").put("ann"))
///     .otherwise(key("stock").get())
///     .commit()
///     .await?;
/// if !done.succeeded {
///     println!("the stock is {:?}", done.rows(0));
/// }
/// # Ok(())
/// # }
/// ```
///
/// All changes of a transaction share one revision, and a transaction may write each key at most
/// once. Read-only transactions do not go through the Raft log.
#[derive(Clone, Debug)]
#[must_use = "a transaction does nothing until `commit` is called"]
pub struct Transaction<'c> {
    client: &'c Client,
    txn: Txn,
    to: Target,
}

impl Client {
    /// Starts a transaction: add conditions and steps, then call [`Transaction::commit`].
    ///
    /// ```no_run
    /// # use quicraft::client::{Client, Error};
    /// # async fn example(client: Client) -> Result<(), Error> {
    /// use quicraft::client::key;
    ///
    /// client.txn().then(key("host").put("db2")).then(key("port").put("5433")).commit().await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn txn(&self) -> Transaction<'_> {
        Transaction { client: self, txn: Txn::new(), to: Target::Leader }
    }

    /// Commits a prebuilt transaction.
    ///
    /// ```no_run
    /// # use quicraft::client::{Client, Error};
    /// # async fn example(client: Client) -> Result<(), Error> {
    /// use quicraft::client::{Txn, key};
    ///
    /// let claim = Txn::new().when(key("owner").is_missing()).then(key("owner").put("ann"));
    /// let is_owner = client.transact(&claim).await?.succeeded;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// As [`Transaction::commit`].
    pub async fn transact(&self, txn: &Txn) -> Result<Transacted, Error> {
        Ok(self.transact_at(txn, Target::Leader).await?.0)
    }

    /// Commits a transaction. Also returns the IDs of the leases created for its puts with a TTL.
    pub(in crate::client) fn transact_at<'a>(
        &'a self,
        txn: &'a Txn,
        to: Target,
    ) -> Boxed<'a, Result<(Transacted, Vec<LeaseId>), Error>> {
        Box::pin(async move {
            txn.check()?;
            if txn.wire().is_read_only() {
                return Ok((self.query(txn, to).await?, Vec::new()));
            }
            if to != Target::Leader {
                let reason = "a local transaction cannot write".to_owned();
                return Err(Error::Invalid { reason });
            }
            self.transact_with_leases(txn).await
        })
    }

    /// Commits a transaction that writes. Also returns the IDs of its per-key TTL leases, in step
    /// order.
    ///
    /// These leases are created atomically with their keys, and are revoked when the key is
    /// overwritten or deleted.
    async fn transact_with_leases(&self, txn: &Txn) -> Result<(Transacted, Vec<LeaseId>), Error> {
        loop {
            let mut wire = txn.wire();
            let mut leases = Vec::new();
            for lease in own_leases(&mut wire) {
                if let NewLease::Own { id, ttl_s } = lease {
                    if *ttl_s == 0 {
                        return Err(Error::Invalid {
                            reason: "a lease's TTL must not be zero".to_owned(),
                        });
                    }
                    *id = new_id();
                    leases.push(*id);
                }
            }
            match self.write_transaction(txn, wire).await {
                Err(Error::LeaseExists) if !leases.is_empty() => {}
                done => return Ok((done?, leases)),
            }
        }
    }

    /// Sends a transaction that writes. `wire` is `txn` in wire format, with lease IDs assigned.
    async fn write_transaction(&self, txn: &Txn, wire: txn::Txn<'_>) -> Result<Transacted, Error> {
        let op = Op::Transact(wire);
        if !txn.is_plain() {
            let results = |done| match done {
                Response::Transacted(results) => Some(results),
                _ => None,
            };
            return Ok(txn.nest(self.apply(&op, FrameKind::Transact, results).await?));
        }
        let outcome = |done| match done {
            Response::Outcome(Outcome::Transacted { revision, succeeded, .. }) => {
                Some((revision, succeeded))
            }
            _ => None,
        };
        let (revision, succeeded) = self.apply(&op, FrameKind::Write, outcome).await?;
        let steps = if succeeded { txn.then.len() } else { txn.otherwise.len() };
        let results = Some(vec![StepResult::Put { previous: None }; steps]);
        Ok(Transacted { revision, succeeded, results })
    }

    /// Executes a read-only transaction.
    async fn query(&self, txn: &Txn, to: Target) -> Result<Transacted, Error> {
        let flat = self.query_flat(txn, to).await?;
        if flat.results.is_none() {
            let reason = "the results exceed the maximum message size: use a scan".to_owned();
            return Err(Error::Invalid { reason });
        }
        Ok(txn.nest(flat))
    }

    /// Returns the node's list of results, which is missing if it is too large.
    pub(super) async fn query_flat(&self, txn: &Txn, to: Target) -> Result<Transacted, Error> {
        let consistency =
            if to == Target::Leader { Consistency::Linearizable } else { Consistency::Local };
        let query = Query { consistency, txn: txn.wire() };
        let response = self.send(FrameKind::Query, to, &query).await?;
        match response.first {
            Response::Transacted(flat) => Ok(flat),
            _ => Err(unexpected(response.node_id, "a transaction")),
        }
    }
}

impl Transaction<'_> {
    /// Adds a condition. If all conditions hold, the [`Transaction::then`] steps are executed.
    pub fn when(mut self, condition: Condition) -> Self {
        self.txn = self.txn.when(condition);
        self
    }

    /// Adds a step, or a nested [`Txn`], to execute if all conditions hold.
    pub fn then(mut self, action: impl Into<Action>) -> Self {
        self.txn = self.txn.then(action);
        self
    }

    /// Adds a step to execute if any condition fails.
    pub fn otherwise(mut self, action: impl Into<Action>) -> Self {
        self.txn = self.txn.otherwise(action);
        self
    }

    /// Reads from `node`, or from any node, without a quorum check, so the results may be stale.
    /// [`Transaction::commit`] rejects a local transaction that writes.
    pub fn local(mut self, node: Option<u64>) -> Self {
        self.to = node.map_or(Target::Any, Target::Node);
        self
    }

    /// Applies the transaction, exactly once.
    ///
    /// ```no_run
    /// # use quicraft::client::{Client, Error};
    /// # async fn example(client: Client) -> Result<(), Error> {
    /// use quicraft::client::key;
    ///
    /// let read = client.txn().then(key("host").get()).then(key("port").get()).commit().await?;
    /// println!("{:?} and {:?} at revision {}", read.rows(0), read.rows(1), read.revision);
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`Error::Invalid`] if a key is written twice or there are too many steps.
    /// [`Error::LeaseUnknown`] or [`Error::KeyMissing`] if a step cannot be executed. In these
    /// cases nothing was modified. Otherwise as [`Client::put`].
    pub async fn commit(self) -> Result<Transacted, Error> {
        Ok(self.client.transact_at(&self.txn, self.to).await?.0)
    }
}

/// The leases to create for those puts of a transaction that have a TTL, one per key.
fn own_leases<'t>(wire: &'t mut txn::Txn<'_>) -> impl Iterator<Item = &'t mut NewLease> {
    wire.steps.iter_mut().filter_map(|step| match step {
        Step::Put { lease: lease @ NewLease::Own { .. }, .. } => Some(lease),
        _ => None,
    })
}
