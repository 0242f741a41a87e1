//! The certificate authority (CA), which issues and renews the certificates in a directory. It is
//! either the root CA or the intermediate CA ("signer"), whose key is stored on the nodes.
//!
//! Files are written atomically. Private keys have mode 0600 and use ECDSA P-256, which every TLS
//! implementation supports and verifies quickly.

mod renewal;

use std::fs::{self, File};
use std::io;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DistinguishedName, DnType,
    ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose, PKCS_ECDSA_P256_SHA256,
    PublicKeyData, SanType, SerialNumber, SubjectPublicKeyInfo,
};
use rustls::pki_types::CertificateDer;
use x509_parser::prelude::{FromDer, ParsedExtension, X509Certificate};

use super::certificate::{
    BACKDATE, CLOCK_SKEW_MAX, RENEWAL_PERIOD, SERIAL_BYTES, SERIAL_BYTES_CONFINED,
    SERIAL_BYTES_EXTENDED, SERIAL_BYTES_RENEWED, SERIAL_BYTES_RENEWING, SERIAL_TIME_BYTES,
};
use super::credentials::check_validity;
use super::files::{check_private, read, read_certificates, replace_file, replace_file_like};
use super::identity::{CLUSTER_SUFFIX_DIGITS, authority_uri, check_name, node_dns_name};
use super::pem;
use super::{
    CA_CERT_FILE, CA_KEY_FILE, Certificate, Error, Identity, Problem, Role, Subject, create_dir,
    key_date,
};
use crate::proto::address::is_host_name;
use crate::random;
use crate::unix_time::unix_ms;
use crate::{disk, text};

const AUTHORITY_USAGES: [KeyUsagePurpose; 3] =
    [KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign, KeyUsagePurpose::DigitalSignature];
const SECOND: Duration = Duration::from_secs(1);
pub(super) const HINT: &str = "create the cluster's CA with `quicraft cert init`";
/// The intermediate CA's certificate file. No node or client file collides: names have no dots.
pub(super) const SIGNER_CERTIFICATE: &str = "signer.ca.crt";
pub(super) const SIGNER_KEY: &str = "signer.ca.key";

/// The validity period of a CA certificate, in days.
///
/// Requires the `server` feature.
pub const AUTHORITY_DAYS: u32 = 3650;
/// The validity period in [`Issue::default`], in days. Such a certificate expires with its CA.
///
/// Requires the `server` feature.
pub const LEAF_DAYS_DEFAULT: u32 = AUTHORITY_DAYS;

/// A cluster's certificate authority (CA), including its private key.
///
/// Requires the `server` feature.
#[derive(Debug)]
pub struct Authority {
    dir: PathBuf,
    cluster: String,
    /// The file that contains this CA's certificate.
    path: PathBuf,
    parsed: Certificate,
    issuer: Issuer<'static, KeyPair>,
    /// The PEM appended to each issued certificate: this CA's own, if it is an intermediate CA.
    chain: String,
    pub(super) certificate: CertificateDer<'static>,
    /// Whether this CA may sign an intermediate CA. CAs created by early versions may not.
    allows_signer: bool,
}

/// Options for issuing a certificate.
///
/// Requires the `server` feature.
#[derive(Clone, Copy, Debug)]
pub struct Issue {
    /// The validity period in days, from 1 to 3650. Capped at the expiry of the CA certificate.
    pub days: u32,
    /// Whether to replace existing files of the same name.
    pub overwrite: bool,
}

impl Default for Issue {
    fn default() -> Issue {
        Issue { days: LEAF_DAYS_DEFAULT, overwrite: false }
    }
}

