//! Divides the size of the store into memory and files.
//!
//! Long values beyond [`Options::cache_bytes`](crate::store::Options::cache_bytes) are *uncached*.
//! They do not count against the memory limit, although they are *unsaved*, and still in memory,
//! until the next snapshot evicts them. The node limits the unsaved values separately.

use crate::proto::command::Op;
use crate::proto::level;
use crate::proto::limits::TXN_OPERATIONS_CEILING;
use crate::proto::txn::{Operand, Step};
use crate::store::{Store, Unreadable};

impl Store {
    pub fn uncached_bytes(&self) -> u64 {
        // Reads from files need the checksums in the parity trailer.
        let cache_bytes =
            if self.level >= level::PARITY { self.options.cache_bytes } else { u64::MAX };
        self.space.extent_bytes.saturating_sub(cache_bytes)
    }

    pub fn unsaved_bytes(&self) -> u64 {
        self.uncached_bytes().saturating_sub(self.evicted_bytes())
    }

    /// The size of the values that are only in files.
    pub fn evicted_bytes(&self) -> u64 {
        self.space.evicted_bytes
    }

    /// The memory of the shards with a full cache and no unsaved values.
    pub fn memory_bytes(&self) -> u64 {
        self.bytes() - self.uncached_bytes()
    }

    /// Accounts for the values that a checkpoint has evicted, even if it then failed.
    pub fn on_checkpoint(&mut self) {
        self.space.measure();
        self.measure_retired();
    }

    /// Checks that the existing values on which a write depends are readable.
    ///
    /// # Errors
    /// If applying the write now would panic.
    #[inline]
    pub fn check_values(&self, op: &Op<'_>) -> Result<(), Unreadable> {
        let may_have_files = || self.uncached_bytes() + self.evicted_bytes() > 0;
        match op {
            Op::Append { key, .. } if may_have_files() => self.check_value(key),
            Op::Transact(txn) if may_have_files() && txn.steps.iter().any(reads_values) => {
                if txn.check(TXN_OPERATIONS_CEILING).is_err() {
                    return Ok(());
                }
                let path = self.reader().txn_path(txn, self.revision)?;
                path.steps.iter().try_for_each(|&at| match txn.steps[at] {
                    Step::Put { key, value, .. } if !value.replaces() => self.check_value(key),
                    _ => Ok(()),
                })
            }
            _ => Ok(()),
        }
    }

    fn check_value(&self, key: &[u8]) -> Result<(), Unreadable> {
        self.reader().get(key, self.revision).map_or(Ok(()), |it| it.value.stored().map(drop))
    }
}

fn reads_values(step: &Step<'_>) -> bool {
    match step {
        Step::If { compares, .. } => {
            compares.iter().any(|it| matches!(it.operand, Operand::Value(_)))
        }
        Step::Put { value, .. } => !value.replaces(),
        Step::Delete { .. } | Step::Select(_) => false,
    }
}
