//! A snapshot's section table, which allows adding sections and marks those that older releases may
//! skip.
//!
//! Each table entry, little-endian:
//!
//! | offset | size | meaning |
//! |---|---|---|
//! | 0 | 4 | tag |
//! | 4 | 1 | 1 if a reader must understand the section, 0 if it may skip it |
//! | 5 | 3 | version of the section's encoding; currently always 0 |
//! | 8 | 8 | length in bytes |
//!
//! | tag | content |
//! |---|---|
//! | `LEVL` | the feature level of the cluster, in postcard; omitted at the first level |
//! | `SESS` | the replicated time and the sessions, in postcard |
//! | `ONCE` | cached outcomes of sessionless writes, in postcard |
//! | `LEAS` | leases with their keys, in postcard; omitted if empty |
//! | `OWNL` | IDs of the implicit leases, which are removed with their last key, in postcard; omitted if empty |
//! | `LOWN` | the owner of each lease, in postcard; omitted if none has one, as before feature level 10 |
//! | `EXPR` | the log time at which each implicit lease expires, also for those that a delete in the history has removed, in postcard; omitted if none is known, as before feature level 14 |
//! | `USER` | users and roles, in postcard; omitted if empty |
//! | `MIGR` | the state of the migration from etcd, in postcard; omitted if there has been none |
//! | `NEWC` | certificate revocations and join tokens, in postcard; omitted if empty |
//! | `CERT` | the known client certificates, in postcard; omitted if empty, as before feature level 9 |
//! | `TOKC` | the creators of the join tokens, in postcard; omitted if empty, as before feature level 8 |
//! | `TOKG` | the ranges that unused join tokens grant, in postcard; omitted if empty, as before feature level 10 |
//! | `RDON` | the read-only clients, in postcard; omitted if empty; readers may skip it |
//! | `AUTH` | the trusted and dropped CAs, and the CA of each certificate in `CERT`, in postcard; omitted if empty; readers may skip it |
//! | `INIT` | the byte 1; present if authentication has been initialized or disabled since feature level 14 |
//! | `SIGN` | the nodes that have the intermediate CA's key, in postcard; omitted if empty, as before feature level 14 |
//! | `BKUP` | the backup schedule, in postcard; omitted if there is none, as before feature level 8 |
//! | `EIDS` | the IDs for etcd clients, in postcard; omitted if there are none; readers may skip it |
//! | `AUDT` | the audit log, in postcard; omitted if empty; readers may skip it |
//! | `CONF` | the clients that are confined to key ranges, in postcard; omitted if empty, as before feature level 9 |
//! | `HIST` | the marks that map times to revisions, in postcard |
//! | `RSTR` | the revision of the last restore, and the log indexes that salvages have skipped, in postcard; omitted if there has been none; readers may skip it |
//! | `STMP` | the last stamp in the log and the chunks with the stamps of the revisions, in postcard (format: `stamps` in `keys`); omitted if there are none, as before feature level 9 |
//! | `DICT` | the compression dictionaries in order (a dropped one is empty), in postcard; omitted if there are none, as before feature level 11 |
//! | `SAVE` | for each shard, how much larger it would be without compression, and then optionally for each shard a bitmap of the dictionaries that it uses, in postcard; omitted if no value is compressed |
//! | `DEAD` | estimate of the bytes that a memory compaction would free if all history were discarded, in postcard; omitted below 64 KiB or if there is a `PART` section; readers may skip it |
//! | `EXTE` | the lengths of the extents, and the dead bytes in full extents, in postcard; omitted if there are no extents, as before feature level 4. In format version 6 it follows the keys and contains a [`FileList`](crate::store::image::shared::FileList) |
//! | `PART` | the statistics of each shard, in postcard ([`ShardStats`]); omitted if there is one shard and no `PIEC` section, as before feature level 6 |
//! | `PIEC` | how the arenas are divided into shared files, in postcard ([`ChunkLayout`](crate::store::image::shared::chunks::ChunkLayout)); replaces `KEYS` since feature level 7 if there are shared files |
//! | `XREF` | which extent files each shard uses, in postcard ([`References`](crate::store::image::shared::extents::References)); omitted if no split has divided an extent, as before feature level 11 |
//! | `COPY` | the byte 1; present if the shared files are retained in both file sets; readers may skip it |
//! | `HELD` | the oldest completely retained revision, in postcard; present only if a repair has made it later than the header's oldest revision |
//! | `KEYS` | the raw arena (format: `records`, `versions`, `bucket` and `change_log` in `keys`); one section per shard, in key order |
//! | `VALS` | the long values: all extents, concatenated; omitted if there are no extents. In format version 6 it contains all shared files, which are not divided into blocks and may be stored next to the snapshot instead |
//!
//! Postcard encodes fields and variants by position, so changing a type in a section requires a new
//! section version, and the reader must keep the old type. Write a new version only at a feature
//! level that earlier releases reject, because the first releases ignore the section version.

