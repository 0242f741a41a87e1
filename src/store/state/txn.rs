//! Transaction evaluation: which steps run, and what they return.
//!
//! [`TxnPath::find`] evaluates the comparisons and selects the steps, which the store applies.
//! [`Reader::results`] later computes the results on any thread, from the revisions just before and
//! after the transaction. This keeps the replicated outcome small, and the results reflect the
//! state at the time of the transaction no matter when they are read.

use std::cmp::Ordering;

use super::select::{ROW_BYTES, Rows, charge_budget};
use crate::proto::command::Revision;
use crate::proto::range::{End, KeyRange};
use crate::proto::txn::{Compare, Operand, Relation, Select, Step, Txn};
use crate::store::keys::reader::{Range, Reader, Row, Versioned};

/// The steps of a transaction that its comparisons select.
pub struct TxnPath {
    /// The indexes of the selected steps, in execution order.
    pub steps: Vec<usize>,
    /// Whether the first step's comparisons held; true if the first step is not a [`Step::If`].
    pub succeeded: bool,
    /// For each selected [`Step::If`], whether its comparisons held.
    conditions: Vec<bool>,
}

/// The replicated outcome of an applied transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TxnOutcome {
    /// The revision that the transaction created, or the current revision if it changed nothing.
    pub revision: Revision,
    /// Whether the transaction changed a key and so created a revision.
    pub has_changed: bool,
}

impl TxnOutcome {
    /// The revision just before the transaction.
    pub fn before(self) -> Revision {
        Revision(self.revision.0 - u64::from(self.has_changed))
    }
}

/// The result of one executed transaction step.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StepResult<'a> {
    /// Whether the comparisons held. The results of the selected branch follow this one.
    If(bool),
    /// The key's previous value, if it was requested and the key existed.
    Put(Option<Row<'a>>),
    /// The number of deleted keys, and their previous values if they were requested.
    Deleted(u64, Vec<Row<'a>>),
    /// The result of a range query.
    Rows(Rows<'a>),
}

impl TxnPath {
    /// Evaluates the comparisons at revision `before` and selects the steps. `txn` must be valid.
    pub(crate) fn find(txn: &Txn<'_>, reader: &Reader, before: Revision) -> TxnPath {
        let mut path = TxnPath { steps: Vec::new(), succeeded: true, conditions: Vec::new() };
        path.walk(txn, 0..txn.steps.len(), reader, before);
        if let Some(Step::If { .. }) = txn.steps.first() {
            path.succeeded = path.conditions[0];
        }
        path
    }

    fn walk(
        &mut self,
        txn: &Txn<'_>,
        branch: std::ops::Range<usize>,
        reader: &Reader,
        before: Revision,
    ) {
        let mut at = branch.start;
        while at < branch.end {
            self.steps.push(at);
            let mut next = at + 1;
            if let Step::If { compares, then, otherwise } = &txn.steps[at] {
                let holds = compares.iter().all(|compare| holds(compare, reader, before));
                self.conditions.push(holds);
                let [first, second] = Txn::branches(at, *then, *otherwise);
                next = second.end;
                self.walk(txn, if holds { first } else { second }, reader, before);
            }
            at = next;
        }
    }
}

/// Whether a comparison holds at a revision.
fn holds(compare: &Compare<'_>, reader: &Reader, at: Revision) -> bool {
    let fits = |found| compare_one(compare, found);
    if compare.keys.to == End::One {
        return fits(reader.get(compare.keys.from, at));
    }
    let mut rows = reader.scan(Range::of(&compare.keys), at).peekable();
    match rows.peek() {
        None => fits(None),
        Some(_) => rows.all(|row| fits(Some(row.versioned()))),
    }
}

fn compare_one(compare: &Compare<'_>, found: Option<Versioned<'_>>) -> bool {
    let number = |of: fn(Versioned<'_>) -> u64| found.map_or(0, of);
    let order = match compare.operand {
        Operand::Value(value) => match found {
            Some(found) => found.value.cmp(value),
            // A missing key has no value, so every value comparison fails.
            None => return false,
        },
        Operand::Version(version) => number(|found| found.version).cmp(&version),
        Operand::CreateRevision(at) => number(|found| found.create_revision.0).cmp(&at),
        Operand::Revision(at) => number(|found| found.revision.0).cmp(&at),
        Operand::Lease(lease) => number(|found| found.lease).cmp(&lease.0),
    };
    match compare.relation {
        Relation::Equal => order == Ordering::Equal,
        Relation::NotEqual => order != Ordering::Equal,
        Relation::Greater => order == Ordering::Greater,
        Relation::Less => order == Ordering::Less,
    }
}

impl Reader {
    /// The steps that a transaction would execute at revision `at`. `txn` must be valid.
    pub fn txn_path(&self, txn: &Txn<'_>, at: Revision) -> TxnPath {
        TxnPath::find(txn, self, at)
    }

    /// Computes the results of a valid transaction that was applied with the given outcome. Returns
    /// `None` if the revisions it needs were compacted and are no longer in memory.
    pub fn results<'a>(
        &'a self,
        txn: &Txn<'_>,
        outcome: TxnOutcome,
    ) -> Option<Vec<StepResult<'a>>> {
        self.results_within(txn, outcome, usize::MAX)
    }

    /// Like [`Reader::results`], but also `None` if the rows would take `budget` bytes or more.
    pub fn results_within<'a>(
        &'a self,
        txn: &Txn<'_>,
        outcome: TxnOutcome,
        budget: usize,
    ) -> Option<Vec<StepResult<'a>>> {
        let before = outcome.before();
        let after = outcome.revision;
        if before < self.retained_from() {
            return None;
        }
        let path = TxnPath::find(txn, self, before);
        let mut conditions = path.conditions.iter();
        let mut view = MidTxnView { reader: self, before, after, writes: Vec::new(), budget };
        let mut results = Vec::with_capacity(path.steps.len());
        for step in path.steps.iter().map(|&at| &txn.steps[at]) {
            results.push(match step {
                Step::If { .. } => {
                    StepResult::If(*conditions.next().expect("each `If` step has a result"))
                }
                Step::Put { key, previous, .. } => {
                    let old = previous.then(|| self.row(key, before)).flatten();
                    if !charge_budget(old.as_slice(), &mut view.budget) {
                        return None;
                    }
                    view.writes.push(KeyRange::key(key));
                    StepResult::Put(old)
                }
                Step::Delete { keys, previous } => {
                    let removed = view.removed_by(keys, *previous)?;
                    view.writes.push(*keys);
                    removed
                }
                Step::Select(select) => StepResult::Rows(view.select(select)?),
            });
        }
        Some(results)
    }
}

