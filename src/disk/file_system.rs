//! Determines which ways of writing are safe on the file system that stores a file.
//!
//! overlayfs, the root of most containers, hides the type of the file system below it, so the
//! properties of the file decide there.

use std::fs::File;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use rustix::fs::IFlags;

/// Whether overwriting an allocated file needs no disk space. Otherwise, a store to its memory map
/// can raise SIGBUS on a full disk.
pub(super) fn overwrites_in_place(file: &File) -> bool {
    // ZFS accepts fallocate without allocating any blocks.
    let has_blocks = || file.metadata().is_ok_and(|meta| meta.blocks() * 512 >= meta.len());
    match magic(file) {
        EXT4 | XFS | TMPFS => true,
        OVERLAY => !is_btrfs(file) && has_blocks(),
        _ => false,
    }
}

/// Whether direct I/O is safe. On btrfs, a synchronous direct write whose buffer is not resident
/// can leave the file system unmountable after a power failure (seen with Linux 7.3). Touching the
/// buffer first would not be enough, because the kernel can swap or migrate its pages at any time.
pub(super) fn allows_direct_io(file: &File) -> bool {
    !is_btrfs(file)
}

/// Whether the files in `dir` exist only in memory, and so do not survive a restart of the machine.
pub fn is_volatile(dir: &Path) -> bool {
    File::open(dir).is_ok_and(|dir| matches!(magic(&dir), TMPFS | RAMFS))
}

fn is_btrfs(file: &File) -> bool {
    // WAL files inherit this flag from `Disk::overwrite_in_place`.
    let is_nocow = || rustix::fs::ioctl_getflags(file).is_ok_and(|it| it.contains(IFlags::NOCOW));
    magic(file) == BTRFS || is_nocow()
}

fn magic(file: &File) -> u32 {
    rustix::fs::fstatfs(file).map_or(0, |system| system.f_type as u32)
}

/// The magic numbers of `statfs(2)`. ext2 and ext3 have the number of ext4.
const EXT4: u32 = 0xEF53;
const XFS: u32 = 0x5846_5342;
const TMPFS: u32 = 0x0102_1994;
const RAMFS: u32 = 0x8584_58F6;
const BTRFS: u32 = 0x9123_683E;
const OVERLAY: u32 = 0x794C_7630;
