//! Counts a port's failed handshakes by reason. These counters are the first sign of an expired
//! client certificate.

use std::io;

use crate::metrics::Counter;
use crate::quic::{self, Disconnect};

/// Thread-safe counters of failed handshakes, one per reason.
#[derive(Debug, Default)]
pub struct Handshakes([Counter; REASONS.len()]);

impl Handshakes {
    /// Counts a failed QUIC handshake.
    pub(crate) fn failed(&self, error: &quic::Error) {
        self.count(match error {
            quic::Error::TimedOut { .. } => TIMED_OUT,
            quic::Error::Disconnected {
                disconnect: Disconnect::RefusedHere { alert, .. }, ..
            } => REASONS.iter().position(|(_, known)| known.contains(alert)).unwrap_or(OTHER),
            _ => OTHER,
        });
    }

    /// Counts a failed TLS handshake over TCP.
    pub fn failed_tcp(&self, error: &io::Error) {
        let tls = error.get_ref().and_then(|error| error.downcast_ref::<rustls::Error>());
        self.count(match tls {
            Some(rustls::Error::InvalidCertificate(problem)) => {
                let alert = u8::from(rustls::AlertDescription::from(problem.clone()));
                REASONS.iter().position(|(_, known)| known.contains(&alert)).unwrap_or(OTHER)
            }
            Some(rustls::Error::NoCertificatesPresented) => NO_CERTIFICATE,
            None if error.kind() == io::ErrorKind::TimedOut => TIMED_OUT,
            _ => OTHER,
        });
    }

    /// The number of failed handshakes for each reason.
    pub fn counts(&self) -> impl Iterator<Item = (&'static str, u64)> {
        self.0.iter().zip(REASONS).map(|(count, (reason, _))| (reason, count.get()))
    }

    fn count(&self, reason: usize) {
        self.0[reason].add_shared(1);
    }
}

/// The failure reasons, each with its corresponding TLS alerts (RFC 8446, 6.2).
const REASONS: [(&str, &[u8]); 7] = [
    ("expired", &[45]),
    ("unknown_authority", &[48]),
    ("not_allowed", &[49]),
    ("bad_certificate", &[42, 43, 44, 46, 51]),
    ("no_certificate", &[116]),
    ("timed_out", &[]),
    ("other", &[]),
];
const NO_CERTIFICATE: usize = 4;
const TIMED_OUT: usize = 5;
const OTHER: usize = 6;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_handshake_is_counted_by_its_reason() {
        let handshakes = Handshakes::default();
        let invalid = rustls::Error::InvalidCertificate(rustls::CertificateError::Expired);
        handshakes.failed_tcp(&io::Error::other(invalid));
        handshakes.failed_tcp(&io::Error::other("reset"));
        handshakes.failed_tcp(&io::ErrorKind::TimedOut.into());
        let addr = ([127, 0, 0, 1], 1).into();
        for alert in [49, 200] {
            let disconnect = Disconnect::RefusedHere { alert, reason: String::new() };
            handshakes.failed(&quic::Error::Disconnected { addr, disconnect });
        }
        let counts: Vec<_> = handshakes.counts().filter(|&(_, count)| count > 0).collect();
        assert_eq!(counts, [("expired", 1), ("not_allowed", 1), ("timed_out", 1), ("other", 2)]);
    }
}
