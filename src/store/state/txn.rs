//! Transaction evaluation: which steps run, and what they return.
//!
//! [`TxnPath::find`] evaluates the comparisons and selects the steps, which the store applies.
//! [`Reader::step_views`] later computes the results on any thread, from the revisions just before
//! and after the transaction. This keeps the replicated outcome small, and the results reflect the
//! state at the time of the transaction no matter when they are read.

use std::cmp::Ordering;
use std::sync::Arc;

use super::range_view::{EarlierWrites, RangeView};
use super::select::{ROW_BYTES, Rows, charge_budget};
use super::slice::Slice;
use crate::proto::command::Revision;
use crate::proto::range::{End, KeyRange};
use crate::proto::txn::{Compare, Operand, Relation, Select, Step, Txn};
use crate::store::Unreadable;
use crate::store::keys::reader::{Range, Reader, Row, Versioned};
use crate::store::keys::value::ReadMode;

/// The steps of a transaction that its comparisons select.
pub struct TxnPath {
    /// The indexes of the selected steps, in execution order.
    pub steps: Vec<usize>,
    /// Whether the first step's comparisons held; true if the first step is not a [`Step::If`].
    pub succeeded: bool,
    /// For each selected [`Step::If`], whether its comparisons held.
    conditions: Vec<bool>,
}

/// The limits on reading what a write depends on. Exceeding one fails like an unreadable value.
pub(crate) struct ReadLimits {
    pub(super) mode: ReadMode,
    /// The keys that comparisons over ranges may visit.
    pub(super) slice: Slice,
}

