//! Exports a store as an etcd snapshot.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Write};
use std::sync::Arc;

use aws_lc_rs::digest::{Context, SHA256, SHA256_OUTPUT_LEN};
use prost::Message;
use prost::encoding::{WireType, encode_key, encode_varint};

use super::error::Error;
use super::history::History;
use super::metadata;
use super::records::{
    AUTH, BUCKETS, KEYS, LABEL, LEASES, Lease, META, METADATA, OLDEST, QUICRAFT, REVOCATIONS,
    ROLES, RevisionKey, Role, USERS, User,
};
use super::short_revisions::ShortRevisions;
use crate::bolt::{Layout, Writer};
use crate::proto;
use crate::proto::command::Revision;
use crate::proto::etcd::authpb;
use crate::proto::etcd::mvccpb::KeyValue;
use crate::proto::lease::{LeaseId, LeaseInfo};
use crate::proto::limits::LEASE_TTL_S_MIN;
use crate::proto::range::{End, KeyRange};
use crate::proto::users::Permission;
use crate::store::snapshot::Label;
use crate::store::{ClusterMetadata, Range, ReadAhead, Reader, Value, Versioned};

/// A store at one revision, with its readable history, ready to be exported as an etcd snapshot.
pub struct Snapshot {
    history: History,
    leases: Vec<LeaseInfo>,
    metadata: Arc<ClusterMetadata>,
    rows: Rows,
    revisions: ShortRevisions,
    layout: Layout,
}

