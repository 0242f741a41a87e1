//! Certificates from an existing PKI, which carry no `quicraft://` identity.
//!
//! [`External`] is the parsed content of the PEM files that etcd's TLS flags refer to, and
//! [`ExternalKeyring`] reloads it when the files change. The rules are etcd's: a certificate with a
//! valid chain ([`crate::pki::chain`]) is accepted, unless its serial number is on the revocation
//! list or it has none of the allowed names.

use std::collections::BTreeSet;
use std::fs;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::sign::CertifiedKey;
use rustls::{CertificateError, Side};
use x509_parser::prelude::{CertificateRevocationList, FromDer, X509Certificate};

use super::hosts::verify_host;
#[cfg(feature = "server")]
use crate::lock::Mutex;
use crate::pki::chain::{self, Roots};
use crate::pki::{self, pem};
#[cfg(feature = "server")]
use crate::pki::{Stamp, id_of, serial_bytes};

/// The files of an existing PKI, and the names that it must have certified. All are optional.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ExternalFiles {
    /// This node's certificate, followed by any intermediate CAs. Used only with `key`.
    pub cert: Option<PathBuf>,
    /// The private key of `cert`, in PKCS#1, PKCS#8 or SEC1 format.
    pub key: Option<PathBuf>,
    /// The trusted CAs.
    pub ca: Option<PathBuf>,
    /// Certificate revocation lists (CRLs), in PEM or DER format.
    pub crl: Option<PathBuf>,
    /// If not empty, a certificate must have one of these common names.
    pub allowed_names: Vec<String>,
    /// If not empty, a certificate must be valid for one of these host names or IP addresses.
    pub allowed_hosts: Vec<String>,
}

/// A file of an existing PKI that cannot be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("cannot use {}: {reason}", path.display())]
pub struct ExternalError {
    path: PathBuf,
    reason: String,
}

/// The content of [`ExternalFiles`] at one point in time.
#[derive(Debug, Default)]
pub struct External {
    /// This node's certificate chain and key.
    pub key: Option<Arc<CertifiedKey>>,
    /// The trusted CAs.
    pub(super) roots: Option<Roots>,
    /// The revoked serial numbers, without leading zeros.
    revoked: BTreeSet<Vec<u8>>,
    files: ExternalFiles,
}

impl External {
    /// Reads and validates the files.
    ///
    /// # Errors
    /// If a file is unreadable or malformed, or the key does not belong to the certificate.
    pub fn load(files: &ExternalFiles) -> Result<External, ExternalError> {
        let pair = files.cert.as_deref().zip(files.key.as_deref());
        let key = pair.map(|(cert, key)| load_key(cert, key)).transpose()?;
        let trusted = files.ca.as_deref().map(load_certificates).transpose()?;
        let revoked = files.crl.as_deref().map(load_revoked).transpose()?.unwrap_or_default();
        Ok(External { key, roots: trusted.map(Roots::new), revoked, files: files.clone() })
    }

    /// Trusts these certificates for servers, ignoring any that are malformed.
    #[cfg(feature = "storage")]
    pub(super) fn trusting(trusted: Vec<CertificateDer<'static>>) -> External {
        External { roots: Some(Roots::new(trusted)), ..External::default() }
    }