impl ReadLimits {
    pub(crate) const NONE: ReadLimits =
        ReadLimits { mode: ReadMode::Blocking, slice: Slice::UNLIMITED };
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

/// The result of one executed transaction step, whose rows have not been read yet.
pub enum StepView<'a, 't> {
    /// Whether the comparisons held. The results of the selected branch follow this one.
    If(bool),
    /// The key's previous value, if it was requested and the key existed.
    Put(Option<Row<'a>>),
    /// The deleted keys, and whether their previous values were requested.
    Deleted(RangeView<'a, 't>, bool),
    /// The range of a query, and the query.
    Rows(RangeView<'a, 't>, Select<'t>),
}

impl TxnPath {
    /// Evaluates the comparisons at revision `before` and selects the steps. `txn` must be valid.
    pub(crate) fn find(
        txn: &Txn<'_>,
        reader: &Reader,
        before: Revision,
    ) -> Result<TxnPath, Unreadable> {
        TxnPath::find_with(txn, reader, before, &mut { ReadLimits::NONE })
    }

    pub(super) fn find_with(
        txn: &Txn<'_>,
        reader: &Reader,
        before: Revision,
        limits: &mut ReadLimits,
    ) -> Result<TxnPath, Unreadable> {
        let mut path = TxnPath { steps: Vec::new(), succeeded: true, conditions: Vec::new() };
        path.walk(txn, 0..txn.steps.len(), reader, before, limits)?;
        if let Some(Step::If { .. }) = txn.steps.first() {
            path.succeeded = path.conditions[0];
        }
        Ok(path)
    }

    fn walk(
        &mut self,
        txn: &Txn<'_>,
        branch: std::ops::Range<usize>,
        reader: &Reader,
        before: Revision,
        limits: &mut ReadLimits,
    ) -> Result<(), Unreadable> {
        let mut at = branch.start;
        while at < branch.end {
            self.steps.push(at);
            let mut next = at + 1;
            if let Step::If { compares, then, otherwise } = &txn.steps[at] {
                let holds =
                    all(compares.iter().map(|compare| holds(compare, reader, before, limits)))?;
                self.conditions.push(holds);
                let [first, second] = Txn::branches(at, *then, *otherwise);
                next = second.end;
                self.walk(txn, if holds { first } else { second }, reader, before, limits)?;
            }
            at = next;
        }
        Ok(())
    }
}

fn all(mut results: impl Iterator<Item = Result<bool, Unreadable>>) -> Result<bool, Unreadable> {
    results.find(|result| *result != Ok(true)).unwrap_or(Ok(true))
}

/// Whether a comparison holds at a revision.
fn holds(
    compare: &Compare<'_>,
    reader: &Reader,
    at: Revision,
    limits: &mut ReadLimits,
) -> Result<bool, Unreadable> {
    let ReadLimits { mode, slice } = limits;
    if compare.keys.to == End::One {
        return compare_one(compare, reader.get(compare.keys.from, at), mode);
    }

    let mut scan = reader.scan(Range::of(&compare.keys), at);
    let mut is_empty = true;
    while let Some(row) = scan.next_within(&mut slice.keys_left).map_err(|_| Unreadable)? {
        if let Operand::Value(value) = compare.operand {
            slice.charge(value.len());
        }
        slice.check().map_err(|_| Unreadable)?;
        if !compare_one(compare, Some(row.versioned()), mode)? {
            return Ok(false);
        }
        is_empty = false;
    }
    if is_empty { compare_one(compare, None, mode) } else { Ok(true) }
}

fn compare_one(
    compare: &Compare<'_>,
    found: Option<Versioned<'_>>,
    mode: &mut ReadMode,
) -> Result<bool, Unreadable> {
    let is_equality = matches!(compare.relation, Relation::Equal | Relation::NotEqual);
    let number = |of: fn(Versioned<'_>) -> u64| found.map_or(0, of);
    let order = match compare.operand {
        Operand::Value(value) => match found {
            // Values of different lengths differ without being read.
            Some(found) if is_equality && found.value.len() != value.len() => Ordering::Less,
            Some(found) => (*mode.read(found.value)?).cmp(value),
            // A missing key has no value, so every value comparison fails.
            None => return Ok(false),
        },
        Operand::Version(version) => number(|found| found.version).cmp(&version),
        Operand::CreateRevision(at) => number(|found| found.create_revision.0).cmp(&at),
        Operand::Revision(at) => number(|found| found.revision.0).cmp(&at),
        Operand::Lease(lease) => number(|found| found.lease).cmp(&lease.0),
    };
    Ok(match compare.relation {
        Relation::Equal => order == Ordering::Equal,
        Relation::NotEqual => order != Ordering::Equal,
        Relation::Greater => order == Ordering::Greater,
        Relation::Less => order == Ordering::Less,
    })
}

impl Reader {
    /// The steps that a transaction would execute at revision `at`. `txn` must be valid.
    pub fn txn_path(&self, txn: &Txn<'_>, at: Revision) -> Result<TxnPath, Unreadable> {
        TxnPath::find(txn, self, at)
    }

    /// Computes the results of a valid transaction that was applied with the given outcome. Returns
    /// `None` if the revisions it needs are no longer in memory, or a value is unreadable.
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
        mut budget: usize,
    ) -> Option<Vec<StepResult<'a>>> {
        let result = |view| match view {
            StepView::If(holds) => Some(StepResult::If(holds)),
            StepView::Put(old) => {
                charge_budget(old.as_slice(), &mut budget).then_some(StepResult::Put(old))
            }
            StepView::Deleted(view, false) => Some(StepResult::Deleted(view.count(), Vec::new())),
            StepView::Deleted(view, true) => {
                let rows: Vec<_> = view.rows(false).take(budget / ROW_BYTES + 1).collect();
                let fits = charge_budget(&rows, &mut budget);
                fits.then_some(StepResult::Deleted(rows.len() as u64, rows))
            }
            StepView::Rows(view, select) => {
                view.select_within(&select, &mut budget).map(StepResult::Rows)
            }
        };
        self.step_views(txn, outcome)?.into_iter().map(result).collect()
    }

    /// Like [`Reader::results`], but reads no ranges, so it needs little memory.
    pub fn step_views<'a, 't>(
        &'a self,
        txn: &Txn<'t>,
        outcome: TxnOutcome,
    ) -> Option<Vec<StepView<'a, 't>>> {
        let before = outcome.before();
        let after = outcome.revision;
        if before < self.retained_from() {
            return None;
        }

        let path = TxnPath::find(txn, self, before).ok()?;
        let mut conditions = path.conditions.iter();
        let steps = || path.steps.iter().map(|&at| &txn.steps[at]);
        let all: Arc<[KeyRange<'t>]> = steps().filter_map(written_keys).collect();

        // Each step sees the writes of the steps before it: the first `count` of `all`.
        let mut count = 0;
        let mut views = Vec::new();
        for step in steps() {
            let earlier = |at| EarlierWrites { all: Arc::clone(&all), count, at };
            let view = match *step {
                Step::If { .. } => {
                    StepView::If(*conditions.next().expect("each `If` step has a result"))
                }
                Step::Put { key, previous, .. } => {
                    StepView::Put(if previous { self.row(key, before) } else { None })
                }
                Step::Delete { keys, previous } => {
                    StepView::Deleted(self.range(keys, before).after(earlier(None)), previous)
                }
                Step::Select(select) => {
                    let view = match select.revision.map(Revision) {
                        Some(at) if at < self.retained_from() => return None,
                        Some(at) => self.range(select.keys, at),
                        None => self.range(select.keys, before).after(earlier(Some(after))),
                    };
                    StepView::Rows(view, select)
                }
            };
            views.push(view);

            if written_keys(step).is_some() {
                count += 1;
            }
        }
        Some(views)
    }
}

fn written_keys<'t>(step: &Step<'t>) -> Option<KeyRange<'t>> {
    match *step {
        Step::Put { key, .. } => Some(KeyRange::key(key)),
        Step::Delete { keys, .. } => Some(keys),
        Step::If { .. } | Step::Select(_) => None,
    }
}
