//! `--wal-dir`: stores the WAL outside the data directory.
//!
//! Two symbolic links lead there, so no other code and no offline command needs the flag.
//! `member/wal` links to the directory itself, which has etcd's segments or their placeholder. The
//! node's `wal` links to a subdirectory with a random name, which no other member's directory has.
//!
//! # Invariants
//!
//! - A member does not start if the directory lacks its WAL, and no member is created while the
//!   directory has a WAL.
//! - Every WAL is created in the node directory, and replaced by a link to a durable copy
//!   before the node opens it.

use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::{fs, io};

use super::{EtcdDir, SEGMENT, duplicate, is_placeholder};
use crate::datadir::files::{create_dir, entries, if_found, remove, rename, write};
use crate::datadir::{Error, has_wal, lock_wal, wal_dir};
use crate::disk::{self, Disk, OsDisk, parent};

impl EtcdDir {
    /// Checks that `--wal-dir` and the data directory belong together, and updates the links, as
    /// the directory may be mounted at a new path. Call this before the state is inspected.
    ///
    /// # Errors
    /// If the WAL is missing or belongs to other data, and I/O errors.
    pub fn attach_wal(&self, given: Option<&Path>) -> Result<(), Error> {
        self.finish_moving_wal()?;
        let own = wal_dir(&self.node_dir());
        let refuse = |path: &Path, reason: &str| {
            Err(Error::Malformed { path: path.to_owned(), reason: reason.to_owned() })
        };
        let Some(dir) = self.separate(given)? else {
            let Some(target) = moved_wal(&own) else { return Ok(()) };
            let name = target.file_name().unwrap_or_default();
            if self.etcd_wal().is_symlink() || !self.etcd_wal().join(name).is_dir() {
                return refuse(parent(&target), NOT_GIVEN);
            }
            // The operator has moved the directory back to `member/wal`.
            return Ok(link(&own, &Path::new("../wal").join(name))?);
        };
        if std::path::absolute(self.etcd_wal()).is_ok_and(|default| dir.starts_with(default)) {
            return refuse(&dir, "--wal-dir must not be inside member/wal");
        }
        let has_own_segments = !self.etcd_wal().is_symlink() && has_segments(&self.etcd_wal())?;
        if let Some(target) = moved_wal(&own) {
            let target = dir.join(target.file_name().unwrap_or_default());
            if !target.is_dir() {
                return refuse(&dir, MISSING);
            }
            link(&own, &target)?;
            if has_own_segments {
                // These segments may be etcd's, and a link must not replace them.
                return Ok(());
            }
        } else if self.has_etcd_database()? && !has_own_segments {
            let first = dir.join(Path::new(SEGMENT).file_name().unwrap_or_default());
            if !has_segments(&dir)? || is_placeholder(&first)? {
                return refuse(&dir, MISSING);
            }
        } else {
            let is_foreign = has_segments(&dir)? && !is_same(&self.etcd_wal(), &dir);
            return if is_foreign { refuse(&dir, FOREIGN) } else { Ok(()) };
        }
        Ok(link(&self.etcd_wal(), &dir)?)
    }

    /// Completes a [`move_wal`] that has set the original aside.
    pub fn finish_moving_wal(&self) -> disk::Result<()> {
        let own = wal_dir(&self.node_dir());
        let (copy, original) = (own.with_extension(COPY), own.with_extension(ORIGINAL));
        if !original.exists() {
            return Ok(());
        }
        if copy.is_symlink() {
            rename(&copy, &own)?;
        }
        remove(&original)
    }

    /// Advice for an etcd WAL directory that has no segments.
    pub fn missing_wal_advice(wal: &Path) -> Option<String> {
        (!has_segments(wal).ok()?).then(|| format!("{} {NO_SEGMENTS}", wal.display()))
    }

    /// Whether the directory that `quicraft node` would use for its WAL is this member's
    /// `--wal-dir`.
    pub(in crate::datadir) fn has_wal_in_root(&self) -> bool {
        is_same(&self.etcd_wal(), &wal_dir(&self.root))
    }

    /// Fails in a copy of a data directory, whose links still lead to the original's WAL.
    pub(super) fn check_wal_owner(&self) -> disk::Result<()> {
        let Ok(owner) = fs::read_to_string(self.etcd_wal().join(OWNER)) else { return Ok(()) };
        let (owner, own) = (Path::new(&owner), self.node_dir());
        if is_same(owner, &own) || !is_same(&wal_dir(owner), &wal_dir(&own)) {
            return Ok(());
        }
        let why = format!("it is a copy that shares its --wal-dir with {}", owner.display());
        Err(disk::Error::from_io("convert", &self.root, io::Error::other(why)))
    }