/// The values, by bucket and key, of the rows that describe no key, lease or user.
pub(super) type Rows = BTreeMap<(&'static str, Vec<u8>), Vec<u8>>;

impl Snapshot {
    /// Prepares an export at revision `at`. `leases` and `users` must be from that revision or
    /// later. This visits all keys once to compute the file size, so it blocks for a while. The
    /// store can keep serving writes meanwhile.
    ///
    /// A lease that a key refers to but that is not in `leases` has expired or been revoked since.
    /// It is exported with the minimum TTL, so that the key expires soon after a restore.
    pub fn new(
        reader: Reader,
        at: Revision,
        leases: Vec<LeaseInfo>,
        metadata: Arc<ClusterMetadata>,
    ) -> Snapshot {
        Snapshot::with_rows(reader, at, leases, metadata, Rows::new())
    }

    /// Like [`Snapshot::new`], with the rest of the cluster's metadata. Since 3.6, etcd refuses to
    /// open a file whose storage `version` is higher than its own.
    ///
    /// # Errors
    /// If there is no memory to encode the metadata.
    pub fn backup(
        reader: Reader,
        at: Revision,
        leases: Vec<LeaseInfo>,
        metadata: Arc<ClusterMetadata>,
        label: Option<Label>,
        version: Option<&str>,
    ) -> Result<Snapshot, Error> {
        let mut rows = Rows::from([((QUICRAFT, METADATA.to_vec()), metadata::encode(&metadata)?)]);
        rows.extend(version.map(|version| ((META, b"storageVersion".to_vec()), version.into())));
        if let Some(label) = label {
            let mut revocations = Vec::new();
            proto::encode(&metadata.enrollment.revocations, &mut revocations);
            rows.insert((QUICRAFT, LABEL.to_vec()), label.encode());
            rows.insert((QUICRAFT, REVOCATIONS.to_vec()), revocations);
        }
        Ok(Snapshot::with_rows(reader, at, leases, metadata, rows))
    }

    /// Like [`Snapshot::new`], with additional rows, which take precedence.
    pub(super) fn with_rows(
        reader: Reader,
        at: Revision,
        mut leases: Vec<LeaseInfo>,
        metadata: Arc<ClusterMetadata>,
        mut rows: Rows,
    ) -> Snapshot {
        let newest = at.min(reader.revision());
        leases.sort_unstable_by_key(|lease| lease.id);
        let is_missing =
            |&id: &LeaseId| leases.binary_search_by_key(&id, |lease| lease.id).is_err();
        let used = reader.scan(Range::ALL, newest).map(|row| LeaseId(row.lease));
        let ended: BTreeSet<LeaseId> = used.filter(|id| id.is_some()).filter(is_missing).collect();
        leases.extend(ended.into_iter().map(|id| LeaseInfo {
            id,
            ttl_s: LEASE_TTL_S_MIN,
            left_ms: LEASE_TTL_S_MIN * 1000,
            keys: 0,
        }));
        leases.sort_unstable_by_key(|lease| lease.id);
        let history = History { oldest: reader.oldest().min(newest), newest, reader };
        if history.oldest != Revision::default() {
            rows = compaction_rows(history.oldest).into_iter().chain(rows).collect();
        }
        let (revisions, layout) = Default::default();
        Snapshot { history, leases, metadata, rows, revisions, layout }.with_layout()
    }

    /// Drops the history, whose values are the least likely to be in memory.
    #[must_use]
    pub fn without_history(mut self) -> Snapshot {
        self.history.oldest = self.history.newest;
        self.rows.extend(compaction_rows(self.revision()));
        self.with_layout()
    }

    /// Drops the history, and replaces revisions of 16 digits with shorter ones in the same order.
    #[must_use]
    pub fn with_short_revisions(mut self) -> Snapshot {
        self.revisions = ShortRevisions::of(&self.history.reader, self.history.newest);
        self.without_history()
    }

    fn with_layout(mut self) -> Snapshot {
        self.layout = Layout::default();
        let layout = self.database(io::sink(), Values::Zeroed);
        self.layout = layout.expect("the layout is computed without I/O");
        self
    }

    /// The latest revision in the file.
    pub fn revision(&self) -> Revision {
        self.revisions.get(self.history.newest)
    }

    /// The memory that an export needs for a store with this many keys and leases.
    pub fn memory_bytes(keys: u64, leases: u64) -> usize {
        let leases = 2 * leases as usize * size_of::<LeaseInfo>();
        History::memory_bytes(keys) + leases + 4 * CHUNK_BYTES + 2 * GROUP_BYTES
    }

    /// The size of the snapshot file.
    pub fn bytes(&self) -> u64 {
        self.layout.bytes() + SHA256_OUTPUT_LEN as u64
    }

    /// Streams the snapshot file to `out`.
    ///
    /// # Errors
    /// Errors of `out`, or an unreadable value.
    pub fn write(&self, mut out: impl Write) -> io::Result<()> {
        self.chunks(|chunk| out.write_all(&chunk))?;
        out.flush()
    }

    /// Streams the snapshot file to `each` as etcd does: in 32 KiB chunks, followed by the
    /// checksum. The next chunk is produced only after `each` returns.
    ///
    /// # Errors
    /// The first error from `each`, or an unreadable value. Both abort the export.
    pub fn chunks(&self, each: impl FnMut(Vec<u8>) -> io::Result<()>) -> io::Result<()> {
        let mut chunks = ChunkWriter { each, chunk: Vec::new(), hash: Context::new(&SHA256) };
        self.database(&mut chunks, Values::Read)?;
        chunks.send()?;
        let ChunkWriter { mut each, hash, .. } = chunks;
        each(hash.finish().as_ref().to_vec())
    }

    /// Writes the file without the trailing checksum, as etcd stores it in a data directory.
    pub(super) fn write_database(&self, out: impl Write) -> io::Result<()> {
        let mut out = io::BufWriter::with_capacity(CHUNK_BYTES, out);
        self.database(&mut out, Values::Read)?;
        out.flush()
    }

    fn database(&self, out: impl Write, values: Values) -> io::Result<Layout> {
        let mut file = Writer::new(out, self.layout)?;
        let additional = self.rows.keys().map(|(bucket, _)| *bucket);
        for bucket in BUCKETS.into_iter().chain(additional).collect::<BTreeSet<_>>() {
            file.bucket(bucket.as_bytes())?;
            match bucket {
                AUTH => self.auth(&mut file)?,
                ROLES => self.roles(&mut file)?,
                USERS => self.users(&mut file)?,
                KEYS => self.keys(&mut file, values)?,
                LEASES => self.leases(&mut file)?,
                _ => self.rows(bucket, &mut file)?,
            }
        }
        file.finish()
    }

    fn auth<W: Write>(&self, file: &mut Writer<W>) -> io::Result<()> {
        file.put(b"authEnabled", &[u8::from(self.metadata.has_auth)])?;
        file.put(b"authRevision", &self.metadata.revision.to_be_bytes())
    }

    fn roles<W: Write>(&self, file: &mut Writer<W>) -> io::Result<()> {
        named(&self.metadata.roles).try_for_each(|(name, permissions)| {
            let role =
                Role { name: name.clone(), permissions: permissions.iter().map(to_etcd).collect() };
            file.put(name.as_bytes(), &role.encode_to_vec())
        })
    }

    fn users<W: Write>(&self, file: &mut Writer<W>) -> io::Result<()> {
        named(&self.metadata.users).try_for_each(|(name, user)| {
            let record = User {
                name: name.clone(),
                password: user.password.as_ref().map_or_else(String::new, |hash| hash.0.clone()),
                roles: user.roles.iter().cloned().collect(),
                options: Some(authpb::UserAddOptions { no_password: user.password.is_none() }),
            };
            file.put(name.as_bytes(), &record.encode_to_vec())
        })
    }

    fn keys<W: Write>(&self, file: &mut Writer<W>, values: Values) -> io::Result<()> {
        let mut last = None;
        let mut sub = 0;
        let mut group = Vec::with_capacity(GROUP_ROWS);
        let mut group_bytes = 0;
        self.history.each(|revision, key, now| {
            let revision = self.revisions.get(revision);
            sub = if last == Some(revision) { sub + 1 } else { 0 };
            last = Some(revision);

            group.push((RevisionKey { revision, sub, is_tombstone: now.is_none() }, key, now));
            group_bytes += now.map_or(0, |now| now.value.len());
            if group.len() == GROUP_ROWS || group_bytes >= GROUP_BYTES {
                self.key_rows(file, &group, values)?;
                group.clear();
                group_bytes = 0;
            }
            Ok(())
        })?;
        self.key_rows(file, &group, values)
    }

    /// Writes consecutive changes. Their values tend to be adjacent in a file, and share one read.
    fn key_rows<W: Write>(
        &self,
        file: &mut Writer<W>,
        changes: &[(RevisionKey, &[u8], Option<Versioned<'_>>)],
        values: Values,
    ) -> io::Result<()> {
        let all = changes.iter().filter_map(|(_, _, now)| Some(now.as_ref()?.value));
        let evicted = all.filter(|value| values == Values::Read && is_short_and_evicted(value));
        let loaded = ReadAhead::plan(evicted).finish();

        let mut encoded = Vec::new();
        for (position, key, now) in changes {
            encoded.clear();
            start_field(KEY_FIELD, key.len(), &mut encoded);
            encoded.extend_from_slice(key);
            if let Some(now) = now {
                let revisions = KeyValue {
                    create_revision: self.revisions.get(now.create_revision).0.cast_signed(),
                    mod_revision: position.revision.0.cast_signed(),
                    version: now.version.cast_signed(),
                    ..KeyValue::default()
                };
                revisions.encode_raw(&mut encoded);

                start_field(VALUE_FIELD, now.value.len(), &mut encoded);
                match values {
                    Values::Zeroed => encoded.resize(encoded.len() + now.value.len(), 0),
                    Values::Read => encoded
                        .extend_from_slice(&loaded.read(now.value).map_err(io::Error::other)?),
                }
                let lease = KeyValue { lease: now.lease.cast_signed(), ..KeyValue::default() };
                lease.encode_raw(&mut encoded);
            }
            file.put(&position.encode(), &encoded)?;
        }
        Ok(())
    }

    fn leases<W: Write>(&self, file: &mut Writer<W>) -> io::Result<()> {
        self.leases.iter().try_for_each(|lease| {
            let left_s = lease.left_ms.div_ceil(1000);
            let record = Lease {
                id: lease.id.0.cast_signed(),
                ttl_s: lease.ttl_s.cast_signed(),
                left_s: if left_s < lease.ttl_s { left_s.cast_signed() } else { 0 },
            };
            file.put(&lease.id.0.to_be_bytes(), &record.encode_to_vec())
        })
    }

    fn rows<W: Write>(&self, bucket: &str, file: &mut Writer<W>) -> io::Result<()> {
        let mut rows = self.rows.iter().filter(|((name, _), _)| *name == bucket);
        rows.try_for_each(|((_, key), value)| file.put(key, value))
    }
}

/// The rows that record a history compaction at `revision`.
pub(super) fn compaction_rows(revision: Revision) -> Rows {
    let position = RevisionKey { revision, sub: 0, is_tombstone: false };
    OLDEST.map(|key| ((META, key.into()), position.encode())).into()
}

/// The contents of the values in a file. Its layout depends only on their lengths.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Values {
    Zeroed,
    Read,
}

/// Encodes what precedes the contents of a protobuf `bytes` field, so that they need not be copied
/// into a message first. An empty field is omitted.
fn start_field(tag: u32, length: usize, into: &mut Vec<u8>) {
    if length > 0 {
        encode_key(tag, WireType::LengthDelimited, into);
        encode_varint(length as u64, into);
    }
}

/// Whether a value is worth reading ahead. A value in memory would keep its whole extent allocated.
fn is_short_and_evicted(value: &Value<'_>) -> bool {
    value.len() < GROUP_BYTES && value.is_in_file()
}

/// The users or roles whose names are valid bbolt keys.
fn named<T>(all: &BTreeMap<String, T>) -> impl Iterator<Item = (&String, &T)> {
    all.iter().filter(|(name, _)| (1..=NAME_BYTES_MAX).contains(&name.len()))
}

fn to_etcd(permission: &Permission) -> authpb::Permission {
    let KeyRange { from, to } = permission.keys.range();
    let kind = match (permission.reads, permission.writes) {
        (true, false) => 0,
        (false, _) => 1,
        (true, true) => 2,
    };
    // etcd sorts an empty key last, so use the smallest non-empty key instead.
    let key = if from.is_empty() { vec![0] } else { from.to_vec() };
    let range_end = match to {
        End::One => Vec::new(),
        End::Open => vec![0],
        End::Before(end) => end.to_vec(),
    };
    authpb::Permission { perm_type: kind, key: key.into(), range_end: range_end.into() }
}

/// A writer that hashes its input and passes it to a callback in fixed-size chunks.
struct ChunkWriter<F> {
    each: F,
    /// The chunk being filled.
    chunk: Vec<u8>,
    hash: Context,
}

impl<F: FnMut(Vec<u8>) -> io::Result<()>> ChunkWriter<F> {
    /// Hashes and sends the buffered bytes, if there are any.
    fn send(&mut self) -> io::Result<()> {
        let next = Vec::with_capacity(CHUNK_BYTES);
        let chunk = std::mem::replace(&mut self.chunk, next);
        self.hash.update(&chunk);
        if chunk.is_empty() { Ok(()) } else { (self.each)(chunk) }
    }
}

impl<F: FnMut(Vec<u8>) -> io::Result<()>> Write for ChunkWriter<F> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let taken = bytes.len().min(CHUNK_BYTES - self.chunk.len());
        self.chunk.extend_from_slice(&bytes[..taken]);
        if self.chunk.len() == CHUNK_BYTES {
            self.send()?;
        }
        Ok(taken)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// The protobuf field numbers of `KeyValue.key` and `KeyValue.value`.
const KEY_FIELD: u32 = 1;
const VALUE_FIELD: u32 = 5;
/// The maximum length of a bbolt key.
const NAME_BYTES_MAX: usize = 32_768;
/// The chunk size in which etcd streams snapshots.
const CHUNK_BYTES: usize = 32 << 10;
/// The most changes whose values are read together, and the size at which such a group ends.
const GROUP_ROWS: usize = 256;
const GROUP_BYTES: usize = 64 << 10;
