//! Dial errors, and their classification for retries.

use std::fmt;
use std::time::Duration;

use crate::client::Error;
use crate::proto::client::ClusterFingerprint;
use crate::proto::handshake::Versions;
use crate::quic::{self, Disconnect, Rejection};

/// The node to which a request must be sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::client) enum Target {
    /// The leader, or any node that may know the leader.
    Leader,
    /// Any node.
    Any,
    /// Only the node with this ID.
    Node(u64),
}

/// Why a node could not be reached.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(in crate::client) struct DialError {
    pub(in crate::client) address: String,
    pub(in crate::client) reason: String,
    /// Whether either side rejected a certificate, so that retrying this node is futile.
    pub(in crate::client) certificate_error: bool,
    /// Whether the node rejected our certificate, as every other node will.
    pub(in crate::client) our_certificate_rejected: bool,
    /// Whether the dial timed out without any response.
    pub(in crate::client) silent: bool,
    /// Whether the host reported that nothing is listening on the port.
    pub(in crate::client) closed: bool,
    /// Set if the node is not the expected one or is incompatible, so that a retry is futile.
    pub(in crate::client) mismatch: Option<Mismatch>,
}

/// Why this client cannot use a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::client) enum Mismatch {
    /// No member has this ID.
    NoMember(u64),
    /// The node supports only these protocol versions.
    Versions(Versions),
    /// A different node than the expected one responded.
    Node { expected: String, found: String },
    /// The node belongs to a different cluster than the one this client uses.
    Cluster(Box<ForeignCluster>),
}

/// A cluster that differs from the one this client is already connected to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::client) struct ForeignCluster {
    pub(in crate::client) mark: ClusterFingerprint,
    /// The names of the foreign cluster's members.
    pub(in crate::client) found: String,
    /// The names of the members that this client knows.
    pub(in crate::client) known: String,
}

impl DialError {
    pub(in crate::client) fn unreachable(
        address: impl Into<String>,
        reason: impl Into<String>,
    ) -> DialError {
        let address = address.into();
        let reason = reason.into();
        DialError { address, reason, ..DialError::default() }
    }

    fn mismatch(address: &str, reason: impl Into<String>, mismatch: Mismatch) -> DialError {
        DialError { mismatch: Some(mismatch), ..DialError::unreachable(address, reason) }
    }

    /// The dial timed out without any response.
    pub(in crate::client) fn silent(address: &str) -> DialError {
        DialError { silent: true, ..DialError::unreachable(address, "timed out") }
    }

    pub(in crate::client) fn no_member(node_id: u64) -> DialError {
        let node = format!("node {node_id}");
        let reason = "not a member of the cluster";
        DialError::mismatch(&node, reason, Mismatch::NoMember(node_id))
    }

    /// A different node than the expected one responded.
    pub(in crate::client) fn wrong_node(
        address: &str,
        expected: String,
        found: String,
    ) -> DialError {
        let reason = format!("it is {found}, not {expected}");
        DialError::mismatch(address, reason, Mismatch::Node { expected, found })
    }

    /// The node that responded belongs to a different cluster.
    pub(in crate::client) fn foreign_cluster(address: &str, foreign: ForeignCluster) -> DialError {
        let reason = format!("it belongs to another cluster, with members {}", foreign.found);
        DialError::mismatch(address, reason, Mismatch::Cluster(Box::new(foreign)))
    }

    /// How long to wait before dialing the address again.
    pub(in crate::client) fn backoff(&self) -> Duration {
        match self.mismatch {
            Some(Mismatch::Versions(_) | Mismatch::Cluster(_)) => MISMATCH_BACKOFF,
            _ if self.silent => TIMEOUT_BACKOFF,
            _ => DOWN_BACKOFF,
        }
    }

    /// Whether the request must fail instead of trying another node. One node that was replaced or
    /// has an expired certificate does not prevent trying the other nodes.
    pub(in crate::client) fn is_final(&self, to: Target) -> bool {
        match to {
            Target::Node(_) => self.is_permanent(),
            Target::Leader | Target::Any => self.our_certificate_rejected,
        }
    }

