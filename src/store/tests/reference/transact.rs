//! Transactions represented as trees, and their effect on the reference model.

use super::oracle::{Key, Lease, Oracle, State, Value, has};
use crate::proto::client::ScanMode;
use crate::proto::command::Outcome;
use crate::proto::limits::{LEASE_TTL_S_MAX, LEASE_TTL_S_MIN};
use crate::proto::range::{End, KeyRange};
use crate::proto::txn::{Compare, NewLease, NewValue, Operand, Relation, Select, Sort, Step, Txn};

/// A node of a transaction tree: a plain step, or a condition with its two branches.
#[derive(Clone, Debug)]
pub(super) enum TxnNode<'a> {
    If { compares: Vec<Compare<'a>>, then: Vec<TxnNode<'a>>, otherwise: Vec<TxnNode<'a>> },
    Step(Step<'a>),
}

/// The expected result of a step.
#[derive(Clone, Debug)]
pub(super) enum Expected {
    If(bool),
    Put(Option<(Key, Value)>),
    Deleted(u64, Vec<(Key, Value)>),
    Rows { at: Option<u64>, rows: Vec<(Key, Value)>, count: u64, more: bool },
}

/// A write in a transaction: its keys, whether it is a put, and its enclosing branches, each given
/// as the number of a [`TxnNode::If`] and the side taken.
type Write<'a> = (KeyRange<'a>, bool, Vec<(usize, bool)>);

/// Flattens a transaction tree into its wire representation.
pub(super) fn flat<'a>(nodes: &[TxnNode<'a>]) -> Txn<'a> {
    let mut steps = Vec::new();
    for node in nodes {
        match node {
            TxnNode::Step(step) => steps.push(step.clone()),
            TxnNode::If { compares, then, otherwise } => {
                let [then, otherwise] = [then, otherwise].map(|run| flat(run).steps);
                let [first, second] = [&then, &otherwise].map(|run| run.len() as u32);
                steps.push(Step::If { compares: compares.clone(), then: first, otherwise: second });
                steps.extend(then.into_iter().chain(otherwise));
            }
        }
    }
    Txn { steps }
}

