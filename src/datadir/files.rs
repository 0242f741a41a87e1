//! The durable file operations from which the steps of this module are built.

use std::fs::{self, File, TryLockError};
use std::path::Path;

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::Error;
use crate::disk::{self, Disk, OsDisk, parent};
use crate::text_input;

/// Excludes other processes from changing the layout of a directory, until the file is dropped.
/// There is nothing to lock if the directory does not exist.
///
/// # Errors
/// [`disk::Error::Locked`], and I/O errors.
pub fn lock(dir: &Path) -> disk::Result<Option<File>> {
    let file = if_found(File::open(dir).map_err(|error| disk::Error::from_io("open", dir, error)))?;
    match file.as_ref().map(File::try_lock) {
        Some(Err(TryLockError::WouldBlock)) => Err(disk::Error::Locked { path: dir.to_owned() }),
        // Network file systems cannot lock a directory. The lock of the WAL still applies there.
        Some(Ok(()) | Err(TryLockError::Error(_))) | None => Ok(file),
    }
}

/// Converts the error for a missing file to `None`.
pub(super) fn if_found<T>(result: disk::Result<T>) -> disk::Result<Option<T>> {
    match result {
        Err(error) if error.is_not_found() => Ok(None),
        result => result.map(Some),
    }
}

/// The sorted names of all entries of a directory, which need not exist.
pub(super) fn entries(dir: &Path) -> disk::Result<Vec<String>> {
    let name = |entry: fs::DirEntry| entry.file_name().to_string_lossy().into_owned();
    let names = fs::read_dir(dir).and_then(|all| all.map(|entry| entry.map(name)).collect());
    let names = names.map_err(|error| disk::Error::from_io("list", dir, error));
    let mut names: Vec<String> = if_found(names)?.unwrap_or_default();
    names.sort();
    Ok(names)
}

/// Reads at most `bytes_max` bytes from the start of a file, if it exists.
pub(super) fn read(disk: &dyn Disk, path: &Path, bytes_max: u64) -> disk::Result<Option<Vec<u8>>> {
    let Some(file) = if_found(disk.open(path))? else { return Ok(None) };
    let mut bytes = vec![0; file.bytes()?.min(bytes_max) as usize];
    file.read_at(0, &mut bytes)?;
    Ok(Some(bytes))
}

/// Creates or replaces a file atomically and durably.
pub(super) fn write(disk: &dyn Disk, path: &Path, text: &str) -> disk::Result<()> {
    let new = path.with_extension("new");
    let file = disk.create(&new)?;
    file.write_at(0, text.as_bytes())?;
    file.sync()?;
    disk.rename(&new, path)?;
    disk.sync_dir(parent(path))
}

/// Durably creates a directory and its missing parents.
pub(super) fn create_dir(dir: &Path) -> disk::Result<()> {
    if dir.is_dir() {
        return Ok(());
    }
    create_dir(parent(dir))?;
    OsDisk.create_dir(dir)?;
    OsDisk.sync_dir(parent(dir))
}

/// Durably renames a file or directory.
pub(super) fn rename(from: &Path, to: &Path) -> disk::Result<()> {
    OsDisk.rename(from, to)?;
    OsDisk.sync_dir(parent(to))?;
    if parent(from) == parent(to) { Ok(()) } else { OsDisk.sync_dir(parent(from)) }
}

/// Durably removes a file or directory, if it exists. A directory is renamed first, so that a crash
/// never leaves a part of it under its name.
pub(super) fn remove(path: &Path) -> disk::Result<()> {
    let removed = path.with_file_name(REMOVED);
    if removed.exists() {
        OsDisk.remove_dir(&removed)?;
    }
    if path.is_dir() {
        rename(path, &removed)?;
        OsDisk.remove_dir(&removed)?;
    } else if path.exists() {
        OsDisk.remove(path)?;
        OsDisk.sync_dir(parent(path))?;
    }
    Ok(())
}

/// Reads a TOML file, if it exists.
pub(super) fn read_toml<T: DeserializeOwned>(
    disk: &dyn Disk,
    path: &Path,
) -> Result<Option<T>, Error> {
    let Some(bytes) = read(disk, path, TEXT_BYTES_MAX)? else { return Ok(None) };
    let malformed = |reason: String| Error::Malformed { path: path.to_owned(), reason };
    let text =
        text_input::read_settings(&bytes[..]).map_err(|error| malformed(error.to_string()))?;
    toml::from_str(&text).map(Some).map_err(|error| malformed(error.message().to_owned()))
}

/// Writes a TOML file atomically and durably, with a comment that gives the creating command.
pub(super) fn write_toml(
    disk: &dyn Disk,
    path: &Path,
    command: &str,
    content: &impl Serialize,
) -> Result<(), Error> {
    let text = toml::to_string(content).expect("the file has only TOML-compatible fields");
    Ok(write(disk, path, &format!("# Created by `{command}`; keep it with the data.\n{text}"))?)
}

/// The name of a directory while it is being removed.
pub(super) const REMOVED: &str = "quicraft.removed";
/// Maximum size of a text file, large enough for the names and addresses of all members.
pub(super) const TEXT_BYTES_MAX: u64 = 1 << 20;
