//! Replicated access control state: etcd users, roles, permissions, alarms and client URLs, as well
//! as join tokens, certificate revocations and the backup schedule.
//!
//! Passwords and tokens never enter the Raft log: a node hashes them first.

pub mod access;

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;

use self::access::ClientChange;
use super::audit::AuditRecord;
use super::backup::Schedule;
use super::certificate_use::CertificateRecord;
use super::etcd_ids::EtcdIds;
use super::range::{End, KeyRange};

/// The name of the etcd root user and of the root role.
pub const ROOT: &str = "root";

/// A change to the access control state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MetadataOp {
    /// Enables etcd authentication.
    Enable,
    /// Disables etcd authentication.
    Disable,
    /// Adds a user.
    AddUser {
        /// An unused user name.
        name: String,
        /// The password hash; `None` for a user who authenticates with a certificate.
        password: Option<Secret>,
    },
    /// Removes a user and its tokens.
    DeleteUser {
        /// The user to remove.
        name: String,
    },
    /// Changes a password and revokes the user's tokens. A passwordless user stays passwordless.
    ChangePassword {
        /// The user name.
        name: String,
        /// The hash of the new password.
        password: Secret,
    },
    /// Grants a role to a user.
    GrantRole {
        /// The user name.
        user: String,
        /// The role to grant.
        role: String,
    },
    /// Revokes a role from a user.
    RevokeRole {
        /// The user name.
        user: String,
        /// The role to revoke.
        role: String,
    },
    /// Adds a role without permissions.
    AddRole {
        /// An unused role name.
        name: String,
    },
    /// Deletes a role and revokes it from all users.
    DeleteRole {
        /// The role to delete.
        name: String,
    },
    /// Grants a permission to a role, replacing any permission on the same key range.
    GrantPermission {
        /// The role name.
        role: String,
        /// The permission to grant.
        permission: Permission,
    },
    /// Revokes a permission from a role.
    RevokePermission {
        /// The role name.
        role: String,
        /// The exact key range of the permission.
        keys: Keys,
    },
    /// Raises or clears an alarm.
    SetAlarm {
        /// The alarm to change.
        alarm: Alarm,
        /// Whether to raise the alarm.
        is_on: bool,
    },
    /// Registers the ID that the auth tokens of one user from one node have in common.
    AddToken {
        /// The user name.
        user: String,
        /// The SHA-256 digest of the token.
        digest: [u8; 32],
    },
    /// Advertises the URL at which a member serves etcd clients.
    SetUrl {
        /// The member's etcd ID, which is unique across clusters.
        member: u64,
        /// The URL; `None` if the member does not serve the etcd API.
        url: Option<String>,
    },
    /// Revokes certificates.
    RevokeCertificates {
        /// The client or node whose certificates are revoked.
        owner: CertificateOwner,
        /// Which of the owner's certificates are revoked.
        revocation: Revocation,
    },
    /// Records a join token for a node or client.
    CreateJoinToken {
        /// The SHA-256 digest of the token's secret.
        digest: [u8; 32],
        /// What the token grants. Boxed, like `joiner` below, to keep every [`MetadataOp`] and
        /// therefore every command small.
        join_token: Box<JoinTokenRecord>,
    },
    /// Redeems a join token.
    Admit {
        /// The SHA-256 digest of the token's secret.
        digest: [u8; 32],
        /// The node or client that presented the token.
        joiner: Box<Joiner>,
        /// The current time in Unix milliseconds.
        now_ms: u64,
    },
    /// Like [`MetadataOp::CreateJoinToken`], for a token that is revoked together with its creator.
    CreateJoinTokenBy {
        /// The SHA-256 digest of the token's secret.
        digest: [u8; 32],
        /// What the token grants.
        join_token: Box<JoinTokenRecord>,
        /// The administrator or node that created the token.
        creator: Box<CertificateOwner>,
    },
    /// Revokes a join token that has not been redeemed.
    RevokeJoinToken {
        /// The SHA-256 digest of the token's secret.
        digest: [u8; 32],
    },
    /// Replaces the backup schedule.
    SetBackupSchedule(Box<Schedule>),
    /// Merges what a node knows about client certificates into the replicated table.
    RecordCertificates {
        /// The certificates that the node has issued or seen in use.
        records: Vec<CertificateRecord>,
        /// The current time in Unix milliseconds.
        now_ms: u64,
    },
    /// Appends records to the audit log.
    Audit(Vec<AuditRecord>),
    /// Changes the key ranges to which a client is confined.
    ChangeClient(Box<ClientChange>),
    /// Like [`MetadataOp::CreateJoinTokenBy`], for a token that confines its client when it is
    /// redeemed.
    CreateConfinedToken {
        /// The SHA-256 digest of the token's secret.
        digest: [u8; 32],
        /// The name and the role that the token grants.
        join_token: Box<JoinTokenRecord>,
        /// The administrator that created the token.
        creator: Box<CertificateOwner>,
        /// The change that redeeming the token applies.
        grant: Box<ClientChange>,
    },
    /// Like [`MetadataOp::RecordCertificates`], with the CA to which each certificate chains.
    RecordChains {
        /// Each record with its [`CertificateRecord::authority`].
        records: Vec<(CertificateRecord, Option<String>)>,
        /// The current time in Unix milliseconds.
        now_ms: u64,
    },
    /// Records the IDs of the CAs that the leader trusts. Any other recorded CA has been dropped.
    SetAuthorities(Vec<String>),
    /// Records the IDs for etcd clients, unless the cluster already has them.
    SetEtcdIds(EtcdIds),
    /// Creates the user and the role [`ROOT`] and enables authentication, unless authentication has
    /// ever been enabled. An existing user keeps its password.
    InitializeRoot {
        /// The hash of the root user's password.
        password: Secret,
    },
    /// Records what has happened to a node's copy of the intermediate CA's key.
    RecordSignerKey {
        /// The name of the node.
        node: String,
        /// The event, with the ID of the root CA above the intermediate CA.
        event: SignerKeyEvent,
    },
}

