//! Determines whether the `member` directory of a stopped etcd has every acknowledged write in its
//! database file.

use std::path::Path;

use aws_lc_rs::digest::{Context, SHA256};
use prost::Message;
use serde::Deserialize;

use super::database::EtcdDatabase;
use super::error::Error;
use super::etcd_wal;
use super::records::{
    ALARMS, AUTH, CONSISTENT_INDEX, KEYS, LEASES, MEMBERS, META, OLDEST, ROLES, USERS,
};
use crate::disk::Disk;

/// A member of an etcd cluster.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct EtcdMember {
    pub id: u64,
    #[serde(default)]
    pub name: String,
    #[serde(default, rename = "peerURLs")]
    pub peer_urls: Vec<String>,
}

/// The Raft state in a `member` directory.
#[derive(Debug)]
pub struct MemberState {
    pub member_id: u64,
    pub cluster_id: u64,
    pub members: Vec<EtcdMember>,
    /// Whether this member has seen a leader. If not, it has the cluster's initial state.
    pub has_run: bool,
    /// The number of writes in the WAL that the database may lack.
    pub unapplied: u64,
    pub has_corrupt_alarm: bool,
}

/// The key of a row in the `alarm` bucket.
#[derive(Clone, PartialEq, Message)]
struct Alarm {
    #[prost(int32, tag = "2")]
    kind: i32,
}

impl EtcdDatabase {
    /// Reads the state of the member that has this database and the WAL in `wal`.
    ///
    /// # Errors
    /// If the database or the WAL is unreadable or corrupt.
    pub fn member_state(&self, disk: &dyn Disk, wal: &Path) -> Result<MemberState, Error> {
        let database = self.bolt()?;
        let mut consistent_index = 0;
        database.rows(META.as_bytes(), |row| {
            if row.key == CONSISTENT_INDEX {
                let index = row.value.try_into().map(u64::from_be_bytes);
                consistent_index = index.map_err(|_| Error::corrupt(row, "invalid index"))?;
            }
            Ok::<_, Error>(())
        })?;
        let found = etcd_wal::read(disk, wal, consistent_index)?;
        let has_run = found.initial_members.is_none();
        let mut members = found.initial_members.unwrap_or_default();
        if has_run {
            database.rows(MEMBERS.as_bytes(), |row| {
                members.push(row.value.to_vec());
                Ok::<_, Error>(())
            })?;
        }
        let members = members.iter().map(|json| serde_json::from_slice(json));
        let members = members.collect::<Result<_, _>>().map_err(|_| Error::EtcdWal {
            dir: wal.to_owned(),
            reason: "a member cannot be decoded",
        })?;
        let mut has_corrupt_alarm = false;
        database.rows(ALARMS.as_bytes(), |row| {
            has_corrupt_alarm |= Alarm::decode(row.key).is_ok_and(|alarm| alarm.kind == CORRUPT);
            Ok::<_, Error>(())
        })?;
        let etcd_wal::WalSummary { member_id, cluster_id, unapplied, .. } = found;
        Ok(MemberState { member_id, cluster_id, members, has_run, unapplied, has_corrupt_alarm })
    }

    /// A digest of the imported data, and its size. Both are equal for all restores of one
    /// snapshot, although their files differ.
    ///
    /// # Errors
    /// If the file is unreadable or corrupt.
    pub fn content_digest(&self) -> Result<([u8; 16], u64), Error> {
        let database = self.bolt()?;
        let mut hash = Context::new(&SHA256);
        let mut bytes = 0;
        for bucket in [KEYS, LEASES, AUTH, USERS, ROLES, META] {
            database.rows(bucket.as_bytes(), |row| {
                if bucket != META || OLDEST.iter().any(|key| row.key == key.as_bytes()) {
                    bytes += row.value.len() as u64;
                    for field in [bucket.as_bytes(), row.key, row.value] {
                        hash.update(&(field.len() as u64).to_le_bytes());
                        hash.update(field);
                    }
                }
                Ok::<_, Error>(())
            })?;
        }
        Ok((truncate(hash), bytes))
    }
}

fn truncate(hash: Context) -> [u8; 16] {
    *hash.finish().as_ref().first_chunk().expect("a digest has 32 bytes")
}

/// etcd's number for the CORRUPT alarm.
const CORRUPT: i32 = 2;
