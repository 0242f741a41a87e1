//! The `outdated` file, which marks a data directory that has lost acknowledged entries.
//!
//! Only another node can detect the loss. The file preserves its verdict across restarts and leader
//! changes, until the member is replaced. Its first line is the ID of the data directory, so it
//! does not apply to the replacement. An address to rejoin at follows if the directory lists none.

use std::path::Path;

use super::OUTDATED;
use super::files::{self, TEXT_BYTES_MAX};
use crate::disk::{self, Disk};
use crate::raft::DataId;

/// Durably marks the data directory, so that it cannot be opened again. `endpoint` is an
/// address of a member, or empty.
///
/// # Errors
/// I/O errors.
pub fn mark_outdated(
    disk: &dyn Disk,
    dir: &Path,
    data: DataId,
    endpoint: &str,
) -> disk::Result<()> {
    files::write(disk, &dir.join(OUTDATED), &(first_line(data) + endpoint))
}

/// The address that [`mark_outdated`] stored, if it is readable.
pub fn rejoin_endpoint(disk: &dyn Disk, dir: &Path) -> Option<String> {
    let bytes = files::read(disk, &dir.join(OUTDATED), TEXT_BYTES_MAX).ok()??;
    Some(str::from_utf8(&bytes).ok()?.lines().nth(1)?.to_owned())
}

/// Whether the data directory with this ID is marked.
///
/// # Errors
/// I/O errors other than unreadable sectors.
pub fn is_outdated(disk: &dyn Disk, dir: &Path, data: DataId) -> disk::Result<bool> {
    match files::read(disk, &dir.join(OUTDATED), TEXT_BYTES_MAX) {
        Err(error) if error.is_data_loss() => Ok(false),
        read => Ok(read?.is_some_and(|text| text.starts_with(first_line(data).as_bytes()))),
    }
}

fn first_line(data: DataId) -> String {
    format!("{:016x}\n", data.0)
}