use std::fmt;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::store::keys::count::SizeCounts;

/// An entry of the section table in a snapshot's header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Section {
    pub(crate) tag: Tag,
    /// Whether a reader that does not support the section must reject the file.
    pub(crate) is_required: bool,
    /// The version of the section's encoding.
    pub(crate) version: u32,
    /// The length of the section's contents.
    pub(crate) bytes: u64,
}

/// The four-byte identifier of a section type.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Tag(pub(crate) [u8; 4]);

/// Defines a constant for each tag, and a list of these tags.
macro_rules! tags {
    ($list:ident: $($name:ident = $tag:literal,)*) => {
        $(pub(crate) const $name: Tag = Tag(*$tag);)*
        const $list: &[Tag] = &[$(Tag::$name),*];
    };
}

impl Tag {
    tags! { FOR_STATE:
        LEVEL = b"LEVL",
        SESSIONS = b"SESS",
        ONCE = b"ONCE",
        LEASES = b"LEAS",
        IMPLICIT_LEASES = b"OWNL",
        USERS = b"USER",
        MIGRATION = b"MIGR",
        CONFINEMENTS = b"CONF",
        ENROLLMENT = b"NEWC",
        CERTIFICATES = b"CERT",
        TOKEN_CREATORS = b"TOKC",
        TOKEN_GRANTS = b"TOKG",
        LEASE_OWNERS = b"LOWN",
        EXPIRIES = b"EXPR",
        READ_ONLY = b"RDON",
        AUTHORITIES = b"AUTH",
        HAD_AUTH = b"INIT",
        SIGNER_KEYS = b"SIGN",
        BACKUP_SCHEDULE = b"BKUP",
        ETCD_IDS = b"EIDS",
        AUDIT = b"AUDT",
        HISTORY = b"HIST",
        LAST_RESTORE = b"RSTR",
        STAMPS = b"STMP",
        DICTIONARIES = b"DICT",
    }
    tags! { FOR_KEYS:
        SAVINGS = b"SAVE",
        DEAD = b"DEAD",
        EXTENTS = b"EXTE",
        SHARDS = b"PART",
        CHUNKS = b"PIEC",
        REFERENCES = b"XREF",
        SECOND_COPIES = b"COPY",
        RETAINED = b"HELD",
        ARENA = b"KEYS",
        VALUES = b"VALS",
    }

    /// The number of section types.
    pub(crate) const COUNT: usize = Tag::FOR_STATE.len() + Tag::FOR_KEYS.len();

    /// Whether the section describes the keys and values. These sections follow all others.
    pub(crate) fn is_for_keys(self) -> bool {
        Tag::FOR_KEYS.contains(&self)
    }
}

impl Section {
    /// The table entry for a new section of this length.
    pub(crate) fn of(tag: Tag, bytes: u64) -> Section {
        // Older releases may skip the sections that a restore writes at any feature level.
        let optional = [
            Tag::DEAD,
            Tag::AUDIT,
            Tag::ETCD_IDS,
            Tag::AUTHORITIES,
            Tag::READ_ONLY,
            Tag::SECOND_COPIES,
            Tag::LAST_RESTORE,
        ];
        Section { tag, is_required: !optional.contains(&tag), version: 0, bytes }
    }