/// The validity and renewal parameters of a new certificate.
#[derive(Clone, Copy, Debug)]
pub(crate) struct IssueParams {
    /// The issue time to record, which may be slightly in the past.
    pub(crate) issued_at: SystemTime,
    /// How long the certificate is valid; `None` for as long as its CA.
    pub(crate) lifetime: Option<Duration>,
    /// Whether nodes renew the certificate automatically.
    pub(crate) renews: bool,
    /// The earlier issue time (Unix milliseconds) by which revocations apply to a renewal.
    pub(crate) enrolled_ms: Option<u64>,
    /// The auth revision at which a client is confined to key ranges, if it is.
    pub(crate) confined_at: Option<u64>,
    /// The [date](key_date) of a node's key.
    pub(crate) key_date_ms: Option<u64>,
}

impl IssueParams {
    /// Parameters for a certificate that is issued now.
    pub(crate) fn now(lifetime: impl Into<Option<Duration>>, renews: bool) -> IssueParams {
        IssueParams {
            issued_at: SystemTime::now(),
            lifetime: lifetime.into(),
            renews,
            enrolled_ms: None,
            confined_at: None,
            key_date_ms: None,
        }
    }

    /// Parameters for a certificate that its node renews, given the setting `certificate_life`.
    /// Only such a certificate is short-lived by default.
    pub(crate) fn for_node(life: Option<Duration>) -> IssueParams {
        IssueParams::now(life.unwrap_or(RENEWAL_PERIOD), true)
    }

    /// Parameters for a client certificate that the cluster renews on request, given the setting
    /// `certificate_life`. The client may never ask, so by default it lasts as long as the CA.
    pub(crate) fn for_client(life: Option<Duration>) -> IssueParams {
        IssueParams::now(life, true)
    }

    /// Parameters for a certificate that an operator issues now. It is valid for this many days, or
    /// else as long as its CA.
    pub(crate) fn manual(days_valid: Option<u32>) -> Result<IssueParams, Error> {
        match days_valid {
            None => Ok(IssueParams::now(None, false)),
            // The validity period includes its last second (RFC 5280 4.1.2.5).
            Some(count @ 1..=AUTHORITY_DAYS) => Ok(IssueParams::now(days(count) - SECOND, false)),
            Some(count) => Err(Error::Days(count)),
        }
    }

    /// Postdates the certificate if necessary, so that a revocation at this Unix time does not
    /// cover it.
    pub(crate) fn not_revoked_at(self, time_ms: u64) -> IssueParams {
        let earliest = UNIX_EPOCH + Duration::from_millis(time_ms) + self.clock_margin();
        IssueParams { issued_at: self.issued_at.max(earliest), ..self }
    }

    /// Dates a node's new key, which then retires all older certificates with the node's name.
    pub(crate) fn with_key_date(self) -> IssueParams {
        let issued_ms = unix_ms(self.issued_at - self.clock_margin());
        let date_ms = issued_ms.min(self.enrolled_ms.unwrap_or(u64::MAX));
        IssueParams { key_date_ms: Some(date_ms), ..self }
    }

    /// What [`Certificate::earliest_issue_ms`] subtracts from the issue time.
    fn clock_margin(&self) -> Duration {
        if self.renews { CLOCK_SKEW_MAX } else { Duration::ZERO }
    }
}

impl Authority {
    /// Creates `ca.key` and `ca.crt` for a new cluster in `dir`, which is created with mode 0700 if
    /// necessary. The cluster's full name is `cluster_name`, `-`, and eight random hex digits.
    ///
    /// # Errors
    /// [`Error`] if the name is invalid, a CA already exists, or the files cannot be written.
    pub fn create(dir: &Path, cluster_name: &str) -> Result<Authority, Error> {
        check_name(cluster_name)?;
        let certificate_path = dir.join(CA_CERT_FILE);
        let key_path = dir.join(CA_KEY_FILE);
        let hint = ": this directory already belongs to a cluster; choose another with --certs";
        refuse_existing(&[&certificate_path, &key_path], hint)?;
        create_dir(dir)?;

        let (certificate, key) = generate_root(&format!("{cluster_name}-{}", random_suffix()))?;
        create_file(&key_path, 0o600, key.as_bytes())?;
        create_file(&certificate_path, 0o644, certificate.as_bytes())?;
        sync_dir(dir)?;
        Authority::load_root(dir)
    }

