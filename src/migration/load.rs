//! Imports an etcd snapshot into a store.

use std::io;
use std::path::Path;

use aws_lc_rs::digest::{Context, Digest, SHA256, SHA256_OUTPUT_LEN};
use prost::Message;

use super::builder::{Builder, Change};
use super::error::Error;
use super::metadata::EmbeddedMetadata;
use super::records::{ALARMS, LEASES, Lease, MEMBERS, META, OLDEST, RevisionKey};
use super::tombstones::Tombstones;
use super::users::Accounts;
use crate::bolt::{Database, Row, is_database};
use crate::disk::{Disk, File};
use crate::proto::command::Revision;
use crate::proto::etcd::mvccpb::KeyValue;
use crate::proto::lease::LeaseId;
use crate::raft::INDEX_MAX;
use crate::store::snapshot::Label;
use crate::store::{Import, Options, Scratch, Store};

/// A summary of the content of an etcd snapshot.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ImportSummary {
    /// The file size.
    pub bytes: u64,
    pub leases: u64,
    pub users: u64,
    pub roles: u64,
    /// Whether authentication is enabled.
    pub has_auth: bool,
    /// When and where the file was saved, if it is a backup of a Quicraft cluster.
    pub label: Option<Label>,
    /// The name of the Quicraft cluster that the data comes from, even if etcd has run on it since.
    pub cluster: Option<String>,
    /// What the file lacks of that cluster's metadata.
    pub warning: Option<&'static str>,
    /// The number of alarms. They are not imported.
    pub alarms: u64,
}

/// Whether a file that starts with `prefix` may be an etcd snapshot. Needs the first 20 bytes.
pub fn is_snapshot(prefix: &[u8]) -> bool {
    is_database(prefix)
}

/// Reads and verifies a file created by `etcdctl snapshot save`. With `skip_hash_check`, the file
/// may also be the database of a stopped etcd, which has no trailing checksum.
///
/// # Errors
/// [`Error`] if the file is unreadable, corrupt or not an etcd snapshot.
pub fn load(
    disk: &dyn Disk,
    path: &Path,
    skip_hash_check: bool,
    scratch: &Scratch,
) -> Result<(Store, ImportSummary), Error> {
    let file = disk.open(path)?;
    let bytes = file.bytes()?;
    // A bbolt file is a whole number of pages, so 32 extra bytes are etcd's appended SHA-256.
    let has_digest = bytes % SECTOR_BYTES == SHA256_OUTPUT_LEN as u64;
    let digest_bytes = if has_digest || !skip_hash_check { SHA256_OUTPUT_LEN as u64 } else { 0 };
    let content = bytes.saturating_sub(digest_bytes);
    let (digest, is_valid) = digest(&*file, content)?;
    if !is_valid && !skip_hash_check {
        return Err(Error::BadChecksum);
    }
    let database = Database::open(content, |offset, buffer: &mut [u8]| {
        file.read_at(offset, buffer).map_err(io::Error::other)
    })?;
    let mut import = Import::new(options(bytes, &digest))?;
    let embedded = EmbeddedMetadata::read(&database, &mut import)?;
    let (label, warning) = (embedded.label.clone(), embedded.warning());
    let metadata = embedded.with_accounts(Accounts::read(&database)?);
    // The label's time is outdated once etcd has recorded members in the database.
    let is_unchanged = count(&database, MEMBERS)? == 0;
    let found = ImportSummary {
        bytes,
        leases: leases(&database, &mut import)?,
        users: metadata.users.len() as u64,
        roles: metadata.roles.len() as u64,
        has_auth: metadata.has_auth,
        cluster: label.as_ref().map(|label| label.cluster.clone()),
        label: label.filter(|_| is_unchanged),
        warning,
        alarms: count(&database, ALARMS)?,
    };
    import.set_metadata(metadata);
    let oldest = compacted(&database)?.unwrap_or_default();
    let mut builder = Builder::unlimited(import, scratch);
    keys(&database, None, &mut builder)?;
    Ok((builder.import.finish(oldest), found))
}

/// The SHA-256 of the first `content` bytes of a file, and whether the next 32 bytes match it.
fn digest(file: &dyn File, content: u64) -> Result<(Digest, bool), Error> {
    let mut hash = Context::new(&SHA256);
    let mut block = vec![0; BLOCK_BYTES];
    let mut offset = 0;
    while offset < content {
        let block = &mut block[..(content - offset).min(BLOCK_BYTES as u64) as usize];
        file.read_at(offset, block)?;
        hash.update(block);
        offset += block.len() as u64;
    }
    let digest = hash.finish();
    let mut end = [0; SHA256_OUTPUT_LEN];
    if file.bytes()? >= content + end.len() as u64 {
        file.read_at(content, &mut end)?;
    }
    Ok((digest, digest.as_ref() == end))
}

