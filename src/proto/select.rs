//! Options of range reads: which rows to return, in which order, and with which fields.

use serde::{Deserialize, Serialize};

use super::range::KeyRange;

/// What a scan returns for each row.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum ScanMode {
    /// Keys and values.
    #[default]
    Rows,
    /// Only keys; the values are empty.
    Keys,
    /// Only the number of rows.
    Count,
}

/// A range read within a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Select<'a> {
    /// The keys to read.
    #[serde(borrow)]
    pub keys: KeyRange<'a>,
    /// The revision to read at; `None` for the current one.
    pub revision: Option<u64>,
    /// The maximum number of rows; `u64::MAX` for no limit.
    pub limit: u64,
    /// The order of the rows.
    pub sort: Sort,
    /// Whether to reverse the sort order.
    pub reverse: bool,
    /// Whether to return rows, only keys, or only a count.
    pub mode: ScanMode,
    /// Bounds on the revisions of the returned rows.
    pub filter: Filter,
}

/// The property by which rows are ordered.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Sort {
    /// Sort by key.
    #[default]
    Key,
    /// Sort by the number of writes since the key was created.
    Version,
    /// Sort by the revision that created the key.
    CreateRevision,
    /// Sort by the revision that last modified the key.
    Revision,
    /// Sort by value.
    Value,
}

/// Bounds for the revisions of a row, all inclusive.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Filter {
    /// The minimum and maximum revision that last modified the key.
    pub revision: (u64, u64),
    /// The minimum and maximum revision that created the key.
    pub create_revision: (u64, u64),
}

impl Filter {
    /// The filter that matches every row.
    pub const ANY: Filter = Filter { revision: (0, u64::MAX), create_revision: (0, u64::MAX) };

    /// Whether a row with these revisions matches the filter.
    #[inline]
    pub fn matches(&self, revision: u64, create_revision: u64) -> bool {
        let within = |(least, greatest): (u64, u64), it| least <= it && it <= greatest;
        within(self.revision, revision) && within(self.create_revision, create_revision)
    }
}

impl Default for Filter {
    fn default() -> Filter {
        Filter::ANY
    }
}

impl<'a> Select<'a> {
    /// Selects all rows of a range at the current revision.
    pub fn all(keys: KeyRange<'a>) -> Select<'a> {
        Select {
            keys,
            revision: None,
            limit: u64::MAX,
            sort: Sort::Key,
            reverse: false,
            mode: ScanMode::Rows,
            filter: Filter::ANY,
        }
    }
}
