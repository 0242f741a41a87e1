//! Transactions: comparisons and steps that are applied atomically. `store` executes them.
//!
//! A [`Txn`] is a list of steps. [`Step::If`] evaluates comparisons and chooses one of two branches
//! among the steps that follow it. Branches may nest, but the list is flat and stores their
//! lengths, so that decoding needs no recursion. [`Txn::check`] detects every error that does not
//! depend on the store.
//!
//! # Invariants
//!
//! - All comparisons, including nested ones, see the state before the transaction.
//! - The steps of the chosen branches run in order. [`Step::Select`] sees earlier steps' writes.
//! - No key is written twice, so all changes share one revision.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::marker::PhantomData;
use std::ops::Range;

use serde::de::{Deserializer, Error, SeqAccess, Visitor};
use serde::{Deserialize, Serialize};

use super::compression::CompressedValue;
use super::lease::LeaseId;
use super::limits::{TXN_DEPTH_MAX, TXN_OPERATIONS_TOTAL_MAX, TXN_TOTAL_FACTOR, key_is_valid};
use super::range::{End, KeyRange};
pub use super::select::{Filter, Select, Sort};

/// A transaction.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Txn<'a> {
    /// The steps, with nested branches flattened.
    #[serde(borrow, deserialize_with = "bounded_list")]
    pub steps: Vec<Step<'a>>,
}

/// One step of a transaction.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Step<'a> {
    /// If all comparisons succeed, runs the next `then` steps and skips the `otherwise` steps after
    /// them. If not, does the opposite.
    If {
        /// The comparisons. An empty list always succeeds.
        #[serde(borrow, deserialize_with = "bounded_list")]
        compares: Vec<Compare<'a>>,
        /// The number of steps in the success branch, including nested ones.
        then: u32,
        /// The number of steps in the failure branch, including nested ones.
        otherwise: u32,
    },
    /// Writes a key.
    Put {
        /// The key to write.
        #[serde(borrow, with = "serde_bytes")]
        key: &'a [u8],
        /// The new value.
        #[serde(borrow)]
        value: NewValue<'a>,
        /// The lease to attach to the key.
        lease: NewLease,
        /// Whether the result includes the key's previous value.
        previous: bool,
    },
    /// Deletes all keys in a range.
    Delete {
        /// The keys to delete.
        #[serde(borrow)]
        keys: KeyRange<'a>,
        /// Whether the result includes the deleted values.
        previous: bool,
    },
    /// Reads a range of keys.
    Select(#[serde(borrow)] Select<'a>),
}

/// The value that a put writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum NewValue<'a> {
    /// Replaces the value.
    Set(#[serde(borrow, with = "serde_bytes")] &'a [u8]),
    /// Appends to the current value. A missing key counts as an empty value.
    Append(#[serde(borrow, with = "serde_bytes")] &'a [u8]),
    /// Keeps the current value. The key must exist before the transaction.
    Keep,
    /// Like [`NewValue::Set`], with a value that a node has compressed.
    Compressed(#[serde(borrow)] CompressedValue<'a>),
}

impl NewValue<'_> {
    /// Whether the result is independent of the current value.
    pub fn replaces(&self) -> bool {
        matches!(self, NewValue::Set(_) | NewValue::Compressed(_))
    }

    /// The length of the bytes that the client has sent.
    pub fn plain_bytes(&self) -> usize {
        match self {
            NewValue::Compressed(value) => value.compression.plain_bytes as usize,
            _ => self.stored_bytes(),
        }
    }

    /// The length of the bytes in the log entry.
    pub fn stored_bytes(&self) -> usize {
        match self {
            NewValue::Set(value) | NewValue::Append(value) => value.len(),
            NewValue::Compressed(value) => value.frame.len(),
            NewValue::Keep => 0,
        }
    }
}

/// The lease that a put attaches to its key.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum NewLease {
    /// No lease.
    #[default]
    None,
    /// An existing lease.
    Attach(LeaseId),
    /// The key's current lease, if any. With [`NewValue::Set`] the key must exist before the
    /// transaction.
    Keep,
    /// A new lease that is revoked with its last key. Several puts in a transaction may share it.
    Own {
        /// An unused lease ID.
        id: LeaseId,
        /// The TTL in seconds.
        ttl_s: u64,
    },
}

