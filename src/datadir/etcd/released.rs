//! Migrates the released layout of `quicraft etcd`, in which the node's files are next to `member`.
//!
//! A takeover left etcd's files in place, and recorded the fingerprint of the imported database in
//! a marker file. The member file is moved last, so it marks an unfinished migration.

use aws_lc_rs::digest::{SHA256, digest};

use super::EtcdDir;
use crate::datadir::files::{self, TEXT_BYTES_MAX, create_dir, entries, remove, rename};
use crate::datadir::node_state::node_state;
use crate::datadir::{Error, JOINED, MEMBER_FILE, SNAPSHOTS, WAL, implies_wal, lock_wal};
use crate::disk::{self, Disk, OsDisk, ReadDisk};

impl EtcdDir {
    pub(in crate::datadir) fn has_released_layout(&self) -> bool {
        self.root.join(MEMBER_FILE).exists() || self.has_takeover_marker()
    }

    pub(in crate::datadir) fn has_takeover_marker(&self) -> bool {
        self.root.join(MARKER).exists()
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
            || self.has_takeover_marker()
            || node_state(&self.root)?.has_had_data();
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
        names.retain(|name| implies_wal(name) || [WAL, JOINED, MEMBER_FILE].contains(&&**name));
        // The WAL is the most likely to be a mount point, which cannot be moved, so try it first.
        names.sort_by_key(|name| (name != WAL, name == MEMBER_FILE));
        for name in names {
            rename(&self.root.join(&name), &to.join(&name))?;
        }
        Ok(())
    }
}

const MARKER: &str = "member-is-old.txt";
/// The name of the marker until the import was durable.
const PENDING_MARKER: &str = "member-is-old.tmp";
/// Covers both meta pages with any page size.
const FINGERPRINT_BYTES: u64 = 128 << 10;
