//! The conditions and steps of a transaction, and their results.
//!
//! [`Txn::wire`] flattens a [`Txn`] into the step list of the wire format, and [`Txn::nest`]
//! restores the nesting of the flat result list.

use std::time::Duration;
use std::vec::IntoIter;

use bytes::Bytes;

use super::rows::{Row, owned_row};
use crate::client::{Error, Key, Keys, LeaseId, Revision};
use crate::proto::client::{self, ScanMode};
use crate::proto::limits::TXN_OPERATIONS_CEILING;
use crate::proto::range::KeyRange;
use crate::proto::txn::{
    self, Compare, Filter, NewLease, NewValue, Operand, Relation, Select, Sort, Step,
};

/// An atomic transaction. Use [`Txn::new`] to build a nested or reusable transaction, and
/// [`Client::txn`](crate::client::Client::txn) to build and commit one directly.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Txn {
    pub(crate) conditions: Vec<Condition>,
    pub(crate) then: Vec<Action>,
    pub(crate) otherwise: Vec<Action>,
}

/// One step of a transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Action {
    /// Writes a key; see [`Key::put`].
    Put(Put),
    /// Deletes keys; see [`Keys::delete`].
    Delete(Delete),
    /// Reads keys; see [`Keys::get`].
    Read(Read),
    /// A nested transaction. Its conditions see the state from before the outer transaction.
    Txn(Txn),
}

/// A transaction step that writes a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Put {
    pub(crate) key: Vec<u8>,
    pub(crate) value: PutValue,
    pub(in crate::client) lease: NewLease,
    pub(crate) previous: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum PutValue {
    Set(Vec<u8>),
    Append(Vec<u8>),
    Keep,
}

/// A transaction step that deletes keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Delete {
    pub(crate) keys: Keys,
    pub(crate) previous: bool,
}

/// A transaction step that reads keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Read {
    pub(crate) keys: Keys,
    /// The read options, such as limit and sort order. The key range comes from `keys` instead.
    pub(crate) select: Select<'static>,
}

impl Key {
    /// Sets the key to a value.
    pub fn put(self, value: impl Into<Vec<u8>>) -> Put {
        self.write(PutValue::Set(value.into()), NewLease::None)
    }

    /// Appends to the key's value, treating a missing key as empty. The key keeps its lease.
    pub fn append(self, value: impl Into<Vec<u8>>) -> Put {
        self.write(PutValue::Append(value.into()), NewLease::Keep)
    }

    /// Rewrites the key's current value, to bump its revision or change its lease. The key must
    /// exist before the transaction.
    pub fn touch(self) -> Put {
        self.write(PutValue::Keep, NewLease::Keep)
    }

    fn write(self, value: PutValue, lease: NewLease) -> Put {
        Put { key: self.into_bytes(), value, lease, previous: false }
    }
}

impl Keys {
    /// Deletes the keys. Missing keys are not an error.
    pub fn delete(&self) -> Delete {
        Delete { keys: self.clone(), previous: false }
    }

    /// Reads the keys and their values in key order. Sees earlier steps of the transaction.
    pub fn get(&self) -> Read {
        Read { keys: self.clone(), select: Select::all(KeyRange::ALL) }
    }

    /// Holds if the key exists, or if the range contains at least one key.
    pub fn exists(&self) -> Condition {
        self.version(Relation::Greater, 0)
    }

    /// Holds if the key does not exist, or if the range is empty.
    pub fn is_missing(&self) -> Condition {
        self.version(Relation::Equal, 0)
    }

    /// Holds if the key has this value.
    pub fn has_value(&self, value: impl Into<Vec<u8>>) -> Condition {
        self.value(Relation::Equal, value)
    }

    /// Holds if the key was last modified at this revision.
    pub fn has_revision(&self, revision: Revision) -> Condition {
        self.revision(Relation::Equal, revision)
    }

    /// Compares the value, in lexicographic byte order.
    pub fn value(&self, relation: Relation, value: impl Into<Vec<u8>>) -> Condition {
        Condition { value: value.into(), ..self.condition(relation, Operand::Value(&[])) }
    }

    /// Compares the version: the number of writes since the key was created.
    pub fn version(&self, relation: Relation, version: u64) -> Condition {
        self.condition(relation, Operand::Version(version))
    }

    /// Compares the revision that created the key.
    pub fn create_revision(&self, relation: Relation, revision: Revision) -> Condition {
        self.condition(relation, Operand::CreateRevision(revision))
    }

