//! Builds a store from etcd's revisions.
//!
//! A transaction in etcd can change a key twice, by deleting an open range and then putting the
//! key. The store has one version per key and revision, so only the last change is kept.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::batch::keep_last;
use super::error::Error;
use crate::proto::command::Revision;
use crate::proto::etcd::mvccpb::KeyValue;
use crate::store::{Import, Row, Scratch, Value};

pub(super) struct Builder {
    pub(super) import: Import,
    pub(super) bytes_max: u64,
    pub(super) value_bytes_max: usize,
    /// The existing keys whose values exceed `value_bytes_max`.
    pub(super) large_values: BTreeSet<Bytes>,
    pub(super) scratch: Scratch,
}

pub(super) struct Change {
    pub(super) record: KeyValue,
    pub(super) is_tombstone: bool,
    /// The offset in the database; `None` for a change from the WAL.
    pub(super) offset: Option<u64>,
}

impl Builder {
    pub(super) fn unlimited(import: Import, scratch: &Scratch) -> Builder {
        let (bytes_max, value_bytes_max) = (u64::MAX, usize::MAX);
        Builder {
            import,
            bytes_max,
            value_bytes_max,
            large_values: BTreeSet::new(),
            scratch: scratch.clone(),
        }
    }

    /// Adds all changes of one revision, and empties the list.
    pub(super) fn add(
        &mut self,
        revision: Revision,
        changes: &mut Vec<Change>,
    ) -> Result<(), Error> {
        keep_last(changes, |change| &change.record.key);
        for Change { record, is_tombstone, offset } in changes.drain(..) {
            if record.value.len() > self.value_bytes_max {
                self.large_values.insert(Bytes::copy_from_slice(&record.key));
            } else {
                self.large_values.remove(&record.key);
            }
            self.import.reserve(record.value.len(), &self.scratch)?;
            let added = if is_tombstone {
                self.import.delete(&record.key, revision)
            } else {
                self.import.put(&Row {
                    key: &record.key,
                    value: Value::plain(&record.value),
                    revision,
                    create_revision: Revision(record.create_revision.cast_unsigned()),
                    version: record.version.cast_unsigned(),
                    lease: record.lease.cast_unsigned(),
                })
            };
            added.map_err(|cause| Error::key(offset, &record.key, revision, cause))?;
            if self.import.memory_bytes() > self.bytes_max {
                return Err(Error::Memory(self.bytes_max));
            }
        }
        Ok(())
    }
}