    /// The absolute form of `--wal-dir`, unless it is etcd's default.
    fn separate(&self, given: Option<&Path>) -> disk::Result<Option<PathBuf>> {
        let Some(given) = given else { return Ok(None) };
        let absolute = |path: &Path| {
            std::path::absolute(path).map_err(|error| disk::Error::from_io("resolve", path, error))
        };
        let (dir, default) = (absolute(given)?, absolute(&self.etcd_wal())?);
        let is_default = dir == default || !default.is_symlink() && is_same(&dir, &default);
        Ok((!is_default).then_some(dir))
    }
}

/// Moves a member's WAL to `--wal-dir`, unless it is already there. `unique` is a random number.
///
/// # Errors
/// [`disk::Error::Locked`] while the node is running, and I/O errors.
pub fn move_wal(node_dir: &Path, given: &Path, unique: u64) -> disk::Result<()> {
    let data = EtcdDir::new(parent(parent(node_dir)));
    let Some(dir) = data.separate(Some(given))? else { return Ok(()) };
    let own = wal_dir(node_dir);
    let spare = own.with_extension(COPY);
    let _lock = lock_wal(&OsDisk, node_dir)?;
    remove_moved_wal(&spare)?;
    if !own.is_symlink() && has_wal(&OsDisk, node_dir)? {
        create_dir(&dir)?;
        link(&data.etcd_wal(), &dir)?;
        data.install_placeholders()?;
        let target = dir.join(format!("{PREFIX}{unique:016x}"));
        link(&spare, &target)?;
        create_dir(&target)?;
        OsDisk.overwrite_in_place(&target);
        for name in OsDisk.list(&own)? {
            duplicate(&own.join(&name), &target.join(&name))?;
        }
        rename(&own, &own.with_extension(ORIGINAL))?;
        data.finish_moving_wal()?;
    }
    if own.is_symlink() {
        record_owner(node_dir, &dir.join(OWNER))?;
    }
    Ok(())
}

fn record_owner(node_dir: &Path, file: &Path) -> disk::Result<()> {
    let owner =
        node_dir.canonicalize().map_err(|it| disk::Error::from_io("resolve", node_dir, it))?;
    let owner = owner.to_string_lossy();
    if fs::read_to_string(file).is_ok_and(|known| known == owner) {
        return Ok(());
    }
    write(&OsDisk, file, &owner)
}

/// Removes the directory in `--wal-dir` to which `path` links, if it is such a link.
pub(in crate::datadir) fn remove_moved_wal(path: &Path) -> disk::Result<()> {
    moved_wal(path).map_or(Ok(()), |target| remove(&target))
}

/// The target of `path`, if [`move_wal`] has created that link.
fn moved_wal(path: &Path) -> Option<PathBuf> {
    let target = fs::read_link(path).ok()?;
    let unique = target.file_name()?.to_str()?.strip_prefix(PREFIX)?;
    (unique.len() == 16).then(|| parent(path).join(&target))
}

/// Durably makes `path` a link to `target`. An existing link is replaced atomically.
fn link(path: &Path, target: &Path) -> disk::Result<()> {
    if is_same(path, target) {
        return Ok(());
    }
    if !path.is_symlink() {
        remove(path)?;
    }
    let new = path.with_extension("link");
    if_found(OsDisk.remove(&new))?;
    symlink(target, &new).map_err(|error| disk::Error::from_io("link", &new, error))?;
    rename(&new, path)
}

fn has_segments(dir: &Path) -> disk::Result<bool> {
    Ok(entries(dir)?.iter().any(|name| name.ends_with(".wal")))
}

fn is_same(one: &Path, other: &Path) -> bool {
    one.canonicalize().is_ok_and(|one| other.canonicalize().is_ok_and(|other| one == other))
}

/// Contains the path of the node directory that has last used `--wal-dir`.
const OWNER: &str = "quicraft.owner";
/// The extension of the link to a copy of the WAL, which may be incomplete.
const COPY: &str = "moving";
/// The extension of the WAL once its copy is durable.
const ORIGINAL: &str = "moved";
const PREFIX: &str = "quicraft-wal-";
const NOT_GIVEN: &str = "this member's WAL is stored there: specify the directory with --wal-dir";
const NO_SEGMENTS: &str = "contains no WAL. If etcd runs with --wal-dir, specify the same \
    directory. If the WAL is lost, replace the member, or restore member/snap/db into a new \
    directory with `etcdutl snapshot restore` and --skip-hash-check";
const MISSING: &str = "--wal-dir does not contain this member's WAL: mount its volume, or correct \
    the flag. If the WAL is lost, replace the member or restore a backup";
const FOREIGN: &str = "--wal-dir contains a WAL that does not belong to the data in --data-dir: \
    mount the data volume, or correct the flags. To reset the member, also empty --wal-dir";
