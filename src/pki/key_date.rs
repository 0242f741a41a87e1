//! The date of a node's private key, which orders the keys that one node name has had.
//!
//! A member revokes all certificates with its name that were issued before the date of its own key.
//! A renewal for the same key keeps the date, so an old key never retires a newer one, however
//! recently it was certified. Certificates from external CAs and earlier releases have no date.
//!
//! The date is part of the subject key identifier, whose format is up to the CA (RFC 5280 4.2.1.2):
//!
//! | Bytes | Content |
//! |---|---|
//! | 8 | Unix milliseconds, big-endian |
//! | 12 | The start of the public key's SHA-256 digest, which distinguishes this format |

use rcgen::CustomExtension;
use x509_parser::prelude::{FromDer, ParsedExtension, X509Certificate};

use super::{Credentials, token_digest};

impl Credentials {
    /// The date of the private key, in Unix milliseconds. A date after the certificate's own, as
    /// earlier releases may have left it, is ignored, because it would revoke this certificate too.
    pub(crate) fn key_date_ms(&self) -> Option<u64> {
        let issued_ms = self.certificate().earliest_issue_ms();
        read(&self.key.cert[0]).filter(|date_ms| *date_ms <= issued_ms)
    }
}

/// The certificate extension that records the date of a key.
pub(super) fn extension(date_ms: u64, public_key: &[u8]) -> CustomExtension {
    const SUBJECT_KEY_IDENTIFIER: [u64; 4] = [2, 5, 29, 14];
    const OCTET_STRING: u8 = 4;
    let identifier = identifier(date_ms, public_key);
    let content = [&[OCTET_STRING, identifier.len() as u8], &identifier[..]].concat();
    CustomExtension::from_oid_content(&SUBJECT_KEY_IDENTIFIER, content)
}

/// Reads the date from a DER-encoded certificate.
pub(super) fn read(certificate: &[u8]) -> Option<u64> {
    let (_, x509) = X509Certificate::from_der(certificate).ok()?;
    let found = x509.iter_extensions().find_map(|it| match it.parsed_extension() {
        ParsedExtension::SubjectKeyIdentifier(identifier) => Some(identifier.0),
        _ => None,
    })?;
    let date_ms = u64::from_be_bytes(*found.first_chunk()?);
    (found == identifier(date_ms, &x509.public_key().subject_public_key.data)).then_some(date_ms)
}

fn identifier(date_ms: u64, public_key: &[u8]) -> Vec<u8> {
    [&date_ms.to_be_bytes(), &token_digest(public_key)[..12]].concat()
}