    /// Whether this build supports the section's tag and version.
    pub(crate) fn is_known(&self) -> bool {
        (Tag::FOR_STATE.contains(&self.tag) || self.tag.is_for_keys()) && self.version == 0
    }

    pub(crate) fn encode(&self) -> [u8; SECTION_BYTES] {
        let mut entry = [0; SECTION_BYTES];
        entry[..4].copy_from_slice(&self.tag.0);
        entry[4..8]
            .copy_from_slice(&(self.version << 8 | u32::from(self.is_required)).to_le_bytes());
        entry[8..].copy_from_slice(&self.bytes.to_le_bytes());
        entry
    }

    /// Decodes a table entry of [`SECTION_BYTES`] bytes.
    pub(crate) fn decode(entry: &[u8]) -> Section {
        let tag = Tag([entry[0], entry[1], entry[2], entry[3]]);
        let is_required = entry[4] != 0;
        let version = u32::from_le_bytes([entry[5], entry[6], entry[7], 0]);
        let bytes = entry[8..].iter().rev().fold(0, |sum, &byte| sum << 8 | u64::from(byte));
        Section { tag, is_required, version, bytes }
    }
}

impl fmt::Display for Tag {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.escape_ascii().fmt(f)
    }
}

/// The contents of the sections that hold metadata rather than keys or values, in file order.
#[derive(Default)]
pub(crate) struct Sections(pub(crate) Vec<(Tag, Vec<u8>)>);

impl Sections {
    pub(crate) fn add(&mut self, tag: Tag, value: &impl Serialize) {
        self.0.push((tag, encode(value)));
    }

    pub(crate) fn add_if(&mut self, is_needed: bool, tag: Tag, value: &impl Serialize) {
        self.add_encoded(tag, is_needed.then(|| encode(value)));
    }

    pub(crate) fn add_encoded(&mut self, tag: Tag, bytes: Option<Vec<u8>>) {
        self.0.extend(bytes.map(|bytes| (tag, bytes)));
    }

    pub(crate) fn get(&self, tag: Tag) -> Option<&[u8]> {
        self.0.iter().find(|(found, _)| *found == tag).map(|(_, bytes)| &bytes[..])
    }

    /// Decodes a section, ignoring any further fields. Returns `None` if it is missing or invalid.
    pub(crate) fn decode<T: DeserializeOwned>(&self, tag: Tag) -> Option<T> {
        postcard::from_bytes(self.get(tag)?).ok()
    }

    /// The entries for the section table.
    pub(crate) fn table(&self) -> impl Iterator<Item = Section> {
        self.0.iter().map(|(tag, bytes)| Section::of(*tag, bytes.len() as u64))
    }

    pub(crate) fn blocks(&self) -> impl Iterator<Item = &[u8]> {
        self.0.iter().flat_map(|(_, bytes)| bytes.chunks(BLOCK_BYTES))
    }
}

/// The statistics of one shard, as stored in a snapshot.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ShardStats {
    pub(crate) nodes: u64,
    pub(crate) keys: u64,
    pub(crate) live_bytes: u64,
    pub(crate) dead_bytes: u64,
    /// The number of extents (memory regions for long values) that belong to the shard.
    pub(crate) extents: u32,
    pub(crate) fragmented_bytes: u64,
}

impl ShardStats {
    pub(crate) fn counts(&self) -> SizeCounts {
        SizeCounts { nodes: self.nodes, keys: self.keys, live_bytes: self.live_bytes }
    }
}

pub(crate) fn encode<T: Serialize>(value: &T) -> Vec<u8> {
    postcard::to_vec(value).expect("serializing to memory cannot fail")
}

/// The size of the checksummed blocks into which a section is divided.
pub(crate) const BLOCK_BYTES: usize = 1 << 20;
/// The size of an entry in the section table.
pub(crate) const SECTION_BYTES: usize = 16;
