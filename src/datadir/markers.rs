//! The markers that keep `--restore` and `--force-new-cluster` from taking effect again when they
//! are left in the command line of a service, and the time at which a restored cluster formed.

use std::fs;
use std::path::Path;

use super::files::{self, TEXT_BYTES_MAX};
use super::{FORCED, FORCED_STAGING, FORMED, RESTORED, RESTORING, lock_wal};
use crate::disk::{self, Disk, OsDisk, ReadDisk};

/// The record of a restore into a directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RestoreRecord {
    /// The command-line arguments that selected the backup. They are empty while the restore has
    /// no files in the directory, because it is still reading the backup or has failed.
    pub arguments: String,
    pub is_complete: bool,
}

/// The latest restore into `dir`, if there was one.
///
/// # Errors
/// I/O errors.
pub fn restore_record(dir: &Path) -> disk::Result<Option<RestoreRecord>> {
    for (name, is_complete) in [(RESTORING, false), (RESTORED, true)] {
        if dir.join(name).is_file()
            && let Some(bytes) = files::read(&ReadDisk::default(), &dir.join(name), TEXT_BYTES_MAX)?
        {
            let arguments = String::from_utf8_lossy(&bytes).trim_end_matches('\n').to_owned();
            return Ok(Some(RestoreRecord { arguments, is_complete }));
        }
    }
    Ok(None)
}

/// Records that a restore has started.
///
/// # Errors
/// I/O errors.
pub fn start_restore(dir: &Path, arguments: &str) -> disk::Result<()> {
    files::create_dir(dir)?;
    files::write(&OsDisk, &dir.join(RESTORING), &format!("{arguments}\n"))
}

/// Records that the restore which has started, if any, is complete.
///
/// # Errors
/// I/O errors.
pub fn finish_restore(dir: &Path) -> disk::Result<()> {
    let started = dir.join(RESTORING);
    if started.exists() { files::rename(&started, &dir.join(RESTORED)) } else { Ok(()) }
}

/// Records that a restore is about to read its backup, so that no node starts empty in `dir`.
///
/// # Errors
/// I/O errors.
pub fn reserve_for_restore(dir: &Path) -> disk::Result<()> {
    files::create_dir(dir)?;
    // An empty file appears atomically, without waiting for an fsync or for disk space.
    OsDisk.create(&dir.join(RESTORING))?.sync()?;
    OsDisk.sync_dir(dir)
}

/// Removes the record of an unfinished restore, and up to `levels` directories that only held it.
pub fn abandon_restore(dir: &Path, levels: usize) {
    // After an error, the restore counts as interrupted, and can be repeated.
    let _ = files::remove(&dir.join(RESTORING));
    let _ = dir.ancestors().take(levels).try_for_each(fs::remove_dir);
}

/// Records the Unix time at which restored members are forming their cluster.
///
/// # Errors
/// I/O errors.
pub fn mark_formed(node_dir: &Path, time_us: u64) -> disk::Result<()> {
    files::write(&OsDisk, &node_dir.join(FORMED), &format!("{time_us}\n"))
}

/// The time from [`mark_formed`], unless it is missing or unreadable.
pub fn formed_us(node_dir: &Path) -> Option<u64> {
    let bytes =
        files::read(&ReadDisk::default(), &node_dir.join(FORMED), TEXT_BYTES_MAX).ok()??;
    str::from_utf8(&bytes).ok()?.trim_end().parse().ok()
}

/// Records that `--force-new-cluster` has taken effect.
///
/// # Errors
/// I/O errors.
pub fn mark_forced(node_dir: &Path) -> disk::Result<()> {
    OsDisk.create(&node_dir.join(FORCED))?.sync()?;
    OsDisk.sync_dir(node_dir)
}

/// Allows another forced recovery of a member, and discards the data of one that was interrupted
/// before it changed anything.
///
/// # Errors
/// [`disk::Error::Locked`] if another process is running or forcing the node, and I/O errors.
pub fn allow_forcing(node_dir: &Path) -> disk::Result<()> {
    for path in [FORCED, FORCED_STAGING].map(|name| node_dir.join(name)) {
        if path.exists() {
            let _lock = lock_wal(&OsDisk, node_dir)?;
            files::remove(&path)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reservation_needs_no_temporary_file_and_clears_the_arguments() {
        let dir = tempfile::tempdir().unwrap();
        start_restore(dir.path(), "--restore backup").unwrap();
        fs::create_dir(dir.path().join(RESTORING).with_extension("new")).unwrap();
        reserve_for_restore(dir.path()).unwrap();
        let reserved = RestoreRecord { arguments: String::new(), is_complete: false };
        assert_eq!(restore_record(dir.path()).unwrap(), Some(reserved));
    }
}
