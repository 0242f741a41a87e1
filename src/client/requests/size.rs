//! The size of an operation, for limit checks, and its name, for tracing.

use crate::proto::command::Op;
use crate::proto::txn::{Compare, NewValue, Operand, Step, Txn};

/// The size of an operation in bytes.
pub(in crate::client) struct Size {
    /// The length of the longest value that is put or appended.
    pub(in crate::client) value: usize,
    /// The total length of all keys and values.
    pub(in crate::client) all: usize,
}

impl Size {
    pub(in crate::client) fn of(op: &Op<'_>) -> Size {
        match op {
            Op::Put { key, value } | Op::Append { key, value } => {
                Size { value: value.len(), all: key.len() + value.len() }
            }
            Op::Delete { key } => Size { value: 0, all: key.len() },
            Op::Transact(txn) => Size::of_txn(txn),
            Op::GrantLease { .. }
            | Op::RevokeLease { .. }
            | Op::RevokeUnused { .. }
            | Op::Compact { .. }
            | Op::Users(_) => Size { value: 0, all: 0 },
        }
    }

    fn of_txn(txn: &Txn<'_>) -> Size {
        let of_compare = |compare: &Compare<'_>| match compare.operand {
            Operand::Value(value) => compare.keys.from.len() + value.len(),
            _ => compare.keys.from.len(),
        };
        let mut size = Size { value: 0, all: 0 };
        for step in &txn.steps {
            size.all += STEP_BYTES
                + match step {
                    Step::If { compares, .. } => compares.iter().map(of_compare).sum(),
                    Step::Put {
                        key,
                        value: NewValue::Set(value) | NewValue::Append(value),
                        ..
                    } => {
                        size.value = size.value.max(value.len());
                        key.len() + value.len()
                    }
                    Step::Put { key, value: NewValue::Keep, .. } => key.len(),
                    Step::Delete { keys, .. } => keys.from.len(),
                    Step::Select(select) => select.keys.from.len(),
                };
        }
        size
    }
}

/// The estimated encoding overhead of one transaction step.
const STEP_BYTES: usize = 16;

/// The name of an operation in traces.
pub(in crate::client) fn name_of(op: &Op<'_>) -> &'static str {
    match op {
        Op::Put { .. } => "put",
        Op::Delete { .. } => "delete",
        Op::Append { .. } => "append",
        Op::Transact(_) => "transact",
        Op::GrantLease { .. } => "grant",
        Op::RevokeLease { .. } => "revoke",
        Op::Compact { .. } => "compact",
        Op::Users(_) => "users",
        Op::RevokeUnused { .. } => "revoke_unused",
    }
}