/// A view of the state in the middle of a transaction: keys written by earlier steps are read at
/// the new revision, and all other keys at the old one.
struct MidTxnView<'a, 't> {
    reader: &'a Reader,
    before: Revision,
    after: Revision,
    writes: Vec<KeyRange<'t>>,
    /// The remaining byte budget for result rows.
    budget: usize,
}

impl<'a> MidTxnView<'a, '_> {
    fn is_written(&self, key: &[u8]) -> bool {
        self.writes.iter().any(|range| range.contains(key))
    }

    /// The result of a delete step, or `None` if its rows exceed the budget.
    fn removed_by(&mut self, keys: &KeyRange<'_>, previous: bool) -> Option<StepResult<'a>> {
        let mut count = 0;
        let mut rows = Vec::new();
        for row in self.reader.scan(Range::of(keys), self.before) {
            if !self.is_written(row.key) {
                count += 1;
                rows.extend(previous.then_some(row));
            }
            if rows.len() * ROW_BYTES >= self.budget {
                return None;
            }
        }
        charge_budget(&rows, &mut self.budget).then_some(StepResult::Deleted(count, rows))
    }

    /// The result of a range query, or `None` if its revision is unavailable or it is too large.
    fn select(&mut self, select: &Select<'_>) -> Option<Rows<'a>> {
        let reader = self.reader;
        if let Some(at) = select.revision {
            let is_retained = at >= reader.retained_from().0;
            return is_retained
                .then(|| reader.select_within(select, Revision(at), &mut self.budget))
                .flatten();
        }
        if self.writes.is_empty() {
            return reader.select_within(select, self.before, &mut self.budget);
        }
        // Merge the two revisions in key order, taking the keys that earlier steps wrote from the
        // new revision and all other keys from the old one.
        let range = Range::of(&select.keys);
        let mut budget = self.budget;
        let old = reader.scan(range, self.before).filter(|row| !self.is_written(row.key));
        let new = reader.scan(range, self.after).filter(|row| self.is_written(row.key));
        let mut old = old.peekable();
        let mut new = new.peekable();
        let merged = std::iter::from_fn(|| match (old.peek(), new.peek()) {
            (Some(old_row), Some(new_row)) if new_row.key < old_row.key => new.next(),
            (Some(_), _) => old.next(),
            (None, _) => new.next(),
        });
        let rows = Rows::of(merged, select, &mut budget);
        self.budget = budget;
        rows
    }
}