    /// Converts to the error for a request that is addressed to this specific node.
    pub(in crate::client) fn into_error(self) -> Error {
        let DialError { address, reason, certificate_error, mismatch, .. } = self;
        match mismatch {
            Some(Mismatch::NoMember(node_id)) => Error::NoSuchNode { node_id },
            Some(Mismatch::Versions(theirs)) => Error::OtherVersions { address, theirs },
            Some(Mismatch::Node { expected, found }) => {
                Error::WrongNode { address, asked: expected, found }
            }
            Some(Mismatch::Cluster(foreign)) => {
                let ForeignCluster { found, known, .. } = *foreign;
                Error::OtherCluster { address, found, known }
            }
            None if certificate_error => Error::Rejected { address, reason },
            None => Error::Unreachable { tried: vec![(address, reason)] },
        }
    }

    /// Whether the failure is permanent, so that retrying this node is futile.
    pub(in crate::client) fn is_permanent(&self) -> bool {
        self.certificate_error || self.mismatch.is_some()
    }

    pub(in crate::client) fn is_foreign_cluster(&self) -> bool {
        matches!(self.mismatch, Some(Mismatch::Cluster(_)))
    }

    /// Combines the errors for all IP addresses of a host name. A permanent failure takes
    /// precedence, because it is more informative than an unreachable address.
    pub(in crate::client) fn combine(address: &str, errors: Vec<DialError>) -> DialError {
        if let Some(error) = errors.iter().find(|error| error.is_permanent()) {
            return error.clone();
        }
        let silent = errors.iter().any(|error| error.silent);
        let closed = !errors.is_empty() && errors.iter().all(|error| error.closed);
        let mut reasons: Vec<String> = errors.into_iter().map(|error| error.reason).collect();
        reasons.dedup();
        DialError { silent, closed, ..DialError::unreachable(address, reasons.join("; ")) }
    }

    pub(in crate::client) fn from_quic(address: &str, error: &quic::Error) -> DialError {
        let (reason, certificate_error, our_certificate_rejected) = match error {
            quic::Error::NothingListening { .. } => {
                let reason = "nothing is listening";
                return DialError { closed: true, ..DialError::unreachable(address, reason) };
            }
            quic::Error::TimedOut { .. } => return DialError::silent(address),
            quic::Error::Rejected {
                rejection: Rejection::WrongNode { expected, found }, ..
            } => {
                let expected = format!("node {expected}");
                let found = format!("node {found}");
                return DialError::wrong_node(address, expected, found);
            }
            quic::Error::Rejected { rejection, .. } => (rejection.to_string(), true, false),
            quic::Error::Lost(Disconnect::OtherVersions(theirs))
            | quic::Error::Disconnected { disconnect: Disconnect::OtherVersions(theirs), .. } => {
                let reason = theirs.disagreement("the node", "this client");
                return DialError::mismatch(address, reason, Mismatch::Versions(*theirs));
            }
            quic::Error::Disconnected { disconnect, .. } | quic::Error::Lost(disconnect) => {
                let is_final = is_final(disconnect);
                (disconnect.to_string(), is_final, is_final)
            }
            other => (other.to_string(), false, false),
        };
        DialError {
            certificate_error,
            our_certificate_rejected,
            ..DialError::unreachable(address, reason)
        }
    }
}

impl fmt::Display for DialError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.address, self.reason)
    }
}

/// The redial delay after a failure, which keeps waiting requests from causing a dial storm.
const DOWN_BACKOFF: Duration = Duration::from_millis(50);
/// The redial delay after a timeout. It is long because each attempt may cost another timeout.
const TIMEOUT_BACKOFF: Duration = Duration::from_secs(1);
/// The redial delay for an incompatible node: long enough to check all other nodes meanwhile.
const MISMATCH_BACKOFF: Duration = Duration::from_secs(5);

fn is_final(disconnect: &Disconnect) -> bool {
    matches!(
        disconnect,
        Disconnect::CertificateMissing
            | Disconnect::CertificateForeign
            | Disconnect::CertificateExpired
            | Disconnect::CertificateNotAllowed
            | Disconnect::CertificateRevoked
            | Disconnect::CertificateBad { .. }
            | Disconnect::WrongPort
    )
}
