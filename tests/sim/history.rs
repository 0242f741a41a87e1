//! Records the clients' requests and responses, and checks that one serial order explains them.
//!
//! There are two independent checks. The first verifies that each key's history is linearizable,
//! and takes from the cluster only which unacknowledged writes were applied and how transactions
//! and leases changed the key. The second replays the committed log and verifies strict
//! serializability across all keys: each response must exactly match the model at some revision,
//! and those revisions must be consistent with real time.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, HashSet};
use std::fmt;

use quicraft::proto;
use quicraft::proto::command::{Op, Outcome};
use quicraft::proto::lease::LeaseId;
use quicraft::proto::txn::{Select, Step, Txn};

use crate::linearizability::{self, Action, Operation, Verdict};
use crate::model::Model;
use crate::oracle::Violation;
use crate::state::Version;
use crate::steps::StepOutput;

/// An operation in its encoded form, which owns its keys and values.
#[derive(Clone)]
pub(crate) struct Encoded(Vec<u8>);

impl Encoded {
    pub(crate) fn of(op: &Op<'_>) -> Encoded {
        let mut bytes = Vec::new();
        proto::encode(op, &mut bytes);
        Encoded(bytes)
    }

    pub(crate) fn op(&self) -> Op<'_> {
        proto::decode(&self.0, "operation").expect("it was encoded here")
    }

    /// The operation, if it is a transaction.
    pub(crate) fn txn(&self) -> Option<Txn<'_>> {
        match self.op() {
            Op::Transact(txn) => Some(txn),
            _ => None,
        }
    }
}

impl fmt::Debug for Encoded {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.op().fmt(f)
    }
}

#[derive(Clone, Debug)]
pub(crate) enum Invocation {
    /// A write. If `seq` is 0 it is sessionless, and `session` is its unique ID.
    Write {
        session: u64,
        seq: u64,
        op: Encoded,
    },
    Get {
        key: Vec<u8>,
    },
    /// A read-only transaction. If `is_local`, any node may serve it from possibly stale state.
    Query {
        txn: Encoded,
        is_local: bool,
    },
    KeepAlive {
        id: LeaseId,
    },
}

#[derive(Clone, Debug)]
pub(crate) enum OpResult {
    /// The outcome of a write, with the transaction's results if the responding node had them.
    Done {
        outcome: Outcome,
        results: Option<Vec<StepOutput>>,
    },
    Value(Option<Vec<u8>>),
    Found {
        at: u64,
        results: Vec<StepOutput>,
    },
    /// The requested revision is outside the node's readable range, `oldest..=at`.
    Gone {
        at: u64,
        oldest: u64,
    },
    /// The transaction was rejected as invalid.
    Invalid,
}

#[derive(Clone, Debug)]
pub(crate) struct Record {
    pub(crate) start: u64,
    /// The logical time and content of the response, if one arrived.
    pub(crate) end: Option<(u64, OpResult)>,
    pub(crate) what: Invocation,
}

/// The states that the linearizability search for one key may visit, per operation.
const BUDGET: usize = 5000;

/// Runs both checks on a complete history.
pub(crate) fn check(records: &[Record], keys: &[Vec<u8>], model: &Model) -> Result<(), Violation> {
    replay(records, model)?;
    // The log indexes of single-key writes, which the search models directly.
    let plain: HashSet<u64> = records
        .iter()
        .filter_map(|record| match &record.what {
            Invocation::Write { session, seq, op } if op.op().key().is_some() => {
                model.written(*session, *seq).map(|written| written.index)
            }
            _ => None,
        })
        .collect();
    for key in keys {
        let own = records.iter().filter_map(|record| operation(record, key, model));
        let operations: Vec<_> = own.chain(others(key, model, &plain)).collect();
        match linearizability::check(&operations, BUDGET) {
            Verdict::Linearizable => {}
            verdict => {
                let lines: Vec<_> = operations.iter().map(|one| format!("  {one:?}\n")).collect();
                let lines = lines.concat();
                return Err(format!("the history of key {key:?} is {verdict:?}:\n{lines}"));
            }
        }
    }
    Ok(())
}

/// Converts a record into an operation on key `at`. `None` if irrelevant or never applied.
fn operation(record: &Record, at: &[u8], model: &Model) -> Option<Operation> {
    match (&record.what, &record.end) {
        (Invocation::Write { session, seq, op }, end) => {
            let action = match op.op() {
                Op::Put { key, value } if key == at => Action::Put(value.to_vec()),
                Op::Append { key, value } if key == at => Action::Append(value.to_vec()),
                Op::Delete { key } if key == at => Action::Delete,
                _ => return None,
            };
            // A write takes effect no later than its commit, whenever the response arrives. This
            // bound keeps the search fast.
            let written = model.written(*session, *seq);
            let committed = written.map(|written| written.moment);
            let end = match (end, committed) {
                (Some((end, _)), Some(committed)) => committed.min(*end),
                (Some((end, _)), None) => *end,
                (None, committed) => committed?,
            };
            let log_index = written.filter(|_| record.end.is_none()).map(|written| written.index);
            Some(Operation { start: record.start, end, action, optional: false, log_index })
        }
        (Invocation::Get { key }, Some((end, OpResult::Value(value)))) if key == at => {
            let action = Action::Get(value.clone());
            Some(Operation {
                start: record.start,
                end: *end,
                action,
                optional: false,
                log_index: None,
            })
        }
        _ => None,
    }
}