    /// Loads the root CA in `dir`, or creates one. A key without a certificate, which an
    /// interrupted creation leaves, is kept with the suffix `.old`.
    pub(crate) fn load_or_create(dir: &Path, cluster_name: &str) -> Result<Authority, Error> {
        if dir.join(CA_CERT_FILE).exists() {
            return Authority::load_root(dir);
        }
        let key = dir.join(CA_KEY_FILE);
        if key.exists() {
            fs::rename(&key, key.with_extension("key.old")).map_err(Error::io("rename", &key))?;
        }
        Authority::create(dir, cluster_name)
    }

    /// Loads the root CA from `dir`: `ca.key`, and the certificate in `ca.crt` that matches it.
    ///
    /// # Errors
    /// [`Error`] if a file is missing or corrupt, or the key is readable by others.
    #[cfg_attr(not(interior), doc(hidden))]
    pub fn load_root(dir: &Path) -> Result<Authority, Error> {
        Authority::load_from(dir, CA_CERT_FILE, CA_KEY_FILE)
    }

    /// Loads a CA from the given certificate and key files in `dir`.
    pub(super) fn load_from(dir: &Path, certificate: &str, key: &str) -> Result<Authority, Error> {
        let certificate_path = dir.join(certificate);
        let key_path = dir.join(key);
        let certificates = read(&certificate_path, HINT)?;
        check_private(
            &key_path,
            "issue certificates on the machine that has the CA's private key",
        )?;
        let key = read(&key_path, HINT)?;
        Authority::parse(dir, (certificate_path, &certificates), (key_path, &key))
    }

    /// Parses a CA that issues to `dir`, from the paths and contents of its two files.
    fn parse(
        dir: &Path,
        (certificate_path, certificates): (PathBuf, &[u8]),
        (key_path, key): (PathBuf, &[u8]),
    ) -> Result<Authority, Error> {
        let certificates = pem::certificates(&certificate_path, certificates)?;
        let key = parse_key(&key_path, key)?;

        let at = |problem| Error::Certificate { path: certificate_path.clone(), problem };
        let Some(der) = certificates.iter().find(|der| holds_key(der, &key)) else {
            return Err(Error::KeyMismatch { certificate: certificate_path, key: key_path });
        };
        let certificate = Certificate::parse(der).map_err(at)?;
        let Subject::Authority { cluster } = certificate.subject.clone() else {
            let found = "a node or client certificate";
            return Err(at(Problem::Kind { expected: "a CA certificate", found }));
        };
        let allows_signer = !forbids_intermediates(der);
        let issuer = Issuer::from_ca_cert_der(der, key).map_err(issue_error)?;
        let dir = dir.to_owned();
        let (path, parsed) = (certificate_path, certificate);
        let chain = String::new();
        let certificate = der.clone();
        Ok(Authority { dir, cluster, path, parsed, issuer, chain, certificate, allows_signer })
    }

    /// The cluster's full name, including its random suffix.
    pub fn cluster(&self) -> &str {
        &self.cluster
    }

    /// Issues `NAME.crt` and `NAME.key` for a node at `hosts` (IP addresses and DNS names). `hosts`
    /// may be empty, because nodes are verified by name. Returns the path of the certificate.
    ///
    /// # Errors
    /// [`Error`] for an invalid name, host or lifetime, or if the files exist or cannot be written.
    pub fn issue_node(&self, name: &str, hosts: &[String], how: Issue) -> Result<PathBuf, Error> {
        let identity = Identity::node(&self.cluster, name);
        self.issue(&identity, hosts, IssueParams::manual(Some(how.days))?, how.overwrite)
    }

    /// Issues `NAME.crt` and `NAME.key` for a client. Returns the path of the certificate.
    ///
    /// # Errors
    /// [`Error`] for an invalid name or lifetime, or if the files exist or cannot be written.
    pub fn issue_client(&self, name: &str, role: Role, how: Issue) -> Result<PathBuf, Error> {
        let identity = Identity::client(&self.cluster, name, role);
        self.issue(&identity, &[], IssueParams::manual(Some(how.days))?, how.overwrite)
    }

