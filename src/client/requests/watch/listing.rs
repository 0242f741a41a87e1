//! What a watch keeps of a scan of its keys. Rows are added as they arrive, so that those which
//! the watch does not report take no memory beyond their packed keys.

use bytes::Bytes;

use super::known_keys::PackedKeys;
use crate::client::Revision;
use crate::client::data::rows::Row;

/// The part of a scan that a watch needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Contents {
    /// All keys, and the values that were written at or after this revision.
    Values {
        since: Revision,
    },
    Keys,
    /// Only check that the revision is readable.
    Nothing,
}

#[derive(Debug, Default)]
pub(super) struct Listing {
    pub(super) keys: PackedKeys,
    /// The rows whose values were requested, in key order.
    pub(super) rows: Vec<Row>,
    /// Whether a row was omitted because its value is older than requested.
    pub(super) has_older_values: bool,
}

impl Listing {
    /// Adds the next row of the scan.
    pub(super) fn push(&mut self, row: Row, contents: Contents) {
        self.keys.push(&row.key);
        match contents {
            Contents::Values { since: 0 } => self.rows.push(row),
            Contents::Values { since } if row.revision >= since => {
                // A row would otherwise keep the omitted rows of its frame in memory.
                let key = Bytes::copy_from_slice(&row.key);
                let value = Bytes::copy_from_slice(&row.value);
                self.rows.push(Row { key, value, ..row });
            }
            Contents::Values { .. } => self.has_older_values = true,
            Contents::Keys | Contents::Nothing => {}
        }
    }
}
