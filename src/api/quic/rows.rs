//! Converts store rows and transaction results to their wire types.

use crate::proto::client::{self, Meta, StepResult};
use crate::proto::lease::LeaseId;
use crate::store::{self, LoadedValues, Unreadable, Versioned};

/// Returns the metadata of a value: its revisions, version and lease.
pub(super) fn meta(found: &Versioned<'_>) -> Meta {
    Meta {
        revision: found.revision.0,
        create_revision: found.create_revision.0,
        version: found.version,
        lease: LeaseId(found.lease),
    }
}

/// Converts a store row to a wire row.
pub(super) fn row<'a>(
    row: &store::Row<'a>,
    loaded: &'a LoadedValues,
) -> Result<client::Row<'a>, Unreadable> {
    Ok(client::Row {
        key: row.key,
        value: loaded.read(row.value)?.into_cow(),
        meta: meta(&row.versioned()),
    })
}

pub(super) fn result<'a>(result: store::StepResult<'a>) -> Result<StepResult<'a>, Unreadable> {
    let row = |found: &store::Row<'a>| row(found, LoadedValues::NONE);
    let all = |rows: Vec<_>| rows.iter().map(row).collect::<Result<_, _>>();
    Ok(match result {
        store::StepResult::If(holds) => StepResult::If(holds),
        store::StepResult::Put(previous) => {
            StepResult::Put { previous: previous.as_ref().map(row).transpose()? }
        }
        store::StepResult::Deleted(count, previous) => {
            StepResult::Deleted { count, previous: all(previous)? }
        }
        store::StepResult::Rows(store::Rows { rows, count, more }) => {
            StepResult::Rows { rows: all(rows)?, count, more }
        }
    })
}