/// The remaining changes to a key, made by transactions and lease expiries. Each takes effect at
/// its commit.
fn others(key: &[u8], model: &Model, plain: &HashSet<u64>) -> Vec<Operation> {
    let operation = |(revision, row): &Version| {
        let committed = model.state.created_by(*revision);
        let action = match row {
            Some(row) => Action::Put(row.value.clone()),
            None => Action::Delete,
        };
        let start = committed.moment;
        let end = committed.moment;
        let log_index = Some(committed.index);
        let operation = Operation { start, end, action, optional: false, log_index };
        (!plain.contains(&committed.index)).then_some(operation)
    };
    model.state.versions(key).iter().filter_map(operation).collect()
}

/// Checks every response against the committed log.
fn replay(records: &[Record], model: &Model) -> Result<(), Violation> {
    let mut ended = BinaryHeap::new();
    let mut order: Vec<_> = records.iter().collect();
    order.sort_by_key(|record| record.start);
    // An operation must be ordered after all operations that completed before it started.
    let mut earliest = 0;
    for record in order {
        while let Some(&Reverse((end, point))) = ended.peek()
            && end < record.start
        {
            earliest = earliest.max(point);
            ended.pop();
        }
        let Some((end, observed)) = &record.end else { continue };
        let point = point(&record.what, observed, earliest, model)
            .map_err(|why| format!("{why}; at least revision {earliest}: {record:?}"))?;
        ended.extend(point.map(|point| Reverse((*end, point))));
    }
    Ok(())
}

/// The revision at which an operation took effect. `None` if it does not constrain the order.
fn point(
    what: &Invocation,
    observed: &OpResult,
    earliest: u64,
    model: &Model,
) -> Result<Option<u64>, &'static str> {
    match (what, observed) {
        (Invocation::Write { session, seq, .. }, OpResult::Invalid) => {
            match model.written(*session, *seq) {
                None => Ok(None),
                Some(_) => Err("a rejected write was applied"),
            }
        }
        (Invocation::Write { session, seq, .. }, OpResult::Done { outcome, results }) => {
            let written = model.written(*session, *seq).filter(|it| it.outcome == *outcome);
            let written = written.ok_or("an acknowledged write differs from the log")?;
            if results.as_ref().is_some_and(|results| *results != written.results) {
                return Err("a transaction returned wrong results");
            }
            // No client can have observed a write's revision before the write started.
            let is_new = model.state.created_by(written.revision).index == written.index;
            let least = if is_new { earliest + 1 } else { earliest };
            let is_late = written.revision >= least;
            is_late.then_some(Some(written.revision)).ok_or("a write predates its request")
        }
        (Invocation::Get { key }, OpResult::Value(value)) => {
            let later = model.state.versions(key).iter().map(|(revision, _)| *revision);
            let mut candidates = [earliest].into_iter().chain(later.filter(|at| *at >= earliest));
            let value_at = |at: u64| model.state.row_at(key, at).map(|row| &row.value);
            let point = candidates.find(|at| value_at(*at) == value.as_ref());
            point.map(Some).ok_or("a get matches no revision")
        }
        (Invocation::Query { txn, is_local }, OpResult::Found { at, results }) => {
            let txn = txn.txn().expect("a query is a transaction");
            if *results != model.state.query(&txn.steps, *at) {
                return Err("a read does not match the state at its revision");
            }
            let is_old = *at < earliest && !is_local;
            (!is_old).then_some(Some(*at)).ok_or("a linearizable read was stale")
        }
        (Invocation::Query { txn, .. }, OpResult::Gone { at, oldest }) => {
            let txn = txn.txn().expect("a query is a transaction");
            let is_gone = |step: &Step<'_>| {
                let Step::Select(Select { revision: Some(wanted), .. }) = step else {
                    return false;
                };
                wanted > at || wanted < oldest
            };
            let is_known = *oldest <= model.state.oldest_at(u64::MAX);
            let is_right = is_known && txn.steps.iter().any(is_gone);
            is_right.then_some(None).ok_or("a readable revision was not found")
        }
        (Invocation::KeepAlive { .. }, OpResult::Done { .. }) => Ok(None),
        _ => Err("the response does not match the request"),
    }
}