impl Oracle {
    /// Applies a transaction. Returns its outcome, and its results unless it was rejected.
    pub(super) fn transact(&mut self, nodes: &[TxnNode<'_>]) -> (Outcome, Vec<Expected>) {
        let mut writes = Vec::new();
        let mut ifs = 0;
        if !collect(nodes, &mut Vec::new(), &mut ifs, &mut writes) || collides(&writes) {
            return (Outcome::TxnInvalid, Vec::new());
        }
        let mut taken = Vec::new();
        let mut results = Vec::new();
        self.choose(nodes, &mut taken);
        let mistake = |of_puts| {
            let steps = taken.iter().filter_map(|step| step.as_ref().ok());
            let mut steps = steps.filter(|step| matches!(step, Step::Put { .. }) == of_puts);
            steps.find_map(|step| self.refuses(step))
        };
        if let Some(refused) = mistake(true).or_else(|| mistake(false)) {
            return (refused, Vec::new());
        }
        for step in &taken {
            results.push(match step {
                Err(holds) => Expected::If(*holds),
                Ok(step) => self.take(step),
            });
        }
        let has_changed = self.end_of_write();
        let succeeded = !matches!(results.first(), Some(Expected::If(false)));
        (Outcome::Transacted { revision: self.revision, succeeded, has_changed }, results)
    }

    /// Collects the steps to execute (`Ok`) and the results of the conditions between them (`Err`).
    fn choose<'a>(&self, nodes: &[TxnNode<'a>], taken: &mut Vec<Result<Step<'a>, bool>>) {
        for node in nodes {
            match node {
                TxnNode::Step(step) => taken.push(Ok(step.clone())),
                TxnNode::If { compares, then, otherwise } => {
                    let holds = compares.iter().all(|compare| self.holds(compare));
                    taken.push(Err(holds));
                    self.choose(if holds { then } else { otherwise }, taken);
                }
            }
        }
    }

    fn holds(&self, compare: &Compare<'_>) -> bool {
        let rows = self.keys.iter().filter(|(key, _)| has(&compare.keys, key));
        let mut found: Vec<Option<&Value>> = rows.map(|(_, value)| Some(value)).collect();
        if found.is_empty() {
            found.push(None);
        }
        found.into_iter().all(|value| {
            let missing = Value::default();
            let it = value.unwrap_or(&missing);
            match compare.operand {
                Operand::Value(operand) => {
                    value.is_some() && relates(&it.bytes[..], compare.relation, operand)
                }
                Operand::Version(operand) => relates(it.version, compare.relation, operand),
                Operand::CreateRevision(operand) => relates(it.created, compare.relation, operand),
                Operand::Revision(operand) => relates(it.revision, compare.relation, operand),
                Operand::Lease(operand) => relates(it.lease, compare.relation, operand.0),
            }
        })
    }

    fn refuses(&self, step: &Step<'_>) -> Option<Outcome> {
        match *step {
            Step::Put { key, value, lease, .. } => {
                let needs_key = match value {
                    NewValue::Set(_) | NewValue::Compressed(_) => lease == NewLease::Keep,
                    NewValue::Append(_) => false,
                    NewValue::Keep => true,
                };
                match lease {
                    _ if value == NewValue::Keep && !self.keys.contains_key(key) => {
                        Some(Outcome::KeyMissing)
                    }
                    NewLease::Attach(id) if !self.leases.contains_key(&id.0) => {
                        Some(Outcome::LeaseUnknown)
                    }
                    NewLease::Own { id, .. } if id.0 == 0 => Some(Outcome::LeaseUnknown),
                    NewLease::Own { id, .. } if self.leases.contains_key(&id.0) => {
                        Some(Outcome::LeaseExists)
                    }
                    _ if needs_key && !self.keys.contains_key(key) => Some(Outcome::KeyMissing),
                    _ => None,
                }
            }
            Step::Select(Select { revision: Some(at), .. }) if at > self.revision => {
                Some(Outcome::FutureRevision { newest: self.revision })
            }
            Step::Select(Select { revision: Some(at), .. }) if at < self.oldest => {
                Some(Outcome::Compacted { oldest: self.oldest })
            }
            _ => None,
        }
    }

    fn take(&mut self, step: &Step<'_>) -> Expected {
        match *step {
            Step::Put { key, value, lease, previous } => {
                let old = self.keys.get(key).cloned();
                let old_bytes = || old.as_ref().map(|old| old.bytes.clone()).unwrap_or_default();
                let bytes = match value {
                    NewValue::Set(value) => value.to_vec(),
                    NewValue::Append(more) => [&old_bytes(), more].concat(),
                    NewValue::Keep => old_bytes(),
                    NewValue::Compressed(_) => unreachable!("see `compressed`"),
                };
                let lease = match lease {
                    NewLease::None => 0,
                    NewLease::Attach(id) => id.0,
                    NewLease::Own { id, ttl_s } => {
                        let ttl_s = ttl_s.clamp(LEASE_TTL_S_MIN, LEASE_TTL_S_MAX);
                        let new = Lease { ttl_s, left_ms: None, is_implicit: true };
                        self.leases.entry(id.0).or_insert(new);
                        id.0
                    }
                    NewLease::Keep => old.as_ref().map_or(0, |old| old.lease),
                };
                self.set(key, bytes, lease);
                Expected::Put(old.filter(|_| previous).map(|old| (key.to_vec(), old)))
            }
            Step::Delete { keys, previous } => {
                let mut rows = rows(&self.keys, &keys);
                rows.iter().for_each(|(key, _)| _ = self.remove(key));
                let count = rows.len() as u64;
                rows.retain(|_| previous);
                Expected::Deleted(count, rows)
            }
            Step::Select(ref wanted) => match wanted.revision {
                Some(at) => select(&self.keys_at(at), wanted),
                None => select(&self.keys, wanted),
            },
            Step::If { .. } => panic!("a tree has no flat `If` steps"),
        }
    }
}