    /// Issues a certificate and key for a node or client of this cluster.
    ///
    /// # Errors
    /// As [`Authority::issue_node`].
    pub(crate) fn issue(
        &self,
        identity: &Identity,
        hosts: &[String],
        terms: IssueParams,
        overwrite: bool,
    ) -> Result<PathBuf, Error> {
        let name = identity.name();
        self.check_issuable(name, overwrite)?;
        let [certificate_path, key_path] = self.files_of(name);
        let terms = match self.read_leaf(name) {
            _ if !identity.is_node() => terms,
            Ok((_, old)) => terms.replacing_key_of(&old),
            Err(_) => terms.with_key_date(),
        };
        let key = new_key()?;
        let certificate = self.sign(identity, hosts, terms, &key)?;
        let write = if overwrite { replace_file } else { create_file };
        write(&key_path, 0o600, key.serialize_pem().as_bytes())?;
        write(&certificate_path, 0o644, certificate.as_bytes())?;
        sync_dir(&self.dir)?;
        Ok(certificate_path)
    }

    /// Fails if [`Authority::issue`] would reject the name, its existing files, or this CA.
    pub(crate) fn check_issuable(&self, name: &str, overwrite: bool) -> Result<(), Error> {
        check_leaf_name(name)?;
        if !overwrite {
            let [certificate, key] = self.files_of(name);
            let hint = ": choose another name, or replace it with --overwrite";
            refuse_existing(&[&certificate, &key], hint)?;
        }
        check_validity(&self.parsed, &self.path)?;
        self.check_trusted()
    }

    /// The paths of `NAME.crt` and `NAME.key`.
    fn files_of(&self, name: &str) -> [PathBuf; 2] {
        ["crt", "key"].map(|ending| self.dir.join(format!("{name}.{ending}")))
    }

