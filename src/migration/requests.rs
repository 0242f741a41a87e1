//! The requests in etcd's Raft entries, with only the fields that affect the replicated state.
//!
//! A variant with a plain value is a message that has this value in field 1.

use prost::encoding::{DecodeContext, decode_key, skip_field};
use prost::{Message, Oneof};

use super::records::{RolePermission, UserOptions};

/// What a normal entry may change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Subject {
    Nothing,
    /// Keys, leases, alarms or users: a [`RaftRequest`].
    Data,
    /// The cluster version or a member's attributes: a [`ClusterRequest`].
    Cluster,
    /// The v2 store, which also describes the cluster up to etcd 3.5: a [`V2Request`].
    V2Store,
}

impl Subject {
    /// Classifies an entry without decoding it. `None` if etcd 3.4 to 3.7 have no such request.
    pub(super) fn of(mut data: &[u8]) -> Option<Subject> {
        while !data.is_empty() {
            let (tag, wire_type) = decode_key(&mut data).ok()?;
            return Some(match tag {
                // The request's ID and header.
                1 | 100 => {
                    skip_field(wire_type, tag, &mut data, DecodeContext::default()).ok()?;
                    continue;
                }
                2 => Subject::V2Store,
                // Reads, lease checkpoints, logins and downgrades.
                3 | 11 | 1012 | 1013 | 1102 | 1106 | 1107 | 1202 | 1302 | 9900 => Subject::Nothing,
                4..=10 | 1000 | 1011 | 1100..=1105 | 1200..=1204 => Subject::Data,
                1300 | 1301 => Subject::Cluster,
                _ => return None,
            });
        }
        Some(Subject::Nothing)
    }
}

/// etcd's `InternalRaftRequest`.
#[derive(Message)]
pub(super) struct RaftRequest {
    #[prost(oneof = "Request", tags = "4, 5, 6, 7, 8, 9, 10")]
    pub(super) request: Option<Request>,
    #[prost(message, required, tag = "100")]
    pub(super) header: Header,
    #[prost(
        oneof = "AuthRequest",
        tags = "1000, 1011, 1100, 1101, 1103, 1104, 1105, 1200, 1201, 1203, 1204"
    )]
    pub(super) auth: Option<AuthRequest>,
}

#[derive(Message)]
pub(super) struct Header {
    #[prost(string, tag = "2")]
    pub(super) user: String,
    #[prost(uint64, tag = "3")]
    pub(super) auth_revision: u64,
}

/// A change to keys, leases or alarms.
#[derive(Oneof)]
pub(super) enum Request {
    #[prost(message, tag = "4")]
    Put(Put),
    #[prost(message, tag = "5")]
    Delete(Delete),
    #[prost(message, tag = "6")]
    Transaction(Transaction),
    #[prost(message, tag = "7")]
    Compact(i64),
    #[prost(message, tag = "8")]
    GrantLease(Grant),
    #[prost(message, tag = "9")]
    RevokeLease(u64),
    #[prost(message, tag = "10")]
    Alarm(AlarmRequest),
}

#[derive(Message)]
pub(super) struct Put {
    #[prost(bytes = "vec", tag = "1")]
    pub(super) key: Vec<u8>,
    #[prost(bytes = "vec", tag = "2")]
    pub(super) value: Vec<u8>,
    #[prost(uint64, tag = "3")]
    pub(super) lease: u64,
    #[prost(bool, tag = "4")]
    pub(super) prev_kv: bool,
    #[prost(bool, tag = "5")]
    pub(super) ignore_value: bool,
    #[prost(bool, tag = "6")]
    pub(super) ignore_lease: bool,
}

#[derive(Message)]
pub(super) struct Delete {
    #[prost(bytes = "vec", tag = "1")]
    pub(super) key: Vec<u8>,
    #[prost(bytes = "vec", tag = "2")]
    pub(super) range_end: Vec<u8>,
    #[prost(bool, tag = "3")]
    pub(super) prev_kv: bool,
}

#[derive(Message)]
pub(super) struct Range {
    #[prost(bytes = "vec", tag = "1")]
    pub(super) key: Vec<u8>,
    #[prost(bytes = "vec", tag = "2")]
    pub(super) range_end: Vec<u8>,
    #[prost(int64, tag = "4")]
    pub(super) revision: i64,
}

#[derive(Message)]
pub(super) struct Transaction {
    #[prost(message, repeated, tag = "1")]
    pub(super) compare: Vec<Compare>,
    #[prost(message, repeated, tag = "2")]
    pub(super) success: Vec<Step>,
    #[prost(message, repeated, tag = "3")]
    pub(super) failure: Vec<Step>,
}

impl Transaction {
    /// The operations of both branches.
    pub(super) fn operations(&self) -> impl Iterator<Item = &Operation> {
        self.success.iter().chain(&self.failure).flat_map(|step| &step.operation)
    }
}

