//! Reads the existing values and ranges on which a write depends, before the write is applied.
//!
//! Reading a value may be slow or fail, and so may a comparison over a range, whereas applying may
//! do neither. A [`PreparedWrite`] holds the results of the reads. It can be computed on any
//! thread, and is valid until a key changes.

use std::collections::BTreeMap;

use super::slice::Slice;
use super::txn::{ReadLimits, TxnPath};
use crate::proto::command::{Command, Op, Revision};
use crate::proto::compression::{CompressedValue, Compression};
use crate::proto::limits::TXN_OPERATIONS_CEILING;
use crate::proto::range::{End, KeyRange};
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

/// Why a write cannot be prepared on the event loop.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum WouldBlock {
    /// The values are too large, or are not in the page cache.
    #[default]
    Values,
    /// A comparison visits too many keys, which takes equally long on every node.
    LongRange,
}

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

    /// Prepares a write without waiting, and charges the compared keys to `slice`. Returns `None`
    /// if the write needs no preparation.
    #[inline]
    pub(crate) fn try_prepare(
        &self,
        command: &Command<'_>,
        slice: &mut Slice,
    ) -> Result<Option<Box<PreparedWrite>>, WouldBlock> {
        let (Command::Write { op, .. } | Command::WriteOnce { op, .. }) = command else {
            return Ok(None);
        };
        let reads_slowly = reads_values(op) && (self.may_have_files() || self.saved_bytes() > 0);
        if !reads_slowly && compared_ranges(op).next().is_none() {
            return Ok(None);
        }

        let reader = self.reader();
        let mut limits = ReadLimits { mode: ReadMode::INLINE, slice: *slice };
        let prepared = reader.prepare(op, self.revision, &mut limits);
        let keys_max = std::mem::replace(slice, limits.slice).keys_left();
        prepared.map(Some).map_err(|_| {
            let is_long = reader.has_many(compared_ranges(op), keys_max);
            if is_long { WouldBlock::LongRange } else { WouldBlock::Values }
        })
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
        limits: &mut ReadLimits,
    ) -> Result<Box<PreparedWrite>, Unreadable> {
        let mut values = BTreeMap::new();
        let path =
            self.evaluate(op, at, limits, |key, new| _ = values.insert(key.to_vec(), new))?;
        Ok(Box::new(PreparedWrite { path, values }))
    }

    /// Makes the same reads as [`Reader::prepare`], but holds only one value at a time.
    pub(crate) fn check_values(
        &self,
        op: &Op<'_>,
        at: Revision,
        mode: ReadMode,
    ) -> Result<(), Unreadable> {
        if !reads_values(op) {
            return Ok(());
        }
        self.evaluate(op, at, &mut ReadLimits { mode, ..ReadLimits::NONE }, |_, _| {}).map(drop)
    }

    /// Evaluates the comparisons, and passes each new value that includes an old one to `each`.
    fn evaluate(
        &self,
        op: &Op<'_>,
        at: Revision,
        limits: &mut ReadLimits,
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
            Op::Append { key, value } => {
                return extend(key, value, &mut limits.mode).map(|()| None);
            }
            Op::Transact(txn) if txn.check(TXN_OPERATIONS_CEILING).is_ok() => txn,
            _ => return Ok(None),
        };
        let path = TxnPath::find_with(txn, self, at, limits)?;
        let mode = &mut limits.mode;
        // A valid transaction writes a key at most once, so no put depends on an earlier step.
        path.steps.iter().try_for_each(|&step| match txn.steps[step] {
            Step::Put { key, value: NewValue::Append(more), .. } => extend(key, more, mode),
            Step::Put { key, value: NewValue::Keep, .. } => extend(key, &[], mode),
            _ => Ok(()),
        })?;
        Ok(Some(path))
    }
}

/// The ranges of more than one key that a write compares.
#[inline]
fn compared_ranges<'a>(op: &Op<'a>) -> impl Iterator<Item = KeyRange<'a>> {
    let steps = if let Op::Transact(txn) = op { &txn.steps[..] } else { &[] };
    let compares = steps.iter().flat_map(|step| match step {
        Step::If { compares, .. } => &compares[..],
        Step::Put { .. } | Step::Delete { .. } | Step::Select(_) => &[],
    });
    compares.map(|compare| compare.keys).filter(|keys| keys.to != End::One)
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
