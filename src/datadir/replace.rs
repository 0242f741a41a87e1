//! Replaces a member's data, and keeps the old data in `lost-N`.
//!
//! The old WAL is moved first and a new WAL last, so the directory always holds the old member, the
//! new member, or no WAL at all. Each function can be repeated after a crash or an error.

use std::path::{Path, PathBuf};

use super::etcd::separate_wal::remove_moved_wal;
use super::files::{self, remove, rename};
use super::{
    FORCED_STAGING, JOINED, MEMBERSHIP, SNAPSHOTS, WAL, lost_number, mark_forced, snapshots_dir,
    wal_dir,
};
use crate::disk::{self, Disk, OsDisk, Reserve};

/// Moves the WAL, the membership file and the snapshots to `lost-N`, and returns that directory
/// unless there was nothing to move. Normally, only the two newest such directories are kept.
///
/// # Errors
/// I/O errors.
pub fn set_aside(disk: &dyn Disk, node_dir: &Path) -> disk::Result<Option<PathBuf>> {
    let names = subdirectories(disk, node_dir)?;
    let parts = [WAL, SNAPSHOTS].map(str::to_owned);
    let parts: Vec<&String> = parts.iter().filter(|part| names.contains(part)).collect();
    if parts.is_empty() {
        return Ok(None);
    }
    let lost = |number: u64| node_dir.join(format!("lost-{number}"));
    let numbers = || names.iter().filter_map(|name| lost_number(name));
    let number = match numbers().max() {
        None => 1,
        Some(last) => {
            // An interrupted call is continued in its directory, which keeps the parts together.
            let moved = subdirectories(disk, &lost(last))?;
            last + u64::from(moved.iter().any(|part| part == SNAPSHOTS || parts.contains(&part)))
        }
    };
    let snapshot_files = |dir: &Path| disk.list(&snapshots_dir(dir)).unwrap_or_default();
    // An interrupted transfer leaves files behind, but no main file.
    let has_snapshot = snapshot_files(node_dir).iter().any(|name| name.ends_with(MAIN_FILE_SUFFIX));
    for old in numbers().filter(|old| number - old >= LOST_DIRS_MAX).map(lost) {
        // A member that never received the cluster's data must not displace the last copy of it.
        if has_snapshot || snapshot_files(&old).is_empty() {
            remove_lost(disk, &old)?;
        }
    }
    let to = lost(number);
    disk.create_dir(&to)?;
    if subdirectories(disk, &to)?.is_empty() {
        // An interrupted removal may have left the file of an earlier member.
        files::if_found(disk.remove(&to.join(MEMBERSHIP)))?;
    }
    let sync = || disk.sync_dir(&to).and_then(|()| disk.sync_dir(node_dir));
    for part in parts {
        disk.rename(&node_dir.join(part), &to.join(part))?;
        sync()?;
        // This file identifies the cluster even if the snapshots are corrupt.
        files::if_found(disk.rename(&node_dir.join(MEMBERSHIP), &to.join(MEMBERSHIP)))?;
    }
    sync()?;
    Reserve::discard(disk, &wal_dir(&to))?;
    Ok(Some(to))
}

/// Removes a `lost-N` directory. Its membership file goes last, so that an interrupted removal can
/// be repeated.
pub(crate) fn remove_lost(disk: &dyn Disk, dir: &Path) -> disk::Result<()> {
    remove_moved_wal(&wal_dir(dir))?;
    disk.list_dirs(dir)?.iter().try_for_each(|part| disk.remove_dir(&dir.join(part)))?;
    disk.remove_dir(dir)
}

/// The subdirectories of `dir`, including a link to a WAL that is stored elsewhere.
fn subdirectories(disk: &dyn Disk, dir: &Path) -> disk::Result<Vec<String>> {
    let mut names = disk.list_dirs(dir)?;
    names.extend(wal_dir(dir).is_symlink().then(|| WAL.to_owned()));
    Ok(names)
}

/// Creates the empty node directory in which a forced recovery builds the new data.
///
/// # Errors
/// I/O errors.
pub fn stage_forced(node_dir: &Path) -> disk::Result<PathBuf> {
    let staging = node_dir.join(FORCED_STAGING);
    remove(&staging)?;
    files::create_dir(&staging).map(|()| staging)
}

/// Gives the directory from [`stage_forced`] hard links to the member's shared files, in the file
/// set that a first snapshot uses. Also frees the member's ballast file, which a start recreates.
pub(crate) fn share_with_staged(node_dir: &Path) -> disk::Result<()> {
    let (from, to) = (snapshots_dir(node_dir), snapshots_dir(&node_dir.join(FORCED_STAGING)));
    files::create_dir(&to)?;
    for name in OsDisk.list(&from)?.iter().filter(|name| name.ends_with(SHARED_FILE_SUFFIX)) {
        // Ignore errors: the snapshot writes any file that is missing.
        let _ = std::fs::hard_link(from.join(name), to.join(name.replace(".b.", ".a.")));
    }
    Reserve::discard(&OsDisk, &wal_dir(node_dir))
}