/// An event that concerns a node's copy of the intermediate CA's key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SignerKeyEvent {
    /// The member has the key of an intermediate CA of this CA.
    Held(String),
    /// The node was removed, and has reported that it has no such key.
    Absent,
    /// An administrator has revoked the node, which may have such a key for this CA.
    Revoked(String),
}

/// The replicated state of a join token.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinTokenRecord {
    /// The name to issue the certificate for. `None` lets a node use any free name.
    pub name: Option<String>,
    /// The role of a client; `None` for a node.
    pub role: Option<String>,
    /// The digest of the intermediate CA's certificate. The token is valid only with that CA.
    pub signer: [u8; 32],
    /// When the token expires, in Unix milliseconds.
    pub until_ms: u64,
    /// The node or client that redeemed the token.
    pub joiner: Option<Joiner>,
}

/// A node or client that has redeemed a join token.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Joiner {
    /// The SHA-256 digest of the joiner's public key.
    pub key: [u8; 32],
    /// The name in the joiner's certificate.
    pub name: String,
}

/// All join tokens, by the digests of their secrets.
pub type JoinTokens = BTreeMap<[u8; 32], JoinTokenRecord>;

impl MetadataOp {
    /// Whether the operation may change a user's permissions.
    pub fn changes_permissions(&self) -> bool {
        !matches!(
            self,
            MetadataOp::SetAlarm { .. }
                | MetadataOp::RecordCertificates { .. }
                | MetadataOp::RecordChains { .. }
                | MetadataOp::SetAuthorities(_)
                | MetadataOp::CreateConfinedToken { .. }
                | MetadataOp::SetEtcdIds(_)
                | MetadataOp::RecordSignerKey { .. }
                | MetadataOp::SetUrl { .. }
                | MetadataOp::SetBackupSchedule(_)
                | MetadataOp::AddToken { .. }
                | MetadataOp::Audit(_)
                | MetadataOp::RevokeCertificates { .. }
                | MetadataOp::CreateJoinToken { .. }
                | MetadataOp::Admit { .. }
                | MetadataOp::CreateJoinTokenBy { .. }
                | MetadataOp::RevokeJoinToken { .. }
        )
    }
}

/// The client or node to which a certificate was issued.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct CertificateOwner {
    /// Whether the owner is a node. A client may have the same name as a node.
    pub is_node: bool,
    /// The name in the certificate.
    pub name: String,
}

/// Which of an owner's certificates are revoked. Times are Unix milliseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Revocation {
    /// Certificates issued before this time are revoked.
    pub before_ms: u64,
    /// When a cluster below feature level 14 drops the revocation: the expiry of its newest CA.
    pub until_ms: u64,
}

impl Revocation {
    /// Whether a certificate that may have been issued as early as `issued_ms` is revoked.
    pub fn covers(self, issued_ms: u64) -> bool {
        issued_ms < self.before_ms
    }
}

/// All revocations of a cluster.
pub type Revocations = BTreeMap<CertificateOwner, Revocation>;