/// The options for a store that can hold the data of a `bytes`-byte file.
fn options(bytes: u64, digest: &Digest) -> Options {
    let seed = digest.as_ref().first_chunk().expect("a digest has 32 bytes");
    // A small row takes up to four times its file size in memory. The file's SHA-256 seeds the
    // store's hash table: it is the same on all nodes of the new cluster, and unknown to clients.
    Options::new(bytes.saturating_mul(4) + SPARE_BYTES, u64::from_le_bytes(*seed))
}

pub(super) fn leases(database: &Database<'_>, import: &mut Import) -> Result<u64, Error> {
    let mut count = 0;
    database.rows(LEASES.as_bytes(), |row| {
        let lease = Lease::decode(row.value);
        let lease = lease.map_err(|_| Error::corrupt(row, "a lease cannot be decoded"))?;
        let [ttl_s, left_s] = [lease.ttl_s, lease.left_s].map(|s| u64::try_from(s).unwrap_or(0));
        let left_ms = (left_s > 0).then(|| left_s.saturating_mul(1000));
        count += 1;
        let id = LeaseId(lease.id.cast_unsigned());
        import.lease(id, ttl_s, left_ms).map_err(|cause| Error::lease(Some(row.offset), id, cause))
    })?;
    Ok(count)
}

/// Reads etcd's compaction revision, which is the oldest readable revision.
pub(super) fn compacted(database: &Database<'_>) -> Result<Option<Revision>, Error> {
    compaction_in(database, &OLDEST)
}

fn compaction_in(database: &Database<'_>, keys: &[&str]) -> Result<Option<Revision>, Error> {
    let mut oldest = None;
    database.rows(META.as_bytes(), |row| {
        if keys.iter().any(|key| row.key == key.as_bytes()) {
            let position =
                RevisionKey::decode(row.value).filter(|position| position.revision.0 < INDEX_MAX);
            let position =
                position.ok_or_else(|| Error::corrupt(row, "invalid compaction revision"))?;
            oldest = oldest.max(Some(position.revision));
        }
        Ok::<_, Error>(())
    })?;
    Ok(oldest)
}

/// Imports the revisions that follow `after`. Returns the highest compaction revision with which
/// the result is exact, given that the builder has the revisions up to `after`.
pub(super) fn keys(
    database: &Database<'_>,
    after: Option<Revision>,
    builder: &mut Builder,
) -> Result<Option<Revision>, Error> {
    let scheduled = compacted(database)?;
    let tombstones = if database.is_live() && after.is_none() {
        let [finished, _] = OLDEST;
        Tombstones::read(database, compaction_in(database, &[finished])?, builder.bytes_max)?
    } else {
        Tombstones::default()
    };
    let harmless_compaction = after.or(scheduled.max(tombstones.revision));
    let mut current = Revision::default();
    let mut changes = Vec::new();
    tombstones.merge(database, after, |row| {
        let RevisionKey { revision, is_tombstone, .. } = RevisionKey::of(row)?;
        let record = KeyValue::decode(row.value);
        let record = record.map_err(|_| Error::corrupt(row, "a value cannot be decoded"))?;
        let offset = Some(row.offset);
        if revision != current {
            builder.add(std::mem::replace(&mut current, revision), &mut changes)?;
        }
        if row.value.is_empty() && !is_tombstone {
            // `etcdutl snapshot restore --bump-revision` writes an empty row to skip revisions.
            let skipped = builder.import.skip_to(revision);
            return skipped.map_err(|cause| Error::key(offset, b"", revision, cause));
        }
        changes.push(Change { record, is_tombstone, offset });
        Ok(())
    })?;
    builder.add(current, &mut changes)?;
    Ok(harmless_compaction)
}

fn count(database: &Database<'_>, bucket: &str) -> Result<u64, Error> {
    let mut count = 0;
    database.rows(bucket.as_bytes(), |_: Row<'_>| {
        count += 1;
        Ok::<_, Error>(())
    })?;
    Ok(count)
}

const BLOCK_BYTES: usize = 1 << 20;
/// etcd detects a trailing digest by the file size modulo this value.
const SECTOR_BYTES: u64 = 512;
/// Extra capacity for the store's initial tables.
const SPARE_BYTES: u64 = 16 << 20;