/// Replaces the member's data with the complete data from [`stage_forced`].
///
/// # Errors
/// I/O errors.
pub fn install_forced(node_dir: &Path) -> disk::Result<()> {
    let staging = node_dir.join(FORCED_STAGING);
    if snapshots_dir(&staging).exists() {
        let discarded = staging.join(DISCARDED);
        if discarded.exists() {
            if wal_dir(node_dir).exists() {
                rename(&wal_dir(node_dir), &wal_dir(&discarded))?;
            }
            remove_moved_wal(&wal_dir(&discarded))?;
            move_shared_files(&snapshots_dir(node_dir), &snapshots_dir(&staging))?;
            remove(&snapshots_dir(node_dir))?;
        } else {
            set_aside(&OsDisk, node_dir)?;
            mark_forced(node_dir)?;
            remove(&node_dir.join(JOINED))?;
        }
        remove(&node_dir.join(MEMBERSHIP))?;
        rename(&snapshots_dir(&staging), &snapshots_dir(node_dir))?;
    }
    rename(&wal_dir(&staging), &wal_dir(node_dir))?;
    remove(&staging)
}

/// Like [`install_forced`], for new data that has the same content, so the old data is not kept.
/// The new snapshot takes over the shared files of the old one.
///
/// # Errors
/// I/O errors.
pub fn install_rewritten(node_dir: &Path) -> disk::Result<()> {
    files::create_dir(&node_dir.join(FORCED_STAGING).join(DISCARDED))?;
    install_forced(node_dir)
}

fn move_shared_files(from: &Path, to: &Path) -> disk::Result<()> {
    let names = files::entries(from)?;
    let mut shared = names.iter().filter(|name| name.ends_with(SHARED_FILE_SUFFIX));
    shared.try_for_each(|name| OsDisk.rename(&from.join(name), &to.join(name)))?;
    OsDisk.sync_dir(to)
}

const MAIN_FILE_SUFFIX: &str = ".snap";
const SHARED_FILE_SUFFIX: &str = ".values";
/// Receives the old WAL in the staging directory. It exists only if the old data is not kept.
const DISCARDED: &str = "discarded";
/// Number of `lost-N` directories to keep.
const LOST_DIRS_MAX: u64 = 2;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::MemDisk;

    #[test]
    fn members_without_a_snapshot_do_not_displace_one_that_has_it() {
        let disk = MemDisk::new();
        let data = Path::new("/data");
        disk.create_dir(&snapshots_dir(data)).unwrap();
        disk.create(&snapshots_dir(data).join("1.snap")).unwrap();
        for _ in 0..4 {
            disk.create_dir(&wal_dir(data)).unwrap();
            set_aside(&disk, data).unwrap();
        }
        assert_eq!(disk.list_dirs(data).unwrap(), ["lost-1", "lost-3", "lost-4"]);
    }

    #[test]
    fn only_a_complete_snapshot_displaces_an_earlier_one() {
        let disk = MemDisk::new();
        let data = Path::new("/data");
        let replace_member_with = |file: &str| {
            disk.create_dir(&snapshots_dir(data)).unwrap();
            disk.create(&snapshots_dir(data).join(file)).unwrap();
            set_aside(&disk, data).unwrap();
        };
        for file in ["1.snap", "2.values", "3.values", "4.snap.tmp"] {
            replace_member_with(file);
            assert_eq!(disk.list(Path::new("/data/lost-1/snapshots")).unwrap(), ["1.snap"]);
        }
        replace_member_with("5.snap");
        assert_eq!(disk.list_dirs(data).unwrap(), ["lost-4", "lost-5"]);
    }

    #[test]
    fn the_two_newest_are_kept() {
        let disk = MemDisk::new();
        let data = Path::new("/data");
        for round in 1..=4_u8 {
            disk.create_dir(&data.join("wal")).unwrap();
            let file = disk.create(&data.join("wal/1.wal")).unwrap();
            file.write_at(0, &[round]).unwrap();
            file.sync().unwrap();
            disk.sync_dir(&data.join("wal")).unwrap();
            set_aside(&disk, data).unwrap();
        }
        disk.crash();
        assert_eq!(disk.list_dirs(data).unwrap(), ["lost-3", "lost-4"]);
        assert_eq!(disk.dump(Path::new("/data/lost-3/wal/1.wal")), Some(vec![3]));
        assert_eq!(disk.files().len(), 2);
    }
}
