//! The values, rows and changes that reads and watches return.
//!
//! Keys and values are not copied: they share the buffer of the frame in which they arrived.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;

use crate::client::{LeaseId, Revision};
use crate::proto::author::Stamp;
use crate::proto::client::{Change as WireChange, Meta, Row as WireRow};

/// A value that was read.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Value {
    /// The revision that last modified the key.
    pub revision: Revision,
    /// The revision that created the key (or recreated it after a delete).
    pub create_revision: Revision,
    /// The number of writes since the key was created; 1 for a new key.
    pub version: u64,
    /// The key's lease, or [`LeaseId::NONE`].
    pub lease: LeaseId,
    /// The value itself.
    pub bytes: Bytes,
}

impl Value {
    pub(in crate::client) fn new(bytes: Bytes, meta: Meta) -> Value {
        let Meta { revision, create_revision, version, lease } = meta;
        Value { revision, create_revision, version, lease, bytes }
    }
}

impl From<Row> for Value {
    fn from(row: Row) -> Value {
        let Row { key: _, value: bytes, revision, create_revision, version, lease } = row;
        Value { revision, create_revision, version, lease, bytes }
    }
}

/// A key with its value.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Row {
    /// The key.
    pub key: Bytes,
    /// The value; empty if only keys were requested.
    pub value: Bytes,
    /// The revision that wrote this value.
    pub revision: Revision,
    /// The revision that created the key (or recreated it after a delete).
    pub create_revision: Revision,
    /// The number of writes since the key was created; 1 for a new key.
    pub version: u64,
    /// The key's lease, or [`LeaseId::NONE`].
    pub lease: LeaseId,
}

impl Row {
    /// Creates a row from a key and its value.
    pub fn new(key: impl Into<Bytes>, value: Value) -> Row {
        let Value { revision, create_revision, version, lease, bytes } = value;
        Row { key: key.into(), value: bytes, revision, create_revision, version, lease }
    }
}

/// A watch event: a put or delete of one key.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Change {
    /// The key.
    pub key: Bytes,
    /// The revision of the change.
    pub revision: Revision,
    /// The new value, or `None` if the key was deleted.
    pub now: Option<Row>,
    /// The previous value, if the watch requested it, it existed, and it has not been compacted.
    pub before: Option<Row>,
    /// The author and time of the revision, if they were requested and are known.
    pub(crate) stamp: Option<Arc<Stamp>>,
}

impl Change {
    /// Converts a change from its wire format, sharing the frame's buffer.
    pub(in crate::client) fn from_wire(body: &Bytes, change: &WireChange<'_>) -> Change {
        let own = |row: &Option<WireRow<'_>>| row.as_ref().map(|row| owned_row(body, row));
        let now = own(&change.now);
        let before = own(&change.before);
        Change {
            key: body.slice_ref(change.key),
            revision: change.revision,
            now,
            before,
            stamp: None,
        }
    }

    /// Converts changes from their wire format, and attaches the stamps of their revisions.
    pub(in crate::client) fn with_stamps(
        body: &Bytes,
        changes: &[WireChange<'_>],
        stamps: Vec<(u64, Stamp)>,
    ) -> Vec<Change> {
        let stamps: BTreeMap<_, _> =
            stamps.into_iter().map(|(revision, stamp)| (revision, Arc::new(stamp))).collect();
        let own = |change: &WireChange<'_>| Change {
            stamp: stamps.get(&change.revision).cloned(),
            ..Change::from_wire(body, change)
        };
        changes.iter().map(own).collect()
    }
}

/// Converts a row from its wire format, sharing the frame's buffer.
pub(in crate::client) fn owned_row(body: &Bytes, row: &WireRow<'_>) -> Row {
    // A decoded row borrows its value from the frame.
    Row::new(body.slice_ref(row.key), Value::new(body.slice_ref(&row.value), row.meta))
}
