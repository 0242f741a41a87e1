//! The client's error type.

use std::time::Duration;

use crate::client::Value;
use crate::proto::client::{Denial, Refusal};
use crate::proto::command::Outcome;
use crate::proto::handshake::Versions;
use crate::proto::limits::KEY_BYTES_MAX;
use crate::proto::migration::MigrationRefusal;
use crate::text;

/// The reason an operation failed. Nothing was written unless the error is [`Error::Unknown`],
/// [`Error::ResultsLost`], or an [`Error::Timeout`] with `may_have_happened` set.
/// [`Error::may_have_happened`] checks for all three.
///
/// Text received from nodes is escaped and contains no line breaks.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// No node responded. Nothing was written.
    #[error("{}", unreachable_text(.tried))]
    Unreachable {
        /// Each address that was tried, with the reason it failed.
        tried: Vec<(String, String)>,
    },
    /// A node was reached, but one side rejected the other's certificate.
    #[error("{address}: {reason}")]
    Rejected {
        /// The node's address.
        address: String,
        /// Which certificate was rejected, and why.
        reason: String,
    },
    /// The node and this client have no protocol version in common.
    #[error("{address}: {}", .theirs.disagreement("the node", "this client"))]
    OtherVersions {
        /// The node's address.
        address: String,
        /// The protocol versions that the node supports.
        theirs: Versions,
    },
    /// The operation did not complete before its deadline.
    #[error("{}", timeout_text(*.may_have_happened, .last))]
    Timeout {
        /// Whether a write may have been applied, or may still be applied.
        may_have_happened: bool,
        /// The error of the last failed attempt, if any.
        last: Option<String>,
    },
    /// The write may or may not have been applied. A retry cannot determine which, because the
    /// session that deduplicates the write has expired.
    #[error("the outcome of the write is unknown: read the key before writing again")]
    Unknown,
    /// The write was applied, but its results cannot be read: they exceed the maximum message size,
    /// or their revision was compacted before a retry could read them.
    #[error("the write was applied at revision {revision}, but its results cannot be read")]
    ResultsLost {
        /// The revision of the write.
        revision: u64,
    },
    /// The key is empty or longer than [`KEY_BYTES_MAX`] bytes.
    #[error("a key must be 1 to {KEY_BYTES_MAX} bytes long (got {bytes})")]
    KeyInvalid {
        /// The length of the rejected key.
        bytes: usize,
    },
    /// The value exceeds the size limit, or would exceed it after an append.
    #[error("value too large: the limit is {limit} bytes")]
    TooLarge {
        /// The limit in bytes.
        limit: u64,
    },
    /// The cluster is out of space. Reads and deletes still work.
    #[error("the cluster is out of space")]
    NoSpace,
    /// The certificate's role does not allow the request.
    #[error("{}", denial_text(role))]
    Denied {
        /// The role of the certificate, `revoked` if the certificate has been revoked, or
        /// `confined` if the request is outside the client's key ranges. On the etcd port, it
        /// is `user` if the etcd user lacks the permission, or `anonymous`.
        role: String,
    },
    /// The request was rejected as invalid.
    #[error("rejected: {reason}")]
    Invalid {
        /// Why the request is invalid.
        reason: String,
    },
    /// The requested revision has been compacted.
    #[error("revision has been compacted (oldest available: {oldest})")]
    Compacted {
        /// The oldest readable revision.
        oldest: u64,
    },
    /// The requested revision is in the future.
    #[error("revision is in the future (current revision: {newest})")]
    FutureRevision {
        /// The current revision.
        newest: u64,
    },
    /// The requested time is older than the retained history.
    #[error(
        "the requested time is before the retained history, which starts {} s ago at revision \
         {oldest}",
        .ago.as_secs()
    )]
    BeforeHistory {
        /// The oldest readable revision.
        oldest: u64,
        /// The age of the oldest retained history.
        ago: Duration,
    },
    /// The condition of a write does not hold. Nothing was written.
    #[error("{}", condition_text(.found))]
    ConditionFailed {
        /// The current value, or `None` if the key does not exist.
        found: Option<Value>,
    },
    /// The write keeps the key's value or lease, but the key does not exist.
    #[error("the key does not exist")]
    KeyMissing,
    /// The lease has expired, was revoked, or never existed.
    #[error("lease not found: it has expired, was revoked, or never existed")]
    LeaseUnknown,
    /// A lease with this ID already exists.
    #[error("a lease with this ID already exists")]
    LeaseExists,
    /// The cluster has reached its maximum number of leases.
    #[error("the cluster has too many leases")]
    TooManyLeases,
    /// A lock, an election's leadership, or a position in their wait queue was lost, because its
    /// lease expired or its key was deleted.
    #[error("the lock was lost: its lease expired or its key was deleted")]
    Lost,
    /// The cluster does not support this write yet, because a member runs an older version.
    #[error(
        "the write requires feature level {needed}, but the cluster is at level {level}: the \
         level rises automatically once all members are upgraded"
    )]
    LevelTooLow {
        /// The feature level that the write requires.
        needed: u32,
        /// The cluster's current feature level.
        level: u32,
    },
    /// No member of the cluster has this ID.
    #[error("the cluster has no node {node_id}")]
    NoSuchNode {
        /// The requested node ID.
        node_id: u64,
    },
    /// A different node is at the requested node's address, such as after a member was replaced.
    #[error("{address} is now {found}, not {asked}")]
    WrongNode {
        /// The address that was dialed.
        address: String,
        /// The requested node.
        asked: String,
        /// The node that responded.
        found: String,
    },
    /// The endpoints belong to two clusters that share a CA, so the client cannot choose one, or a
    /// known node now belongs to another cluster. Nothing was written.
    #[error(
        "{address} belongs to a different cluster: its members are {found}, but the other \
         endpoints report {known}"
    )]
    OtherCluster {
        /// The address of the node that belongs to a different cluster.
        address: String,
        /// The member names reported by that node.
        found: String,
        /// The member names reported by the other nodes.
        known: String,
    },
    /// An endpoint is invalid.
    #[error("invalid endpoint {endpoint}: {reason}")]
    Endpoint {
        /// The endpoint as it was given.
        endpoint: String,
        /// Why the endpoint is invalid.
        reason: String,
    },
    /// The client's certificates or its `client.toml` cannot be loaded or are invalid.
    #[error("{0}")]
    Credentials(String),
    /// A local resource is not available, such as a socket.
    #[error("{0}")]
    Local(String),
    /// A node sent an unexpected response: it runs an incompatible version, or is not Quicraft.
    #[error("unexpected response from node {node_id}: {what}")]
    Protocol {
        /// The ID of the node that responded.
        node_id: u64,
        /// What was wrong with the response.
        what: String,
    },
    /// A scan was interrupted by the loss of its node. The rows so far are valid but incomplete.
    #[error("the scan was interrupted: {reason}")]
    ScanBroken {
        /// Why the scan was interrupted.
        reason: String,
    },
    /// A watch cannot report the changes that it has missed, and will report no others.
    #[error("the watch cannot continue: {reason}; read the keys again, and start a new watch")]
    WatchBroken {
        /// Why the changes cannot be reported.
        reason: String,
    },
    /// The cluster was replaced while an operation of several steps was in progress. The step that
    /// failed was not sent to the new cluster.
    #[error("the cluster was restored or replaced during the operation")]
    ClusterReplaced {
        /// Whether the new cluster comes from a restore or a forced recovery.
        was_restored: bool,
    },
    /// The client was closed.
    #[error("the client was closed")]
    Closed,
}

