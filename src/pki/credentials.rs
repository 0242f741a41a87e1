//! The certificates and key that one end of a connection needs for mutual TLS.
//!
//! [`Credentials`] are validated when they are loaded, so a wrong CA, a mismatched key or an
//! expired certificate is reported here rather than at the first handshake. Each [`Error`]
//! identifies the file and suggests a fix.

use std::fmt;
use std::path::Path;
use std::sync::Arc;
use std::time::SystemTime;

use aws_lc_rs::hmac;
use rustls::crypto::aws_lc_rs::default_provider;
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, PrivateKeyDer, UnixTime};
use rustls::sign::CertifiedKey;
use rustls::{CertificateError, InconsistentKeys, Side};
use x509_parser::prelude::{FromDer, X509Certificate};
use x509_parser::time::ASN1Time;

use super::chain::{ChainError, issuer_defect};
use super::files::{REVOCATION_LISTS, check_key_mode, read, replace_file_or_link};
use super::{CA_CERT_FILE, Certificate, Error, Identity, Problem, Subject, Trust, pem};
use crate::text;

#[cfg(feature = "server")]
use crate::proto::users::Revocations;
use crate::unix_time::unix_time;

/// A certificate, its private key, and the trusted CAs.
#[derive(Clone)]
pub struct Credentials {
    pub(super) identity: Identity,
    certificate: Certificate,
    pub(super) authorities: Vec<Certificate>,
    /// The encoded certificates of `authorities`.
    pub(super) roots: Vec<CertificateDer<'static>>,
    left_out: Vec<String>,
    pub(crate) trust: Trust,
    pub(crate) key: Arc<CertifiedKey>,
    pub(super) secret: hmac::Key,
}

impl Credentials {
    /// Loads `ca.crt`, `NAME.crt`, `NAME.key` and the optional revocation lists in `crl.pem` from
    /// `dir`, and validates them against each other and the clock. During a CA rotation, `ca.crt`
    /// may contain several CAs; see [`Credentials::ignored_authorities`].
    ///
    /// # Errors
    /// [`Error`] if a file is missing, unreadable or corrupt, the key is readable by others, or the
    /// certificate belongs to another cluster, has expired, or is not yet valid.
    pub fn load(dir: &Path, name: &str) -> Result<Credentials, Error> {
        super::check_name(name)?;
        let files = Files {
            authorities: &dir.join(CA_CERT_FILE),
            certificate: &dir.join(format!("{name}.crt")),
            key: &dir.join(format!("{name}.key")),
            lists: &dir.join(REVOCATION_LISTS),
        };
        let authorities = read(
            files.authorities,
            "create the cluster's CA with `quicraft cert init`, or copy it from the machine where \
             it was created",
        )?;
        let hint = format!(
            "issue it with `quicraft cert node {name} --host HOST` or `quicraft cert client \
             {name}`"
        );
        let certificate = read(files.certificate, &hint)?;
        check_key_mode(files.key, &hint)?;
        let lists = match files.lists.try_exists() {
            Ok(false) => Vec::new(),
            Ok(true) | Err(_) => {
                let content = read(files.lists, "the file was deleted while in use")?;
                pem::revocation_lists(files.lists, &content)?
            }
        };
        files.parse(&authorities, &certificate, &read(files.key, &hint)?, lists)
    }

    /// Creates credentials from the PEM contents of the three files. Error messages refer to them
    /// as `<authorities>`, `<certificate>` and `<key>`.
    ///
    /// # Errors
    /// [`Error`] if the certificate is corrupt, from another cluster, expired, or not yet valid.
    pub fn from_pem(
        authorities: impl AsRef<[u8]>,
        certificate: impl AsRef<[u8]>,
        key: impl AsRef<[u8]>,
    ) -> Result<Credentials, Error> {
        let authorities = authorities.as_ref();
        let certificate = certificate.as_ref();
        Files::in_memory().parse(authorities, certificate, key.as_ref(), Vec::new())
    }