/// A comparison, which succeeds on a range if it succeeds for every key in it. For a missing key,
/// every value comparison fails and all numeric properties are 0. A range without keys is treated
/// as a missing key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Compare<'a> {
    /// The keys to compare.
    #[serde(borrow)]
    pub keys: KeyRange<'a>,
    /// The operator, applied as `property relation operand`.
    pub relation: Relation,
    /// The property to compare, and the value to compare it with.
    #[serde(borrow)]
    pub operand: Operand<'a>,
}

/// A comparison operator. Values are ordered bytewise.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Relation {
    /// `=`
    Equal,
    /// `!=`
    NotEqual,
    /// `>`
    Greater,
    /// `<`
    Less,
}

/// A property of a key, with the value to compare it with.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Operand<'a> {
    /// The key's value.
    Value(#[serde(borrow, with = "serde_bytes")] &'a [u8]),
    /// The number of writes since the key was created.
    Version(u64),
    /// The revision that created the key.
    CreateRevision(u64),
    /// The revision that last modified the key.
    Revision(u64),
    /// The key's lease.
    Lease(LeaseId),
}

/// Why a transaction is invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TxnError {
    /// A branch has too many steps, or a step has too many comparisons.
    #[error("a transaction branch is limited to {max} steps or conditions (txn_max)")]
    TooMany {
        /// The limit per branch.
        max: usize,
    },
    /// The total number of steps and comparisons is too large.
    #[error(
        "a transaction is limited to {max} operations, including nested ones \
         ({TXN_TOTAL_FACTOR} times txn_max)"
    )]
    TooManyTotal {
        /// The limit per transaction.
        max: usize,
    },
    /// Branches are nested too deeply.
    #[error("transactions can be nested at most {TXN_DEPTH_MAX} levels deep")]
    TooDeep,
    /// A branch extends beyond the end of its enclosing list.
    #[error("a branch extends beyond the end of the step list")]
    BranchLength,
    /// A key is empty or too long.
    #[error("a key must be 1 byte to 2 MiB long")]
    Key,
    /// The same key is written twice.
    #[error("a key is written twice in one transaction")]
    DuplicateKey,
}

impl<'a> Txn<'a> {
    /// Checks everything that does not depend on the store. `max` limits the steps per branch and
    /// the comparisons per step. The total may be [`TXN_TOTAL_FACTOR`] times as large.
    ///
    /// # Errors
    /// The first error found.
    pub fn check(&self, max: usize) -> Result<(), TxnError> {
        let max_total = max.saturating_mul(TXN_TOTAL_FACTOR).min(TXN_OPERATIONS_TOTAL_MAX);
        if self.steps.iter().map(Step::operations).sum::<usize>() > max_total {
            return Err(TxnError::TooManyTotal { max: max_total });
        }
        self.check_branch(0..self.steps.len(), max, 0)?;
        self.writes_of(0..self.steps.len()).map(drop)
    }

    /// Whether no branch contains a write.
    pub fn is_read_only(&self) -> bool {
        self.steps.iter().all(|step| matches!(step, Step::If { .. } | Step::Select(_)))
    }