fn rows(state: &State, range: &KeyRange<'_>) -> Vec<(Key, Value)> {
    let inside = state.iter().filter(|(key, _)| has(range, key));
    inside.map(|(key, value)| (key.clone(), value.clone())).collect()
}

fn select(state: &State, wanted: &Select<'_>) -> Expected {
    let mut rows = rows(state, &wanted.keys);
    let count = rows.len() as u64;
    let within = |(least, most): (u64, u64), number| (least..=most).contains(&number);
    rows.retain(|(_, value)| {
        within(wanted.filter.revision, value.revision)
            && within(wanted.filter.create_revision, value.created)
            && wanted.mode != ScanMode::Count
    });
    rows.sort_by(|(a_key, a), (b_key, b)| {
        let order = match wanted.sort {
            Sort::Key => a_key.cmp(b_key),
            Sort::Version => a.version.cmp(&b.version),
            Sort::CreateRevision => a.created.cmp(&b.created),
            Sort::Revision => a.revision.cmp(&b.revision),
            Sort::Value => a.bytes.cmp(&b.bytes),
        };
        if wanted.reverse { order.reverse() } else { order }
    });
    let more = rows.len() as u64 > wanted.limit;
    rows.truncate(usize::try_from(wanted.limit).unwrap());
    if wanted.mode == ScanMode::Keys {
        rows.iter_mut().for_each(|(_, value)| value.bytes.clear());
    }
    Expected::Rows { at: wanted.revision, rows, count, more }
}

fn relates<T: Ord>(property: T, relation: Relation, operand: T) -> bool {
    match relation {
        Relation::Equal => property == operand,
        Relation::NotEqual => property != operand,
        Relation::Greater => property > operand,
        Relation::Less => property < operand,
    }
}

/// Collects all writes in a transaction tree. Returns false if a key is invalid.
fn collect<'a>(
    nodes: &[TxnNode<'a>],
    runs: &mut Vec<(usize, bool)>,
    ifs: &mut usize,
    writes: &mut Vec<Write<'a>>,
) -> bool {
    let is_valid = |keys: &KeyRange<'_>| keys.to != End::One || !keys.from.is_empty();
    nodes.iter().all(|node| match node {
        TxnNode::If { compares, then, otherwise } => {
            *ifs += 1;
            let own = *ifs;
            [(then, true), (otherwise, false)].into_iter().all(|(run, which)| {
                runs.push((own, which));
                let all = collect(run, runs, ifs, writes);
                runs.pop();
                all
            }) && compares.iter().all(|compare| is_valid(&compare.keys))
        }
        TxnNode::Step(Step::Put { key, .. }) => {
            writes.push((KeyRange::key(key), true, runs.clone()));
            !key.is_empty()
        }
        TxnNode::Step(Step::Delete { keys, .. }) => {
            writes.push((*keys, false, runs.clone()));
            is_valid(keys)
        }
        TxnNode::Step(Step::Select(Select { keys, .. })) => is_valid(keys),
        TxnNode::Step(Step::If { .. }) => panic!("a tree has no flat `If` steps"),
    })
}

/// Whether a put overlaps another write that can run in the same execution.
fn collides(writes: &[Write<'_>]) -> bool {
    let both_happen = |a: &[(usize, bool)], b: &[(usize, bool)]| {
        !a.iter().any(|(own, which)| b.contains(&(*own, !which)))
    };
    writes.iter().enumerate().any(|(index, (keys, is_put, runs))| {
        *is_put
            && writes.iter().enumerate().any(|(other, (others, _, their_runs))| {
                index != other && has(others, keys.from) && both_happen(runs, their_runs)
            })
    })
}
