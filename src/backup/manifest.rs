//! Manifests: the JSON documents that describe verified backups.

use serde::{Deserialize, Serialize};

use super::error::Error;
use super::names::{MANIFEST_SUFFIX, SNAPSHOT_SUFFIX, Timeline, format_time};
use crate::proto::command::Revision;
use crate::raft::Index;

/// A full backup that was read back and verified after its upload.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Backup {
    /// The name of the backup's snapshot and manifest, without their suffixes.
    pub name: String,
    pub timeline: Timeline,
    /// The ID of the timeline that the cluster was restored from.
    pub parent: Option<u64>,
    /// A time, in Unix milliseconds, by which everything in the backup was committed.
    pub time_ms: u64,
    /// The last log entry that the backup includes.
    pub index: Index,
    pub revision: Revision,
    pub keys: u64,
    /// The size of the snapshot.
    pub bytes: u64,
    /// The digest in the snapshot's footer.
    pub digest: [u8; 16],
}

/// The stored form. IDs are strings, because many JSON readers round large numbers.
#[derive(Serialize, Deserialize)]
struct Manifest {
    version: u32,
    name: String,
    cluster: String,
    timeline: String,
    parent: Option<String>,
    time: String,
    time_ms: u64,
    index: u64,
    revision: u64,
    keys: u64,
    bytes: u64,
    digest: String,
    checksum: u32,
}

impl Manifest {
    /// The CRC of the compact JSON encoding, with `checksum` set to 0.
    fn checksum(&mut self) -> u32 {
        let stored = std::mem::take(&mut self.checksum);
        let compact = serde_json::to_vec(self).expect("a manifest is valid JSON");
        self.checksum = stored;
        crc32fast::hash(&compact)
    }

    fn into_backup(self) -> Option<Backup> {
        let id = |digits: &str| u64::from_str_radix(digits, 16);
        Some(Backup {
            name: self.name,
            timeline: Timeline { cluster: self.cluster, id: id(&self.timeline).ok()? },
            parent: self.parent.as_deref().map(id).transpose().ok()?,
            time_ms: self.time_ms,
            index: Index(self.index),
            revision: Revision(self.revision),
            keys: self.keys,
            bytes: self.bytes,
            digest: u128::from_str_radix(&self.digest, 16).ok()?.to_be_bytes(),
        })
    }
}

impl Backup {
    /// Encodes the backup's manifest.
    pub fn encode(&self) -> Vec<u8> {
        let mut manifest = Manifest {
            version: VERSION,
            name: self.name.clone(),
            cluster: self.timeline.cluster.clone(),
            timeline: format!("{:016x}", self.timeline.id),
            parent: self.parent.map(|id| format!("{id:016x}")),
            time: format_time(self.time_ms),
            time_ms: self.time_ms,
            index: self.index.0,
            revision: self.revision.0,
            keys: self.keys,
            bytes: self.bytes,
            digest: format!("{:032x}", u128::from_be_bytes(self.digest)),
            checksum: 0,
        };
        manifest.checksum = manifest.checksum();
        let mut json = serde_json::to_vec_pretty(&manifest).expect("a manifest is valid JSON");
        json.push(b'\n');
        json
    }

    /// Decodes the manifest that was read from `url`. Unknown fields are ignored.
    ///
    /// # Errors
    /// [`Error::Corrupt`], [`Error::Version`].
    pub fn decode(json: &[u8], url: &str) -> Result<Backup, Error> {
        let corrupt = |reason| Error::corrupt(url.to_owned(), reason);
        let mut manifest: Manifest =
            serde_json::from_slice(json).map_err(|_| corrupt("not a backup manifest"))?;
        if manifest.checksum() != manifest.checksum {
            return Err(corrupt("checksum mismatch"));
        }
        if manifest.version != VERSION {
            return Err(Error::Version { url: url.to_owned() });
        }
        manifest.into_backup().ok_or_else(|| corrupt("invalid ID or digest"))
    }

    pub(super) fn snapshot_key(&self) -> String {
        format!("{}/{}{SNAPSHOT_SUFFIX}", self.timeline.backups_dir(), self.name)
    }

    pub(super) fn manifest_key(&self) -> String {
        format!("{}/{}{MANIFEST_SUFFIX}", self.timeline.backups_dir(), self.name)
    }
}

const VERSION: u32 = 1;
pub(super) const MANIFEST_BYTES_MAX: u64 = 64 << 10;
