//! Import and export of etcd snapshots, and import of data from older Quicraft versions.
//!
//! `load` reads a file from `etcdctl snapshot save` into a [`Store`]. A [`Snapshot`] exports a
//! store as a file for `etcdutl snapshot restore`. [`load_backup`] and [`load_directory`] read data
//! from older versions. An [`EtcdDatabase`] yields the [`Batch`]es of a live migration.
//! [`EtcdFiles`] reads etcd's data directory and replays its WAL, and a [`MemberWriter`] writes
//! one.
//!
//! Keys keep their revisions, versions and leases, and the readable history is preserved, as are
//! users, roles and whether authentication is enabled. Alarms and members are never imported. A
//! file is imported only if its checksum matches, or the caller skips that check. Export is
//! streamed: it buffers one 32 KiB chunk, one page per tree level, and one row.
//!
//! To stream a snapshot, a frontend first obtains a read view, then lists the leases and users. On
//! a blocking thread it creates the [`Snapshot`] and calls [`Snapshot::chunks`] with a closure that
//! sends to a bounded channel: a full channel applies backpressure, and a closed one aborts it.
//!
//! An etcd snapshot is a bbolt database ([`bolt`](crate::bolt)) followed by its SHA-256. Values are
//! protocol buffers (`records.rs`), and integers in keys are big-endian.
//!
//! | bucket | key | value |
//! |---|---|---|
//! | `key` | revision (8 bytes), `_`, sub-revision (8 bytes); a tombstone ends with `t` | message `KeyValue` |
//! | `lease` | id (8 bytes) | message `Lease` |
//! | `meta` | `scheduledCompactRev`, `finishedCompactRev` | the oldest readable revision, encoded like a key of `key` |
//! | `auth` | `authEnabled`, `authRevision` | 1 if authentication is enabled; 8 bytes |
//! | `authUsers`, `authRoles` | name | message `User` or `Role` |
//! | `alarm` | member and kind | |
//! | `cluster`, `members`, `members_removed` | | |
//! | `quicraft` | `label`, `metadata`, `revocations` | only in a backup of a Quicraft cluster, and ignored by etcd: the [`Label`], a Quicraft snapshot without keys, and for earlier releases the certificate revocations in postcard |
//!
//! [`Label`]: crate::store::snapshot::Label
//! [`Store`]: crate::store::Store

mod batch;
mod builder;
mod database;
mod error;
mod history;
mod legacy;
mod load;
mod member;
mod metadata;
mod raft_records;
mod records;
mod replay;
mod requests;
mod save;
mod short_revisions;
#[cfg(test)]
mod tests;
mod to_etcd;
mod tombstones;
mod users;

pub use batch::{Batch, Oversized};
pub use database::{EtcdDatabase, KnownVersions};
pub use error::Error;
pub use legacy::{load_backup, load_directory};
pub use load::{ImportSummary, is_snapshot, load};
pub use member::{EtcdFiles, EtcdMember, KeyHash, MemberState, MembershipChange};
pub use metadata::{decode as decode_metadata, encode as encode_metadata};
pub use replay::{Imported, LoadOptions};
pub use save::Snapshot;
pub use to_etcd::{EtcdCluster, MemberWriter};
