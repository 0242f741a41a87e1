//! Dial errors, and their classification for retries.

use std::fmt;
use std::time::Duration;

use crate::client::Error;
use crate::proto::client::ClusterFingerprint;
use crate::proto::closing::Closing;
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
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct DialError {
    pub(crate) address: String,
    pub(crate) cause: Cause,
    pub(in crate::client) reason: String,
    /// Whether every other node will fail in the same way, as after it rejected our certificate.
    pub(in crate::client) is_cluster_wide: bool,
}

/// The class of a [`DialError`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Cause {
    /// The host reported that nothing is listening on the port.
    NothingListening,
    /// The dial timed out without any response.
    TimedOut,
    /// An etcd port responded with this HTTP status instead of upgrading the connection.
    Http(u16),
    /// The node has as many connections as it allows.
    Full,
    /// One side rejected the other's credentials.
    Rejected,
    /// The cluster has revoked this client's certificate.
    Revoked,
    /// No member has this ID.
    NoMember(u64),
    /// The node supports only these protocol versions.
    Versions(Versions),
    /// A different node than the expected one responded.
    Node {
        expected: String,
        found: String,
    },
    /// The node belongs to a different cluster than the one this client uses.
    Cluster(Box<ForeignCluster>),
    Other,
}

/// An [`Error`] with the failed dials that caused it, which its public variants hold only as text.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("{error}")]
pub(crate) struct DetailedError {
    pub(crate) error: Error,
    pub(crate) dials: Vec<DialError>,
}

impl From<Error> for DetailedError {
    fn from(error: Error) -> DetailedError {
        DetailedError { error, dials: Vec::new() }
    }
}

#[cfg(feature = "server")]
impl DetailedError {
    /// Whether the cluster has revoked this client's certificate.
    pub(crate) fn is_revoked(&self) -> bool {
        self.error.denial() == Some(crate::proto::client::Denial::Revoked)
            || self.dials.iter().any(|dial| dial.cause == Cause::Revoked)
    }
}

