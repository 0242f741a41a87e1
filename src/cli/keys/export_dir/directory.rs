//! The directory of an export, whose files are all replaced at once.
//!
//! | Entry | Content |
//! |---|---|
//! | `..quicraft` | The exported prefix. The exporting process locks this file |
//! | `..quicraft-REVISION-RANDOM-COUNT/` | One version, of COUNT files |
//! | `..data` | A link to the current version |
//! | `NAME` | A link to `..data/NAME`, for each top-level name |
//!
//! # Invariants
//!
//! - A version is complete and durable before a rename switches `..data` to it, and never changes.
//! - The link of a new name precedes the switch, and that of a removed name outlasts it. Such a
//!   link leads nowhere, so opening any file gives the result of the current version.
//! - A file that someone else has added, even within a version, is never removed.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{OsStr, OsString};
use std::fs::{self, DirBuilder, DirEntry, File, Permissions, TryLockError};
use std::io::{self, Read, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};

use bytes::Bytes;

use super::names::parents;
use crate::cli::console::{Failure, Result, terminal_text};
use crate::cli::keys::tree::{CURRENT, MARKER, Tree};
use crate::client::Revision;
use crate::random;

/// The start of the names of versions, and of the link that is about to become `..data`.
const VERSION: &str = "..quicraft-";
/// Beyond this many files and directories, it is faster to sync the whole file system.
const SYNCS_MAX: usize = 64;

pub(super) struct Directory {
    path: PathBuf,
    file_mode: u32,
    /// Holds the lock.
    marker: File,
}

