//! Keeps a member's files usable by its service account after root has converted them.

use std::fs::{self, Metadata};
use std::io;
use std::os::unix::fs::{MetadataExt, lchown};
use std::path::Path;

use super::EtcdDir;
use crate::{datadir, disk};

impl EtcdDir {
    /// Gives the files that root has created in `member` to the user who ran the node.
    pub fn restore_owner(&self) -> disk::Result<()> {
        let wals = [self.node_dir(), self.outdated_node()].map(|dir| datadir::wal_dir(&dir));
        match wals.iter().find_map(|wal| fs::metadata(wal).ok()) {
            Some(owner) if owner.uid() != 0 && rustix::process::geteuid().is_root() => {
                let member = self.member();
                // The segment is outside `member` if the member has a `--wal-dir`.
                let segment = Some(member.join(super::SEGMENT)).filter(|path| path.exists());
                let given = segment.iter().chain([&member]).try_for_each(|it| give(it, &owner));
                given.map_err(|e| disk::Error::from_io("chown", &member, e))
            }
            Some(_) | None => Ok(()),
        }
    }
}

/// Changes the owner recursively, without following symbolic links.
fn give(path: &Path, owner: &Metadata) -> io::Result<()> {
    let found = fs::symlink_metadata(path)?;
    if found.is_dir() {
        fs::read_dir(path)?.try_for_each(|entry| give(&entry?.path(), owner))?;
    }
    if found.uid() == 0 { lchown(path, Some(owner.uid()), Some(owner.gid())) } else { Ok(()) }
}
