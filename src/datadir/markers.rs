//! The markers that keep `--restore` and `--force-new-cluster` from taking effect again when they
//! are left in the command line of a service, the time at which a restored cluster formed, and the
//! marker of a member that was bootstrapped with a root password.

use std::fs;
use std::path::Path;

use super::files::{self, TEXT_BYTES_MAX};
use super::{
    FORCED, FORCED_STAGING, FORMED, PASSWORD_REQUIRED, RESTORE_FLAGS, RESTORED, RESTORING, lock_wal,
};
use crate::disk::{self, Disk, OsDisk, ReadDisk};
use crate::raft::DataId;

/// The record of a restore into a directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RestoreRecord {
    /// The command-line arguments that selected the backup. They are empty while the restore has
    /// no files in the directory, because it is still reading the backup or has failed.
    pub arguments: String,
    /// The other flags of `--restore`; `None` if an earlier release has not recorded them.
    pub flags: Option<String>,
    pub is_complete: bool,
}

impl RestoreRecord {
    /// Whether a command with these arguments and flags has started the restore. Flags that an
    /// earlier release has not recorded are assumed to be the same.
    pub fn is_result_of(&self, arguments: &str, flags: &str) -> bool {
        let has_same_flags = self.flags.as_ref().is_none_or(|recorded| recorded == flags);
        self.arguments == arguments && has_same_flags
    }
}

/// The latest restore into `dir`, if there was one.
///
/// # Errors
/// I/O errors.
pub fn restore_record(dir: &Path) -> disk::Result<Option<RestoreRecord>> {
    for (name, is_complete) in [(RESTORING, false), (RESTORED, true)] {
        if let Some(arguments) = read_line(&dir.join(name))? {
            let flags = read_line(&dir.join(RESTORE_FLAGS))?;
            return Ok(Some(RestoreRecord { arguments, flags, is_complete }));
        }
    }
    Ok(None)
}

fn read_line(path: &Path) -> disk::Result<Option<String>> {
    if !path.is_file() {
        return Ok(None);
    }
    let bytes = files::read(&ReadDisk::default(), path, TEXT_BYTES_MAX)?;
    Ok(bytes.map(|bytes| String::from_utf8_lossy(&bytes).trim_end_matches('\n').to_owned()))
}

/// Records that a restore has started.
///
/// # Errors
/// I/O errors.
pub fn start_restore(dir: &Path, arguments: &str) -> disk::Result<()> {
    files::create_dir(dir)?;
    files::write(&OsDisk, &dir.join(RESTORING), &format!("{arguments}\n"))
}

/// Adds the flags to the record of a restore that has started. They have a separate file, because
/// earlier releases compare the whole record with their arguments.
///
/// # Errors
/// I/O errors.
pub fn record_restore_flags(dir: &Path, flags: &str) -> disk::Result<()> {
    files::write(&OsDisk, &dir.join(RESTORE_FLAGS), &format!("{flags}\n"))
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
    let _ = [RESTORE_FLAGS, RESTORING].iter().try_for_each(|name| files::remove(&dir.join(name)));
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

/// Records that the member with this data directory is bootstrapped with a root password.
///
/// # Errors
/// I/O errors.
pub fn require_password(node_dir: &Path, data: DataId) -> disk::Result<()> {
    files::write(&OsDisk, &node_dir.join(PASSWORD_REQUIRED), &format!("{:016x}\n", data.0))
}

/// Whether [`require_password`] was called for this data directory, rather than for one that it has
/// replaced. A corrupt marker counts, because the etcd port would otherwise be open.
pub fn requires_password(node_dir: &Path, data: DataId) -> bool {
    let names_other = |line: &str| u64::from_str_radix(line, 16).is_ok_and(|id| id != data.0);
    match read_line(&node_dir.join(PASSWORD_REQUIRED)) {
        Ok(line) => line.is_some_and(|line| !names_other(&line)),
        Err(_) => true,
    }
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
    fn a_password_is_not_required_of_a_replacement() {
        let dir = tempfile::tempdir().unwrap();
        let required = || [1, 2].map(|data| requires_password(dir.path(), DataId(data)));
        assert_eq!(required(), [false, false]);
        require_password(dir.path(), DataId(1)).unwrap();
        assert_eq!(required(), [true, false]);
        fs::write(dir.path().join(PASSWORD_REQUIRED), [0; 17]).unwrap();
        assert_eq!(required(), [true, true]);
    }

    #[test]
    fn a_reservation_needs_no_temporary_file_and_clears_the_arguments() {
        let dir = tempfile::tempdir().unwrap();
        start_restore(dir.path(), "--restore backup").unwrap();
        fs::create_dir(dir.path().join(RESTORING).with_extension("new")).unwrap();
        reserve_for_restore(dir.path()).unwrap();
        let reserved = RestoreRecord { arguments: String::new(), flags: None, is_complete: false };
        assert_eq!(restore_record(dir.path()).unwrap(), Some(reserved));
    }
}