/// A cluster that differs from the one this client is already connected to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ForeignCluster {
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
        DialError::new(&address.into(), reason, Cause::Other)
    }

    pub(crate) fn new(address: &str, reason: impl Into<String>, cause: Cause) -> DialError {
        DialError { address: address.into(), cause, reason: reason.into(), is_cluster_wide: false }
    }

    pub(super) fn nothing_listening(address: &str) -> DialError {
        DialError::new(address, "nothing is listening", Cause::NothingListening)
    }

    /// The dial timed out without any response.
    pub(in crate::client) fn silent(address: &str) -> DialError {
        DialError::new(address, "timed out", Cause::TimedOut)
    }

    /// The name server has not responded in time.
    pub(in crate::client) fn unresolved(address: &str) -> DialError {
        DialError::new(address, "the DNS lookup timed out", Cause::TimedOut)
    }

    pub(in crate::client) fn no_member(node_id: u64) -> DialError {
        let node = format!("node {node_id}");
        let reason = "not a member of the cluster";
        DialError::new(&node, reason, Cause::NoMember(node_id))
    }

    /// A different node than the expected one responded.
    pub(in crate::client) fn wrong_node(
        address: &str,
        expected: String,
        found: String,
    ) -> DialError {
        let reason = format!("it is {found}, not {expected}");
        DialError::new(address, reason, Cause::Node { expected, found })
    }

    /// The node that responded belongs to a different cluster.
    pub(in crate::client) fn foreign_cluster(address: &str, foreign: ForeignCluster) -> DialError {
        let reason = format!("it belongs to another cluster, with members {}", foreign.found);
        DialError::new(address, reason, Cause::Cluster(Box::new(foreign)))
    }

    /// How long to wait before dialing the address again.
    pub(in crate::client) fn backoff(&self) -> Duration {
        match self.cause {
            Cause::Versions(_) | Cause::Cluster(_) => MISMATCH_BACKOFF,
            Cause::TimedOut => TIMEOUT_BACKOFF,
            _ => DOWN_BACKOFF,
        }
    }

    /// Whether the request must fail instead of trying another node. One node that was replaced or
    /// has an expired certificate does not prevent trying the other nodes.
    pub(in crate::client) fn is_final(&self, to: Target) -> bool {
        match to {
            Target::Node(_) => self.is_permanent(),
            Target::Leader | Target::Any => self.is_cluster_wide,
        }
    }

    /// Converts to the error for a request that is addressed to this specific node.
    pub(in crate::client) fn into_error(self) -> Error {
        let DialError { address, reason, cause, .. } = self;
        match cause {
            Cause::NoMember(node_id) => Error::NoSuchNode { node_id },
            Cause::Versions(theirs) => Error::OtherVersions { address, theirs },
            Cause::Node { expected, found } => Error::WrongNode { address, asked: expected, found },
            Cause::Cluster(foreign) => {
                let ForeignCluster { found, known, .. } = *foreign;
                Error::OtherCluster { address, found, known }
            }
            Cause::Rejected | Cause::Revoked => Error::Rejected { address, reason },
            _ => Error::Unreachable { tried: vec![(address, reason)] },
        }
    }

    /// Whether the failure is permanent, so that retrying this node is futile.
    pub(in crate::client) fn is_permanent(&self) -> bool {
        use Cause::{Full, Http, NothingListening, Other, TimedOut};
        !matches!(self.cause, NothingListening | TimedOut | Http(_) | Full | Other)
    }

    pub(in crate::client) fn is_foreign_cluster(&self) -> bool {
        matches!(self.cause, Cause::Cluster(_))
    }

    /// Combines the errors for all IP addresses of a host name. A permanent failure takes
    /// precedence, because it is more informative than an unreachable address.
    pub(in crate::client) fn combine(address: &str, errors: Vec<DialError>) -> DialError {
        if let Some(error) = errors.iter().find(|error| error.is_permanent()) {
            return error.clone();
        }
        let is_closed = |error: &DialError| error.cause == Cause::NothingListening;
        let cause = if errors.iter().any(|error| error.cause == Cause::TimedOut) {
            Cause::TimedOut
        } else if !errors.is_empty() && errors.iter().all(is_closed) {
            Cause::NothingListening
        } else if errors.iter().any(|error| error.cause == Cause::Full) {
            Cause::Full
        } else {
            Cause::Other
        };
        let mut reasons: Vec<String> = errors.into_iter().map(|error| error.reason).collect();
        reasons.dedup();
        DialError::new(address, reasons.join("; "), cause)
    }

    pub(in crate::client) fn from_quic(address: &str, error: &quic::Error) -> DialError {
        match error {
            quic::Error::NothingListening { .. } => DialError::nothing_listening(address),
            quic::Error::TimedOut { .. } => DialError::silent(address),
            quic::Error::Rejected {
                rejection: Rejection::WrongNode { expected, found }, ..
            } => {
                DialError::wrong_node(address, format!("node {expected}"), format!("node {found}"))
            }
            quic::Error::Rejected { rejection, .. } => {
                DialError::new(address, rejection.to_string(), Cause::Rejected)
            }
            quic::Error::Lost(Disconnect::OtherVersions(theirs))
            | quic::Error::Disconnected { disconnect: Disconnect::OtherVersions(theirs), .. } => {
                let reason = theirs.disagreement("the node", "this client");
                DialError::new(address, reason, Cause::Versions(*theirs))
            }
            quic::Error::Disconnected { disconnect, .. } | quic::Error::Lost(disconnect) => {
                let error = DialError::new(address, disconnect.to_string(), cause_of(disconnect));
                DialError { is_cluster_wide: error.is_permanent(), ..error }
            }
            other => DialError::unreachable(address, other.to_string()),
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

/// Classifies the reason for which a node closed the connection.
fn cause_of(disconnect: &Disconnect) -> Cause {
    match disconnect {
        Disconnect::CertificateRevoked => Cause::Revoked,
        Disconnect::CertificateMissing
        | Disconnect::CertificateForeign
        | Disconnect::CertificateExpired
        | Disconnect::CertificateNotAllowed
        | Disconnect::CertificateBad { .. }
        | Disconnect::WrongPort => Cause::Rejected,
        Disconnect::Busy => Cause::Full,
        Disconnect::Closed { code, .. } if *code == Closing::TooManyConnections as u64 => {
            Cause::Full
        }
        _ => Cause::Other,
    }
}
