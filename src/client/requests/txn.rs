//! Transactions: several steps that happen together, or not at all.
//!
//! ```no_run
//! # async fn example(client: quicraft::client::Client) -> Result<(), quicraft::client::Error> {
//! use quicraft::client::key;
//!
//! let done = client
//!     .txn()
//!     .when(key("stock").has_value("5"))
//!     .when(key("order/7").is_missing())
//!     .then(key("stock").put("4"))
//!     .then(key("order/7").put("ann"))
//!     .otherwise(key("stock").get())
//!     .commit()
//!     .await?;
//! if !done.succeeded {
//!     println!("the stock is {:?}", done.rows(0));
//! }
//! # Ok(())
//! # }
//! ```
//!
//! **In and out:** conditions and steps go in. The results of the steps that were done come out.
//!
//! **Always:** all changes of a transaction have one revision. No key is written twice in one. A
//! transaction that writes nothing leaves the log alone.

use std::time::Duration;

use super::leases::new_id;
use crate::client::connections::answer::Answer;
use crate::client::connections::dial_error::To;
use crate::client::data::results::{StepResult, Transacted};
use crate::client::data::steps::{Action, Txn};
use crate::client::{Client, Condition, Error, LeaseId, unexpected};
use crate::proto::client::{Consistency, Query};
use crate::proto::command::{Op, Outcome};
use crate::proto::frame::FrameKind;
use crate::proto::txn::{self, NewLease, Step};
use crate::task::Boxed;

/// A transaction on its way to the cluster; made by [`Client::txn`].
#[derive(Clone, Debug)]
#[must_use = "nothing happens before `commit`"]
pub struct Transaction<'c> {
    client: &'c Client,
    txn: Txn,
    to: To,
}

impl Client {
    /// Begins a transaction: add conditions and steps, then call [`Transaction::commit`].
    pub fn txn(&self) -> Transaction<'_> {
        Transaction { client: self, txn: Txn::new(), to: To::Leader }
    }

    /// Applies a transaction that was put together before.
    ///
    /// # Errors
    /// As [`Transaction::commit`].
    pub async fn transact(&self, txn: &Txn) -> Result<Transacted, Error> {
        Ok(self.transact_at(txn, To::Leader).await?.0)
    }

    /// Applies a transaction. Also returns the leases that its puts may have made, in their order.
    pub(in crate::client) fn transact_at<'a>(
        &'a self,
        txn: &'a Txn,
        to: To,
    ) -> Boxed<'a, Result<(Transacted, Vec<LeaseId>), Error>> {
        Box::pin(async move {
            txn.check()?;
            if txn.wire().is_read_only() {
                return Ok((self.query(txn, to).await?, Vec::new()));
            }
            if to != To::Leader {
                let reason = "a transaction that writes is not for one node alone".to_owned();
                return Err(Error::Invalid { reason });
            }
            self.transact_making(txn).await
        })
    }

    /// Applies a transaction that writes. Also returns the leases that its puts may have made, in
    /// the order of the steps.
    ///
    /// Nothing is left behind by a put that fails, nor by a key that is written anew or removed.
    /// Only in a cluster with an older member the leases are made before, and outlive their keys
    /// until their time is up.
    async fn transact_making(&self, txn: &Txn) -> Result<(Transacted, Vec<LeaseId>), Error> {
        loop {
            let (mut wire, mut leases) = (txn.wire(), Vec::new());
            for lease in own_leases(&mut wire) {
                if let NewLease::Own { id, ttl_s } = lease {
                    if *ttl_s == 0 {
                        return Err(Error::Invalid { reason: "a lease of no time".to_owned() });
                    }
                    *id = new_id();
                    leases.push(*id);
                }
            }
            match self.write_transaction(txn, wire).await {
                Err(Error::LeaseExists) if !leases.is_empty() => {}
                Err(Error::LevelTooLow { .. } | Error::Invalid { .. }) if !leases.is_empty() => {
                    return self.transact_granting(txn).await;
                }
                done => return Ok((done?, leases)),
            }
        }
    }

    /// Makes the leases before the transaction, for a cluster with an older member.
    async fn transact_granting(&self, txn: &Txn) -> Result<(Transacted, Vec<LeaseId>), Error> {
        let (mut wire, mut leases) = (txn.wire(), Vec::new());
        let mut granted = Ok(());
        for lease in own_leases(&mut wire) {
            if let NewLease::Own { ttl_s, .. } = lease {
                match self.leases().grant(Duration::from_secs(*ttl_s)).await {
                    Ok((id, _)) => {
                        *lease = NewLease::Attach(id);
                        leases.push(id);
                    }
                    Err(error) => {
                        granted = Err(error);
                        break;
                    }
                }
            }
        }
        let done = match granted {
            Ok(()) => self.write_transaction(txn, wire).await,
            Err(error) => Err(error),
        };
        for &id in leases.iter().filter(|_| !matches!(&done, Err(it) if it.may_have_happened())) {
            // No key has got it. If this fails, it ends by itself.
            if self.leases().show(id).await.is_ok_and(|lease| lease.keys == 0) {
                let _ = self.leases().revoke(id).await;
            }
        }
        Ok((done?, leases))
    }

    /// Sends a transaction that writes. `wire` is what it means.
    async fn write_transaction(&self, txn: &Txn, wire: txn::Txn<'_>) -> Result<Transacted, Error> {
        let op = Op::Transact(wire);
        if !txn.is_plain() {
            let results = |done| match done {
                Answer::Transacted(results) => Some(results),
                _ => None,
            };
            return Ok(txn.nest(self.apply(&op, FrameKind::Transact, results).await?));
        }
        let outcome = |done| match done {
            Answer::Outcome(Outcome::Transacted { revision, succeeded, .. }) => {
                Some((revision, succeeded))
            }
            _ => None,
        };
        let (revision, succeeded) = self.apply(&op, FrameKind::Write, outcome).await?;
        let steps = if succeeded { txn.then.len() } else { txn.otherwise.len() };
        let results = Some(vec![StepResult::Put { previous: None }; steps]);
        Ok(Transacted { revision, succeeded, results })
    }

    /// Reads by a transaction that writes nothing.
    async fn query(&self, txn: &Txn, to: To) -> Result<Transacted, Error> {
        let consistency =
            if to == To::Leader { Consistency::Linearizable } else { Consistency::Local };
        let query = Query { consistency, txn: txn.wire() };
        let answered = self.ask(FrameKind::Query, to, &query).await?;
        match answered.first {
            Answer::Transacted(Transacted { results: None, .. }) => {
                let reason = "the rows are longer than a message: a scan reads them".to_owned();
                Err(Error::Invalid { reason })
            }
            Answer::Transacted(flat) => Ok(txn.nest(flat)),
            _ => Err(unexpected(answered.node_id, "a transaction")),
        }
    }
}

