//! Decides whether the disk has space for the files of a snapshot directory.
//!
//! A snapshot displaces redundant files: first the older snapshot, then the second copies. Nothing
//! else displaces anything. `node::maintenance` limits new data so that a snapshot always fits.

use super::Dir;
use crate::disk::Space;

#[derive(Clone, Copy, Debug)]
pub(crate) enum Purpose {
    /// A snapshot, next to the older one.
    Snapshot,
    /// A snapshot, next to the second copies, which it pins while the WAL grows.
    SnapshotWithCopies,
    /// Keeping two snapshots of this total size, if the node has reserved space for only one.
    OlderSnapshot,
    /// A value file that no snapshot lists: a second copy, or one that outlasts a failed snapshot.
    SpareValues,
    /// A new copy of a key file or of a main file.
    KeyCopy,
    /// Keeping such copies.
    ExistingCopies,
    /// Keeping the files of an interrupted transfer, although a repair may rewrite the WAL.
    UnusedFiles,
}

/// The target size of the ballast file, and the part that the WAL or a snapshot has used.
#[derive(Clone, Copy)]
struct Ballast {
    bytes: u64,
    used_bytes: u64,
}

impl Purpose {
    /// The free space that `bytes` need. Only a running node has a `ballast`.
    fn needed_bytes(self, bytes: u64, disk_bytes: u64, ballast: Option<Ballast>) -> u64 {
        let deficit = ballast.map_or(0, |it| it.used_bytes);
        bytes
            + match self {
                Purpose::Snapshot => 0,
                Purpose::SnapshotWithCopies => bytes / 2,
                Purpose::OlderSnapshot => bytes,
                Purpose::SpareValues => deficit + WAL_BYTES,
                Purpose::KeyCopy => deficit + ballast.map_or(2 * WAL_BYTES, |it| it.bytes / 4),
                Purpose::ExistingCopies => deficit,
                Purpose::UnusedFiles => (disk_bytes / 4).min(8 << 30),
            }
    }
}

impl Dir {
    pub(crate) fn fits(&self, purpose: Purpose, bytes: u64) -> bool {
        let ballast = self.reserve.as_ref().map(|it| Ballast {
            bytes: it.bytes(),
            used_bytes: it.bytes().saturating_sub(it.reserved_bytes()),
        });
        let Space { free_bytes, size_bytes } = self.space();
        free_bytes >= purpose.needed_bytes(bytes, size_bytes, ballast)
    }

    /// Whether a second copy of this size may be written. Refills an existing ballast file first,
    /// because the WAL cannot grow without it, and the free space does not reflect a user quota.
    pub(crate) fn admit_copy(&self, bytes: u64) -> bool {
        self.fits(Purpose::KeyCopy, bytes)
            && self.reserve.as_ref().is_none_or(|it| it.refill(u64::MAX))
    }

    /// Estimates the space for a new snapshot: free space, reserved space and redundant files.
    pub fn available_bytes(&self) -> u64 {
        let reserved = self.reserve.as_ref().map_or(0, |reserve| reserve.lendable_bytes());
        self.space()
            .free_bytes
            .saturating_add(reserved)
            .saturating_add(self.older_bytes() + self.key_file_bytes().copies)
    }

    fn space(&self) -> Space {
        let space = self.path.ancestors().find_map(|path| self.disk.space(path).ok());
        space.unwrap_or(Space { free_bytes: u64::MAX, size_bytes: u64::MAX })
    }
}

/// The space for the WAL's next two segments.
const WAL_BYTES: u64 = 32 << 20;