    /// Compares the revision that last modified the key.
    pub fn revision(&self, relation: Relation, revision: Revision) -> Condition {
        self.condition(relation, Operand::Revision(revision))
    }

    /// Compares the lease ID, which is [`LeaseId::NONE`] for a key without a lease.
    pub fn lease(&self, relation: Relation, lease: LeaseId) -> Condition {
        self.condition(relation, Operand::Lease(lease))
    }

    fn condition(&self, relation: Relation, operand: Operand<'static>) -> Condition {
        Condition { keys: self.clone(), relation, operand, value: Vec::new() }
    }
}

impl Put {
    /// Attaches the key to an existing lease.
    #[must_use]
    pub fn lease(mut self, lease: LeaseId) -> Put {
        self.lease = attached(lease);
        self
    }

    /// Expires the key after `ttl`, rounded up to whole seconds (minimum 2). The key gets a
    /// dedicated lease, which is revoked when the key is deleted or gets another lease.
    #[must_use]
    pub fn ttl(mut self, ttl: Duration) -> Put {
        self.lease = dedicated_lease(ttl);
        self
    }

    /// Keeps the key's current lease, if any. The key must exist before the transaction.
    #[must_use]
    pub fn keep_lease(mut self) -> Put {
        self.lease = NewLease::Keep;
        self
    }

    /// Returns the previous value in the result.
    #[must_use]
    pub fn previous(mut self) -> Put {
        self.previous = true;
        self
    }

    /// Whether the put fails if the key is missing. Used by the CLI.
    #[cfg(feature = "server")]
    pub(crate) fn needs_key(&self) -> bool {
        match self.value {
            PutValue::Set(_) => self.lease == NewLease::Keep,
            PutValue::Append(_) => false,
            PutValue::Keep => true,
        }
    }

    /// The existing lease that the put attaches, if any. Used by the CLI.
    #[cfg(feature = "server")]
    pub(crate) fn needs_lease(&self) -> Option<LeaseId> {
        if let NewLease::Attach(lease) = self.lease { Some(lease) } else { None }
    }
}

/// Attaches `lease`, or no lease for [`LeaseId::NONE`].
pub(in crate::client) fn attached(lease: LeaseId) -> NewLease {
    if lease.is_some() { NewLease::Attach(lease) } else { NewLease::None }
}

/// Rounds a TTL up to whole seconds.
pub(in crate::client) fn ceil_secs(ttl: Duration) -> u64 {
    ttl.as_secs() + u64::from(ttl.subsec_nanos() > 0)
}

/// Requests a dedicated lease for one key.
pub(in crate::client) fn dedicated_lease(ttl: Duration) -> NewLease {
    // The lease ID is a placeholder, replaced each time the transaction is submitted.
    NewLease::Own { id: LeaseId::NONE, ttl_s: ceil_secs(ttl) }
}

impl Delete {
    /// Returns the previous values in the result.
    #[must_use]
    pub fn previous(mut self) -> Delete {
        self.previous = true;
        self
    }
}

impl Read {
    /// Reads the keys as of this revision.
    #[must_use]
    pub fn at(mut self, revision: Revision) -> Read {
        self.select.revision = Some(revision);
        self
    }

    /// Returns at most this many rows.
    #[must_use]
    pub fn limit(mut self, rows: u64) -> Read {
        self.select.limit = rows;
        self
    }

    /// Sets the sort order.
    #[must_use]
    pub fn sort(mut self, sort: Sort) -> Read {
        self.select.sort = sort;
        self
    }

    /// Reverses the sort order.
    #[must_use]
    pub fn reverse(mut self) -> Read {
        self.select.reverse = true;
        self
    }

    /// Selects whether to return full rows, only keys, or only the count.
    #[must_use]
    pub fn mode(mut self, mode: ScanMode) -> Read {
        self.select.mode = mode;
        self
    }

    /// Returns only rows whose revisions match the filter.
    #[must_use]
    pub fn filter(mut self, filter: Filter) -> Read {
        self.select.filter = filter;
        self
    }
}

macro_rules! actions {
    ($($step:ident),*) => {
        $(impl From<$step> for Action {
            fn from(step: $step) -> Action {
                Action::$step(step)
            }
        })*
    };
}

actions!(Put, Delete, Read, Txn);

