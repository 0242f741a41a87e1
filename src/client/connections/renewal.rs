//! Automatically renews a client certificate that was issued for a join token.
//!
//! Only one connection attempts a renewal at a time. On failure, the old certificate stays in use.
//! A client with read-only files requests no certificate, because the cluster records each one.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::sleep;

use super::connection::Link;
use super::files::Files;
use super::response::Response;
use super::send_once::send_once;
use crate::pki::{self, Credentials};
use crate::proto::certificates::CertificateRequest;
use crate::proto::frame::FrameKind;
use crate::proto::inspect::AdminRequest;
use crate::quic::Keyring;

/// Renews the certificate whenever it is due, for the lifetime of the connection.
pub(in crate::client) async fn run(files: Option<Arc<Files>>, keyring: Keyring, link: Arc<Link>) {
    let Some(files) = files else { return std::future::pending().await };
    loop {
        let old = keyring.current();
        let Some(public_key) = old.renewable_key() else { return std::future::pending().await };
        let certificate = old.certificate();
        let left = certificate.renewal_in();
        if !left.is_zero() {
            // Sleep in steps, because the monotonic clock stops while the machine is suspended.
            sleep(left.min(CHECK_INTERVAL)).await;
        } else if !pki::is_writable(&files.certs, &files.name) {
            if certificate.expires_in_days().is_some() {
                let (name, dir) = (&files.name, files.certs.display());
                tracing::warn!("cannot renew the certificate of {name}: {dir} is not writable");
            }
            sleep(certificate.renewal_retry_delay()).await;
        } else if let Err(why) = renew(&files, &keyring, &old, &link, public_key).await {
            let name = &files.name;
            tracing::warn!("cannot renew the certificate of {name}: {why}");
            sleep(certificate.renewal_retry_delay()).await;
        }
    }
}

/// Requests a new certificate from the connected node and installs it.
async fn renew(
    files: &Files,
    keyring: &Keyring,
    old: &Credentials,
    link: &Link,
    public_key: Vec<u8>,
) -> Result<(), String> {
    let _renewing = files.renewing.lock().await;
    files.reload(keyring);
    if !keyring.current().same_as(old) {
        // Another connection or process has already renewed the certificate.
        return Ok(());
    }
    let request = AdminRequest::Certificates(CertificateRequest::Renew { public_key });
    let what = "a certificate renewal request";
    let response = send_once(link, FrameKind::Inspect, &request, what).await;
    let response = response.map_err(|error| error.to_string())?;
    let Response::Report(new) = response else {
        return Err("no certificate in response".to_owned());
    };
    let [(_, authorities), (_, certificate)] = &new[..] else {
        return Err("the response is incomplete".to_owned());
    };
    let replaced = pki::replace(&files.certs, &files.name, authorities, certificate);
    replaced.map_err(|error| error.to_string())?;
    files.reload(keyring);
    if keyring.current().same_as(old) {
        Err("the new certificate is not usable".to_owned())
    } else {
        Ok(())
    }
}

const CHECK_INTERVAL: Duration = Duration::from_secs(600);
