//! Health, diagnostics and administration requests that are addressed to one specific node.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use super::audit::AuditQuery;
use super::backup::BackupRequest;
use super::certificates::{AuthorityStep, CertificateRequest};
use super::usage::{Grouping, TopRequest};
use super::users::Permission;

/// A request that one specific node handles.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum AdminRequest {
    /// Checks whether the node is ready to serve clients.
    Health,
    /// Requests a temporary UI token, which lets a browser read from the node.
    Pass,
    /// Temporarily changes the log level (admin only). The reply is
    /// [`Managed`](super::client::Reply::Managed) with the node's id.
    LogLevel {
        /// The prefix of the affected log targets; `None` for all targets.
        target: Option<String>,
        /// The least severe level that is logged.
        level: LogLevel,
        /// Milliseconds until the configured level is restored.
        for_ms: u64,
    },
    /// Requests a diagnostics bundle (admin only).
    Report,
    /// Requests the node's current metrics, as a report of one file.
    Metrics,
    /// Checks whether the node can reach a joining node at its advertised addresses. The reply is
    /// as for [`AdminRequest::Health`], with one finding per address.
    DialBack {
        /// The name of the joining node.
        name: String,
        /// `host:port` for other nodes.
        peer_address: String,
        /// `host:port` for clients.
        client_address: String,
        /// The nonce that the joining node presents when it is dialed.
        nonce: u64,
    },
    /// Requests the node's view of itself and the other members, as a report of one file that
    /// contains a [`Report`](super::report::Report) as JSON.
    Facts,
    /// Creates a join token (admin only). The reply is as for [`AdminRequest::Pass`], with the
    /// address at which the token can be redeemed.
    CreateJoinToken {
        /// The name to issue the certificate for. `None` lets a node use any free name.
        name: Option<String>,
        /// The role of a client; `None` for a node.
        role: Option<String>,
    },
    /// A certificate management request.
    Certificates(CertificateRequest),
    /// Requests the state of the cluster's migration from etcd, as a report of one file that
    /// contains a [`MigrationStatus`](super::migration::MigrationStatus) or `null` as JSON.
    Migration,
    /// A request that manages scheduled backups.
    Backup(BackupRequest),
    /// Requests a page of the audit log (admin only).
    Audit(AuditQuery),
    /// Measures the load on all members. The reply is a report of one file that contains a
    /// [`Top`](super::usage::Top) as JSON.
    Top(TopRequest),
    /// Measures the node's data by prefix. The reply is a report of one file that contains a
    /// [`Du`](super::usage::Du) as JSON.
    Du(Grouping),
    /// Like [`AdminRequest::CreateJoinToken`], for a token that confines a client when it is used.
    CreateConfinedToken {
        /// The name of the client.
        name: String,
        /// The role of the client.
        role: String,
        /// The ranges to grant.
        ranges: Vec<Permission>,
    },
    /// Has the node pass a request on to a member that the client cannot reach. The reply is
    /// [`Relayed`](super::client::Reply::Relayed).
    Relay {
        /// The ID of the member.
        to: u64,
        /// The encoded [`AdminRequest`].
        request: Vec<u8>,
    },
    /// The relayed form of a status request.
    Status,
    /// The relayed form of a request for the members and the leader.
    Hello,
    /// Requests [`LastRestore`](super::client::Reply::LastRestore).
    LastRestore {
        /// A revision that the client has read, and that the node must have applied.
        seen: u64,
    },
}

impl AdminRequest {
    /// Whether a member may make this request on behalf of a client. It may not change which CAs
    /// another member trusts, because that would outlast its own removal.
    pub fn is_relayable(&self) -> bool {
        use AdminRequest::*;
        matches!(
            self,
            Status
                | Hello
                | Facts
                | Metrics
                | Report
                | LogLevel { .. }
                | Backup(_)
                | Certificates(
                    CertificateRequest::ListOwners
                        | CertificateRequest::ListClients
                        | CertificateRequest::Access { change: None, .. }
                        | CertificateRequest::Authority(AuthorityStep::Status)
                )
        )
    }
}

/// Why a node cannot relay a request to a member.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RelayFailure {
    /// Whether the member's host has reported that nothing is listening.
    pub is_closed: bool,
    /// The explanation for an operator.
    pub reason: String,
}

/// An HTTP `GET` request for the status page, with the permissions of the connection's client.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PageRequest {
    /// The path and the query.
    pub target: String,
    /// The `Last-Event-ID` header, with which a browser resumes a stream.
    pub last_event_id: Option<String>,
}

/// The start of the response to a [`PageRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PageHead {
    /// The HTTP status code.
    pub status: u16,
    /// The names and values of the headers.
    pub headers: Vec<(String, String)>,
}

/// The reason for rejecting [`AdminRequest::Pass`] at a node without an HTTP port.
/// Clients of other versions compare this text, so it must not change.
pub const NO_HTTP_PORT: &str =
    "the HTTP port of this node is disabled: set http_listen in its node.toml";

/// The name of the check that a joining node is reachable at its peer address.
pub const PEER_ADDRESS: &str = "peer_address";
/// The name of the check that a joining node is reachable at its client address.
pub const CLIENT_ADDRESS: &str = "client_address";

/// The result of a check.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct CheckResult {
    /// The name of the check.
    pub check: String,
    /// Why the check failed; `None` if it passed.
    pub problem: Option<String>,
}

/// A temporary token that grants read access to a node over HTTP.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pass {
    /// Whether the port uses TLS.
    pub is_tls: bool,
    /// The address at which the node listens.
    pub address: String,
    /// The token for the `Authorization: Bearer` header.
    pub token: String,
    /// Seconds until the token expires.
    pub ttl_s: u32,
}

/// The severity of log messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LogLevel {
    /// No messages.
    Off,
    /// Something failed.
    Error,
    /// Something needs attention.
    Warn,
    /// Normal operational events.
    Info,
    /// Details for troubleshooting.
    Debug,
    /// Everything.
    Trace,
}

impl LogLevel {
    /// All levels, from the fewest messages to the most.
    pub const ALL: [LogLevel; 6] = [
        LogLevel::Off,
        LogLevel::Error,
        LogLevel::Warn,
        LogLevel::Info,
        LogLevel::Debug,
        LogLevel::Trace,
    ];
}

impl fmt::Display for LogLevel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&format!("{self:?}").to_lowercase())
    }
}

/// The error for a string that is not a log level.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("expected one of error, warn, info, debug, trace or off")]
pub struct ParseLogLevelError;

impl FromStr for LogLevel {
    type Err = ParseLogLevelError;

    fn from_str(text: &str) -> Result<LogLevel, ParseLogLevelError> {
        LogLevel::ALL.into_iter().find(|level| level.to_string() == text).ok_or(ParseLogLevelError)
    }
}

/// One file in a report.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReportFile<'a> {
    /// The file name, such as `log.txt`.
    pub name: &'a str,
    /// The file's contents.
    #[serde(borrow, with = "serde_bytes")]
    pub content: &'a [u8],
}