impl Txn {
    /// Creates an empty transaction.
    pub fn new() -> Txn {
        Txn::default()
    }

    /// Adds a condition. If all conditions hold, the [`Txn::then`] steps are executed.
    #[must_use]
    pub fn when(mut self, condition: Condition) -> Txn {
        self.conditions.push(condition);
        self
    }

    /// Adds a step to execute if all conditions hold.
    #[must_use]
    pub fn then(mut self, action: impl Into<Action>) -> Txn {
        self.then.push(action.into());
        self
    }

    /// Adds a step to execute if any condition fails.
    #[must_use]
    pub fn otherwise(mut self, action: impl Into<Action>) -> Txn {
        self.otherwise.push(action.into());
        self
    }

    /// Validates the transaction locally, for example for duplicate writes and invalid key lengths.
    ///
    /// # Errors
    /// [`Error::Invalid`] with the first problem found.
    pub fn check(&self) -> Result<(), Error> {
        let checked = self.wire().check(TXN_OPERATIONS_CEILING);
        checked.map_err(|error| Error::Invalid { reason: error.to_string() })
    }

    /// Whether the transaction has conditions or an `otherwise` branch.
    pub(crate) fn is_conditional(&self) -> bool {
        !self.conditions.is_empty() || !self.otherwise.is_empty()
    }

    /// Whether all steps are puts that return nothing, so that the results need not be fetched.
    pub(in crate::client) fn is_plain(&self) -> bool {
        let is_plain = |action| matches!(action, &Action::Put(Put { previous: false, .. }));
        self.then.iter().chain(&self.otherwise).all(is_plain)
    }

    /// Flattens the transaction into its wire format.
    pub(in crate::client) fn wire(&self) -> txn::Txn<'_> {
        let mut steps = Vec::new();
        self.push(&mut steps);
        txn::Txn { steps }
    }

    fn push<'a>(&'a self, steps: &mut Vec<Step<'a>>) {
        if !self.is_conditional() {
            return self.then.iter().for_each(|action| action.push(steps));
        }
        let at = steps.len();
        let compares = self.conditions.iter().map(Condition::wire).collect();
        steps.push(Step::If { compares, then: 0, otherwise: 0 });
        let mut lengths = [0; 2];
        for (run, length) in [&self.then, &self.otherwise].into_iter().zip(&mut lengths) {
            let start = steps.len();
            run.iter().for_each(|action| action.push(steps));
            *length = u32::try_from(steps.len() - start).expect("the step count fits in a u32");
        }
        if let Step::If { then, otherwise, .. } = &mut steps[at] {
            [*then, *otherwise] = lengths;
        }
    }

    /// Nests a flat result list to match the structure of this transaction.
    pub(in crate::client) fn nest(&self, flat: Transacted) -> Transacted {
        let Transacted { revision, succeeded, results } = flat;
        // Results that do not match this transaction's steps are discarded.
        let results = results.and_then(|results| self.take_results(&mut results.into_iter()));
        let results = results.map(|(_, results)| results);
        // Without conditions, the node's `succeeded` may describe a nested transaction: ignore it.
        Transacted { revision, succeeded: succeeded || !self.is_conditional(), results }
    }

    /// Consumes this transaction's results from the front of `flat`, the node's flat result list.
    fn take_results(&self, flat: &mut IntoIter<StepResult>) -> Option<(bool, Vec<StepResult>)> {
        let succeeded = if self.is_conditional() {
            match flat.next()? {
                StepResult::Txn { succeeded, .. } => succeeded,
                _ => return None,
            }
        } else {
            true
        };
        let actions = if succeeded { &self.then } else { &self.otherwise };
        let results = actions.iter().map(|action| match action {
            Action::Txn(inner) => {
                let (succeeded, results) = inner.take_results(flat)?;
                Some(StepResult::Txn { succeeded, results })
            }
            Action::Put(_) | Action::Delete(_) | Action::Read(_) => match flat.next()? {
                StepResult::Txn { .. } => None,
                result => Some(result),
            },
        });
        Some((succeeded, results.collect::<Option<_>>()?))
    }
}