    /// Creates credentials from rustls types. `chain` starts with the node or client certificate.
    ///
    /// # Errors
    /// As [`Credentials::from_pem`].
    pub fn from_der(
        authorities: Vec<CertificateDer<'static>>,
        chain: Vec<CertificateDer<'static>>,
        key: PrivateKeyDer<'static>,
    ) -> Result<Credentials, Error> {
        Files::in_memory().check(authorities, chain, key, Vec::new())
    }

    /// Assembles credentials without the validation that [`Credentials::load`] performs.
    pub(crate) fn assemble(
        roots: &[CertificateDer<'static>],
        chain: Vec<CertificateDer<'static>>,
        key: PrivateKeyDer<'static>,
    ) -> Result<Credentials, rustls::Error> {
        let bad = || rustls::Error::General("not a node or client certificate".to_owned());
        let der = chain.first().ok_or(rustls::Error::NoCertificatesPresented)?;
        let certificate = Certificate::parse(der).map_err(|_| bad())?;
        let Subject::Leaf(identity) = certificate.subject.clone() else { return Err(bad()) };
        let authorities = roots.iter().flat_map(|root| Certificate::parse(root)).collect();
        let secret = hmac::Key::new(hmac::HMAC_SHA256, key.secret_der());
        let key = Arc::new(certified_key(chain, key)?);
        let trust = Trust::new(roots.to_vec());
        let left_out = Vec::new();
        let roots = roots.to_vec();
        Ok(Credentials { identity, certificate, authorities, roots, left_out, trust, key, secret })
    }

    /// Derives a secret for `purpose` from the private key. The secret is stable across restarts,
    /// and cannot be computed without the key.
    pub fn derive_secret(&self, purpose: &[u8]) -> [u8; 32] {
        let tag = hmac::sign(&self.secret, purpose);
        *tag.as_ref().first_chunk().expect("SHA-256 yields 32 bytes")
    }

    /// The node or client identity in the certificate.
    pub fn identity(&self) -> &Identity {
        &self.identity
    }

    /// The node or client certificate.
    pub fn certificate(&self) -> &Certificate {
        &self.certificate
    }

    /// When the certificate expires.
    pub fn not_after(&self) -> SystemTime {
        self.certificate.not_after
    }

    /// The trusted CA certificates.
    pub fn authorities(&self) -> &[Certificate] {
        &self.authorities
    }

    /// A warning for each certificate in the CA bundle that was ignored because it has expired, is
    /// not yet valid, or is not a CA certificate, and for each ignored revocation list.
    pub fn ignored_authorities(&self) -> &[String] {
        &self.left_out
    }

    /// Returns a copy that also rejects the certificates that the cluster has revoked.
    #[cfg(feature = "server")]
    pub(crate) fn revoking(&self, revocations: Arc<Revocations>) -> Credentials {
        let trust = Trust { revocations, ..self.trust.clone() };
        Credentials { trust, ..self.clone() }
    }

    /// Whether both credentials have the same certificates, CAs and revocation lists.
    pub fn same_as(&self, others: &Credentials) -> bool {
        self.key.cert == others.key.cert
            && self.roots == others.roots
            && self.left_out == others.left_out
            && self.trust.lists == others.trust.lists
    }

    /// Verifies that a chain leads to a trusted CA and is currently valid.
    pub(crate) fn verify_chain(&self, chain: &[CertificateDer<'_>]) -> Result<(), rustls::Error> {
        let [leaf, rest @ ..] = chain else { return Err(rustls::Error::NoCertificatesPresented) };
        self.trust.verify_chain(leaf, rest, UnixTime::now())
    }

    /// The public key, if the certificate is eligible for automatic renewal.
    pub(crate) fn renewable_key(&self) -> Option<Vec<u8>> {
        self.certificate().is_auto_renewed().then(|| self.public_key())
    }

    /// The certificate of the intermediate CA that issued this certificate, if any.
    #[cfg(feature = "server")]
    pub(crate) fn signer(&self) -> Option<&[u8]> {
        self.key.cert.get(1).map(|der| &der[..])
    }

    pub(super) fn public_key(&self) -> Vec<u8> {
        let own = X509Certificate::from_der(&self.key.cert[0]);
        own.expect("the certificate was validated on load").1.public_key().raw.to_vec()
    }
}

/// Omits the private key.
impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Credentials")
            .field("certificate", &self.certificate)
            .finish_non_exhaustive()
    }
}

