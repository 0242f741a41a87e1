//! Computes etcd's `HashKV` from the database of a stopped member.

use crc_fast::{CrcAlgorithm, Digest};
use prost::Message;

use super::EtcdFiles;
use crate::migration::error::Error;
use crate::migration::load;
use crate::migration::records::{KEYS, RevisionKey};
use crate::proto::command::Revision;
use crate::proto::etcd::mvccpb::KeyValue;
use crate::store::{Range, Reader};

/// etcd's hash of its keys and their history up to a revision.
#[derive(Clone, Copy, Debug, Default, serde::Deserialize)]
#[serde(default)]
pub struct KeyHash {
    pub hash: u32,
    /// -1 before the first compaction. Hashes are comparable only if this is equal.
    pub compact_revision: i64,
}

impl EtcdFiles {
    /// The hash at a revision that the database includes. `keys` reads the loaded data. Returns
    /// `None` where etcd's result depends on its version or on the progress of a compaction.
    ///
    /// # Errors
    /// If the file is unreadable or corrupt.
    pub fn key_hash(&self, keys: &Reader, at: Revision) -> Result<Option<KeyHash>, Error> {
        if at <= keys.oldest() || keys.scan(Range::ALL, at).next().is_none() {
            return Ok(None);
        }
        let database = self.backend.database.bolt()?;
        let compacted = load::compacted(&database)?;
        let (mut crc, mut is_defined) = (Digest::new(CrcAlgorithm::Crc32Iscsi), true);
        crc.update(KEYS.as_bytes());
        database.rows(KEYS.as_bytes(), |row| {
            let invalid = || Error::corrupt(row, "a key cannot be decoded");
            let revision = RevisionKey::decode(row.key).ok_or_else(invalid)?.revision;
            let mut is_included = revision <= at;
            if Some(revision) <= compacted {
                // Of the compacted revisions, etcd includes the versions that are current at `at`.
                let record = KeyValue::decode(row.value).map_err(|_| invalid())?;
                is_defined &= !record.key.is_empty();
                let current = keys.get(&record.key, at).map(|it| (it.revision, it.version));
                is_included = current == Some((revision, record.version.cast_unsigned()));
            }
            if is_included {
                crc.update(row.key);
                crc.update(row.value);
            }
            Ok::<_, Error>(())
        })?;
        let compact_revision = compacted.map_or(-1, |it| it.0.cast_signed());
        Ok(is_defined.then(|| KeyHash { hash: crc.finalize() as u32, compact_revision }))
    }
}
