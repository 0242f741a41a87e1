//! The durable state of a standby.
//!
//! A directory is *fenced* if its database is a placeholder and it has the file `member/standby`.
//! etcd's files are then in `member/etcd.outdated`, and are still the member's only data. The file
//! is empty, or contains the ID of the member for which the standby has voted. After an offer, it
//! contains the standby's own ID, followed by the numbers that reproduce the offer. A voter adds
//! a space and the offer that it has received, in Base64.

use std::path::{Path, PathBuf};

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;

use super::{DATABASE, EtcdDir, SEGMENT, duplicate, is_placeholder};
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

    /// Keeps etcd from starting on the directory, or completes an interrupted call.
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

    /// Whether the files from before the takeover still exist.
    pub fn has_outdated_etcd(&self) -> bool {
        self.outdated_etcd().join(DATABASE).exists()
    }

    /// Puts etcd's own files back in a fenced directory, or after [`EtcdDir::stage_etcd`] in one
    /// whose node has accepted no write. The directory is fenced until the database is in place.
    pub fn unfence(&self) -> disk::Result<()> {
        if !self.is_fenced()? {
            files::remove(&self.staged_etcd())?;
            files::write(&OsDisk, &self.standby_file(), "")?;
            files::rename(&self.node_dir(), &self.outdated_node())?;
        }
        self.fence()?;
        let (member, kept) = (self.member(), self.outdated_etcd());
        let put_back = |file: &Path| {
            // A partial copy under the real name would replace the original at the next fence.
            let copy = member.join(file).with_extension("tmp");
            duplicate(&kept.join(file), &copy)?;
            files::rename(&copy, &member.join(file))
        };
        files::remove(&member.join(SEGMENT))?;
        let database = Path::new(DATABASE);
        for dir in [parent(Path::new(SEGMENT)), parent(database)] {
            let names = files::entries(&kept.join(dir))?;
            let all = names.iter().filter(|name| !name.ends_with(".tmp")).map(|it| dir.join(it));
            all.filter(|file| file != database).try_for_each(|file| put_back(&file))?;
        }
        put_back(database)?;
        files::remove(&self.standby_file())?;
        files::remove(&kept)
    }

    /// The current paths of etcd's database and WAL directory before a takeover.
    pub fn etcd_files(&self) -> disk::Result<[PathBuf; 2]> {
        let dir = if self.is_fenced()? { self.outdated_etcd() } else { self.member() };
        Ok([dir.join(DATABASE), parent(&dir.join(SEGMENT)).to_owned()])
    }

    /// The etcd member for which the standby of a fenced directory has voted.
    pub fn vote(&self) -> Result<Option<u64>, Error> {
        Ok(self.vote_fields()?.first().copied())
    }

    /// The vote, and the further numbers of [`EtcdDir::record_vote_fields`].
    pub fn vote_fields(&self) -> Result<Vec<u64>, Error> {
        let path = self.standby_file();
        let bytes = files::read(&ReadDisk::default(), &path, TEXT_BYTES_MAX)?.unwrap_or_default();
        let text = String::from_utf8_lossy(&bytes);
        let numbers = text.split(' ').next().unwrap_or_default();
        let fields = numbers.split_terminator('\n').map(|it| u64::from_str_radix(it, 16));
        Result::from_iter(fields).map_err(|it| Error::Malformed { path, reason: it.to_string() })
    }

    pub fn record_vote(&self, member: u64) -> disk::Result<()> {
        self.record_vote_fields(&[member])
    }

    pub fn record_vote_with_offer(&self, member: u64, offer: &[u8]) -> disk::Result<()> {
        files::write(
            &OsDisk,
            &self.standby_file(),
            &format!("{member:x}\n {}", BASE64.encode(offer)),
        )
    }

    /// The offer that was recorded with the vote, unless it is unreadable.
    pub fn voted_offer(&self) -> Option<Vec<u8>> {
        let text = std::fs::read_to_string(self.standby_file()).ok()?;
        BASE64.decode(text.split_once(' ')?.1).ok()
    }

    pub fn record_vote_fields(&self, fields: &[u64]) -> disk::Result<()> {
        let lines = Vec::from_iter(fields.iter().map(|it| format!("{it:x}\n")));
        files::write(&OsDisk, &self.standby_file(), &lines.concat())
    }
}
