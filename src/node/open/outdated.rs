//! The `outdated` file, which marks a data directory that has lost acknowledged entries.
//!
//! Only the leader that received the acknowledgments can detect the loss. The file preserves its
//! verdict across restarts and leader changes, until the member is replaced. It contains the ID of
//! the data directory as text, so it does not apply to the replacement.

use std::path::Path;

use crate::disk::{self, Disk};
use crate::node::Error;
use crate::raft::DataId;
use crate::wal;

/// Durably marks the data directory, so that it cannot be opened again.
///
/// # Errors
/// I/O errors.
pub fn mark_outdated(disk: &dyn Disk, dir: &Path, data: DataId) -> Result<(), Error> {
    let write = || {
        let file = disk.create(&dir.join(FILE))?;
        file.write_at(0, text(data).as_bytes())?;
        file.sync()?;
        disk.sync_dir(dir)
    };
    Ok(write().map_err(wal::Error::from)?)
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
