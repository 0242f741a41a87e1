//! Loads a client's certificate files and reloads them when they change, because a client may
//! outlive its certificate.

use std::path::{Path, PathBuf};

use tokio::sync::Mutex as WaitingMutex;

use crate::client::Error;
use crate::lock::Mutex;
use crate::pki::{Credentials, Stamp};
use crate::quic::Keyring;
use crate::text::counted;

/// The location and state of the certificate files.
#[derive(Debug)]
pub(in crate::client) struct Files {
    pub(in crate::client) certs: PathBuf,
    pub(in crate::client) name: String,
    /// The metadata of the certificate files when they were last loaded, to detect changes.
    seen: Mutex<Stamp>,
    /// A lock held by the connection that is renewing the certificate, so that only one does.
    pub(in crate::client) renewing: WaitingMutex<()>,
}

impl Files {
    pub(in crate::client) fn open(certs: &Path, name: &str) -> Result<(Credentials, Files), Error> {
        let seen = Mutex::new(Stamp::of(certs, name));
        let credentials = Credentials::load(certs, name)
            .map_err(|error| Error::Credentials(error.to_string()))?;
        let certs = certs.to_owned();
        let name = name.to_owned();
        Ok((credentials, Files { certs, name, seen, renewing: WaitingMutex::default() }))
    }

    /// Reloads the files if they have changed. Invalid files leave the old credentials in use.
    pub(in crate::client) fn reload(&self, keyring: &Keyring) {
        let found = Stamp::of(&self.certs, &self.name);
        let mut seen = self.seen.lock();
        if *seen == found {
            return;
        }
        // A partially written file changes again when complete, which triggers another reload.
        *seen = found;
        match Credentials::load(&self.certs, &self.name) {
            Ok(credentials) => {
                log_warnings(&credentials);
                keyring.replace(credentials);
            }
            Err(error) => tracing::warn!("cannot reload the certificates: {error}"),
        }
    }
}

/// Logs a warning for each CA certificate that was ignored, and if the certificate expires soon.
pub(in crate::client) fn log_warnings(credentials: &Credentials) {
    for line in credentials.ignored_authorities() {
        tracing::warn!("{line}");
    }
    if let Some(days) = credentials.certificate().expires_in_days() {
        let who = credentials.identity().name();
        let advice = credentials.certificate().renewal_advice();
        tracing::warn!("the certificate of {who} expires in {}: {advice}", counted(days, "day"));
    }
}
