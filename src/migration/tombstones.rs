//! Keeps the load of a running etcd's database exact while etcd compacts its history.
//!
//! A load and a compaction both visit the rows in revision order, and either can overtake the
//! other. It is harmless to miss a superseded version, which is no longer readable. But a load that
//! reads a put and misses its tombstone would restore a deleted key, so the tombstones are read
//! first, in a separate pass.
//!
//! etcd deletes a tombstone only after the earlier versions of its key. If the second pass finds a
//! put, its tombstone therefore either existed throughout the first pass, or has a revision after
//! the end of that pass. The load is exact unless etcd compacts one of those later revisions.

use super::error::Error;
use super::records::{KEYS, RevisionKey};
use crate::bolt::{Database, Row};
use crate::proto::command::Revision;

/// The rows of deleted keys that a compaction may remove during a load.
#[derive(Default)]
pub(super) struct Tombstones {
    rows: Vec<Tombstone>,
    /// The last revision of the first pass.
    pub(super) revision: Option<Revision>,
}

struct Tombstone {
    offset: u64,
    key: Vec<u8>,
    value: Vec<u8>,
}

impl Tombstones {
    /// The first pass, which skips the revisions of a `finished` compaction.
    pub(super) fn read(
        database: &Database<'_>,
        finished: Option<Revision>,
        bytes_max: u64,
    ) -> Result<Tombstones, Error> {
        let mut found = Tombstones::default();
        let mut bytes = 0;
        database.rows_after(KEYS.as_bytes(), finished.map(end_of), |row| {
            let position = RevisionKey::of(row)?;
            found.revision = Some(position.revision);
            if position.is_tombstone {
                let Row { offset, key, value } = row;
                bytes += (size_of::<Tombstone>() + key.len() + value.len()) as u64;
                found.rows.push(Tombstone { offset, key: key.to_vec(), value: value.to_vec() });
            }
            if bytes > bytes_max { Err(Error::Memory(bytes_max)) } else { Ok(()) }
        })?;
        Ok(found)
    }

    /// The second pass: visits the rows that follow the revision `after` in order, including the
    /// tombstones that the database no longer has.
    pub(super) fn merge(
        self,
        database: &Database<'_>,
        after: Option<Revision>,
        mut visit: impl FnMut(Row<'_>) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let mut tombstones = self.rows.into_iter().peekable();
        database.rows_after(KEYS.as_bytes(), after.map(end_of), |row| {
            while let Some(tombstone) = tombstones.next_if(|it| it.key.as_slice() <= row.key) {
                if tombstone.key != row.key {
                    visit(tombstone.row())?;
                }
            }
            visit(row)
        })?;
        tombstones.try_for_each(|tombstone| visit(tombstone.row()))
    }
}

impl Tombstone {
    fn row(&self) -> Row<'_> {
        Row { offset: self.offset, key: &self.key, value: &self.value }
    }
}

/// A key that sorts between the rows of `revision` and those of the next revision.
fn end_of(revision: Revision) -> Vec<u8> {
    revision.next().0.to_be_bytes().to_vec()
}
