//! The data directory of `quicraft etcd`. As in etcd, all data is in `member`, so that replacing
//! that directory restores a member and deleting it resets one.
//!
//! # Invariants
//!
//! - While Quicraft has the current data, etcd's database and first WAL segment are placeholders,
//!   so etcd and its tools fail instead of using an empty or outdated store. The database cannot
//!   be read, so a job that copies it fails instead of saving nothing.
//! - The database file is only ever replaced atomically. That step ends etcd's ownership of the
//!   directory in a takeover, and restores it in a conversion to etcd.
//! - A joining node creates `member` only after the cluster has admitted it.

mod fence;
pub(super) mod owner;
mod released;
pub(super) mod separate_wal;

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use super::files::{self, REMOVED, create_dir, entries, remove, rename};
use crate::disk::{self, Disk, OsDisk, ReadDisk, parent};

/// The paths in a directory that is given as `--data-dir`. All methods that change it can be
/// repeated after a crash or an I/O error.
#[derive(Clone, Debug)]
pub struct EtcdDir {
    root: PathBuf,
}

impl EtcdDir {
    pub fn new(root: &Path) -> EtcdDir {
        EtcdDir { root: root.to_owned() }
    }

    /// The data directory whose `member` directory or node directory is `path`, if there is one.
    pub(super) fn containing(path: &Path) -> Option<PathBuf> {
        let path = path.canonicalize().ok()?;
        let depth = if path.ends_with(NODE) { 2 } else { 1 };
        let member = path.ancestors().take(depth).find(|dir| dir.join(DATABASE).exists())?;
        Some(parent(member).to_owned())
    }

    pub fn root(&self) -> &Path {
        &self.root
    }

    pub fn member(&self) -> PathBuf {
        self.root.join("member")
    }

    pub fn node_dir(&self) -> PathBuf {
        self.member().join(NODE)
    }

    /// The node directory of a node that the cluster has not admitted yet.
    pub fn joining_dir(&self) -> PathBuf {
        self.root.join("member.joining")
    }

    /// The file that names a cluster which a peer has reported as already bootstrapped.
    pub fn refusal_file(&self) -> PathBuf {
        self.root.join("member.refused")
    }

    /// Records that this directory must not bootstrap `cluster`.
    pub fn mark_refused(&self, cluster: &str) -> disk::Result<()> {
        create_dir(&self.root)?;
        files::write(&OsDisk, &self.refusal_file(), cluster)
    }

    pub fn is_refused(&self, cluster: &str) -> disk::Result<bool> {
        let marked = files::read(&OsDisk, &self.refusal_file(), cluster.len() as u64 + 1)?;
        Ok(marked.is_some_and(|name| name == cluster.as_bytes()))
    }

    pub fn clear_refusal(&self) -> disk::Result<()> {
        let path = self.refusal_file();
        if path.exists() { remove(&path) } else { Ok(()) }
    }

    /// etcd's database, or its placeholder.
    pub fn database(&self) -> PathBuf {
        self.member().join(DATABASE)
    }

    /// etcd's WAL directory.
    pub fn etcd_wal(&self) -> PathBuf {
        parent(&self.member().join(SEGMENT)).to_owned()
    }

    /// The database and the first WAL segment in a directory from [`EtcdDir::stage_etcd`].
    pub fn staged_files(staging: &Path) -> [PathBuf; 2] {
        [DATABASE, SEGMENT].map(|file| staging.join(file))
    }

    /// Where a takeover keeps etcd's files.
    pub fn outdated_etcd(&self) -> PathBuf {
        self.member().join("etcd.outdated")
    }

    /// Where a conversion to etcd keeps the node directory.
    pub fn outdated_node(&self) -> PathBuf {
        self.member().join("quicraft.outdated")
    }

    /// Where a takeover builds the node directory.
    pub fn staged_node(&self) -> PathBuf {
        self.member().join("quicraft.new")
    }

    fn staged_etcd(&self) -> PathBuf {
        self.member().join("etcd.new")
    }

    pub(super) fn has_etcd_database(&self) -> disk::Result<bool> {
        Ok(!is_placeholder(&self.database())? && self.database().exists())
    }

