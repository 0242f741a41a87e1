//! Hot-reloadable credentials, and the checks that close connections whose peer certificate is no
//! longer valid.

use std::fmt;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use rustls::pki_types::CertificateDer;
use rustls::{CertificateError, Error};
use tokio::sync::watch;

use crate::pki::{Certificate, Credentials, Subject};

/// The current credentials of a process, shared by all its connections and by all clones.
#[derive(Clone, Debug)]
pub struct Keyring(Arc<watch::Sender<Arc<Credentials>>>);

impl Keyring {
    pub fn new(credentials: Credentials) -> Keyring {
        Keyring(Arc::new(watch::Sender::new(Arc::new(credentials))))
    }

    pub fn current(&self) -> Arc<Credentials> {
        Arc::clone(&self.0.borrow())
    }

    pub fn replace(&self, credentials: Credentials) {
        self.0.send_replace(Arc::new(credentials));
    }

    /// Completes once the current credentials differ from `seen`.
    pub async fn changed(&self, seen: &Arc<Credentials>) {
        let mut watched = self.0.subscribe();
        // Cannot fail, because `self` owns the channel's sender.
        let _ = watched.wait_for(|now| !Arc::ptr_eq(now, seen)).await;
    }
}

/// Why the peer certificate of an established connection is no longer valid.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CertificateInvalid {
    /// The peer's certificate has expired. `advice` says how to replace it.
    Expired { name: String, advice: String },
    /// The peer's certificate was revoked.
    Revoked { name: String },
    /// The CA that issued the peer's certificate is no longer trusted.
    Untrusted { name: String },
}

impl fmt::Display for CertificateInvalid {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            CertificateInvalid::Expired { name, advice } => {
                write!(f, "the certificate of {name} has expired: {advice}")
            }
            CertificateInvalid::Revoked { name } => {
                write!(f, "the certificate of {name} was revoked")
            }
            CertificateInvalid::Untrusted { name } => {
                write!(f, "the CA that issued the certificate of {name} is no longer trusted")
            }
        }
    }
}

/// Revalidates a peer's certificate chain against these credentials. Returns the reason if the
/// connection must be closed.
pub fn revalidate(
    chain: &[CertificateDer<'_>],
    credentials: &Credentials,
) -> Option<CertificateInvalid> {
    let (certificate, name) = owner(chain)?;
    let is_trusted = match credentials.verify_chain(chain) {
        Err(Error::InvalidCertificate(CertificateError::Revoked)) => {
            return Some(CertificateInvalid::Revoked { name });
        }
        verified => verified.is_ok(),
    };
    // Expiry also fails chain verification, but has a more specific message.
    let reason = expired_or_revoked(&certificate, credentials, name.clone());
    reason.or_else(|| (!is_trusted).then_some(CertificateInvalid::Untrusted { name }))
}

/// Like [`revalidate`], for a chain that was valid under the earlier credentials `verified`. Skips
/// signature checks if the CAs are unchanged, as a revocation revalidates all connections at once.
pub fn revalidate_since(
    chain: &[CertificateDer<'_>],
    credentials: &Credentials,
    verified: &Credentials,
) -> Option<CertificateInvalid> {
    if !credentials.trust.has_authorities_of(&verified.trust) {
        return revalidate(chain, credentials);
    }
    let (certificate, name) = owner(chain)?;
    expired_or_revoked(&certificate, credentials, name)
}

fn expired_or_revoked(
    certificate: &Certificate,
    credentials: &Credentials,
    name: String,
) -> Option<CertificateInvalid> {
    if SystemTime::now() >= certificate.not_after + LAST_SECOND {
        return Some(CertificateInvalid::Expired { name, advice: certificate.renewal_advice() });
    }
    credentials.trust.has_revoked(certificate).then_some(CertificateInvalid::Revoked { name })
}

fn owner(chain: &[CertificateDer<'_>]) -> Option<(Certificate, String)> {
    let certificate = super::certificate(chain).ok()?;
    let name = match &certificate.subject {
        Subject::Leaf(identity) => identity.name().to_owned(),
        Subject::Authority { cluster } => cluster.clone(),
    };
    Some((certificate, name))
}

/// The time until a certificate expires.
pub fn time_left(certificate: &Certificate) -> Duration {
    let end = certificate.not_after + LAST_SECOND;
    end.duration_since(SystemTime::now()).unwrap_or_default()
}

/// Added to `not_after` to get the real expiry: a certificate is valid through its last second.
pub const LAST_SECOND: Duration = Duration::from_secs(1);