impl Transaction<'_> {
    /// Adds a condition. If all hold, the steps of [`Transaction::then`] are done.
    pub fn when(mut self, condition: Condition) -> Self {
        self.txn = self.txn.when(condition);
        self
    }

    /// Adds a step for the case that all conditions hold. A [`Txn`] is a step, too.
    pub fn then(mut self, action: impl Into<Action>) -> Self {
        self.txn = self.txn.then(action);
        self
    }

    /// Adds a step for the case that some condition does not hold.
    pub fn otherwise(mut self, action: impl Into<Action>) -> Self {
        self.txn = self.txn.otherwise(action);
        self
    }

    /// Reads from one node, `node` or any, without asking a majority. The state may be old.
    /// [`Transaction::commit`] refuses such a transaction if it writes.
    pub fn local(mut self, node: Option<u64>) -> Self {
        self.to = node.map_or(To::Any, To::Node);
        self
    }

    /// Applies the transaction, exactly once.
    ///
    /// # Errors
    /// [`Error::Invalid`] for one that makes no sense: a key is written twice, or there are too
    /// many steps. [`Error::LeaseUnknown`] and [`Error::KeyMissing`] if a step cannot be done.
    /// Nothing was changed then. Otherwise as [`Client::put`].
    pub async fn commit(self) -> Result<Transacted, Error> {
        Ok(self.client.transact_at(&self.txn, self.to).await?.0)
    }
}

/// The leases that the puts of a transaction make for their keys.
fn own_leases<'t>(wire: &'t mut txn::Txn<'_>) -> impl Iterator<Item = &'t mut NewLease> {
    wire.steps.iter_mut().filter_map(|step| match step {
        Step::Put { lease: lease @ NewLease::Own { .. }, .. } => Some(lease),
        _ => None,
    })
}
