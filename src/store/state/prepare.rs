//! Reads the existing values on which a write depends, before the write is applied.
//!
//! Reading a value may be slow or fail, whereas applying may do neither. A [`PreparedWrite`] holds
//! the results of the reads. It can be computed on any thread, and is valid until a key changes.

use std::collections::BTreeMap;

use super::txn::TxnPath;
use crate::proto::command::{Command, Op, Revision};
use crate::proto::compression::{CompressedValue, Compression};
use crate::proto::limits::TXN_OPERATIONS_CEILING;
use crate::proto::txn::{NewValue, Operand, Step};
use crate::store::keys::value::ReadMode;
use crate::store::{Reader, Store, Unreadable};

/// What a write needs in order to be applied without reading a value. It is no larger than the
/// values that the write adds to the store, however many values it compares.
pub(crate) struct PreparedWrite {
    pub(super) path: Option<TxnPath>,
    /// The new values of the keys whose old values are kept or appended to.
    pub(super) values: BTreeMap<Vec<u8>, PreparedValue>,
}

pub(super) struct PreparedValue {
    stored: Vec<u8>,
    compression: Option<Compression>,
}

/// The values are not in the page cache, or are too large to be read on the event loop.
pub(crate) struct WouldBlock;

impl PreparedValue {
    pub(super) fn as_new(&self) -> NewValue<'_> {
        let frame = &self.stored[..];
        self.compression.map_or(NewValue::Set(frame), |compression| {
            NewValue::Compressed(CompressedValue { compression, frame })
        })
    }
}

impl Store {
    /// Checks that the existing values on which a write depends are readable. This may wait for the
    /// disk.
    ///
    /// # Errors
    /// If applying the write now would panic.
    pub fn check_values(&self, op: &Op<'_>) -> Result<(), Unreadable> {
        self.check_files(op, ReadMode::Blocking)
    }

    /// Whether [`Store::check_values`] would succeed immediately.
    #[inline]
    pub(crate) fn has_cached_values(&self, op: &Op<'_>) -> bool {
        self.check_files(op, ReadMode::INLINE).is_ok()
    }

    /// Prepares a write without waiting. Returns `None` if it needs no preparation.
    #[inline]
    pub(crate) fn try_prepare(
        &self,
        command: &Command<'_>,
    ) -> Result<Option<Box<PreparedWrite>>, WouldBlock> {
        if let Command::Write { op, .. } | Command::WriteOnce { op, .. } = command
            && reads_values(op)
            && (self.may_have_files() || self.saved_bytes() > 0)
        {
            let prepared = self.reader().prepare(op, self.revision, ReadMode::INLINE);
            return prepared.map(Some).map_err(|_| WouldBlock);
        }
        Ok(None)
    }

    #[inline]
    fn check_files(&self, op: &Op<'_>, mode: ReadMode) -> Result<(), Unreadable> {
        if reads_values(op) && self.may_have_files() {
            return self.reader().check_values(op, self.revision, mode);
        }
        Ok(())
    }

    fn may_have_files(&self) -> bool {
        self.uncached_bytes() + self.evicted_bytes() > 0
    }
}

impl Reader {
    /// Prepares a write that will be applied to revision `at`.
    pub(crate) fn prepare(
        &self,
        op: &Op<'_>,
        at: Revision,
        mode: ReadMode,
    ) -> Result<Box<PreparedWrite>, Unreadable> {
        let mut values = BTreeMap::new();
        let path = self.evaluate(op, at, mode, |key, new| _ = values.insert(key.to_vec(), new))?;
        Ok(Box::new(PreparedWrite { path, values }))
    }

    /// Makes the same reads as [`Reader::prepare`], but holds only one value at a time.
    pub(crate) fn check_values(
        &self,
        op: &Op<'_>,
        at: Revision,
        mode: ReadMode,
    ) -> Result<(), Unreadable> {
        self.evaluate(op, at, mode, |_, _| {}).map(drop)
    }

    /// Evaluates the comparisons, and passes each new value that includes an old one to `each`.
    fn evaluate(
        &self,
        op: &Op<'_>,
        at: Revision,
        mut mode: ReadMode,
        mut each: impl FnMut(&[u8], PreparedValue),
    ) -> Result<Option<TxnPath>, Unreadable> {
        let mut extend = |key: &[u8], more: &[u8], mode: &mut ReadMode| {
            let Some(old) = self.get(key, at) else { return Ok(()) };
            // The value stays compressed only if it is unchanged.
            let compression = old.value.compression().filter(|_| more.is_empty());
            let old = if more.is_empty() { old.value.as_stored() } else { old.value };
            each(key, PreparedValue { stored: [&mode.read(old)?, more].concat(), compression });
            Ok(())
        };
        let txn = match op {
            Op::Append { key, value } => return extend(key, value, &mut mode).map(|()| None),
            Op::Transact(txn) if txn.check(TXN_OPERATIONS_CEILING).is_ok() => txn,
            _ => return Ok(None),
        };
        let path = TxnPath::find_with(txn, self, at, &mut mode)?;
        // A valid transaction writes a key at most once, so no put depends on an earlier step.
        path.steps.iter().try_for_each(|&step| match txn.steps[step] {
            Step::Put { key, value: NewValue::Append(more), .. } => extend(key, more, &mut mode),
            Step::Put { key, value: NewValue::Keep, .. } => extend(key, &[], &mut mode),
            _ => Ok(()),
        })?;
        Ok(Some(path))
    }
}

#[inline]
fn reads_values(op: &Op<'_>) -> bool {
    let reads = |step: &Step<'_>| match step {
        Step::If { compares, .. } => {
            compares.iter().any(|it| matches!(it.operand, Operand::Value(_)))
        }
        Step::Put { value, .. } => !value.replaces(),
        Step::Delete { .. } | Step::Select(_) => false,
    };
    match op {
        Op::Append { .. } => true,
        Op::Transact(txn) => txn.steps.iter().any(reads),
        _ => false,
    }
}