    /// Checks that an intermediate CA belongs to a CA in `ca.crt`. After a rotation, a directory
    /// may still contain the old intermediate CA, whose certificates nobody accepts.
    pub(crate) fn check_trusted(&self) -> Result<(), Error> {
        let issuer_of = |der: &[u8]| {
            let (_, x509) = X509Certificate::from_der(der).ok()?;
            x509.iter_extensions().find_map(|extension| match extension.parsed_extension() {
                ParsedExtension::AuthorityKeyIdentifier(it) => {
                    Some(it.key_identifier.as_ref()?.0.to_vec())
                }
                _ => None,
            })
        };
        let Some(root) = issuer_of(&self.certificate).filter(|_| !self.chain.is_empty()) else {
            return Ok(());
        };
        let is_root = |der: &CertificateDer<'_>| {
            X509Certificate::from_der(der).is_ok_and(|(_, x509)| {
                x509.iter_extensions().any(|extension| {
                    matches!(extension.parsed_extension(),
                        ParsedExtension::SubjectKeyIdentifier(it) if it.0 == root)
                })
            })
        };
        let authorities = read_certificates(&self.dir.join(CA_CERT_FILE), HINT)?;
        if authorities.iter().any(is_root) {
            return Ok(());
        }
        let path = self.path.display();
        Err(Error::Make(format!(
            "{path} belongs to a CA that is no longer in ca.crt: delete it and its key, and issue \
             the certificate on the machine that has ca.key"
        )))
    }

    /// Signs a certificate for a public key and returns it as PEM. A node's certificate also gets
    /// the DNS name by which the node is dialed.
    pub(super) fn sign(
        &self,
        identity: &Identity,
        hosts: &[String],
        terms: IssueParams,
        key: &impl PublicKeyData,
    ) -> Result<String, Error> {
        check_hosts(hosts)?;
        // Nobody would accept the certificate.
        check_validity(&self.parsed, &self.path)?;
        let own = identity.is_node().then(|| node_dns_name(&self.cluster, identity.name()));
        let others = hosts.iter().filter(|host| own.as_ref() != Some(host)).cloned();
        let names = own.iter().cloned().chain(others).collect();
        let mut params = params(names, &identity.to_string(), identity.name())?;
        let end = terms.lifetime.map(|lifetime| terms.issued_at + lifetime);
        set_validity(&mut params, end.unwrap_or(self.parsed.not_after).min(self.parsed.not_after));
        params.serial_number = Some(serial_number(terms));
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = if identity.is_node() {
            vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth]
        } else {
            vec![ExtendedKeyUsagePurpose::ClientAuth]
        };
        params.use_authority_key_identifier_extension = true;
        if let Some(date_ms) = terms.key_date_ms {
            params.custom_extensions.push(key_date::extension(date_ms, key.der_bytes()));
        }
        Ok(params.signed_by(key, &self.issuer).map_err(issue_error)?.pem() + &self.chain)
    }

    /// Loads the intermediate CA from `dir`, or the root CA if there is no intermediate.
    ///
    /// # Errors
    /// [`Error`] if a file is missing or corrupt, or the key is readable by others.
    pub fn load(dir: &Path) -> Result<Authority, Error> {
        if has_signer(dir) { Authority::load_signer(dir) } else { Authority::load_root(dir) }
    }

    /// Creates an intermediate CA in this CA's directory.
    ///
    /// # Errors
    /// [`Error`] if this CA does not allow intermediates, or if the files cannot be written.
    #[cfg_attr(not(interior), doc(hidden))]
    pub fn create_signer(&self) -> Result<(), Error> {
        self.create_signer_in(&self.dir)
    }

    /// Like [`Authority::create_signer`], in another directory.
    pub(crate) fn create_signer_in(&self, dir: &Path) -> Result<(), Error> {
        let [certificate, key] = self.generate_signer()?;
        // Write the key last, because its presence marks the intermediate CA as complete.
        replace_file(&dir.join(SIGNER_CERTIFICATE), 0o644, certificate.as_bytes())?;
        replace_file(&dir.join(SIGNER_KEY), 0o600, key.as_bytes())?;
        sync_dir(dir)
    }

    /// Whether this CA can sign an intermediate CA.
    pub(crate) fn allows_signer(&self) -> bool {
        self.allows_signer
    }

    /// Generates an intermediate CA under this CA, and returns its certificate and key as PEM.
    pub(super) fn generate_signer(&self) -> Result<[String; 2], Error> {
        if !self.allows_signer {
            let reason = "this CA was created by an older version and cannot sign an intermediate \
                 CA: pass an empty directory with --certs";
            return Err(Error::Make(reason.to_owned()));
        }
        let key = new_key()?;
        let title = format!("{} signer {}", self.cluster(), random_suffix());
        let mut params = params(vec![], &authority_uri(self.cluster()), &title)?;
        set_validity(&mut params, self.parsed.not_after);
        params.serial_number = Some(serial_number(IssueParams::now(None, false)));
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = AUTHORITY_USAGES.to_vec();
        params.use_authority_key_identifier_extension = true;
        let certificate = params.signed_by(&key, &self.issuer).map_err(issue_error)?.pem();
        Ok([certificate, key.serialize_pem()])
    }

    /// Loads the intermediate CA from `dir`.
    ///
    /// # Errors
    /// As [`Authority::load`].
    #[cfg_attr(not(interior), doc(hidden))]
    pub fn load_signer(dir: &Path) -> Result<Authority, Error> {
        let mut signer = Authority::load_from(dir, SIGNER_CERTIFICATE, SIGNER_KEY)?;
        signer.chain = String::from_utf8_lossy(&read(&signer.path, HINT)?).into_owned();
        Ok(signer)
    }

    /// Parses an intermediate CA that is not stored in `dir` yet.
    pub(super) fn parse_signer(
        dir: &Path,
        certificate: &str,
        key: &str,
    ) -> Result<Authority, Error> {
        let signer = Authority::parse(
            dir,
            (dir.join(SIGNER_CERTIFICATE), certificate.as_bytes()),
            (dir.join(SIGNER_KEY), key.as_bytes()),
        )?;
        Ok(Authority { chain: certificate.to_owned(), ..signer })
    }

    /// Issues a PEM certificate for a public key whose private key is on another machine.
    ///
    /// # Errors
    /// [`Error`] for an invalid name, host or key.
    pub(crate) fn certify(
        &self,
        identity: &Identity,
        hosts: &[String],
        public_key: &[u8],
        terms: IssueParams,
    ) -> Result<String, Error> {
        check_leaf_name(identity.name())?;
        let key = SubjectPublicKeyInfo::from_der(public_key).map_err(issue_error)?;
        self.sign(identity, hosts, terms, &key)
    }
}

