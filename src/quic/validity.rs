//! Closes a connection when the peer's certificate is no longer valid.
//!
//! The handshake verifies a certificate only once, but a connection may outlive the certificate or
//! the trust in its CA. [`while_valid`] then closes the connection, with a reason that the peer can
//! display.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use quinn::Connection;
use rustls::pki_types::CertificateDer;
use tokio::time::sleep;

use super::endpoint::chain_of;
use crate::pki::Credentials;
use crate::proto::closing::Closing;
use crate::tls::{self, CertificateInvalid, Keyring};

impl CertificateInvalid {
    /// Closes the connection, and sends this reason to the peer.
    pub fn close(&self, connection: &Connection) {
        connection.close(Closing::CertificateInvalid.into(), self.to_string().as_bytes());
    }
}

/// Revalidates the peer's certificate. Returns the reason if the connection must be closed.
pub fn revalidate(
    connection: &Connection,
    credentials: &Credentials,
) -> Option<CertificateInvalid> {
    tls::revalidate(&chain_of(connection), credentials)
}

/// Completes when the peer's certificate is no longer valid.
pub async fn invalidated(connection: &Connection, keyring: &Keyring) -> CertificateInvalid {
    chain_invalidated(&chain_of(connection), keyring).await
}

/// Completes when a certificate chain is no longer valid. Never completes for an empty chain.
pub async fn chain_invalidated(
    chain: &[CertificateDer<'_>],
    keyring: &Keyring,
) -> CertificateInvalid {
    let verified = keyring.current();
    // Check once now, because the trusted CAs may have changed since the handshake.
    if let Some(reason) = tls::revalidate(chain, &verified) {
        return reason;
    }
    invalidated_since(chain, keyring, verified).await
}

/// Like [`chain_invalidated`], for a chain that has been verified with these credentials.
pub(crate) async fn invalidated_since(
    chain: &[CertificateDer<'_>],
    keyring: &Keyring,
    mut verified: Arc<Credentials>,
) -> CertificateInvalid {
    let Ok(certificate) = tls::certificate(chain) else { return std::future::pending().await };
    let end = certificate.not_after + tls::LAST_SECOND;
    loop {
        let left = end.duration_since(SystemTime::now()).unwrap_or_default();
        tokio::select! {
            // Sleep in steps, because the machine may be suspended or its clock may be changed.
            () = sleep(left.min(CHECK_INTERVAL) + Duration::from_millis(1)) => {}
            () = keyring.changed(&verified) => {}
        }
        let current = keyring.current();
        if let Some(reason) = tls::revalidate_since(chain, &current, &verified) {
            return reason;
        }
        verified = current;
    }
}

/// Runs `work`, and closes the connection if the peer's certificate becomes invalid first.
pub async fn while_valid(
    connection: &Connection,
    keyring: &Keyring,
    work: impl Future<Output = ()>,
) {
    tokio::select! {
        () = work => {}
        reason = invalidated(connection, keyring) => {
            tracing::info!("closing a connection: {reason}");
            reason.close(connection);
        }
    }
}

/// The maximum interval between expiry checks, which bounds how long a clock change is missed.
const CHECK_INTERVAL: Duration = Duration::from_secs(600);