/// The file paths to report in errors, or placeholders for in-memory credentials.
struct Files<'a> {
    authorities: &'a Path,
    certificate: &'a Path,
    key: &'a Path,
    lists: &'a Path,
}

impl Files<'_> {
    fn in_memory() -> Files<'static> {
        Files {
            authorities: Path::new("<authorities>"),
            certificate: Path::new("<certificate>"),
            key: Path::new("<key>"),
            lists: Path::new("<revocation lists>"),
        }
    }

    fn parse(
        &self,
        authorities: &[u8],
        chain: &[u8],
        key: &[u8],
        lists: Vec<CertificateRevocationListDer<'static>>,
    ) -> Result<Credentials, Error> {
        let chain = pem::certificates(self.certificate, chain)?;
        let key = pem::private_key(self.key, key)?;
        self.check(pem::certificates(self.authorities, authorities)?, chain, key, lists)
    }

    /// Validates and assembles credentials.
    fn check(
        &self,
        authorities: Vec<CertificateDer<'static>>,
        chain: Vec<CertificateDer<'static>>,
        key: PrivateKeyDer<'static>,
        lists: Vec<CertificateRevocationListDer<'static>>,
    ) -> Result<Credentials, Error> {
        let at = |problem| Error::Certificate { path: self.certificate.to_owned(), problem };
        let certificate = Certificate::parse(chain.first().ok_or_else(|| at(Problem::Encoding))?);
        let certificate = certificate.map_err(at)?;
        certificate.identity().map_err(at)?;
        // Check the CAs first: if they have expired, renewing the certificate would not help.
        let (roots, mut left_out) = self.trusted(authorities)?;
        check_validity(&certificate, self.certificate)?;
        let mut credentials =
            Credentials::assemble(&roots, chain, key).map_err(|error| match error {
                rustls::Error::InconsistentKeys(_) => Error::KeyMismatch {
                    certificate: self.certificate.to_owned(),
                    key: self.key.to_owned(),
                },
                _ => Error::Pem { path: self.key.to_owned(), what: "usable private key" },
            })?;
        let has_lists = !lists.is_empty();
        let bad = |_| Error::Pem { path: self.lists.to_owned(), what: "revocation list" };
        credentials.trust.set_lists(lists).map_err(bad)?;
        // During a rotation, a list may belong to the other CA.
        if has_lists && roots.len() == 1 {
            let foreign = credentials.trust.foreign_lists(&credentials.key.cert);
            left_out.extend(foreign.into_iter().map(|position| {
                let path = self.lists.display();
                format!(
                    "revocation list {position} in {path} is not signed by the CA: it is ignored"
                )
            }));
        }
        credentials.verify_chain(&credentials.key.cert).map_err(|error| match error {
            rustls::Error::InvalidCertificate(CertificateError::Revoked) => {
                Error::Revoked { path: self.certificate.to_owned() }
            }
            rustls::Error::InvalidCertificate(error) if let Some(why) = ChainError::of(&error) => {
                Error::Format { path: self.certificate.to_owned(), reason: format!("it {why}") }
            }
            _ => Error::Foreign {
                path: self.certificate.to_owned(),
                authority: self.authorities.to_owned(),
                left_out: left_out.iter().map(|line| format!("; {line}")).collect(),
            },
        })?;
        Ok(Credentials { left_out, ..credentials })
    }

    /// Returns the currently valid CAs (at least one), and a warning for each ignored certificate.
    fn trusted(
        &self,
        found: Vec<CertificateDer<'static>>,
    ) -> Result<(Vec<CertificateDer<'static>>, Vec<String>), Error> {
        let path = self.authorities;
        let mut good = Vec::new();
        let mut left_out = Vec::new();
        let mut first = None;
        for (position, der) in (1..).zip(found) {
            let entry = describe_entry(path, position, &der);
            let Err(error) = check_authority(&der, path) else {
                // The verifier reports this defect for each chain that depends on the CA.
                let defect = issuer_defect(&der, Side::Client, UnixTime::now());
                left_out.extend(defect.map(|why| format!("{entry} {why}: it is not trusted")));
                good.push(der);
                continue;
            };
            let why = match &error {
                Error::Expired { not_after, .. } => format!("expired on {not_after}"),
                Error::NotYetValid { not_before, .. } => format!("is not valid until {not_before}"),
                Error::Certificate { problem, .. } => problem.to_string(),
                other => other.to_string(),
            };
            left_out.push(format!("{entry} {why}: it is not trusted"));
            first.get_or_insert(error);
        }
        let none = || Error::Pem { path: path.to_owned(), what: "certificate" };
        if good.is_empty() { Err(first.unwrap_or_else(none)) } else { Ok((good, left_out)) }
    }
}

