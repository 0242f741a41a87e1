//! The durable state of a standby.
//!
//! A directory is *fenced* if its database is a placeholder and it has the file `member/standby`.
//! etcd's files are then in `member/etcd.outdated`, and are still the member's only data. The file
//! is empty, or contains the ID of the member for which the standby has voted.

use std::path::PathBuf;

use super::{DATABASE, EtcdDir, SEGMENT, is_placeholder};
use crate::datadir::Error;
use crate::datadir::files::{self, TEXT_BYTES_MAX};
use crate::disk::{self, OsDisk, ReadDisk, parent};

impl EtcdDir {
    pub(super) fn standby_file(&self) -> PathBuf {
        self.member().join("standby")
    }

    pub fn is_fenced(&self) -> disk::Result<bool> {
        Ok(self.standby_file().exists() && is_placeholder(&self.database())?)
    }

    /// Keeps etcd from ever starting on the directory, or completes an interrupted call.
    pub fn fence(&self) -> disk::Result<()> {
        if self.is_fenced()? {
            // An interrupted import may occupy the space that the next one needs.
            files::remove(&self.staged_node())?;
        } else {
            self.stage_takeover()?;
            files::write(&OsDisk, &self.standby_file(), "")?;
        }
        self.install_placeholders()?;
        // A killed process may have left renames that are visible, but not durable.
        let dirs = [self.member(), parent(&self.database()).to_owned()];
        dirs.iter().try_for_each(|dir| disk::Disk::sync_dir(&OsDisk, dir))
    }

    /// The current paths of etcd's database and WAL directory before a takeover.
    pub fn etcd_files(&self) -> disk::Result<[PathBuf; 2]> {
        let dir = if self.is_fenced()? { self.outdated_etcd() } else { self.member() };
        Ok([dir.join(DATABASE), parent(&dir.join(SEGMENT)).to_owned()])
    }

    /// The etcd member for which the standby of a fenced directory has voted.
    pub fn vote(&self) -> Result<Option<u64>, Error> {
        let path = self.standby_file();
        let bytes = files::read(&ReadDisk::default(), &path, TEXT_BYTES_MAX)?.unwrap_or_default();
        let text = String::from_utf8_lossy(&bytes);
        let vote = (!text.is_empty()).then(|| u64::from_str_radix(text.trim_end(), 16));
        vote.transpose().map_err(|error| Error::Malformed { path, reason: error.to_string() })
    }

    pub fn record_vote(&self, member: u64) -> disk::Result<()> {
        files::write(&OsDisk, &self.standby_file(), &format!("{member:x}\n"))
    }
}
