//! Certificates from an existing PKI, which carry no `quicraft://` identity.
//!
//! [`External`] is the parsed content of the PEM files that etcd's TLS flags refer to, and
//! [`ExternalKeyring`] reloads it when the files change. The rules are etcd's: any certificate that
//! chains to a trusted CA is accepted, unless its serial number is on the revocation list or it has
//! none of the allowed names.

use std::collections::BTreeSet;
use std::fs;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustls::client::verify_server_cert_signed_by_trust_anchor;
use rustls::crypto::aws_lc_rs::default_provider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, PrivateKeyDer, UnixTime};
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use rustls::sign::CertifiedKey;
use rustls::{CertificateError, RootCertStore, Side};
use x509_parser::prelude::{CertificateRevocationList, FromDer, X509Certificate};

use super::hosts::verify_host;
use super::{ALGORITHMS, openssl_defaults};
#[cfg(feature = "server")]
use crate::lock::Mutex;
#[cfg(feature = "server")]
use crate::pki::{Stamp, chains_to, id_of, serial_bytes};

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
    pub roots: Option<Arc<RootCertStore>>,
    /// Verifies that a client certificate chains to `roots`.
    pub(super) authorities: Option<Arc<dyn ClientCertVerifier>>,
    /// The certificates of `roots`.
    trusted: Vec<CertificateDer<'static>>,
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
        let ca = files.ca.as_deref();
        let trusted = ca.map(load_certificates).transpose()?.unwrap_or_default();
        let (roots, authorities) = ca.map(|ca| trust(ca, &trusted)).transpose()?.unzip();
        let revoked = files.crl.as_deref().map(load_revoked).transpose()?.unwrap_or_default();
        Ok(External { key, roots, authorities, trusted, revoked, files: files.clone() })
    }

    /// Trusts these certificates for servers, ignoring any that are malformed.
    #[cfg(feature = "storage")]
    pub(super) fn trusting(mut trusted: Vec<CertificateDer<'static>>) -> External {
        let mut roots = RootCertStore::empty();
        trusted.retain(|certificate| roots.add(certificate.clone()).is_ok());
        External { roots: Some(Arc::new(roots)), trusted, ..External::default() }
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
        if let Some(authorities) = &self.authorities {
            match openssl_defaults::verify(
                end_entity,
                intermediates,
                &self.trusted,
                Side::Client,
                now,
            ) {
                Some(verified) => verified?,
                None => authorities.verify_client_cert(end_entity, intermediates, now).map(drop)?,
            }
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
        match openssl_defaults::verify(end_entity, intermediates, &self.trusted, Side::Server, now)
        {
            Some(verified) => verified?,
            None => {
                let (leaf, all) = (ParsedCertificate::try_from(end_entity)?, ALGORITHMS.all);
                verify_server_cert_signed_by_trust_anchor(&leaf, roots, intermediates, now, all)?;
            }
        }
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
        let parsed: Vec<_> =
            chain.iter().filter_map(|it| X509Certificate::from_der(it).ok()).collect();
        let is_named =
            |subject: &[u8]| parsed.iter().any(|(_, it)| it.issuer().as_raw().ends_with(subject));
        let anchors = self.roots.as_ref()?.roots.iter().zip(&self.trusted);
        let named: Vec<_> = anchors.filter(|(anchor, _)| is_named(&anchor.subject)).collect();
        let (anchor, _) =
            named.iter().find(|(_, der)| named.len() == 1 || chains_to(der, chain))?;
        Some(id_of(&anchor.subject_public_key_info))
    }

    /// Whether a CA from [`External::authority_of`] is still trusted.
    #[cfg(feature = "server")]
    pub(crate) fn trusts(&self, id: &str) -> bool {
        let mut anchors = self.roots.iter().flat_map(|store| &store.roots);
        anchors.any(|anchor| id_of(&anchor.subject_public_key_info) == id)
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
    let (_, parsed) = X509Certificate::from_der(certificate).ok()?;
    let name = parsed.subject().iter_common_name().last()?.as_str().ok()?;
    (!name.is_empty()).then(|| name.to_owned())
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

fn load_key(cert: &Path, key: &Path) -> Result<Arc<CertifiedKey>, ExternalError> {
    let chain = load_certificates(cert)?;
    let content = read(key)?;
    let der = PrivateKeyDer::from_pem_slice(&content).map_err(|_| {
        not_pem(key, &content, "it contains no unencrypted private key in PEM format")
    })?;
    let signer = default_provider().key_provider.load_private_key(der).map_err(|_| {
        unusable(key, "the key must be RSA with 2048 to 8192 bits, ECDSA or Ed25519")
    })?;
    // rustls can compare the keys only for X.509 v3 certificates, which servers need not have.
    let first = chain[0].clone();
    let (_, leaf) = X509Certificate::from_der(&first)
        .map_err(|_| unusable(cert, "its first certificate is malformed"))?;
    if signer.public_key().is_some_and(|public| public.as_ref() != leaf.public_key().raw) {
        return Err(unusable(key, format!("it is not the key of {}", cert.display())));
    }
    Ok(Arc::new(CertifiedKey::new(chain, signer)))
}

fn trust(
    path: &Path,
    certificates: &[CertificateDer<'static>],
) -> Result<(Arc<RootCertStore>, Arc<dyn ClientCertVerifier>), ExternalError> {
    let mut roots = RootCertStore::empty();
    for certificate in certificates {
        roots
            .add(certificate.clone())
            .map_err(|_| unusable(path, "it contains a malformed certificate"))?;
    }
    let roots = Arc::new(roots);
    let provider = Arc::new(default_provider());
    let verifier = WebPkiClientVerifier::builder_with_provider(roots.clone(), provider).build();
    Ok((roots, verifier.map_err(|error| unusable(path, error.to_string()))?))
}

/// Reads the certificates in a file, of which there is at least one.
fn load_certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, ExternalError> {
    let content = read(path)?;
    let found: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&content).collect();
    let found = found.ok().filter(|found| !found.is_empty());
    found.ok_or_else(|| {
        not_pem(path, &content, "it does not contain valid certificates in PEM format")
    })
}

/// The error for a file that cannot be parsed: how to convert it, or else `reason`.
fn not_pem(path: &Path, content: &[u8], reason: &str) -> ExternalError {
    unusable(path, crate::pki::conversion_advice(path, content).as_deref().unwrap_or(reason))
}

/// Reads the serial numbers in a file's revocation lists. As in etcd, the signature of a list is
/// not verified: the operator has chosen the file, and it can only withdraw access.
fn load_revoked(path: &Path) -> Result<BTreeSet<Vec<u8>>, ExternalError> {
    let malformed = || unusable(path, "it does not contain a revocation list in PEM or DER format");
    let content = read(path)?;
    let lists: Result<Vec<_>, _> = CertificateRevocationListDer::pem_slice_iter(&content).collect();
    let mut lists = lists.map_err(|_| malformed())?;
    if lists.is_empty() {
        lists.push(content.into());
    }
    let mut revoked = BTreeSet::new();
    for der in &lists {
        let (_, list) = CertificateRevocationList::from_der(der).map_err(|_| malformed())?;
        revoked.extend(list.iter_revoked_certificates().map(|it| it.serial().to_bytes_be()));
    }
    Ok(revoked)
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
