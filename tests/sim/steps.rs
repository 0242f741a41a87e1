//! A reference model of transactions, as `docs/model.md` and `proto::txn` describe them.

use std::cmp::Ordering;

use quicraft::proto::client::ScanMode;
use quicraft::proto::command::Outcome;
use quicraft::proto::lease::LeaseId;
use quicraft::proto::txn::{Compare, NewLease, NewValue, Operand, Relation, Select, Sort, Step};
use quicraft::store::{self, StepResult};

use crate::state::{Committed, Row, State};

/// The result of one transaction step.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum StepOutput {
    If(bool),
    Put(Option<Row>),
    Deleted(u64, Vec<Row>),
    Rows { rows: Vec<Row>, count: u64, more: bool },
}

impl StepOutput {
    /// Converts a step result returned by a node.
    pub(crate) fn of(result: &StepResult<'_>) -> StepOutput {
        let rows = |rows: &[store::Row<'_>]| rows.iter().map(Row::of).collect();
        match result {
            StepResult::If(holds) => StepOutput::If(*holds),
            StepResult::Put(previous) => StepOutput::Put(previous.as_ref().map(Row::of)),
            StepResult::Deleted(count, previous) => StepOutput::Deleted(*count, rows(previous)),
            StepResult::Rows(found) => {
                StepOutput::Rows { rows: rows(&found.rows), count: found.count, more: found.more }
            }
        }
    }
}

impl State {
    /// Applies a transaction. Comparisons see the initial state; steps see earlier steps' effects.
    pub(crate) fn transact(
        &mut self,
        by: Committed,
        steps: &[Step<'_>],
    ) -> (Outcome, Vec<StepOutput>) {
        let mut path = Vec::new();
        self.resolve_path(steps, self.newest(), &mut path);
        let mistake = |of_puts| {
            let mut steps = path.iter().map(|(step, _)| *step);
            steps.find_map(|step| {
                self.refusal(step).filter(|_| matches!(step, Step::Put { .. }) == of_puts)
            })
        };
        if let Some(refused) = mistake(true).or_else(|| mistake(false)) {
            return (refused, Vec::new());
        }
        let results = path.iter().map(|(step, holds)| self.take_step(step, *holds)).collect();
        let has_changed = self.finish(by);
        let succeeded = !matches!(path.first(), Some((Step::If { .. }, false)));
        (Outcome::Transacted { revision: self.newest(), succeeded, has_changed }, results)
    }

    /// The results of a read-only transaction at revision `at`.
    pub(crate) fn query(&self, steps: &[Step<'_>], at: u64) -> Vec<StepOutput> {
        let mut path = Vec::new();
        self.resolve_path(steps, at, &mut path);
        let result = |(step, holds): &(&Step<'_>, bool)| match step {
            Step::Select(select) => self.select(select, at),
            _ => StepOutput::If(*holds),
        };
        path.iter().map(result).collect()
    }

    /// Evaluates the comparisons and collects the steps to execute, each `If` with its result.
    fn resolve_path<'t, 'a>(
        &self,
        steps: &'t [Step<'a>],
        at: u64,
        path: &mut Vec<(&'t Step<'a>, bool)>,
    ) {
        let Some((step, rest)) = steps.split_first() else { return };
        let Step::If { compares, then, otherwise } = step else {
            path.push((step, true));
            return self.resolve_path(rest, at, path);
        };
        let holds = compares.iter().all(|compare| self.holds(compare, at));
        path.push((step, holds));
        let (first, rest) = rest.split_at(*then as usize);
        let (second, rest) = rest.split_at(*otherwise as usize);
        self.resolve_path(if holds { first } else { second }, at, path);
        self.resolve_path(rest, at, path);
    }

    fn holds(&self, compare: &Compare<'_>, at: u64) -> bool {
        let rows = self.rows_at(&compare.keys, at);
        let is_missing = rows.is_empty();
        let fits = |row: Option<&Row>| {
            let number = |of: fn(&Row) -> u64| row.map_or(0, of);
            let order = match compare.operand {
                // Every value comparison fails for a missing key.
                Operand::Value(value) => row.map(|row| row.value[..].cmp(value)),
                Operand::Version(version) => Some(number(|row| row.version).cmp(&version)),
                Operand::CreateRevision(revision) => {
                    Some(number(|row| row.create_revision).cmp(&revision))
                }
                Operand::Revision(revision) => Some(number(|row| row.revision).cmp(&revision)),
                Operand::Lease(lease) => Some(number(|row| row.lease.0).cmp(&lease.0)),
            };
            order.is_some_and(|order| match compare.relation {
                Relation::Equal => order == Ordering::Equal,
                Relation::NotEqual => order != Ordering::Equal,
                Relation::Greater => order == Ordering::Greater,
                Relation::Less => order == Ordering::Less,
            })
        };
        (is_missing && fits(None)) || (!is_missing && rows.iter().all(|row| fits(Some(row))))
    }

    /// The error outcome if a step cannot be executed.
    fn refusal(&self, step: &Step<'_>) -> Option<Outcome> {
        match *step {
            Step::Put { key, value, lease, .. } => {
                let needs_old = matches!(
                    (value, lease),
                    (NewValue::Keep, _) | (NewValue::Set(_), NewLease::Keep)
                );
                if needs_old && self.now(key).is_none() {
                    return Some(Outcome::KeyMissing);
                }
                match lease {
                    NewLease::Attach(id) if self.lease(id).is_none() => Some(Outcome::LeaseUnknown),
                    NewLease::Own { id, .. } if self.lease(id).is_some() => {
                        Some(Outcome::LeaseExists)
                    }
                    _ => None,
                }
            }
            Step::Select(Select { revision: Some(at), .. }) => {
                let oldest = self.oldest_at(u64::MAX);
                let newest = self.newest();
                if at > newest {
                    return Some(Outcome::FutureRevision { newest });
                }
                (at < oldest).then_some(Outcome::Compacted { oldest })
            }
            Step::Select(_) | Step::If { .. } | Step::Delete { .. } => None,
        }
    }

    fn take_step(&mut self, step: &Step<'_>, holds: bool) -> StepOutput {
        match *step {
            Step::If { .. } => StepOutput::If(holds),
            Step::Put { key, value, lease, previous } => {
                let old = self.now(key).cloned();
                self.put(key, old.as_ref(), value, lease);
                StepOutput::Put(old.filter(|_| previous))
            }
            Step::Delete { ref keys, previous } => {
                let mut old = self.rows_at(keys, u64::MAX);
                old.iter().for_each(|row| self.change(&row.key, None));
                let count = old.len() as u64;
                old.retain(|_| previous);
                StepOutput::Deleted(count, old)
            }
            Step::Select(ref select) => self.select(select, u64::MAX),
        }
    }

    fn put(&mut self, key: &[u8], old: Option<&Row>, value: NewValue<'_>, lease: NewLease) {
        let revision = self.newest() + 1;
        if let NewLease::Own { id, ttl_s } = lease {
            self.grant_own(id, ttl_s);
        }
        let old_value = old.map(|old| &old.value[..]).unwrap_or_default();
        let row = Row {
            key: key.to_vec(),
            value: match value {
                NewValue::Set(value) => value.to_vec(),
                NewValue::Append(value) => [old_value, value].concat(),
                NewValue::Keep => old_value.to_vec(),
                NewValue::Compressed(_) => unreachable!("the values in transactions are short"),
            },
            revision,
            create_revision: old.map_or(revision, |old| old.create_revision),
            version: old.map_or(0, |old| old.version) + 1,
            lease: match lease {
                NewLease::None => LeaseId::NONE,
                NewLease::Attach(id) | NewLease::Own { id, .. } => id,
                NewLease::Keep => old.map_or(LeaseId::NONE, |old| old.lease),
            },
        };
        self.change(key, Some(row));
    }

    fn select(&self, select: &Select<'_>, at: u64) -> StepOutput {
        let mut rows = self.rows_at(&select.keys, select.revision.unwrap_or(at));
        let count = rows.len() as u64;
        if select.mode == ScanMode::Count {
            return StepOutput::Rows { rows: Vec::new(), count, more: false };
        }
        let revisions = select.filter.revision;
        let creations = select.filter.create_revision;
        rows.retain(|row| {
            (revisions.0..=revisions.1).contains(&row.revision)
                && (creations.0..=creations.1).contains(&row.create_revision)
        });
        rows.sort_by(|a, b| {
            let order = match select.sort {
                Sort::Version => a.version.cmp(&b.version),
                Sort::CreateRevision => a.create_revision.cmp(&b.create_revision),
                Sort::Revision => a.revision.cmp(&b.revision),
                Sort::Value => a.value.cmp(&b.value),
                _ => a.key.cmp(&b.key),
            };
            if select.reverse { order.reverse() } else { order }
        });
        let more = rows.len() as u64 > select.limit;
        rows.truncate(usize::try_from(select.limit).unwrap_or(usize::MAX));
        if select.mode == ScanMode::Keys {
            rows.iter_mut().for_each(|row| row.value.clear());
        }
        StepOutput::Rows { rows, count, more }
    }
}