impl Error {
    /// Whether a write that failed with this error may nevertheless have been applied.
    pub fn may_have_happened(&self) -> bool {
        !self.outcome_known() || matches!(self, Error::ResultsLost { .. })
    }

    /// Whether it is certain that the failed write either was or was not applied.
    pub fn outcome_known(&self) -> bool {
        !matches!(self, Error::Unknown | Error::Timeout { may_have_happened: true, .. })
    }

    /// Whether retrying the call later may succeed, with no risk of applying a write twice.
    pub fn is_retryable(&self) -> bool {
        match self {
            Error::Timeout { may_have_happened, .. } => !may_have_happened,
            Error::Unreachable { .. }
            | Error::ScanBroken { .. }
            | Error::NoSpace
            | Error::TooManyLeases
            | Error::LevelTooLow { .. } => true,
            _ => false,
        }
    }

    /// Why access was denied, if it was.
    #[cfg(feature = "server")]
    pub(crate) fn denial(&self) -> Option<Denial<'_>> {
        if let Error::Denied { role } = self { Some(Denial::decode(role)) } else { None }
    }

    /// Converts the outcome of a write that was not applied to an error; `None` for other outcomes.
    pub(in crate::client) fn from_outcome(outcome: Outcome, key_bytes: usize) -> Option<Error> {
        Some(match outcome {
            Outcome::TooLarge { limit } => Error::TooLarge { limit },
            Outcome::KeyInvalid => Error::KeyInvalid { bytes: key_bytes },
            Outcome::TxnInvalid => {
                Error::Invalid { reason: "the transaction is invalid".to_owned() }
            }
            Outcome::KeyMissing => Error::KeyMissing,
            Outcome::LeaseUnknown => Error::LeaseUnknown,
            Outcome::LeaseExists => Error::LeaseExists,
            Outcome::LeasesFull => Error::TooManyLeases,
            Outcome::Compacted { oldest } => Error::Compacted { oldest },
            Outcome::FutureRevision { newest } => Error::FutureRevision { newest },
            Outcome::MigrationRefused(refusal @ MigrationRefusal::ReadOnly) => {
                Error::Invalid { reason: refusal.to_string() }
            }
            _ => return None,
        })
    }

    /// Maps a permanent rejection to an error. Returns `None` if a retry may succeed.
    pub(in crate::client) fn from_refusal(refusal: &Refusal) -> Option<Error> {
        Some(match refusal {
            Refusal::NotLeader { .. } | Refusal::Busy { .. } | Refusal::Unknown => return None,
            Refusal::TooLarge { limit } => Error::TooLarge { limit: *limit },
            Refusal::NoSpace => Error::NoSpace,
            Refusal::Compacted { oldest } => Error::Compacted { oldest: *oldest },
            Refusal::LevelTooLow { needed, level } => {
                Error::LevelTooLow { needed: needed.0, level: level.0 }
            }
            Refusal::Denied { role } => Error::Denied { role: text::sanitize_fragment(role) },
            Refusal::Invalid { reason } | Refusal::Change { reason, .. } => {
                Error::Invalid { reason: text::sanitize_line(reason) }
            }
        })
    }
}