    /// The key of the first operation, or else of the first comparison. For a range, its start.
    pub fn first_key(&self) -> Option<&'a [u8]> {
        let of_operation = self.steps.iter().find_map(|step| match step {
            Step::Put { key, .. } => Some(*key),
            Step::Delete { keys, .. } | Step::Select(Select { keys, .. }) => Some(keys.from),
            Step::If { .. } => None,
        });
        of_operation.or_else(|| match self.steps.first()? {
            Step::If { compares, .. } => Some(compares.first()?.keys.from),
            _ => None,
        })
    }

    /// The IDs of the leases that the transaction's puts may create.
    pub fn own_leases(&self) -> impl Iterator<Item = LeaseId> {
        self.steps.iter().filter_map(|step| match step {
            Step::Put { lease: NewLease::Own { id, .. }, .. } => Some(*id),
            _ => None,
        })
    }

    /// The step ranges of both branches of the [`Step::If`] at `at`. They are not bounds-checked.
    pub fn branches(at: usize, then: u32, otherwise: u32) -> [Range<usize>; 2] {
        let middle = at + 1 + then as usize;
        [at + 1..middle, middle..middle + otherwise as usize]
    }

    fn check_branch(&self, branch: Range<usize>, max: usize, depth: usize) -> Result<(), TxnError> {
        if depth > TXN_DEPTH_MAX {
            return Err(TxnError::TooDeep);
        }
        let mut at = branch.start;
        let mut count = 0;
        while at < branch.end {
            count += 1;
            let mut next = at + 1;
            match &self.steps[at] {
                Step::If { compares, then, otherwise } => {
                    if compares.len() > max {
                        return Err(TxnError::TooMany { max });
                    }
                    if compares.iter().any(|compare| !range_is_valid(&compare.keys)) {
                        return Err(TxnError::Key);
                    }
                    let steps = then.checked_add(*otherwise).ok_or(TxnError::BranchLength)?;
                    next += steps as usize;
                    if next > branch.end {
                        return Err(TxnError::BranchLength);
                    }
                    for branch in Txn::branches(at, *then, *otherwise) {
                        self.check_branch(branch, max, depth + 1)?;
                    }
                }
                Step::Put { key, .. } if !key_is_valid(key) => return Err(TxnError::Key),
                Step::Delete { keys, .. } | Step::Select(Select { keys, .. })
                    if !range_is_valid(keys) =>
                {
                    return Err(TxnError::Key);
                }
                Step::Put { .. } | Step::Delete { .. } | Step::Select(_) => {}
            }
            at = next;
        }
        if count > max { Err(TxnError::TooMany { max }) } else { Ok(()) }
    }

    /// The keys that a branch may put, and the ranges that it may delete.
    fn writes_of(&self, branch: Range<usize>) -> Result<Writes<'a>, TxnError> {
        let mut all = Writes::default();
        let mut at = branch.start;
        while at < branch.end {
            let mut next = at + 1;
            match &self.steps[at] {
                Step::If { then, otherwise, .. } => {
                    let branches = Txn::branches(at, *then, *otherwise);
                    next = branches[1].end;
                    // Only one branch runs, so both may write the same keys.
                    let [first, second] = branches;
                    let mut either = self.writes_of(first)?;
                    either.join(self.writes_of(second)?);
                    all.add(either)?;
                }
                Step::Put { key, .. } => all.add_put(key)?,
                Step::Delete { keys, .. } => {
                    all.check_delete(keys)?;
                    all.add_delete(*keys);
                }
                Step::Select(_) => {}
            }
            at = next;
        }
        Ok(all)
    }
}

impl Operations for Step<'_> {
    fn operations(&self) -> usize {
        if let Step::If { compares, .. } = self { 1 + compares.len() } else { 1 }
    }
}

impl Operations for Compare<'_> {
    fn operations(&self) -> usize {
        1
    }
}

/// The write set of a sequence of steps.
#[derive(Default)]
struct Writes<'a> {
    puts: BTreeSet<&'a [u8]>,
    deleted_keys: BTreeSet<&'a [u8]>,
    /// By their starts. No range contains another, so their ends ascend too.
    deleted_ranges: BTreeMap<&'a [u8], KeyRange<'a>>,
}

impl<'a> Writes<'a> {
    /// Adds the write set of another step. A key that is put must not be put or deleted by any
    /// other step. Deletes may overlap.
    fn add(&mut self, other: Writes<'a>) -> Result<(), TxnError> {
        other.puts.iter().try_for_each(|key| self.check_put(key))?;
        other.deleted_keys.iter().try_for_each(|key| self.check_delete(&KeyRange::key(key)))?;
        other.deleted_ranges.values().try_for_each(|range| self.check_delete(range))?;
        self.join(other);
        Ok(())
    }