/// Generates a self-signed root CA, and returns its certificate and key as PEM.
pub(super) fn generate_root(cluster: &str) -> Result<(String, String), Error> {
    let key = new_key()?;
    let key_pem = key.serialize_pem();
    // Verifiers match revocation lists to a CA by its subject, so each CA needs its own.
    let title = format!("{cluster} authority {}", random_suffix());
    let mut params = params(vec![], &authority_uri(cluster), &title)?;
    set_validity(&mut params, SystemTime::now() + days(AUTHORITY_DAYS));
    params.serial_number = Some(serial_number(IssueParams::now(None, false)));
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(1));
    params.key_usages = AUTHORITY_USAGES.to_vec();
    let issuer = CertifiedIssuer::self_signed(params, key).map_err(issue_error)?;
    Ok((issuer.pem(), key_pem))
}

/// Builds a serial number from the issue time and random bytes, so it is unique even for a renewal.
fn serial_number(terms: IssueParams) -> SerialNumber {
    let issued_ms = unix_ms(terms.issued_at);
    let (bytes, times) = match (terms.renews, terms.enrolled_ms, terms.confined_at) {
        (true, Some(second), _) | (true, None, Some(second)) => {
            (SERIAL_BYTES_RENEWED, vec![issued_ms, second])
        }
        (true, None, None) => (SERIAL_BYTES_RENEWING, vec![issued_ms]),
        (false, enrolled_ms, Some(revision)) => {
            let earliest_ms = enrolled_ms.unwrap_or(issued_ms).min(issued_ms);
            (SERIAL_BYTES_CONFINED, vec![issued_ms, earliest_ms, revision.min(u32::MAX.into())])
        }
        (false, Some(enrolled_ms), None) => (SERIAL_BYTES_EXTENDED, vec![issued_ms, enrolled_ms]),
        (false, None, None) => (SERIAL_BYTES, vec![issued_ms]),
    };
    let mut serial = random::bytes::<SERIAL_BYTES_CONFINED>();
    for (index, time) in times.into_iter().map(u64::to_be_bytes).enumerate() {
        let field = &mut serial[index * SERIAL_TIME_BYTES..][..SERIAL_TIME_BYTES];
        field.copy_from_slice(&time[time.len() - SERIAL_TIME_BYTES..]);
    }
    SerialNumber::from_slice(&serial[..bytes])
}

pub(super) fn new_key() -> Result<KeyPair, Error> {
    KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(issue_error)
}

/// Parses a PEM private key as written by Quicraft, OpenSSL or cert-manager.
pub(super) fn parse_key(path: &Path, content: &[u8]) -> Result<KeyPair, Error> {
    let unusable = |_| Error::Pem { path: path.to_owned(), what: "usable private key" };
    KeyPair::try_from(&pem::private_key(path, content)?).map_err(unusable)
}

/// Validates hosts before they go into a certificate, which every peer will see.
fn check_hosts(hosts: &[String]) -> Result<(), Error> {
    let is_host = |host: &String| host.parse::<IpAddr>().is_ok() || is_host_name(host);
    match hosts.iter().find(|host| !is_host(host)) {
        Some(host) => Err(Error::Host(text::sanitize_fragment(host))),
        None => Ok(()),
    }
}

