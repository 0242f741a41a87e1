//! Describes failed TLS handshakes in sentences. "It" is the other side of the connection.

use std::io;

use rustls::{AlertDescription as Alert, CertificateError, Error};

use crate::pki::chain::ChainError;

/// Says why a handshake failed, for a message such as `cannot connect to ADDRESS: ...`.
pub fn describe(error: &Error) -> String {
    match error {
        Error::InvalidCertificate(error) => format!("its certificate {}", defect(error)),
        Error::AlertReceived(alert) => describe_alert(*alert),
        Error::NoCertificatesPresented => "it presented no certificate".to_owned(),
        Error::InvalidMessage(_) => "it does not use TLS: check the URL's scheme".to_owned(),
        Error::PeerIncompatible(_) => describe_alert(Alert::ProtocolVersion),
        Error::NoApplicationProtocol => describe_alert(Alert::NoApplicationProtocol),
        Error::General(text) => text.clone(),
        _ => "it violated the TLS protocol".to_owned(),
    }
}

/// Like [`describe`], for the I/O error of a TLS stream.
pub fn describe_io(error: &io::Error) -> String {
    let tls = error.get_ref().and_then(|inner| inner.downcast_ref());
    tls.map_or_else(|| error.to_string(), describe)
}

/// Like [`describe`], if only the alert that this side sent is known. Returns `None` unless the
/// alert is about a certificate.
pub(crate) fn describe_sent_alert(alert: u8) -> Option<String> {
    let error = match Alert::from(alert) {
        Alert::CertificateRequired => return Some(describe(&Error::NoCertificatesPresented)),
        Alert::AccessDenied => {
            return Some("the name in its certificate is not allowed".to_owned());
        }
        Alert::UnknownCA | Alert::DecryptError => CertificateError::UnknownIssuer,
        Alert::CertificateExpired => CertificateError::Expired,
        Alert::CertificateRevoked => CertificateError::Revoked,
        Alert::UnsupportedCertificate => CertificateError::InvalidPurpose,
        Alert::BadCertificate | Alert::CertificateUnknown => CertificateError::BadEncoding,
        _ => return None,
    };
    Some(describe(&error.into()))
}

/// What is wrong with a certificate, as the predicate of a sentence.
pub(super) fn defect(error: &CertificateError) -> String {
    use CertificateError as E;
    if let Some(error) = ChainError::of(error) {
        return error.to_string();
    }
    let text = match error {
        E::UnknownIssuer | E::BadSignature => "was not signed by a trusted CA",
        E::Expired | E::ExpiredContext { .. } | E::NotValidYet | E::NotValidYetContext { .. } => {
            "has expired or is not valid yet"
        }
        E::Revoked => "is on the revocation list",
        E::ApplicationVerificationFailure => "has none of the allowed common names or host names",
        E::InvalidPurpose | E::InvalidPurposeContext { .. } => {
            "lacks the extended key usage for this side of a connection (serverAuth or clientAuth)"
        }
        E::NotValidForNameContext { expected, presented } => {
            let hosts: String = presented.join(", ").escape_debug().take(HOSTS_CHARS_MAX).collect();
            let hosts = if hosts.is_empty() { "no subject alternative name" } else { &hosts };
            return format!("is not valid for {} (it lists {hosts})", expected.to_str());
        }
        E::NotValidForName => "is not valid for the host that was dialed",
        _ => "is malformed, violates a constraint of its CA, or uses an unsupported algorithm",
    };
    text.to_owned()
}

fn describe_alert(alert: Alert) -> String {
    let text = match alert {
        Alert::CertificateRequired => "it requires a client certificate",
        Alert::UnknownCA => "it does not trust the CA of our certificate",
        Alert::CertificateExpired => "it reports that our certificate has expired",
        Alert::CertificateRevoked => "it reports that our certificate was revoked",
        Alert::BadCertificate
        | Alert::UnsupportedCertificate
        | Alert::CertificateUnknown
        | Alert::DecryptError
        | Alert::AccessDenied => "it rejected our certificate",
        Alert::ProtocolVersion | Alert::HandshakeFailure | Alert::InsufficientSecurity => {
            "it supports none of our TLS versions or cipher suites"
        }
        Alert::NoApplicationProtocol => "it uses a different application protocol",
        other => return format!("it aborted the handshake with TLS alert {}", u8::from(other)),
    };
    text.to_owned()
}

const HOSTS_CHARS_MAX: usize = 200;