impl Action {
    fn push<'a>(&'a self, steps: &mut Vec<Step<'a>>) {
        steps.push(match self {
            Action::Txn(txn) => return txn.push(steps),
            Action::Put(Put { key, value, lease, previous }) => {
                let value = match value {
                    PutValue::Set(value) => NewValue::Set(value),
                    PutValue::Append(value) => NewValue::Append(value),
                    PutValue::Keep => NewValue::Keep,
                };
                Step::Put { key, value, lease: *lease, previous: *previous }
            }
            Action::Delete(Delete { keys, previous }) => {
                Step::Delete { keys: keys.wire(), previous: *previous }
            }
            Action::Read(Read { keys, select }) => {
                Step::Select(Select { keys: keys.wire(), ..*select })
            }
        });
    }
}

/// The result of a transaction that was applied.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Transacted {
    /// The new revision, or the current revision if nothing was modified.
    pub revision: Revision,
    /// Whether all conditions held.
    pub succeeded: bool,
    /// The result of each step of the executed branch, in order. `None` if the results exceed the
    /// maximum message size, or were compacted before a retry of the already applied transaction
    /// could read them.
    pub results: Option<Vec<StepResult>>,
}

/// The result of one executed transaction step.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum StepResult {
    /// A key was written.
    Put {
        /// The previous value, if it was requested and the key existed.
        previous: Option<Row>,
    },
    /// Keys were deleted.
    Deleted {
        /// The number of deleted keys.
        count: u64,
        /// The previous values of the deleted keys, if they were requested.
        previous: Vec<Row>,
    },
    /// Keys were read.
    Rows {
        /// The rows that were read.
        rows: Vec<Row>,
        /// The number of keys in the range, ignoring the limit and the filter.
        count: u64,
        /// Whether the limit truncated the result.
        more: bool,
    },
    /// A nested transaction was executed.
    Txn {
        /// Whether all conditions of the nested transaction held.
        succeeded: bool,
        /// The result of each executed step of the nested transaction.
        results: Vec<StepResult>,
    },
}

impl StepResult {
    /// Converts one entry of a node's flat result list, sharing the frame's buffer. The results of
    /// a nested transaction are left empty, because they follow it in the list.
    pub(in crate::client) fn from_wire(body: &Bytes, result: client::StepResult<'_>) -> StepResult {
        let own = |rows: Vec<_>| rows.iter().map(|row| owned_row(body, row)).collect();
        match result {
            client::StepResult::If(succeeded) => StepResult::Txn { succeeded, results: Vec::new() },
            client::StepResult::Put { previous } => {
                StepResult::Put { previous: previous.map(|row| owned_row(body, &row)) }
            }
            client::StepResult::Deleted { count, previous } => {
                StepResult::Deleted { count, previous: own(previous) }
            }
            client::StepResult::Rows { rows, count, more } => {
                StepResult::Rows { rows: own(rows), count, more }
            }
        }
    }

    /// The rows that were read, or the previous values if they were requested.
    pub fn rows(&self) -> &[Row] {
        match self {
            StepResult::Put { previous } => previous.as_slice(),
            StepResult::Deleted { previous, .. } => previous,
            StepResult::Rows { rows, .. } => rows,
            StepResult::Txn { .. } => &[],
        }
    }

    /// Like [`StepResult::rows`], but returns owned rows.
    pub fn into_rows(self) -> Vec<Row> {
        match self {
            StepResult::Put { previous } => previous.into_iter().collect(),
            StepResult::Deleted { previous: rows, .. } | StepResult::Rows { rows, .. } => rows,
            StepResult::Txn { .. } => Vec::new(),
        }
    }
}

impl Transacted {
    /// The [`StepResult::rows`] of the step at this index. Empty if there are no results.
    pub fn rows(&self, step: usize) -> &[Row] {
        self.results.as_ref().and_then(|results| results.get(step)).map_or(&[], StepResult::rows)
    }
}

/// A transaction condition, created by methods of [`Keys`] such as [`Keys::exists`].
///
/// A condition on a range holds if it holds for every key in the range. For a missing key, value
/// comparisons are always false (even `NotEqual`), and the version, revisions and lease are 0. An
/// empty range is treated as a missing key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Condition {
    pub(crate) keys: Keys,
    relation: Relation,
    /// The operand to compare with. The bytes of a value operand are stored in `value`.
    operand: Operand<'static>,
    value: Vec<u8>,
}

impl Condition {
    pub(in crate::client) fn wire(&self) -> Compare<'_> {
        let operand = match self.operand {
            Operand::Value(_) => Operand::Value(&self.value),
            number => number,
        };
        Compare { keys: self.keys.wire(), relation: self.relation, operand }
    }
}

#[cfg(test)]
mod tests;