/// Validates a node or client name. `ca` is reserved, because it would overwrite the CA's files.
pub(crate) fn check_leaf_name(name: &str) -> Result<(), Error> {
    check_name(name)?;
    let is_reserved = name == "ca" || super::identity::is_external_name(name);
    if is_reserved { Err(Problem::Name(name.to_owned()).into()) } else { Ok(()) }
}

fn params(mut names: Vec<String>, uri: &str, title: &str) -> Result<CertificateParams, Error> {
    for name in &mut names {
        // Strip the trailing dot of a fully qualified name, which verifiers reject in a
        // certificate.
        name.truncate(name.trim_end_matches('.').len());
    }
    let mut params = CertificateParams::new(names).map_err(issue_error)?;
    params.subject_alt_names.push(SanType::URI(uri.try_into().map_err(issue_error)?));
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, title);
    Ok(params)
}

pub(super) fn set_validity(params: &mut CertificateParams, not_after: SystemTime) {
    params.not_before = (SystemTime::now() - BACKDATE).into();
    params.not_after = not_after.into();
}

/// Whether the CA has a path length constraint of 0, so that it cannot sign intermediate CAs.
fn forbids_intermediates(certificate: &[u8]) -> bool {
    let parsed = X509Certificate::from_der(certificate).ok();
    let constraints = parsed.and_then(|(_, it)| {
        it.basic_constraints().ok().flatten().map(|it| it.value.path_len_constraint)
    });
    constraints == Some(Some(0))
}

fn holds_key(certificate: &[u8], key: &KeyPair) -> bool {
    X509Certificate::from_der(certificate).is_ok_and(|(_, certificate)| {
        certificate.public_key().subject_public_key.data.as_ref() == key.public_key_raw()
    })
}

fn random_suffix() -> String {
    random::hex::<{ CLUSTER_SUFFIX_DIGITS / 2 }>()
}

pub(super) fn issue_error(error: rcgen::Error) -> Error {
    Error::Make(error.to_string())
}

pub(super) fn days(days: u32) -> Duration {
    Duration::from_secs(u64::from(days) * 24 * 3600)
}

fn refuse_existing(paths: &[&Path], hint: &'static str) -> Result<(), Error> {
    match paths.iter().find(|path| path.symlink_metadata().is_ok()) {
        Some(path) => Err(Error::Exists { path: path.to_path_buf(), hint }),
        None => Ok(()),
    }
}

/// Atomically creates a file. Fails if it already exists.
pub(super) fn create_file(path: &Path, mode: u32, content: &[u8]) -> Result<(), Error> {
    disk::write_new(path, mode, false, content).map_err(|source| match source.kind() {
        io::ErrorKind::AlreadyExists => Error::Exists { path: path.to_owned(), hint: "" },
        _ => Error::io("write", path)(source),
    })
}

pub(super) fn sync_dir(dir: &Path) -> Result<(), Error> {
    File::open(dir).and_then(|dir| dir.sync_all()).map_err(Error::io("sync", dir))
}

/// Whether `dir` contains the key of an intermediate CA.
pub fn has_signer(dir: &Path) -> bool {
    dir.join(SIGNER_KEY).symlink_metadata().is_ok()
}

/// Reads the intermediate CA's certificate from `dir`.
///
/// # Errors
/// [`Error`] if the file is missing or corrupt.
pub fn signer_certificate(dir: &Path) -> Result<CertificateDer<'static>, Error> {
    Ok(read_certificates(&dir.join(SIGNER_CERTIFICATE), HINT)?.swap_remove(0))
}

/// Copies a file to `PATH.old`, if it exists.
pub(super) fn back_up(path: &Path, mode: u32) -> Result<(), Error> {
    if fs::exists(path).unwrap_or(true) {
        let mut old = path.as_os_str().to_owned();
        old.push(".old");
        let content = read(path, "the file was deleted while in use")?;
        replace_file_like(Path::new(&old), path, mode, &content)?;
    }
    Ok(())
}
