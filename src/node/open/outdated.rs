//! The `outdated` file, which marks a data directory that has lost acknowledged entries.
//!
//! Only another node can detect the loss. The file preserves its verdict across restarts and leader
//! changes, until the member is replaced. Its first line is the ID of the data directory, so it
//! does not apply to the replacement. An address to rejoin at follows if the directory lists none.

use std::path::Path;

use crate::disk::{self, Disk};
use crate::node::Error;
use crate::raft::DataId;
use crate::wal;

/// Durably marks the data directory, so that it cannot be opened again. `endpoint` is the client
/// address of a member, or empty.
///
/// # Errors
/// I/O errors.
pub fn mark_outdated(
    disk: &dyn Disk,
    dir: &Path,
    data: DataId,
    endpoint: &str,
) -> Result<(), Error> {
    let write = || {
        let file = disk.create(&dir.join(FILE))?;
        file.write_at(0, (text(data) + endpoint).as_bytes())?;
        file.sync()?;
        disk.sync_dir(dir)
    };
    Ok(write().map_err(wal::Error::from)?)
}

/// The address that [`mark_outdated`] stored, if it is readable.
pub fn rejoin_endpoint(disk: &dyn Disk, dir: &Path) -> Option<String> {
    let file = disk.open(&dir.join(FILE)).ok()?;
    let mut bytes = vec![0; file.bytes().ok()?.min(BYTES_MAX) as usize];
    file.read_at(0, &mut bytes).ok()?;
    Some(str::from_utf8(&bytes).ok()?.lines().nth(1)?.to_owned())
}

/// Rejects a marked data directory.
pub(super) fn check(disk: &dyn Disk, dir: &Path, data: DataId) -> Result<(), Error> {
    let expected = text(data);
    let mut found = vec![0; expected.len()];
    let read: disk::Result<()> =
        disk.open(&dir.join(FILE)).and_then(|file| file.read_at(0, &mut found));
    match read {
        Ok(()) if found == expected.as_bytes() => Err(Error::Outdated(dir.to_owned())),
        Err(error) if !error.is_not_found() && !error.is_data_loss() => {
            Err(wal::Error::from(error).into())
        }
        Ok(()) | Err(_) => Ok(()),
    }
}

fn text(data: DataId) -> String {
    format!("{:016x}\n", data.0)
}

const FILE: &str = "outdated";
/// Maximum number of bytes to read from the file, more than any address needs.
const BYTES_MAX: u64 = 1024;
