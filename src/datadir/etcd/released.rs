//! Migrates the released layout of `quicraft etcd`, in which the node's files are next to `member`.
//!
//! A takeover left etcd's files in place, and recorded the fingerprint of the imported database in
//! a marker file. The member file is moved last, so it marks an unfinished migration.

use std::fs;
use std::os::unix::fs::MetadataExt;

use aws_lc_rs::digest::{SHA256, digest};

use super::EtcdDir;
use crate::datadir::files::{self, TEXT_BYTES_MAX, create_dir, entries, remove, rename};
use crate::datadir::node_state::{NodeState, node_state};
use crate::datadir::{Error, JOINED, MEMBER_FILE, SNAPSHOTS, WAL, implies_wal, lock_wal};
use crate::disk::{self, Disk, OsDisk, ReadDisk};

impl EtcdDir {
    pub(in crate::datadir) fn has_released_layout(&self) -> bool {
        self.root.join(MEMBER_FILE).exists() || self.root.join(MARKER).exists()
    }

    /// Whether the files outside `member`, which are in `state`, have ever belonged to a member.
    pub(in crate::datadir) fn has_released_member(&self, state: &NodeState) -> bool {
        // A takeover that failed removed its WAL, and left etcd's data current.
        let has_failed = *state == NodeState::LostWal && self.root.join(PENDING_MARKER).exists();
        self.root.join(MARKER).exists() || state.has_had_data() && !has_failed
    }

    /// Whether etcd's database is unchanged since it was imported. Every transaction rewrites one
    /// of its two meta pages, and so changes the fingerprint.
    pub(in crate::datadir) fn is_database_imported(&self) -> disk::Result<bool> {
        let disk = ReadDisk::default();
        let bytes = disk.open(&self.database())?.bytes()?;
        let start = files::read(&disk, &self.database(), FINGERPRINT_BYTES)?.unwrap_or_default();
        let hash = digest(&SHA256, &[&bytes.to_le_bytes()[..], &start].concat());
        let hash = hash.as_ref().first_chunk().expect("a digest has 32 bytes");
        let line = format!("fingerprint {:032x}\n", u128::from_le_bytes(*hash));
        for name in [MARKER, PENDING_MARKER] {
            let text = files::read(&disk, &self.root.join(name), TEXT_BYTES_MAX)?;
            if text.is_some_and(|text| text.ends_with(line.as_bytes())) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Moves the node's files into `member`.
    ///
    /// # Errors
    /// [`disk::Error::Locked`] while the node is running, and I/O errors.
    pub fn relocate(&self) -> Result<(), Error> {
        let _lock = lock_wal(&OsDisk, &self.root)?;
        let is_member = self.has_placeholder()?
            || node_state(&self.node_dir())?.has_had_data()
            || self.has_released_member(&node_state(&self.root)?);
        [WAL, SNAPSHOTS].into_iter().try_for_each(|name| self.check_movable(name))?;
        let to = if is_member {
            self.install_placeholders()?;
            self.node_dir()
        } else {
            // The first start was interrupted. Only a join request needs to be kept.
            remove(&self.root.join(SNAPSHOTS))?;
            remove(&self.root.join(WAL))?;
            self.joining_dir()
        };
        remove(&self.root.join(PENDING_MARKER))?;
        remove(&self.root.join(MARKER))?;
        create_dir(&to)?;
        let mut names = entries(&self.root)?;
        names.retain(|name| {
            implies_wal(&self.root, name) || [WAL, JOINED, MEMBER_FILE].contains(&&**name)
        });
        names.sort_by_key(|name| name == MEMBER_FILE);
        for name in names {
            rename(&self.root.join(&name), &to.join(&name))?;
        }
        Ok(())
    }

    /// Rejects a directory that a rename cannot move, or would turn into a dangling link.
    fn check_movable(&self, name: &str) -> Result<(), Error> {
        let path = self.root.join(name);
        let target = fs::metadata(self.member()).or_else(|_| fs::metadata(&self.root));
        let (Ok(entry), Ok(target)) = (fs::symlink_metadata(&path), target) else { return Ok(()) };
        if entry.dev() == target.dev() && !fs::read_link(&path).is_ok_and(|it| it.is_relative()) {
            return Ok(());
        }
        let reason = format!(
            "it is on another file system or is a relative link, and cannot be moved. Mount or \
             link it at {} instead, remove this entry, and start again",
            self.node_dir().join(name).display()
        );
        Err(Error::Malformed { path, reason })
    }
}

const MARKER: &str = "member-is-old.txt";
/// The name of the marker until the import was durable.
const PENDING_MARKER: &str = "member-is-old.tmp";
/// Covers both meta pages with any page size.
const FINGERPRINT_BYTES: u64 = 128 << 10;
