//! Closes a connection when the peer's certificate is no longer valid.
//!
//! The handshake verifies a certificate only once, but a connection may outlive the certificate or
//! the trust in its CA. [`while_valid`] then closes the connection, with a reason that the peer can
//! display.

use std::time::{Duration, SystemTime};

use quinn::Connection;
use rustls::pki_types::CertificateDer;
use tokio::time::sleep;

use super::endpoint::chain_of;
use crate::pki::Credentials;
use crate::proto::closing::Closing;
use crate::tls::{self, Keyring, Outlived};

impl Outlived {
    /// Closes the connection, and sends this reason to the peer.
    pub fn close(&self, connection: &Connection) {
        connection.close(Closing::CertificateInvalid.into(), self.to_string().as_bytes());
    }
}

/// Revalidates the peer's certificate. Returns the reason if the connection must be closed.
pub fn outlived(connection: &Connection, credentials: &Credentials) -> Option<Outlived> {
    tls::outlived(&chain_of(connection), credentials)
}

/// Completes when the peer's certificate is no longer valid.
pub async fn outlives(connection: &Connection, keyring: &Keyring) -> Outlived {
    chain_outlives(&chain_of(connection), keyring).await
}

/// Completes when a certificate chain is no longer valid. Never completes for an empty chain.
pub async fn chain_outlives(chain: &[CertificateDer<'_>], keyring: &Keyring) -> Outlived {
    let Ok(certificate) = tls::certificate(chain) else { return std::future::pending().await };
    let end = certificate.not_after + tls::LAST_SECOND;
    let mut judged = keyring.current();
    // The handshake may have used earlier credentials.
    let mut outlived = tls::outlived(chain, &judged);
    loop {
        if let Some(outlived) = outlived {
            return outlived;
        }
        let left = end.duration_since(SystemTime::now()).unwrap_or_default();
        tokio::select! {
            // Sleep in steps, because the machine may be suspended or its clock may be changed.
            () = sleep(left.min(LOOK_EVERY) + Duration::from_millis(1)) => {}
            () = keyring.changed(&judged) => {}
        }
        let current = keyring.current();
        outlived = tls::outlived_since(chain, &current, &judged);
        judged = current;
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
        outlived = outlives(connection, keyring) => {
            tracing::info!("closing a connection: {outlived}");
            outlived.close(connection);
        }
    }
}

/// The maximum interval between expiry checks, which bounds how long a clock change is missed.
const LOOK_EVERY: Duration = Duration::from_secs(600);