    /// Verifies a client's chain against the trusted CAs, if there are any, and then applies
    /// [`External::check_allowed`] to it.
    ///
    /// # Errors
    /// The reason for rejecting the certificate.
    pub fn verify_client(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<(), rustls::Error> {
        if let Some(roots) = &self.roots {
            roots.verify(end_entity, intermediates, Side::Client, now)?;
        }
        intermediates.iter().try_for_each(|issuer| self.check_not_revoked(issuer))?;
        self.check_allowed(end_entity)
    }

    /// Verifies a server's chain like [`External::verify_client`], but not its host. Without
    /// trusted CAs, every chain is rejected.
    pub(super) fn verify_server(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<(), rustls::Error> {
        let roots = self.roots.as_ref().ok_or(CertificateError::UnknownIssuer)?;
        roots.verify(end_entity, intermediates, Side::Server, now)?;
        intermediates.iter().try_for_each(|issuer| self.check_not_revoked(issuer))?;
        self.check_allowed(end_entity)
    }

    /// Checks a certificate against the revocation lists and the allowed names.
    ///
    /// # Errors
    /// The reason for rejecting the certificate.
    pub fn check_allowed(&self, certificate: &CertificateDer<'_>) -> Result<(), rustls::Error> {
        self.check_not_revoked(certificate)?;
        let ExternalFiles { allowed_names, allowed_hosts, .. } = &self.files;
        let is_valid_for = |host: &String| verify_host(certificate, host).is_ok();
        let has_name = allowed_names.is_empty()
            || common_name(certificate).is_some_and(|name| allowed_names.contains(&name));
        if has_name && (allowed_hosts.is_empty() || allowed_hosts.iter().any(is_valid_for)) {
            return Ok(());
        }
        Err(CertificateError::ApplicationVerificationFailure.into())
    }

    /// Identifies the trusted CA of a verified chain by its key, which survives the CA's renewal.
    #[cfg(feature = "server")]
    pub fn authority_of(&self, chain: &[CertificateDer<'_>]) -> Option<String> {
        let (leaf, rest) = chain.split_first()?;
        let path = self.roots.as_ref()?.verify(leaf, rest, Side::Client, UnixTime::now()).ok()?;
        key_id(path.last()?)
    }

    /// Whether a CA from [`External::authority_of`] is still trusted.
    #[cfg(feature = "server")]
    pub(crate) fn trusts(&self, id: &str) -> bool {
        let mut trusted = self.roots.iter().flat_map(Roots::certificates);
        trusted.any(|der| key_id(der).is_some_and(|it| it == id))
    }

    /// A warning for each entry of the CA file that cannot issue certificates for one of `sides`.
    #[cfg(feature = "server")]
    pub(crate) fn unusable_issuers(&self, sides: &[Side]) -> Vec<String> {
        let Some((roots, path)) = self.roots.as_ref().zip(self.files.ca.as_deref()) else {
            return Vec::new();
        };
        let warning = |(position, der): (usize, &CertificateDer<'_>)| {
            let defect = |side: &Side| chain::issuer_defect(der, *side, UnixTime::now());
            let why = sides.iter().find_map(defect)?;
            let entry = pki::describe_entry(path, position, der);
            Some(format!("{entry} {why}: certificates that it has issued are rejected"))
        };
        (1..).zip(roots.certificates()).filter_map(warning).collect()
    }

    /// Checks the chain in the certificate file of `owner` against these CAs. A chain that leads to
    /// none of them passes, because the other side may trust other CAs.
    ///
    /// # Errors
    /// If the other side of a connection would reject the chain although it trusts its CA.
    #[cfg(feature = "server")]
    pub(crate) fn check_chain_of(&self, owner: &External, side: Side) -> Result<(), ExternalError> {
        let (Some(roots), Some(key), Some(path)) = (&self.roots, &owner.key, &owner.files.cert)
        else {
            return Ok(());
        };
        match roots.verify(&key.cert[0], &key.cert[1..], side, UnixTime::now()) {
            Ok(_) | Err(CertificateError::UnknownIssuer) => Ok(()),
            Err(error) => {
                let why = super::failure::defect(&error);
                let ca = self.files.ca.as_deref().unwrap_or(path).display();
                Err(unusable(path, format!("it {why}. Replace the certificate, or correct {ca}")))
            }
        }
    }

    /// Whether a revocation list has this serial number, which is given in hex.
    #[cfg(feature = "server")]
    pub(crate) fn lists_serial(&self, serial: &str) -> bool {
        self.revoked.contains(&serial_bytes(serial.trim_start_matches("00")))
    }

    fn check_not_revoked(&self, certificate: &[u8]) -> Result<(), CertificateError> {
        if self.revoked.is_empty() {
            return Ok(());
        }
        let (_, parsed) =
            X509Certificate::from_der(certificate).map_err(|_| CertificateError::BadEncoding)?;
        let is_revoked = self.revoked.contains(&parsed.serial.to_bytes_be());
        if is_revoked { Err(CertificateError::Revoked) } else { Ok(()) }
    }
}

/// The common name (CN) in a certificate's subject. Of several, the last applies, as in Go.
pub fn common_name(certificate: &[u8]) -> Option<String> {
    chain::common_name(certificate)
}

/// A digest of the fields of a certificate's `SubjectPublicKeyInfo`. The cluster stores it.
#[cfg(feature = "server")]
fn key_id(certificate: &[u8]) -> Option<String> {
    let (_, parsed) = X509Certificate::from_der(certificate).ok()?;
    let (_, key) = x509_parser::asn1_rs::Any::from_der(parsed.public_key().raw).ok()?;
    Some(id_of(key.data))
}

/// The serial number of a certificate in hex, and the start and end of its validity period in Unix
/// milliseconds.
#[cfg(feature = "server")]
pub(crate) fn serial_and_validity(certificate: &[u8]) -> Option<(String, [u64; 2])> {
    let (_, parsed) = X509Certificate::from_der(certificate).ok()?;
    let serial = parsed.raw_serial().iter().map(|byte| format!("{byte:02x}")).collect();
    let period = [parsed.validity().not_before, parsed.validity().not_after];
    Some((serial, period.map(|time| u64::try_from(time.timestamp()).unwrap_or(0) * 1000)))
}

/// The current content of [`ExternalFiles`].
#[cfg(feature = "server")]
#[derive(Debug)]
pub struct ExternalKeyring(Mutex<Loaded>);

#[cfg(feature = "server")]
#[derive(Debug)]
struct Loaded {
    external: Arc<External>,
    /// The state of the files just before they were loaded.
    stamp: Stamp,
    /// The reload error that was logged last.
    error: Option<ExternalError>,
}

#[cfg(feature = "server")]
impl ExternalKeyring {
    /// Loads the files for the first time.
    ///
    /// # Errors
    /// See [`External::load`].
    pub fn load(files: ExternalFiles) -> Result<ExternalKeyring, ExternalError> {
        let stamp = Stamp::of_files(files.paths());
        let external = Arc::new(External::load(&files)?);
        Ok(ExternalKeyring(Mutex::new(Loaded { external, stamp, error: None })))
    }

    /// Reloads the files if they have changed, and returns their content. While they are unusable,
    /// as they are halfway through a rotation, the previous content stays in use.
    pub fn current(&self) -> Arc<External> {
        let mut loaded = self.0.lock();
        let stamp = Stamp::of_files(loaded.external.files.paths());
        if stamp != loaded.stamp {
            match External::load(&loaded.external.files) {
                Ok(external) => {
                    let paths = external.files.paths().map(|path| path.display().to_string());
                    let paths = paths.collect::<Vec<_>>().join(", ");
                    tracing::info!("reloaded {paths}");
                    for warning in external.unusable_issuers(&[Side::Client]) {
                        tracing::warn!("{warning}");
                    }
                    *loaded = Loaded { external: Arc::new(external), stamp, error: None };
                }
                Err(error) if loaded.error.as_ref() == Some(&error) => {}
                Err(error) => {
                    tracing::warn!("{error}; the previous TLS files remain in use");
                    loaded.error = Some(error);
                }
            }
        }
        Arc::clone(&loaded.external)
    }
}

impl ExternalFiles {
    /// Whether the files can be loaded, and include a certificate with its key.
    pub fn has_usable_key(&self) -> bool {
        External::load(self).is_ok_and(|external| external.key.is_some())
    }

    /// The paths of the files that are configured.
    pub fn paths(&self) -> impl Iterator<Item = &Path> {
        [&self.cert, &self.key, &self.ca, &self.crl].into_iter().filter_map(Option::as_deref)
    }
}

/// Reads the certificates in a file, of which there is at least one.
pub(crate) fn load_certificates(
    path: &Path,
) -> Result<Vec<CertificateDer<'static>>, ExternalError> {
    load(path, pem::certificates)
}

fn load_key(cert: &Path, key: &Path) -> Result<Arc<CertifiedKey>, ExternalError> {
    let pair = pki::certified_key(load_certificates(cert)?, load(key, pem::private_key)?);
    pair.map(Arc::new).map_err(|error| match error {
        rustls::Error::InconsistentKeys(_) => {
            unusable(key, format!("it is not the key of {}", cert.display()))
        }
        _ => unusable(key, "the key must be RSA with 2048 to 8192 bits, ECDSA or Ed25519"),
    })
}

/// Reads the serial numbers in a file's revocation lists. As in etcd, the signature of a list is
/// not verified: the operator has chosen the file, and it can only withdraw access.
fn load_revoked(path: &Path) -> Result<BTreeSet<Vec<u8>>, ExternalError> {
    let mut der = read(path)?;
    if CertificateRevocationList::from_der(&der).is_err() {
        let lists = pem::revocation_lists(path, &der).map_err(|error| match error {
            pki::Error::Pem { .. } => {
                unusable(path, "it does not contain a revocation list in PEM or DER format")
            }
            error => invalid(path, error),
        })?;
        der = lists.iter().flat_map(|list| list.iter().copied()).collect();
    }

    let mut revoked = BTreeSet::new();
    let mut rest = &der[..];
    while !rest.trim_ascii().is_empty() {
        let (next, list) = CertificateRevocationList::from_der(rest).map_err(|_| {
            unusable(path, "it has other data after a revocation list in DER format")
        })?;
        revoked.extend(list.iter_revoked_certificates().map(|it| it.serial().to_bytes_be()));
        rest = next;
    }
    Ok(revoked)
}

/// Reads a file with a function of [`pem`].
fn load<T>(
    path: &Path,
    parse: fn(&Path, &[u8]) -> Result<T, pki::Error>,
) -> Result<T, ExternalError> {
    parse(path, &read(path)?).map_err(|error| invalid(path, error))
}

fn invalid(path: &Path, error: pki::Error) -> ExternalError {
    match error {
        pki::Error::Format { reason, .. } => unusable(path, reason),
        pki::Error::Pem { what, .. } => {
            unusable(path, format!("it contains no {what} in PEM format"))
        }
        error => unusable(path, error.to_string()),
    }
}

fn read(path: &Path) -> Result<Vec<u8>, ExternalError> {
    let mut content = Vec::new();
    fs::File::open(path)
        .and_then(|file| file.take(FILE_BYTES_MAX + 1).read_to_end(&mut content))
        .map_err(|error| unusable(path, error.to_string()))?;
    if content.len() as u64 > FILE_BYTES_MAX {
        return Err(unusable(path, "it is larger than 16 MiB"));
    }
    Ok(content)
}

pub(super) fn unusable(path: &Path, reason: impl Into<String>) -> ExternalError {
    ExternalError { path: path.to_owned(), reason: reason.into() }
}

const FILE_BYTES_MAX: u64 = 16 << 20;
