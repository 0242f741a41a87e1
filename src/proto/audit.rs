//! Audit records: who requested which administrative action, from where, and with what result.
//!
//! A record never contains a secret or a value, and each of its texts has at most
//! [`TEXT_BYTES_MAX`] bytes.

use serde::{Deserialize, Serialize};

/// One administrative action or denied request.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuditRecord {
    /// When the request ended, in Unix milliseconds by the clock of `node`.
    pub time_ms: u64,
    /// The name of the node that served the request.
    pub node: String,
    /// Who sent the request, and from where.
    pub actor: Actor,
    /// The type of the action, such as `member.remove`.
    pub action: String,
    /// What the action refers to; may be empty.
    pub target: String,
    /// How the request ended.
    pub result: AuditResult,
    /// Why the request did not succeed; may be empty.
    pub error: String,
    /// The number of requests that the rate limit has replaced with this record.
    pub suppressed: u64,
    /// The quota that the record counts against.
    pub quota: AuditQuota,
}

/// The sender of a request. All fields are `None` for an action of a node itself.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Actor {
    /// The name in the certificate, if the sender was identified.
    pub client: Option<String>,
    /// The authenticated etcd user.
    pub user: Option<String>,
    /// The port on which the request arrived.
    pub port: Option<AuditPort>,
    /// The remote `IP:PORT` of the connection.
    pub address: Option<String>,
}

/// A port on which a node accepts requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum AuditPort {
    /// The native QUIC port.
    Native,
    /// The etcd port, including its JSON gateway.
    Etcd,
    /// The HTTP port, or a listener for etcd's metrics.
    Http,
    /// The port that accepts join tokens.
    Enrollment,
}

/// How an audited request ended.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum AuditResult {
    /// The action succeeded.
    #[default]
    Ok,
    /// The sender is not authenticated, or lacks a permission.
    Denied,
    /// The request was rejected for another reason.
    Failed,
    /// The action may or may not have taken effect.
    Unknown,
    /// The node has begun its own removal, after which it cannot replicate the result.
    Started,
}

/// The classes of records. A new record evicts only the oldest record of its own class.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum AuditQuota {
    /// Changes that only administrators can make.
    #[default]
    Change,
    /// The restore, forced recovery or takeover that created a cluster.
    Recovery,
    /// Downloads of snapshots and diagnostics bundles.
    Download,
    /// Full backups.
    Backup,
    /// Certificate renewals and UI tokens.
    Credential,
    /// History compactions and defragmentations.
    Compaction,
    /// Denied and failed requests.
    Rejection,
}

impl AuditQuota {
    /// The number of records of this class that are kept.
    pub fn records_max(self) -> usize {
        match self {
            AuditQuota::Change => 2000,
            AuditQuota::Rejection => 1000,
            AuditQuota::Recovery
            | AuditQuota::Download
            | AuditQuota::Backup
            | AuditQuota::Credential
            | AuditQuota::Compaction => 250,
        }
    }
}

impl AuditRecord {
    /// All texts of the record.
    pub fn texts(&self) -> impl Iterator<Item = &String> {
        let Actor { client, user, address, .. } = &self.actor;
        let optional = [client, user, address].into_iter().flatten();
        [&self.node, &self.action, &self.target, &self.error].into_iter().chain(optional)
    }
}

/// Selects a page of records. The reply is a report of one file with an [`AuditPage`] as JSON.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuditQuery {
    /// The sequence number at which the page starts; see [`AuditPage::next`].
    pub from: u64,
    /// The earliest [`AuditRecord::time_ms`].
    pub since_ms: u64,
    /// A certificate name or etcd user that the records must have.
    pub client: Option<String>,
}

/// Records in the order in which they were committed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuditPage {
    /// The records that match the query.
    pub records: Vec<AuditRecord>,
    /// The [`AuditQuery::from`] of the next page, if there is one.
    pub next: Option<u64>,
}

/// The maximum length of each text in a record.
pub const TEXT_BYTES_MAX: usize = 256;