    pub(super) fn has_placeholder(&self) -> disk::Result<bool> {
        Ok(is_placeholder(&self.database())? || is_placeholder(&self.member().join(SEGMENT))?)
    }

    /// Whether `member` contains anything but the node directory. It may be a mount point.
    pub(super) fn has_other_entries(&self) -> disk::Result<bool> {
        let is_other = |name: &String| ![NODE, REMOVED, "lost+found"].contains(&name.as_str());
        Ok(entries(&self.member())?.iter().any(is_other))
    }

    /// Whether staged data is waiting to be installed, given that neither server's data is in
    /// place.
    pub(super) fn is_converting(&self) -> bool {
        let is_exported = self.staged_etcd().exists() && self.outdated_node().exists();
        self.database().exists() && (self.staged_node().exists() || is_exported)
    }

    /// Creates the data directory, without `member`.
    pub fn create(&self) -> disk::Result<()> {
        create_dir(&self.root)
    }

    /// Removes a node directory in which no node has run, because its files may have been created
    /// with other flags.
    pub fn discard_unused_node(&self) -> disk::Result<()> {
        remove(&self.node_dir())
    }

    /// Prepares a member's directory for serving: installs the placeholders, and removes what
    /// earlier operations have left. Nothing is written if that has been done before.
    pub fn claim(&self) -> disk::Result<()> {
        self.install_placeholders()?;
        remove(&self.standby_file())?;
        remove(&self.staged_etcd())?;
        remove(&self.joining_dir())
    }

    /// Replaces the readable placeholder of the database that release 0.1.4 has written. That
    /// release can then no longer open the directory.
    pub fn upgrade_placeholder(&self) -> disk::Result<()> {
        let path = self.database();
        if !path.is_symlink() && is_placeholder(&path)? {
            link_to_unreadable(&path)?;
        }
        Ok(())
    }

    /// Creates [`EtcdDir::staged_node`], which etcd ignores.
    pub fn create_staged_node(&self) -> disk::Result<()> {
        create_dir(&self.staged_node())
    }

    /// Prepares for building the node directory in [`EtcdDir::staged_node`], and returns that path.
    pub fn stage_takeover(&self) -> disk::Result<PathBuf> {
        if !self.is_fenced()? {
            for unused in [self.standby_file(), self.staged_etcd(), self.outdated_etcd()] {
                remove(&unused)?;
            }
        }
        self.discard_unused_node()?;
        Ok(self.staged_node())
    }

    /// Removes the staged data, before [`EtcdDir::install_takeover`] has started.
    pub fn abandon_takeover(&self) -> disk::Result<()> {
        if self.staged_node().exists() { remove(&self.staged_node()) } else { Ok(()) }
    }

    /// Replaces etcd's data with the complete data from [`EtcdDir::stage_takeover`].
    pub fn install_takeover(&self) -> disk::Result<()> {
        self.install_placeholders()?;
        // In a fenced directory, this step marks the staged data as complete.
        OsDisk.sync_dir(&self.member())?;
        remove(&self.standby_file())?;
        rename(&self.staged_node(), &self.node_dir())
    }

    /// Creates the directory in which to build the content of etcd's `member` directory.
    pub fn stage_etcd(&self) -> disk::Result<PathBuf> {
        self.check_wal_owner()?;
        self.claim()?;
        separate_wal::remove_moved_wal(&super::wal_dir(&self.outdated_node()))?;
        remove(&self.outdated_node())?;
        create_dir(&self.staged_etcd()).map(|()| self.staged_etcd())
    }

    /// Replaces the node's data with the complete data from [`EtcdDir::stage_etcd`].
    pub fn install_etcd(&self) -> disk::Result<()> {
        let (staged, member) = (self.staged_etcd(), self.member());
        if self.node_dir().exists() {
            OsDisk.sync_dir(&staged)?;
            rename(&self.node_dir(), &self.outdated_node())?;
        }
        if is_placeholder(&member.join(SEGMENT))? {
            remove(&member.join(SEGMENT))?;
        }
        if self.etcd_wal().is_symlink() && staged.join(SEGMENT).exists() {
            // `--wal-dir` may be on another file system, which rules out a rename.
            duplicate(&staged.join(SEGMENT), &member.join(SEGMENT))?;
            remove(&staged.join(SEGMENT))?;
        }
        for file in [SEGMENT, DATABASE] {
            move_siblings(&staged.join(file), parent(&member.join(file)))?;
            if staged.join(file).exists() {
                rename(&staged.join(file), &member.join(file))?;
            }
        }
        remove(&staged)
    }