impl Directory {
    /// Creates the directory, or checks that it is empty or belongs to an export of `prefix`.
    pub(super) fn open(path: &Path, prefix: &[u8], file_mode: u32) -> Result<Directory> {
        let (shown, unwritable) = (path.display(), Failure::io("write", path));
        if !path.exists() {
            fs::create_dir_all(path.parent().unwrap_or(path)).map_err(&unwritable)?;
            create_dir(path, file_mode).map_err(&unwritable)?;
        }
        if let Some(name) = find_foreign_entry(path).map_err(Failure::io("read", path))? {
            return Err(Failure::usage(format!(
                "{shown} contains {}, which no export has created: use an empty directory",
                terminal_text(name.as_bytes())
            )));
        }

        let mut options = File::options();
        options.read(true).append(true).create(true).mode(0o600).custom_flags(libc::O_NOFOLLOW);
        let mut marker = options.open(path.join(MARKER)).map_err(&unwritable)?;
        marker.try_lock().map_err(|error| match error {
            TryLockError::WouldBlock => Failure::refused(format!("another export uses {shown}")),
            TryLockError::Error(error) => unwritable(error),
        })?;
        let mut names = entry_names(path).map_err(&unwritable)?.into_iter();
        if let Some(name) = names.find(|name| is_version(name) && has_added_files(path, name)) {
            return Err(Failure::usage(format!(
                "{} contains a file that no export has created: move that file elsewhere",
                path.join(name).display()
            )));
        }
        let mut owner = Vec::new();
        marker.read_to_end(&mut owner).map_err(&unwritable)?;
        if owner != prefix && path.join(CURRENT).is_symlink() {
            return Err(Failure::usage(format!(
                "{shown} holds an export of {}: use another directory, or delete this one",
                terminal_text(&owner)
            )));
        }
        if owner != prefix {
            let write = |mut file: &File| file.write_all(prefix).and_then(|()| file.sync_all());
            marker.set_len(0).and_then(|()| write(&marker)).map_err(&unwritable)?;
        }
        Ok(Directory { path: path.to_owned(), file_mode, marker })
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    pub(super) fn has_files(&self) -> bool {
        self.path.join(CURRENT).is_dir()
    }

    /// Makes these the files of the directory, and returns whether that has changed anything. Their
    /// names must have passed [`super::names::check`].
    pub(super) fn publish(&self, files: &[(Bytes, Bytes)], revision: Revision) -> Result<bool> {
        let unwritable = Failure::io("write", &self.path);
        if self.marker.metadata().map_err(&unwritable)?.nlink() == 0 {
            let text = format!("{} was deleted: start the export again", self.path.display());
            return Err(Failure::usage(text));
        }

        // If the current version cannot be listed, it is replaced.
        let old = Tree::list(&self.path.join(CURRENT)).map(|tree| tree.files).unwrap_or_default();
        let mut unchanged = BTreeMap::new();
        for (name, content) in files {
            if let Some(path) = old.get(&name[..]).filter(|path| self.has_content(path, content)) {
                unchanged.insert(&name[..], path.as_path());
            }
        }
        let is_same = unchanged.len() == files.len() && old.len() == files.len();
        let version = format!("{VERSION}{revision}-{}-{}", random::hex::<4>(), files.len());
        if !is_same {
            self.write_version(&self.path.join(&version), files, &unchanged)
                .map_err(&unwritable)?;
        }

        let top_level = files.iter().map(|(name, _)| parents(name).next().unwrap_or(name));
        let names = BTreeSet::from_iter(top_level.map(OsStr::from_bytes));
        let links = self.links().map_err(&unwritable)?;
        let mut has_changed = !is_same;
        for name in names.iter().filter(|name| !links.contains(**name)) {
            let link = self.path.join(name);
            symlink(link_target(name), &link).map_err(Failure::io("create", &link))?;
            has_changed = true;
        }
        if !is_same {
            self.switch_to(&version).map_err(&unwritable)?;
        }
        for name in links.iter().filter(|name| !names.contains(name.as_os_str())) {
            fs::remove_file(self.path.join(name)).map_err(&unwritable)?;
        }
        Ok(has_changed)
    }

    /// Removes the replaced versions, and what a killed export has left.
    pub(super) fn remove_old_versions(&self) -> Result {
        let remove = || {
            let current = fs::read_link(self.path.join(CURRENT)).unwrap_or_default();
            for entry in fs::read_dir(&self.path)? {
                let name = entry?.file_name();
                let is_old = is_version(&name) && name != current.as_os_str();
                if is_old && !has_added_files(&self.path, &name) {
                    fs::remove_dir_all(self.path.join(name))?;
                }
            }
            Ok(())
        };
        remove().map_err(Failure::io("clean up", &self.path))
    }

    fn has_content(&self, path: &Path, content: &[u8]) -> bool {
        let expected = (content.len() as u64, self.file_mode);
        fs::metadata(path).is_ok_and(|it| (it.len(), it.mode() & 0o7777) == expected)
            && fs::read(path).is_ok_and(|found| found == content)
    }

    /// Writes a version. An unchanged file is a hard link, so it keeps its modification time.
    fn write_version(
        &self,
        root: &Path,
        files: &[(Bytes, Bytes)],
        unchanged: &BTreeMap<&[u8], &Path>,
    ) -> io::Result<()> {
        let path_of = |name: &[u8]| root.join(OsStr::from_bytes(name));
        let dirs = BTreeSet::from_iter(files.iter().flat_map(|(name, _)| parents(name)));
        let mut written = vec![root.to_owned()];
        written.extend(dirs.into_iter().map(path_of));
        written.iter().try_for_each(|dir| create_dir(dir, self.file_mode))?;

        for (name, content) in files {
            let path = path_of(name);
            if let Some(old) = unchanged.get(&name[..]) {
                fs::hard_link(old, path)?;
                continue;
            }
            let mut file = File::options().write(true).create_new(true).mode(0o600).open(&path)?;
            file.write_all(content)?;
            file.set_permissions(Permissions::from_mode(self.file_mode))?;
            written.push(path);
        }

        if written.len() > SYNCS_MAX {
            return Ok(rustix::fs::syncfs(&self.marker)?);
        }
        written.iter().try_for_each(|path| File::open(path)?.sync_all())
    }

    fn switch_to(&self, version: &str) -> io::Result<()> {
        let link = self.path.join(format!("{version}.link"));
        symlink(version, &link)?;
        fs::rename(link, self.path.join(CURRENT))?;
        // The previous version may be removed only once the switch is durable.
        File::open(&self.path)?.sync_all()
    }

    /// The top-level names that have a link.
    fn links(&self) -> io::Result<BTreeSet<OsString>> {
        let mut names = entry_names(&self.path)?;
        names.retain(|name| is_link(&self.path, name));
        Ok(names)
    }
}

/// An entry that no export has created.
fn find_foreign_entry(dir: &Path) -> io::Result<Option<OsString>> {
    let names = entry_names(dir)?;
    let has_marker = names.contains(OsStr::new(MARKER));
    let is_own =
        |name: &OsStr| name == MARKER || name == CURRENT || is_version(name) || is_link(dir, name);
    // An empty ext4 volume has `lost+found`.
    Ok(names.into_iter().find(|name| name != "lost+found" && !(has_marker && is_own(name))))
}

fn entry_names(dir: &Path) -> io::Result<BTreeSet<OsString>> {
    fs::read_dir(dir)?.map(|entry| Ok(entry?.file_name())).collect()
}

fn is_version(name: &OsStr) -> bool {
    name.as_bytes().starts_with(VERSION.as_bytes())
}

/// Whether a version has more files than its name says.
fn has_added_files(dir: &Path, version: &OsStr) -> bool {
    let written = version.to_str().and_then(|name| name.rsplit_once('-')?.1.parse().ok());
    written.is_some_and(|written: usize| count_files(&dir.join(version)) > written)
}

fn count_files(dir: &Path) -> usize {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let is_dir = |entry: &DirEntry| entry.file_type().is_ok_and(|it| it.is_dir());
    entries.map(|entry| if is_dir(&entry) { count_files(&entry.path()) } else { 1 }).sum()
}

fn is_link(dir: &Path, name: &OsStr) -> bool {
    fs::read_link(dir.join(name)).is_ok_and(|target| target == link_target(name))
}

fn link_target(name: &OsStr) -> PathBuf {
    Path::new(CURRENT).join(name)
}

/// Creates a directory that everyone may search who may read files of `file_mode`.
fn create_dir(path: &Path, file_mode: u32) -> io::Result<()> {
    DirBuilder::new().mode(0o700).create(path)?;
    let readers = file_mode & 0o044;
    // A directory with the set-group-ID bit passes it on, so that its files get its group.
    let inherited = fs::metadata(path)?.mode() & 0o2000;
    fs::set_permissions(path, Permissions::from_mode(inherited | 0o700 | readers | (readers >> 2)))
}
