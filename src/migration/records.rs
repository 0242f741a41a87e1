//! The records stored in etcd's bbolt buckets, except for those that are messages of its API.

use super::error::Error;
use crate::bolt::Row;
use crate::proto::command::Revision;
use crate::proto::etcd::authpb;

#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct Lease {
    #[prost(int64, tag = "1")]
    pub(super) id: i64,
    #[prost(int64, tag = "2")]
    pub(super) ttl_s: i64,
    /// The remaining TTL in seconds at the last lease checkpoint. 0 means the full TTL.
    #[prost(int64, tag = "3")]
    pub(super) left_s: i64,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct User {
    #[prost(string, tag = "1")]
    pub(super) name: String,
    /// The password hash. Empty for a user who authenticates with a certificate.
    #[prost(string, tag = "2")]
    pub(super) password: String,
    #[prost(string, repeated, tag = "3")]
    pub(super) roles: Vec<String>,
    #[prost(message, optional, tag = "4")]
    pub(super) options: Option<authpb::UserAddOptions>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct Role {
    #[prost(string, tag = "1")]
    pub(super) name: String,
    #[prost(message, repeated, tag = "2")]
    pub(super) permissions: Vec<authpb::Permission>,
}

/// Whether a permission includes `READ` or `WRITE`.
pub(super) fn allows(permission: &authpb::Permission, kind: i32) -> bool {
    permission.perm_type == kind || permission.perm_type == READ_WRITE
}

pub(super) const READ: i32 = 0;
pub(super) const WRITE: i32 = 1;
const READ_WRITE: i32 = 2;

/// The key of a change in etcd's `key` bucket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct RevisionKey {
    pub(super) revision: Revision,
    /// The sub-revision: the index of the change within its revision.
    pub(super) sub: u64,
    pub(super) is_tombstone: bool,
}

impl RevisionKey {
    /// Encodes the key as described in the table in [`super`].
    pub(super) fn encode(self) -> Vec<u8> {
        let mut bytes = self.revision.0.to_be_bytes().to_vec();
        bytes.push(b'_');
        bytes.extend(self.sub.to_be_bytes());
        bytes.extend(self.is_tombstone.then_some(b't'));
        bytes
    }

    /// The position of a row of the `key` bucket.
    pub(super) fn of(row: Row<'_>) -> Result<RevisionKey, Error> {
        RevisionKey::decode(row.key).ok_or_else(|| Error::corrupt(row, "invalid revision key"))
    }

    /// Decodes a revision key. `None` if it is malformed.
    pub(super) fn decode(bytes: &[u8]) -> Option<RevisionKey> {
        let (revision, rest) = bytes.split_first_chunk()?;
        let (sub, rest) = rest.strip_prefix(b"_")?.split_first_chunk()?;
        let is_tombstone = rest == b"t";
        let revision = Revision(u64::from_be_bytes(*revision));
        let sub = u64::from_be_bytes(*sub);
        (is_tombstone || rest.is_empty()).then_some(RevisionKey { revision, sub, is_tombstone })
    }
}

/// The names of etcd's buckets, sorted.
pub(super) const BUCKETS: [&str; 10] =
    [ALARMS, AUTH, ROLES, USERS, "cluster", KEYS, LEASES, MEMBERS, "members_removed", META];
pub(super) const ALARMS: &str = "alarm";
pub(super) const AUTH: &str = "auth";
pub(super) const ROLES: &str = "authRoles";
pub(super) const USERS: &str = "authUsers";
pub(super) const KEYS: &str = "key";
pub(super) const LEASES: &str = "lease";
pub(super) const MEMBERS: &str = "members";
pub(super) const META: &str = "meta";
/// The key in `meta` that holds the index of the last entry that the database includes.
pub(super) const CONSISTENT_INDEX: &[u8] = b"consistent_index";
/// The bucket that only Quicraft writes. It sorts after all of etcd's.
pub(super) const QUICRAFT: &str = "quicraft";
pub(super) const LABEL: &[u8] = b"label";
pub(super) const METADATA: &[u8] = b"metadata";
pub(super) const REVOCATIONS: &[u8] = b"revocations";
/// The two keys in `meta`, sorted, that hold the compaction revision. etcd sets one when it
/// schedules a compaction and the other when the compaction finishes.
pub(super) const OLDEST: [&str; 2] = ["finishedCompactRev", "scheduledCompactRev"];