    /// Completes the conversion of a directory in the state [`super::DirState::Converting`].
    pub fn finish_conversion(&self) -> disk::Result<()> {
        if self.staged_node().exists() { self.install_takeover() } else { self.install_etcd() }
    }

    /// Moves any files of etcd to [`EtcdDir::outdated_etcd`], and leaves the placeholders instead.
    fn install_placeholders(&self) -> disk::Result<()> {
        for file in [DATABASE, SEGMENT] {
            let (path, kept) = (self.member().join(file), self.outdated_etcd().join(file));
            if !is_placeholder(&path)? {
                if path.exists() {
                    duplicate(&path, &kept)?;
                }
                create_dir(parent(&path))?;
                if file == SEGMENT || !link_to_unreadable(&path)? {
                    files::write(&OsDisk, &path, PLACEHOLDER)?;
                }
            }
            move_siblings(&path, parent(&kept))?;
        }
        Ok(())
    }
}

/// Atomically replaces `path` with a link to [`UNREADABLE`]. Returns false if that is impossible.
fn link_to_unreadable(path: &Path) -> disk::Result<bool> {
    let new = path.with_extension("new");
    remove(&new)?;
    if !Path::new(UNREADABLE).is_file() || symlink(UNREADABLE, &new).is_err() {
        return Ok(false);
    }
    rename(&new, path).map(|()| true)
}

fn is_placeholder(path: &Path) -> disk::Result<bool> {
    if fs::read_link(path).is_ok_and(|target| target == Path::new(UNREADABLE)) {
        return Ok(true);
    }
    let start = files::read(&ReadDisk::default(), path, PLACEHOLDER.len() as u64)?;
    Ok(start.is_some_and(|start| start == PLACEHOLDER.as_bytes()))
}

/// Moves the other entries in the directory of `file` into the directory `to`.
fn move_siblings(file: &Path, to: &Path) -> disk::Result<()> {
    let from = parent(file);
    for name in entries(from)?.iter().filter(|name| !file.ends_with(name)) {
        let (old, new) = (from.join(name), to.join(name));
        // `--wal-dir` may also hold the operator's files.
        let is_etcds = !file.ends_with(SEGMENT)
            || [".wal", ".tmp", ".broken"].iter().any(|suffix| name.ends_with(suffix));
        // etcd's `wal` and `snap` may be on other file systems, which rules out a rename.
        if is_etcds && old.is_file() {
            duplicate(&old, &new)?;
            remove(&old)?;
        }
    }
    Ok(())
}

/// Durably gives a file a second name, or copies it if that is not possible.
fn duplicate(from: &Path, to: &Path) -> disk::Result<()> {
    create_dir(parent(to))?;
    remove(to)?;
    if fs::hard_link(from, to).is_err() {
        fs::copy(from, to).map_err(|error| disk::Error::from_io("copy", from, error))?;
    }
    // A killed etcd may have left writes that are visible, but not durable.
    let synced = fs::File::open(to).and_then(|file| file.sync_all());
    synced.map_err(|error| disk::Error::from_io("sync", to, error))?;
    OsDisk.sync_dir(parent(to))
}

const NODE: &str = "quicraft";
const DATABASE: &str = "snap/db";
const SEGMENT: &str = "wal/0000000000000000-0000000000000000.wal";
/// A regular file in every container, as launchers require of the database, that not even root can
/// read or write. A link to it is part of the stored format.
const UNREADABLE: &str = "/proc/self/ns/mnt";
/// The content of a placeholder that is not such a link. It is part of the stored format.
const PLACEHOLDER: &str = "\
# This is not etcd data, and not a backup. The member's data is in member/quicraft.
# To take a backup, run: etcdctl snapshot save FILE
# To return to etcd, stop the member and run: quicraft migrate to-etcd DATA_DIR
";