fn denial_text(role: &str) -> String {
    match Denial::decode(role) {
        Denial::Revoked => "permission denied: the certificate was revoked".to_owned(),
        Denial::Confined => "permission denied: this client is confined to other keys".to_owned(),
        Denial::Anonymous => {
            "permission denied for an anonymous client: use a client certificate, \
             or enable etcd authentication and log in as root"
                .to_owned()
        }
        Denial::User => "permission denied for this etcd user".to_owned(),
        Denial::Unauthenticated => "permission denied: the login is no longer valid".to_owned(),
        Denial::Role(_) => {
            format!("permission denied for a certificate with role {role:?}")
        }
    }
}

fn unreachable_text(tried: &[(String, String)]) -> String {
    match tried {
        [] => "no known endpoints".into(),
        [(address, cause)] => format!("{address}: {cause}"),
        _ => {
            let each: Vec<_> =
                tried.iter().map(|(address, cause)| format!("{address} ({cause})")).collect();
            format!("no node is reachable: {}", each.join(", "))
        }
    }
}

fn condition_text(found: &Option<Value>) -> String {
    match found {
        None => "condition failed: the key does not exist".to_owned(),
        Some(found) => {
            let Value { revision, .. } = found;
            format!("condition failed: the key was last modified at revision {revision}")
        }
    }
}

fn timeout_text(may_have_happened: bool, last: &Option<String>) -> String {
    const OPEN: &str = "the write may or may not have happened";
    match (last, may_have_happened) {
        (None, false) => "timed out".to_owned(),
        (None, true) => format!("timed out: {OPEN}"),
        (Some(last), false) => format!("timed out: {last}"),
        (Some(last), true) => format!("timed out: {last}; {OPEN}"),
    }
}

/// Describes a rejection, whether it is temporary or permanent.
pub(in crate::client) fn refusal_text(refusal: &Refusal) -> String {
    match refusal {
        Refusal::NotLeader { leader: Some(leader) } => format!("not the leader (node {leader} is)"),
        Refusal::NotLeader { leader: None } => "no leader".into(),
        Refusal::Busy { .. } => "too busy".into(),
        Refusal::Unknown => "leadership changed during the write".into(),
        other => Error::from_refusal(other).map(|error| error.to_string()).unwrap_or_default(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_final_refusals_become_errors() {
        assert_eq!(Error::from_refusal(&Refusal::NotLeader { leader: Some(1) }), None);
        assert_eq!(Error::from_refusal(&Refusal::Busy { retry_after_ms: 1 }), None);
        assert_eq!(Error::from_refusal(&Refusal::Unknown), None);
        assert_eq!(Error::from_refusal(&Refusal::NoSpace), Some(Error::NoSpace));
    }

    #[test]
    fn a_retry_is_offered_only_if_it_cannot_write_twice() {
        let timed_out = |may_have_happened| Error::Timeout { may_have_happened, last: None };
        for (error, is_retryable, outcome_known) in [
            (timed_out(false), true, true),
            (timed_out(true), false, false),
            (Error::Unknown, false, false),
            (Error::Unreachable { tried: vec![] }, true, true),
            (Error::ConditionFailed { found: None }, false, true),
            (Error::LeaseUnknown, false, true),
        ] {
            let classified = (error.is_retryable(), error.outcome_known());
            assert_eq!(classified, (is_retryable, outcome_known), "{error:?}");
        }
    }

    #[test]
    fn text_from_nodes_is_escaped() {
        let reason = "\x1b]0;owned\x07\nerror: all is lost".to_owned();
        let error = Error::from_refusal(&Refusal::Invalid { reason }).unwrap().to_string();
        assert_eq!(error, r"rejected: \u{1b}]0;owned\u{7}\nerror: all is lost");
        let error = Error::from_refusal(&Refusal::Denied { role: "x".repeat(99_999) }).unwrap();
        assert!(error.to_string().len() < 1000);
    }

    #[test]
    fn messages_are_one_line() {
        let tried = vec![("a:1".into(), "x".into()), ("b:2".into(), "y".into())];
        let text = Error::Unreachable { tried }.to_string();
        assert_eq!(text, "no node is reachable: a:1 (x), b:2 (y)");
        let error = Error::Timeout { may_have_happened: true, last: None };
        assert_eq!(error.to_string(), "timed out: the write may or may not have happened");
        assert!(error.may_have_happened());
        let last = Some("a:1: gone".to_owned());
        let error = Error::Timeout { may_have_happened: true, last };
        let text = "timed out: a:1: gone; the write may or may not have happened";
        assert_eq!(error.to_string(), text);
    }
}