/// The owner name of a revocation that covers every node without a revocation of its own. A
/// restored cluster has one, so that the nodes of its predecessor cannot join.
pub const ALL_NODES: &str = "*";

/// The revocation that applies to the certificates of `owner`.
pub fn revocation_of(all: &Revocations, owner: &CertificateOwner) -> Option<Revocation> {
    let all_nodes = || {
        let name = owner.is_node.then(|| ALL_NODES.to_owned())?;
        all.get(&CertificateOwner { is_node: true, name })
    };
    all.get(owner).or_else(all_nodes).copied()
}

/// The time before which a successor cluster revokes the certificates of [`ALL_NODES`]: `now_ms`,
/// or just after the newest key that a clock has dated later.
pub fn all_nodes_before_ms(all: &Revocations, now_ms: u64) -> u64 {
    let of_nodes = all.iter().filter(|(owner, _)| owner.is_node);
    let later = of_nodes.map(|(_, it)| it.before_ms).filter(|before_ms| *before_ms > now_ms);
    later.max().map_or(now_ms, |before_ms| before_ms.saturating_add(1))
}

/// How a request on the etcd port was authenticated by the node that received it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Login {
    /// etcd users do not apply: the request did not come from an etcd client.
    #[default]
    Exempt,
    /// etcd authentication was disabled.
    Anonymous,
    /// The request was authorized for an etcd user.
    User {
        /// The user name.
        name: String,
        /// The digest of the auth token, unless the certificate identified the user.
        token: Option<[u8; 32]>,
        /// The auth revision at which the request was authorized.
        auth_revision: u64,
    },
}

/// An alarm raised by a client, which restricts all writes through the etcd API.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Alarm {
    /// The etcd ID of the affected member; 0 for none.
    pub member: u64,
    /// The type of the alarm.
    pub kind: AlarmKind,
}

/// The type of an etcd alarm.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum AlarmKind {
    /// Out of space: writes that add data are rejected.
    NoSpace,
    /// Data corruption: all writes are rejected.
    Corrupt,
}

/// A password hash, which is omitted from debug output.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Secret(pub String);

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret")
    }
}

/// Why a [`MetadataOp`] was rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[repr(u8)]
pub enum UsersRefusal {
    /// There is no user `root`.
    RootUserMissing,
    /// The user `root` does not have the role `root`.
    RootRoleMissing,
    /// A user with this name already exists.
    UserExists,
    /// There is no such user.
    UserUnknown,
    /// A role with this name already exists.
    RoleExists,
    /// There is no such role.
    RoleUnknown,
    /// The user does not have this role.
    RoleNotGranted,
    /// The role has no permission on exactly this key range.
    PermissionNotGranted,
    /// The change would lock out all users, or the key range is empty.
    Invalid,
    /// Authentication is disabled, so users cannot log in.
    Disabled,
    /// There are too many users, roles or permissions.
    Full,
    /// The join token does not exist or has expired.
    JoinTokenUnknown,
    /// Another joiner has already redeemed the token.
    JoinTokenTaken,
    /// Another joiner already uses this name.
    NameTaken,
}

/// A permission on a range of keys.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Permission {
    /// Whether reads are allowed.
    pub reads: bool,
    /// Whether writes are allowed.
    pub writes: bool,
    /// The keys that the permission covers.
    pub keys: Keys,
}

/// An owned [`KeyRange`].
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Keys {
    /// The inclusive start of the range; empty for the first key.
    pub from: ByteBuf,
    /// The end of the range.
    pub to: KeysEnd,
}

/// The end of [`Keys`]; see [`End`].
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum KeysEnd {
    /// The range contains only its start key.
    One,
    /// The range ends just before this key.
    Before(ByteBuf),
    /// The range has no upper bound.
    Open,
}

impl Keys {
    /// Borrows the range as a [`KeyRange`].
    pub fn range(&self) -> KeyRange<'_> {
        let to = match &self.to {
            KeysEnd::One => End::One,
            KeysEnd::Before(end) => End::Before(end),
            KeysEnd::Open => End::Open,
        };
        KeyRange { from: &self.from, to }
    }
}

impl From<KeyRange<'_>> for Keys {
    fn from(range: KeyRange<'_>) -> Keys {
        let to = match range.to {
            End::One => KeysEnd::One,
            End::Before(end) => KeysEnd::Before(ByteBuf::from(end)),
            End::Open => KeysEnd::Open,
        };
        Keys { from: ByteBuf::from(range.from), to }
    }
}
