//! Transaction results.

use bytes::Bytes;

use super::rows::{Row, owned_row};
use crate::client::Revision;
use crate::proto::client;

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