/// `relation` counts through =, >, < and ≠, and `target` through the five operands.
#[derive(Message)]
pub(super) struct Compare {
    #[prost(int32, tag = "1")]
    pub(super) relation: i32,
    #[prost(int32, tag = "2")]
    pub(super) target: i32,
    #[prost(bytes = "vec", tag = "3")]
    pub(super) key: Vec<u8>,
    #[prost(int64, tag = "4")]
    pub(super) version: i64,
    #[prost(int64, tag = "5")]
    pub(super) create_revision: i64,
    #[prost(int64, tag = "6")]
    pub(super) mod_revision: i64,
    #[prost(bytes = "vec", tag = "7")]
    pub(super) value: Vec<u8>,
    #[prost(int64, tag = "8")]
    pub(super) lease: i64,
    #[prost(bytes = "vec", tag = "64")]
    pub(super) range_end: Vec<u8>,
}

#[derive(Message)]
pub(super) struct Step {
    #[prost(oneof = "Operation", tags = "1, 2, 3, 4")]
    pub(super) operation: Option<Operation>,
}

/// What a step of a transaction does.
#[derive(Oneof)]
pub(super) enum Operation {
    #[prost(message, tag = "1")]
    Range(Range),
    #[prost(message, tag = "2")]
    Put(Put),
    #[prost(message, tag = "3")]
    Delete(Delete),
    #[prost(message, tag = "4")]
    Transaction(Transaction),
}

#[derive(Message)]
pub(super) struct Grant {
    #[prost(int64, tag = "1")]
    pub(super) ttl_s: i64,
    #[prost(uint64, tag = "2")]
    pub(super) id: u64,
}

#[derive(Message)]
pub(super) struct AlarmRequest {
    #[prost(int32, tag = "1")]
    pub(super) action: i32,
    #[prost(uint64, tag = "2")]
    pub(super) member: u64,
    #[prost(int32, tag = "3")]
    pub(super) kind: i32,
}

/// A change to users or roles.
#[derive(Oneof)]
pub(super) enum AuthRequest {
    #[prost(message, tag = "1000")]
    Enable(()),
    #[prost(message, tag = "1011")]
    Disable(()),
    #[prost(message, tag = "1100")]
    AddUser(AddUser),
    #[prost(message, tag = "1101")]
    DeleteUser(String),
    #[prost(message, tag = "1103")]
    ChangePassword(ChangePassword),
    #[prost(message, tag = "1104")]
    GrantRole(UserRole),
    #[prost(message, tag = "1105")]
    RevokeRole(UserRole),
    #[prost(message, tag = "1200")]
    AddRole(String),
    #[prost(message, tag = "1201")]
    DeleteRole(String),
    #[prost(message, tag = "1203")]
    GrantPermission(GrantPermission),
    #[prost(message, tag = "1204")]
    RevokePermission(RevokePermission),
}

#[derive(Message)]
pub(super) struct AddUser {
    #[prost(string, tag = "1")]
    pub(super) name: String,
    #[prost(bytes = "vec", tag = "2")]
    pub(super) password: Vec<u8>,
    #[prost(message, required, tag = "3")]
    pub(super) options: UserOptions,
    #[prost(bytes = "vec", tag = "4")]
    pub(super) hash_base64: Vec<u8>,
}

#[derive(Message)]
pub(super) struct ChangePassword {
    #[prost(string, tag = "1")]
    pub(super) name: String,
    #[prost(bytes = "vec", tag = "2")]
    pub(super) password: Vec<u8>,
    #[prost(bytes = "vec", tag = "3")]
    pub(super) hash_base64: Vec<u8>,
}

#[derive(Message)]
pub(super) struct UserRole {
    #[prost(string, tag = "1")]
    pub(super) user: String,
    #[prost(string, tag = "2")]
    pub(super) role: String,
}

#[derive(Message)]
pub(super) struct GrantPermission {
    #[prost(string, tag = "1")]
    pub(super) role: String,
    #[prost(message, optional, tag = "2")]
    pub(super) permission: Option<RolePermission>,
}

#[derive(Message)]
pub(super) struct RevokePermission {
    #[prost(string, tag = "1")]
    pub(super) role: String,
    #[prost(bytes = "vec", tag = "2")]
    pub(super) key: Vec<u8>,
    #[prost(bytes = "vec", tag = "3")]
    pub(super) range_end: Vec<u8>,
}

/// The fields of `InternalRaftRequest` that describe the cluster.
#[derive(Message)]
pub(super) struct ClusterRequest {
    #[prost(message, optional, tag = "1300")]
    pub(super) version: Option<String>,
    #[prost(message, optional, tag = "1301")]
    pub(super) member: Option<MemberAttributes>,
}

#[derive(Message)]
pub(super) struct MemberAttributes {
    #[prost(uint64, tag = "1")]
    pub(super) id: u64,
    #[prost(message, required, tag = "2")]
    pub(super) attributes: Attributes,
}

#[derive(Message)]
pub(super) struct Attributes {
    #[prost(string, tag = "1")]
    pub(super) name: String,
    #[prost(string, repeated, tag = "2")]
    pub(super) client_urls: Vec<String>,
}

#[derive(Message)]
pub(super) struct V2Request {
    #[prost(bytes = "vec", tag = "2")]
    pub(super) method: Vec<u8>,
    #[prost(bytes = "vec", tag = "3")]
    pub(super) path: Vec<u8>,
    #[prost(bytes = "vec", tag = "4")]
    pub(super) value: Vec<u8>,
}
