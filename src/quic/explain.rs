//! Classifies why a connection was closed.
//!
//! Converts quinn's errors to a [`Disconnect`], which callers can match on and whose message an
//! operator can act on. TLS alerts are identified by number (RFC 8446, 6.2), never by text.

use quinn::{ConnectionError, StoppedError, VarInt, WriteError};

use super::Error;
use crate::proto::closing::Closing;
use crate::proto::handshake::Versions;
use crate::{text, tls};

/// Why a connection was closed or was never established.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Disconnect {
    /// No packet arrived within the idle timeout.
    #[error("timed out: the peer is down, paused or partitioned")]
    TimedOut,
    /// The peer no longer knows the connection: it has restarted, or its idle timeout has expired.
    #[error("the peer has restarted or timed out")]
    Restarted,
    /// The peer requires a certificate and received none.
    #[error("refused: the peer requires a certificate")]
    CertificateMissing,
    /// The peer does not trust the CA that issued our certificate.
    #[error("refused: our certificate was not signed by the peer's CA")]
    CertificateForeign,
    /// Our certificate has expired or is not valid yet.
    #[error("refused: our certificate has expired or is not valid yet")]
    CertificateExpired,
    /// Our certificate is valid, but is not allowed on that port.
    #[error(
        "refused: our certificate is not allowed on that port (it belongs to another cluster, or \
         is a client certificate on the peer port)"
    )]
    CertificateNotAllowed,
    /// Our certificate was revoked.
    #[error(
        "refused: our certificate was revoked. `quicraft token client NAME` or, with ca.key, \
         `quicraft cert renew NAME --new-key` issues a new one. For a node, see `quicraft manual \
         membership.md#replace-a-node`"
    )]
    CertificateRevoked,
    /// The peer considers our certificate corrupt or unsupported.
    #[error("refused: our certificate was not accepted (TLS alert {alert})")]
    CertificateBad {
        /// The TLS alert.
        alert: u8,
    },
    /// TLS on this side rejected the peer.
    #[error("refused by this side: {reason}")]
    RefusedHere {
        /// The TLS alert that was sent to the peer.
        alert: u8,
        /// The reason reported by TLS.
        reason: String,
    },
    /// The port serves a different protocol (ALPN mismatch).
    #[error("refused: wrong port (each node has a client port and a peer port)")]
    WrongPort,
    /// The peer is not accepting more connections.
    #[error("refused: the peer is not accepting more connections")]
    Busy,
    /// The two sides have no protocol version in common.
    #[error("{}", .0.disagreement("the peer", "this side"))]
    OtherVersions(Versions),
    /// The peer's application closed the connection.
    #[error("closed by the peer with code {code}{reason}")]
    Closed {
        /// The application-defined close code.
        code: u64,
        /// The peer's reason, escaped and truncated. Either empty or starts with a separator.
        reason: String,
    },
    /// This side closed the connection.
    #[error("closed locally")]
    ClosedHere,
    /// Any other TLS or QUIC error.
    #[error("protocol error: {0}")]
    Protocol(String),
}

/// Classifies why a connection was closed.
pub fn explain(error: &ConnectionError) -> Disconnect {
    match error {
        ConnectionError::TimedOut => Disconnect::TimedOut,
        ConnectionError::Reset => Disconnect::Restarted,
        ConnectionError::LocallyClosed => Disconnect::ClosedHere,
        ConnectionError::ApplicationClosed(close) => match Versions::at_start_of(&close.reason) {
            Ok(theirs) if close.error_code == Closing::VersionMismatch.into() => {
                Disconnect::OtherVersions(theirs)
            }
            _ => {
                let code = close.error_code.into_inner();
                Disconnect::Closed { code, reason: reason_suffix(&close.reason) }
            }
        },
        ConnectionError::ConnectionClosed(close) => refusal(u64::from(close.error_code))
            .unwrap_or_else(|| {
                Disconnect::Protocol(format!(
                    "{}{}",
                    close.error_code,
                    reason_suffix(&close.reason)
                ))
            }),
        ConnectionError::TransportError(failed) => match alert(u64::from(failed.code)) {
            Some(alert) => {
                let reported = || text::sanitize_fragment(&failed.reason);
                let reason = tls::describe_sent_alert(alert).unwrap_or_else(reported);
                Disconnect::RefusedHere { alert, reason }
            }
            None => Disconnect::Protocol(text::sanitize_fragment(&error.to_string())),
        },
        ConnectionError::VersionMismatch | ConnectionError::CidsExhausted => {
            Disconnect::Protocol(error.to_string())
        }
    }
}

/// Interprets the transport error code with which the peer closed the connection.
fn refusal(code: u64) -> Option<Disconnect> {
    const CONNECTION_REFUSED: u64 = 2;
    if code == CONNECTION_REFUSED {
        return Some(Disconnect::Busy);
    }
    let alert = alert(code)?;
    Some(match alert {
        116 => Disconnect::CertificateMissing,
        48 | 51 => Disconnect::CertificateForeign,
        45 => Disconnect::CertificateExpired,
        49 => Disconnect::CertificateNotAllowed,
        44 => Disconnect::CertificateRevoked,
        42 | 43 | 46 => Disconnect::CertificateBad { alert },
        120 => Disconnect::WrongPort,
        _ => return None,
    })
}

/// Extracts the TLS alert from a QUIC error code, if it contains one (RFC 9001, 4.8).
fn alert(code: u64) -> Option<u8> {
    const CRYPTO: u64 = 0x100;
    u8::try_from(code.checked_sub(CRYPTO)?).ok()
}

/// Sanitizes a peer's close reason and formats it as a message suffix.
fn reason_suffix(reason: &[u8]) -> String {
    match reason {
        [] => String::new(),
        _ => format!(": {}", text::sanitize_fragment(&String::from_utf8_lossy(reason))),
    }
}

/// Converts the result of quinn's `SendStream::stopped` to the result of writing the stream.
///
/// # Errors
/// If the stream ended before the peer received all data.
pub(super) fn stop_outcome(end: Result<Option<VarInt>, StoppedError>) -> Result<(), Error> {
    match end {
        Ok(None) => Ok(()),
        Ok(Some(code)) => Err(Error::StreamEnded { code: code.into_inner() }),
        Err(StoppedError::ConnectionLost(lost)) => Err(Error::Lost(explain(&lost))),
        Err(StoppedError::ZeroRttRejected) => Err(Error::Truncated),
    }
}

pub(super) fn write_error(error: WriteError) -> Error {
    match error {
        WriteError::ConnectionLost(lost) => Error::Lost(explain(&lost)),
        WriteError::Stopped(code) => Error::StreamEnded { code: code.into_inner() },
        // Neither error can occur: nothing else closes the stream, and 0-RTT is disabled.
        WriteError::ClosedStream | WriteError::ZeroRttRejected => Error::Truncated,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_close_reason_is_escaped_and_truncated() {
        let close = |reason: &[u8]| {
            let error_code = 3_u32.into();
            let reason = reason.to_vec().into();
            let close = quinn::ApplicationClose { error_code, reason };
            explain(&ConnectionError::ApplicationClosed(close)).to_string()
        };
        assert_eq!(close(b""), "closed by the peer with code 3");
        let forged = close(b"bye\x1b[2J\n2026-01-01T00:00:00Z ERROR n1 lost all");
        assert!(forged.ends_with(r": bye\u{1b}[2J\n2026-01-01T00:00:00Z ERROR n1 lost all"));
        assert!(close(&[b'x'; 100_000]).len() < 400);
    }
}