/// Identifies a certificate of a CA file in a message, by its position (from 1) and its subject.
pub(crate) fn describe_entry(path: &Path, position: usize, der: &[u8]) -> String {
    let subject = X509Certificate::from_der(der).map(|(_, x509)| x509.subject().to_string());
    let subject = subject.map(|it| format!(" ({})", text::sanitize_fragment(&it)));
    format!("certificate {position} in {}{}", path.display(), subject.unwrap_or_default())
}

/// Pairs a chain with its private key. rustls would compare the keys only for the certificates that
/// webpki accepts.
///
/// # Errors
/// [`rustls::Error::InconsistentKeys`] if they do not match, or another error for an unusable key.
pub(crate) fn certified_key(
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
) -> Result<CertifiedKey, rustls::Error> {
    let signer = default_provider().key_provider.load_private_key(key)?;
    let leaf = chain.first().and_then(|der| X509Certificate::from_der(der).ok());
    let (_, leaf) = leaf.ok_or(CertificateError::BadEncoding)?;
    if signer.public_key().is_some_and(|public| public.as_ref() != leaf.public_key().raw) {
        return Err(InconsistentKeys::KeyMismatch.into());
    }
    Ok(CertifiedKey::new(chain, signer))
}

pub(super) fn check_authority(der: &[u8], path: &Path) -> Result<(), Error> {
    let at = |problem| Error::Certificate { path: path.to_owned(), problem };
    let certificate = Certificate::parse(der).map_err(at)?;
    match certificate.subject {
        Subject::Authority { .. } => check_validity(&certificate, path),
        Subject::Leaf(_) => Err(at(Problem::Kind {
            expected: "a CA certificate",
            found: "a node or client certificate",
        })),
    }
}

pub(super) fn check_validity(certificate: &Certificate, path: &Path) -> Result<(), Error> {
    let now = SystemTime::now();
    if now > certificate.not_after {
        let not_after = date(certificate.not_after);
        return Err(Error::Expired { path: path.to_owned(), not_after });
    }
    if now < certificate.not_before {
        let not_before = date(certificate.not_before);
        return Err(Error::NotYetValid { path: path.to_owned(), not_before });
    }
    Ok(())
}

/// Formats a time in UTC for a message.
fn date(moment: SystemTime) -> String {
    let seconds = unix_time(moment).as_secs();
    let time = i64::try_from(seconds).ok().and_then(|s| ASN1Time::from_timestamp(s).ok());
    time.map_or_else(|| "an unknown date".to_owned(), |time| time.to_string())
}

/// Installs a renewed certificate of client `name` and the CA bundle in `dir`. The key is
/// unchanged, so a concurrent reader always finds a matching certificate and key.
///
/// # Errors
/// [`Error`] if the new files do not match the key, or cannot be written.
pub(crate) fn replace(
    dir: &Path,
    name: &str,
    authorities: &[u8],
    certificate: &[u8],
) -> Result<(), Error> {
    let key = read(&dir.join(format!("{name}.key")), "the file was deleted while in use")?;
    Credentials::from_pem(authorities, certificate, key)?;
    for (file, content) in
        [(CA_CERT_FILE.to_owned(), authorities), (format!("{name}.crt"), certificate)]
    {
        let path = dir.join(file);
        if read(&path, "the file was deleted while in use")? != content {
            replace_file_or_link(&path, 0o644, content)?;
        }
    }
    Ok(())
}
