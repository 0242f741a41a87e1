//! Counts the keys in a transaction's ranges, before the leader admits the transaction.
//!
//! The leader reserves memory for the keys that will be deleted, and rejects ranges that overlap
//! excessively. One event-loop iteration visits at most `slice_keys` keys for all its writes. A
//! write that needs more is counted by a job of `value_reads`.

use crate::proto::client::Refusal;
use crate::proto::command::Op;
use crate::proto::range::{End, KeyRange};
use crate::proto::txn::Step;
use crate::store::{Range, Reader, Store};

/// What a job needs to know of the store, besides its keys.
#[derive(Clone, Copy)]
pub(super) struct RangeCounter {
    visits_max: usize,
    puts: u64,
}

/// The result of a job's count.
#[derive(Clone, Copy)]
pub(super) enum RangeCount {
    /// The most keys that the write would have deleted after the store's first `puts` puts.
    Deletes { keys: u64, puts: u64 },
    /// The ranges visit the same keys too often.
    Excessive,
}

impl RangeCounter {
    pub(super) fn of(store: &Store) -> RangeCounter {
        let visits_max = store.nodes().saturating_mul(VISITS_MAX).saturating_add(VISITS_MIN);
        let visits_max = usize::try_from(visits_max).unwrap_or(usize::MAX);
        RangeCounter { visits_max, puts: store.operations().puts }
    }

    pub(super) fn count(self, reader: &Reader, op: &Op<'_>) -> RangeCount {
        match count_deleted(reader, steps_of(op), &mut { self.visits_max }) {
            Some(keys) => RangeCount::Deletes { keys, puts: self.puts },
            None => RangeCount::Excessive,
        }
    }
}

/// The most keys that a transaction would delete now; 0 for other writes. Returns `None` if the
/// write has not been `counted`, and counting it would exceed `visits_left`.
pub(super) fn deleted_keys(
    store: &Store,
    op: &Op<'_>,
    counted: Option<RangeCount>,
    visits_left: &mut usize,
) -> Result<Option<u64>, Refusal> {
    let steps = steps_of(op);
    let keys = match counted {
        None if steps.is_empty() => Some(0),
        None => count_deleted(&store.reader(), steps, visits_left),
        Some(RangeCount::Deletes { keys, puts }) => {
            // Each put since the count may have added a key to a range.
            let deletes = steps.iter().any(|step| matches!(step, Step::Delete { .. }));
            Some(if deletes { keys + store.operations().puts.saturating_sub(puts) } else { 0 })
        }
        Some(RangeCount::Excessive) => {
            let reason = "the transaction's ranges visit the same keys too often".to_owned();
            return Err(Refusal::Invalid { reason });
        }
    };
    // Overlapping ranges cannot delete more keys than the store has.
    Ok(keys.map(|keys| keys.min(store.keys())))
}

fn steps_of<'o, 'a>(op: &'o Op<'a>) -> &'o [Step<'a>] {
    if let Op::Transact(txn) = op { &txn.steps } else { &[] }
}

/// Visits the ranges of both branches of every `If`, since either may run.
fn count_deleted(reader: &Reader, steps: &[Step<'_>], visits_left: &mut usize) -> Option<u64> {
    let mut deleted = 0;
    for step in steps {
        match step {
            Step::Delete { keys, .. } => deleted += count_keys(reader, keys, visits_left)?,
            Step::If { compares, .. } => {
                for compare in compares {
                    count_keys(reader, &compare.keys, visits_left)?;
                }
            }
            Step::Put { .. } | Step::Select(_) => {}
        }
    }
    Some(deleted)
}

fn count_keys(reader: &Reader, keys: &KeyRange<'_>, visits_left: &mut usize) -> Option<u64> {
    if keys.to == End::One {
        return Some(1);
    }

    // Deleted keys that the scan passes also count as visits.
    let mut scan = reader.scan(Range::of(keys), reader.revision());
    let mut found = 0;
    while *visits_left > 0 && matches!(scan.next_live_within(visits_left), Ok(Some(_))) {
        found += 1;
    }
    (*visits_left > 0).then_some(found)
}

/// How many times, on average, a transaction's comparisons and deletes may scan each key in the
/// store. Without a limit, many overlapping ranges could delay all later writes for hours.
const VISITS_MAX: u64 = 4;
/// The number of keys that a transaction may always scan, however small the store is.
const VISITS_MIN: u64 = 1 << 23;
