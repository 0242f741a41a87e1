//! `quicraft log salvage --keys`: exports all keys of a stopped node without modifying its data.
//!
//! The output has the format of `scan -o json`, which `quicraft import` accepts. Values from
//! entries that may be uncommitted are marked with `"uncommitted":true`.

use std::io::{BufWriter, Write};
use std::path::Path;

use bytes::Bytes;
use serde_json::json;

use super::read_only_disk;
use crate::cli::console::{Failure, Output, Result, Target, eprint_line, keys};
use crate::cli::keys::scan::json_row;
use crate::client::{LeaseId, Row};
use crate::node::{self, Salvaged};
use crate::store::{self, Range};

/// Exports the keys to `file`. If part of the WAL is lost, exports the state before the loss and
/// then fails with a partial success.
pub(super) fn write(data: &Path, file: &Path, overwrite: bool, output: &Output) -> Result {
    let target = Target::open(file, overwrite)?;
    let found = node::salvage(&read_only_disk(), data).map_err(Failure::refused)?;
    let staged = target.staging_file()?;
    let mut lines = BufWriter::new(staged);
    let (mut count, mut uncommitted) = (0_u64, 0_u64);
    let reader = found.store.reader();
    let at = found.store.revision();
    for row in reader.scan(Range::ALL, at) {
        let mut line = json_row(&owned(&row));
        count += 1;
        if row.revision > found.committed_revision {
            line["uncommitted"] = true.into();
            uncommitted += 1;
        }
        writeln!(lines, "{line}")
            .map_err(|error| target.staging_failure(Failure::Output(error)))?;
    }
    let staged = lines.into_inner().map_err(|error| error.into_error());
    let staged = staged.map_err(|error| target.staging_failure(Failure::Output(error)))?;
    let Salvaged { last: (index, term), committed, corruption: damage, .. } = found;
    let text = format!("{} at revision {at}, up to entry {index} of term {term}", keys(count));
    let json = || {
        json!({
            "keys": count, "revision": at.0, "index": index.0, "term": term.0,
            "commit_index": committed.0, "uncommitted_keys": uncommitted,
        })
    };
    let summary = if target.is_stdout() { text } else { output.render(|| text, json) };
    target.publish_staged(staged, &summary)?;
    if index > committed {
        eprint_line(format_args!(
            "entries {} to {index} are not known to be committed: they may include both \
             acknowledged and unacknowledged writes. Their values are marked \"uncommitted\":true \
             ({}), and keys that they delete are omitted",
            committed.next(),
            keys(uncommitted)
        ));
    }
    match damage {
        Some(damage) => Err(Failure::Partial(format!(
            "{damage}; entries after {index} may be lost and were not exported"
        ))),
        None => Ok(()),
    }
}

fn owned(row: &store::Row<'_>) -> Row {
    Row {
        key: Bytes::copy_from_slice(row.key),
        value: Bytes::copy_from_slice(row.value),
        revision: row.revision.0,
        create_revision: row.create_revision.0,
        version: row.version,
        lease: LeaseId(row.lease),
    }
}
