//! Keeps a member's files usable by its service account after root has converted or restored them.

use std::fs::{self, Metadata};
use std::io;
use std::os::unix::fs::{MetadataExt, lchown};
use std::path::{self, Path, PathBuf};

use super::EtcdDir;
use crate::datadir::{self, RESTORED, RESTORING, SNAPSHOTS, WAL};
use crate::disk;

impl EtcdDir {
    /// Gives the files that root has created in `member` to the user who ran the node.
    pub fn restore_owner(&self) -> disk::Result<()> {
        let wals = [self.node_dir(), self.outdated_node()].map(|dir| datadir::wal_dir(&dir));
        let member = self.member();
        match wals.iter().chain([&member]).find_map(|dir| fs::metadata(dir).ok()) {
            Some(owner) if owner.uid() != 0 && rustix::process::geteuid().is_root() => {
                // The segments are outside `member` if the member has a `--wal-dir`.
                let names = super::entries(&self.etcd_wal())?.into_iter();
                let segments =
                    names.filter(|it| it.ends_with(".wal")).map(|it| self.etcd_wal().join(it));
                let given = segments.chain([self.member()]).try_for_each(|it| give(&it, &owner));
                given.map_err(|e| disk::Error::from_io("chown", &member, e))
            }
            Some(_) | None => Ok(()),
        }
    }
}

/// The user who owns the destination of a restore, or the directory in which it is created.
pub struct DirOwner {
    owner: Metadata,
    /// The paths that the restore may create.
    created: Vec<PathBuf>,
}

impl DirOwner {
    /// Returns `None` unless this process runs as root and the owner is another user.
    pub fn of(data: &Path) -> Option<DirOwner> {
        let data = path::absolute(data).ok().filter(|_| rustix::process::geteuid().is_root())?;
        let owner = data.ancestors().find_map(|dir| fs::metadata(dir).ok())?;
        let created = match data.ancestors().take_while(|dir| !dir.exists()).last() {
            Some(missing) => vec![missing.to_owned()],
            None => ["member", WAL, SNAPSHOTS, RESTORING, RESTORED].map(|it| data.join(it)).into(),
        };
        (owner.uid() != 0).then_some(DirOwner { owner, created })
    }

    /// Gives the files that the restore has created to the owner.
    pub fn give_files(self) -> disk::Result<()> {
        self.created.iter().filter(|path| path.exists()).try_for_each(|path| {
            give(path, &self.owner).map_err(|error| disk::Error::from_io("chown", path, error))
        })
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
