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
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, PrivateKeyDer, UnixTime};
use rustls::sign::CertifiedKey;
use rustls::{CertificateError, RootCertStore};
use x509_parser::prelude::{FromDer, X509Certificate};
use x509_parser::time::ASN1Time;

use super::files::{
    REVOCATION_LISTS, certificates_in, check_key_mode, parse_certificates, parse_lists, read,
    replace_file_or_link,
};
use super::{CA_CERT_FILE, Certificate, Error, Identity, Problem, Subject, Trust};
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
            Ok(true) | Err(_) => parse_lists(files.lists)?,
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
        Files::in_memory().check(authorities.into_iter().map(Some), chain, key, Vec::new())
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
        let mut store = RootCertStore::empty();
        let mut authorities = Vec::new();
        for root in roots {
            store.add(root.clone())?;
            authorities.extend(Certificate::parse(root));
        }
        let secret = hmac::Key::new(hmac::HMAC_SHA256, key.secret_der());
        let key = Arc::new(CertifiedKey::from_der(chain, key, &default_provider())?);
        let trust = Trust::new(store, Vec::new())?;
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
        let chain = parse_certificates(self.certificate, chain)?;
        let bad = |_| Error::Pem { path: self.key.to_owned(), what: "private key" };
        let key = PrivateKeyDer::from_pem_slice(key).map_err(bad)?;
        self.check(certificates_in(authorities).into_iter(), chain, key, lists)
    }

    /// Validates and assembles credentials. A `None` in `authorities` is an unparsable CA.
    fn check(
        &self,
        authorities: impl Iterator<Item = Option<CertificateDer<'static>>>,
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
        if !lists.is_empty() {
            let mut store = RootCertStore::empty();
            let is_rotating = roots.len() > 1;
            store.add_parsable_certificates(roots);
            let bad = |_| Error::Pem { path: self.lists.to_owned(), what: "revocation list" };
            credentials.trust = Trust::new(store, lists).map_err(bad)?;
            // During a rotation, a list may belong to the other CA.
            let foreign = credentials.trust.lists.foreign_to(&credentials.key.cert);
            left_out.extend(foreign.filter(|_| !is_rotating).map(|position| {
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
        found: impl Iterator<Item = Option<CertificateDer<'static>>>,
    ) -> Result<(Vec<CertificateDer<'static>>, Vec<String>), Error> {
        let path = self.authorities;
        let mut good = Vec::new();
        let mut left_out = Vec::new();
        let mut first = None;
        for (position, der) in (1..).zip(found) {
            let damaged =
                || Error::Certificate { path: path.to_owned(), problem: Problem::Encoding };
            let checked =
                der.as_ref().ok_or_else(damaged).and_then(|der| check_authority(der, path));
            let Err(error) = checked else {
                good.extend(der);
                continue;
            };
            let whose = der.and_then(|der| title(&der)).unwrap_or_default();
            let why = match &error {
                Error::Expired { not_after, .. } => format!("expired on {not_after}"),
                Error::NotYetValid { not_before, .. } => format!("is not valid until {not_before}"),
                Error::Certificate { problem, .. } => problem.to_string(),
                other => other.to_string(),
            };
            let path = path.display();
            left_out
                .push(format!("certificate {position} in {path}{whose} {why}: it is not trusted"));
            first.get_or_insert(error);
        }
        let none = || Error::Pem { path: path.to_owned(), what: "certificate" };
        if good.is_empty() { Err(first.unwrap_or_else(none)) } else { Ok((good, left_out)) }
    }
}

/// Formats a certificate's subject for a message, as ` (SUBJECT)`.
fn title(der: &[u8]) -> Option<String> {
    let (_, x509) = X509Certificate::from_der(der).ok()?;
    Some(format!(" ({})", text::sanitize_fragment(&x509.subject().to_string())))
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
