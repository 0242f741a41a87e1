//! The requests in etcd's Raft entries that affect the replicated state.
//!
//! A variant with a plain value is a message that has this value in field 1. The requests with
//! passwords do not use the generated types, because etcd accepts passwords that are not UTF-8.

use prost::encoding::{DecodeContext, decode_key, skip_field};
use prost::{Message, Oneof};

use crate::proto::etcd::authpb;
use crate::proto::etcd::etcdserverpb as pb;
pub(super) use crate::proto::etcd::etcdserverpb::request_op::Request as Operation;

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
    Put(pb::PutRequest),
    #[prost(message, tag = "5")]
    Delete(pb::DeleteRangeRequest),
    #[prost(message, tag = "6")]
    Transaction(pb::TxnRequest),
    #[prost(message, tag = "7")]
    Compact(i64),
    #[prost(message, tag = "8")]
    GrantLease(pb::LeaseGrantRequest),
    #[prost(message, tag = "9")]
    RevokeLease(u64),
    #[prost(message, tag = "10")]
    Alarm(pb::AlarmRequest),
}

/// The operations of both branches of a transaction.
pub(super) fn operations(txn: &pb::TxnRequest) -> impl Iterator<Item = &Operation> {
    txn.success.iter().chain(&txn.failure).flat_map(|step| &step.request)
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
    GrantRole(pb::AuthUserGrantRoleRequest),
    #[prost(message, tag = "1105")]
    RevokeRole(pb::AuthUserRevokeRoleRequest),
    #[prost(message, tag = "1200")]
    AddRole(String),
    #[prost(message, tag = "1201")]
    DeleteRole(String),
    #[prost(message, tag = "1203")]
    GrantPermission(GrantPermission),
    #[prost(message, tag = "1204")]
    RevokePermission(pb::AuthRoleRevokePermissionRequest),
}

#[derive(Message)]
pub(super) struct AddUser {
    #[prost(string, tag = "1")]
    pub(super) name: String,
    #[prost(bytes = "vec", tag = "2")]
    pub(super) password: Vec<u8>,
    #[prost(message, required, tag = "3")]
    pub(super) options: authpb::UserAddOptions,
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
pub(super) struct GrantPermission {
    #[prost(string, tag = "1")]
    pub(super) role: String,
    #[prost(message, optional, tag = "2")]
    pub(super) permission: Option<authpb::Permission>,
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