    fn check_put(&self, key: &'a [u8]) -> Result<(), TxnError> {
        let collides = self.deletes(key) || self.puts.contains(key);
        if collides { Err(TxnError::DuplicateKey) } else { Ok(()) }
    }

    fn add_put(&mut self, key: &'a [u8]) -> Result<(), TxnError> {
        let collides = self.deletes(key) || !self.puts.insert(key);
        if collides { Err(TxnError::DuplicateKey) } else { Ok(()) }
    }

    fn deletes(&self, key: &'a [u8]) -> bool {
        self.deleted_keys.contains(key)
            || self.range_before(key).is_some_and(|range| range.contains(key))
    }

    fn check_delete(&self, range: &KeyRange<'a>) -> Result<(), TxnError> {
        let next = self.puts.range(range.from..).next();
        if next.is_some_and(|key| range.contains(key)) {
            Err(TxnError::DuplicateKey)
        } else {
            Ok(())
        }
    }

    fn add_delete(&mut self, range: KeyRange<'a>) {
        if range.to == End::One {
            self.deleted_keys.insert(range.from);
            return;
        }
        let reaches = |outer: KeyRange<'a>, inner: KeyRange<'a>| match (outer.to, inner.to) {
            (End::Before(outer), End::Before(inner)) => outer >= inner,
            (end, _) => end == End::Open,
        };
        if range.is_empty() || self.range_before(range.from).is_some_and(|it| reaches(it, range)) {
            return;
        }
        while let Some((&from, &next)) = self.deleted_ranges.range(range.from..).next()
            && reaches(range, next)
        {
            self.deleted_ranges.remove(from);
        }
        self.deleted_ranges.insert(range.from, range);
    }

    /// The last deleted range that starts at or before `key`.
    fn range_before(&self, key: &'a [u8]) -> Option<KeyRange<'a>> {
        self.deleted_ranges.range(..=key).next_back().map(|(_, range)| *range)
    }

    /// Merges two write sets, smaller into larger, so that deep nesting does not recopy many keys.
    fn join(&mut self, mut other: Writes<'a>) {
        if self.puts.len() < other.puts.len() {
            std::mem::swap(&mut self.puts, &mut other.puts);
        }
        self.puts.extend(other.puts);
        self.deleted_keys.extend(other.deleted_keys);
        other.deleted_ranges.into_values().for_each(|range| self.add_delete(range));
    }
}

/// Whether a range is valid. A single key must have a valid length; any other range is allowed.
pub fn range_is_valid(keys: &KeyRange<'_>) -> bool {
    keys.to != End::One || key_is_valid(keys.from)
}

/// An element of a transaction.
trait Operations {
    /// The number of steps and comparisons in this element.
    fn operations(&self) -> usize;
}

struct BoundedList<T>(PhantomData<T>);

impl<'de, T: Deserialize<'de> + Operations> Visitor<'de> for BoundedList<T> {
    type Value = Vec<T>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "at most {TXN_OPERATIONS_TOTAL_MAX} steps and comparisons")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<Vec<T>, A::Error> {
        let mut all = Vec::new();
        let mut operations = 0;
        while let Some(next) = list.next_element::<T>()? {
            operations += next.operations();
            if operations > TXN_OPERATIONS_TOTAL_MAX {
                return Err(A::Error::invalid_length(operations, &self));
            }
            all.push(next);
        }
        Ok(all)
    }
}

/// Decodes a list with at most [`TXN_OPERATIONS_TOTAL_MAX`] steps and comparisons.
///
/// An element can take a few bytes on the wire but about a hundred in memory.
fn bounded_list<'de, T, D>(from: D) -> Result<Vec<T>, D::Error>
where
    T: Deserialize<'de> + Operations,
    D: Deserializer<'de>,
{
    from.deserialize_seq(BoundedList(PhantomData))
}

#[cfg(test)]
mod tests;
