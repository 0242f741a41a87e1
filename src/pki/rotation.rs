//! CA rotation: the file operations for each step, on a certificate directory.
//!
//! The operator's directory holds the new CA as `next.ca.crt` and `next.ca.key`. Each step
//! completes on all nodes before the next step starts:
//!
//! 1. [`trust()`]: both CAs are trusted.
//! 2. [`use_signer`]: an intermediate of the new CA issues all new certificates, and each node
//!    replaces its key. Certificates are public, so a lost key must not be certified again.
//! 3. [`distrust`]: the old CA is no longer trusted.
//!
//! Each step leaves the directory's files consistent, and can be repeated if it is interrupted.
//! Nodes that share a directory may run a step at the same time.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustls::pki_types::{CertificateDer, UnixTime};

use super::authority::{IssueParams, SIGNER_CERTIFICATE, SIGNER_KEY, generate_root, sync_dir};
use super::certificate::BACKDATE;
use super::credentials::check_authority;
use super::files::{read, read_certificates, replace_file};
use super::{
    Authority, CA_CERT_FILE, CA_KEY_FILE, Certificate, Credentials, Error, Identity, Subject,
    Trust, pem, token_digest,
};
use crate::unix_time::unix_ms;

const NEXT: [&str; 2] = ["next.ca.crt", "next.ca.key"];
const HINT: &str = "it should contain the cluster's CA";

/// A trusted CA.
pub(crate) struct Trusted {
    /// The first 16 hex digits of the SHA-256 digest of the CA certificate.
    pub(crate) id: String,
    pub(crate) certificate: Certificate,
    /// Whether the certificate in use chains to this CA.
    pub(crate) is_own: bool,
}

/// Lists the CAs that these credentials trust.
pub(crate) fn trusted(credentials: &Credentials) -> Vec<Trusted> {
    let own = credentials.authority_of(&credentials.key.cert);
    let describe = |der: &CertificateDer<'_>| {
        let (id, certificate) = (id_of(der), Certificate::parse(der).ok()?);
        Some(Trusted { is_own: own.as_ref() == Some(&id), id, certificate })
    };
    credentials.roots.iter().filter_map(describe).collect()
}

impl Credentials {
    /// The IDs of the trusted CAs.
    pub(crate) fn authority_ids(&self) -> BTreeSet<String> {
        self.roots.iter().map(|der| id_of(der)).collect()
    }

    /// The Unix time at which a cluster below feature level 14 drops a new revocation.
    pub(crate) fn revocation_end_ms(&self) -> u64 {
        self.authorities.iter().map(|it| unix_ms(it.not_after)).max().unwrap_or(u64::MAX)
    }

    /// The ID of the trusted CA to which a verified chain leads.
    pub(crate) fn authority_of(&self, chain: &[CertificateDer<'_>]) -> Option<String> {
        let is_only = self.roots.len() == 1;
        self.roots.iter().find(|root| is_only || chains_to(root, chain)).map(|der| id_of(der))
    }

    /// Whether a revocation list has this serial number, which is given in hex.
    pub(crate) fn lists_serial(&self, serial: &str) -> bool {
        let listing = self.trust.lists.listing(&serial_bytes(serial));
        // During a rotation, a list that is foreign to this certificate may be the other CA's.
        let is_rotating = self.roots.len() > 1;
        let is_foreign = |list| self.trust.foreign_lists(&self.key.cert).contains(list);
        listing.iter().any(|list| is_rotating || !is_foreign(list))
    }
}

/// Decodes a serial number from hex.
pub(crate) fn serial_bytes(hex: &str) -> Vec<u8> {
    let byte = |at| u8::from_str_radix(hex.get(at..at + 2)?, 16).ok();
    (0..hex.len()).step_by(2).map_while(byte).collect()
}

/// The IDs of the CAs in `dir` that can issue certificates: the CA whose key is there, or else all.
///
/// # Errors
/// [`Error`] if the files cannot be read.
pub(crate) fn issuing_authorities(dir: &Path) -> Result<Vec<String>, Error> {
    if dir.join(CA_KEY_FILE).exists() {
        return Ok(vec![id_of(&Authority::load_root(dir)?.certificate)]);
    }
    Ok(read_certificates(&dir.join(CA_CERT_FILE), HINT)?.iter().map(|der| id_of(der)).collect())
}

fn chains_to(authority: &CertificateDer<'_>, chain: &[CertificateDer<'_>]) -> bool {
    let [leaf, rest @ ..] = chain else { return false };
    Trust::new([authority.clone().into_owned()]).verify_chain(leaf, rest, UnixTime::now()).is_ok()
}

pub(crate) fn id_of(der: &[u8]) -> String {
    token_digest(der)[..8].iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Adds another CA of the same cluster to the CA bundle.
///
/// # Errors
/// [`Error`] if it is not a valid CA of this cluster, or if the file cannot be written.
pub(crate) fn trust(dir: &Path, authority: &str) -> Result<(), Error> {
    let path = dir.join(CA_CERT_FILE);
    let given = Path::new("<authority>");
    let new = pem::certificates(given, authority.as_bytes())?;
    let [new] = &new[..] else {
        return Err(Error::Pem { path: given.into(), what: "CA certificate" });
    };
    check_authority(new, given)?;
    let old = read(&path, HINT)?;
    let known = pem::certificates(&path, &old)?;
    if known.contains(new) {
        return Ok(());
    }
    if !known.iter().any(|known| cluster_of(known) == cluster_of(new)) {
        let left_out = String::new();
        return Err(Error::Foreign { path: given.into(), authority: path, left_out });
    }
    let old = String::from_utf8_lossy(&old);
    let both = format!("{}\n{}\n", old.trim_end(), authority.trim());
    replace_file(&path, 0o644, both.as_bytes())?;
    sync_dir(dir)
}

/// The cluster name in a CA certificate.
pub(super) fn cluster_of(authority: &[u8]) -> Option<String> {
    match Certificate::parse(authority).ok()?.subject {
        Subject::Authority { cluster } => Some(cluster),
        Subject::Leaf(_) => None,
    }
}

/// Removes the CA with this ID from the CA bundle. `name` is the node that owns `dir`.
///
/// # Errors
/// [`Error`] if the node's own certificate depends on that CA, or if the file cannot be written.
pub(crate) fn distrust(dir: &Path, name: &str, id: &str) -> Result<(), Error> {
    const END: &str = "-----END CERTIFICATE-----";
    let path = dir.join(CA_CERT_FILE);
    let old = read(&path, HINT)?;
    let old = String::from_utf8_lossy(&old);
    let is_other = |part: &&str| {
        !pem::certificates(&path, part.as_bytes()).iter().flatten().any(|der| id_of(der) == id)
    };
    let rest: String = old.split_inclusive(END).filter(is_other).collect();
    let own = |end: &str| read(&dir.join(format!("{name}.{end}")), HINT);
    Credentials::from_pem(&rest, own("crt")?, own("key")?)?;
    replace_file(&path, 0o644, rest.trim_start().as_bytes())?;
    sync_dir(dir)
}

/// Switches to a new intermediate CA, and gives node `name` a new key and certificate.
///
/// # Errors
/// [`Error`] if the intermediate's root CA is not trusted, or if the files cannot be written.
pub(crate) fn use_signer(
    dir: &Path,
    name: &str,
    certificate: &str,
    key: &str,
    life: Option<Duration>,
) -> Result<(), Error> {
    let signer = Authority::parse_signer(dir, certificate, key)?;
    check_clock(name, &signer)?;
    let old = Credentials::load(dir, name)?;
    let terms = IssueParams::for_node(life);
    // This certificate only shows that the node trusts the intermediate CA. It is never stored.
    let trial = signer.certify(old.identity(), &[], &old.public_key(), terms)?;
    let authorities = read(&dir.join(CA_CERT_FILE), HINT)?;
    let own_key = read(&dir.join(format!("{name}.key")), HINT)?;
    Credentials::from_pem(authorities, trial, own_key)?;

    replace_file(&dir.join(SIGNER_CERTIFICATE), 0o644, certificate.as_bytes())?;
    replace_file(&dir.join(SIGNER_KEY), 0o600, key.as_bytes())?;
    signer.renew_with(name, terms, true).map(drop)
}

/// Fails if this machine's clock is so far ahead of the operator's that no peer would accept the
/// new certificate.
fn check_clock(name: &str, signer: &Authority) -> Result<(), Error> {
    let ahead = Certificate::parse(&signer.certificate)?.issued_at().elapsed().unwrap_or_default();
    if ahead < BACKDATE {
        return Ok(());
    }
    Err(Error::Make(format!(
        "the clock of {name} is {} minutes ahead of the machine that runs `quicraft ca use`: \
         synchronize both with NTP, and run the same command again",
        ahead.as_secs() / 60
    )))
}

/// Removes the operator's copies of node certificates among `files`, with their keys, so that no
/// later renewal certifies a key that the node has replaced. Returns the names of those nodes.
///
/// # Errors
/// [`Error`] if the root CA's key is not in the directory, or if a file cannot be removed.
pub(crate) fn remove_node_files(
    dir: &Path,
    files: &[PathBuf],
    members: &[&str],
) -> Result<Vec<String>, Error> {
    let authority = newest_root(dir)?;
    let mut removed = Vec::new();
    for file in files {
        // The directory may also hold the files of an external CA.
        let Ok(chain) = read_certificates(file, HINT) else { continue };
        let Ok(certificate) = Certificate::parse(&chain[0]) else { continue };
        let name = file.file_stem().unwrap_or_default().to_string_lossy();
        let is_node = certificate.identity() == Ok(&Identity::node(authority.cluster(), &name));
        // A node may share the directory with the operator, or may not have joined yet.
        let may_be_used = certificate.is_auto_renewed() || !members.contains(&&*name);
        if !is_node || may_be_used && chains_to(&authority.certificate, &chain) {
            continue;
        }

        // The certificate is removed last, so that a repeated call finds the node again.
        for ending in ["key", "key.old", "crt.old", "crt"] {
            let path = dir.join(format!("{name}.{ending}"));
            if path.symlink_metadata().is_ok() {
                fs::remove_file(&path).map_err(Error::io("remove", &path))?;
            }
        }
        removed.push(name.into_owned());
    }
    sync_dir(dir)?;
    Ok(removed)
}

/// Returns the ID and certificate of the new CA in the operator's directory, creating the CA if
/// necessary.
///
/// # Errors
/// [`Error`] if the files cannot be read or written.
pub(crate) fn next_authority(dir: &Path) -> Result<(String, String), Error> {
    let [certificate, key] = NEXT.map(|file| dir.join(file));
    if !has_next(dir) {
        let known = read_certificates(&dir.join(CA_CERT_FILE), HINT)?;
        let cluster = known.iter().find_map(|der| cluster_of(der));
        let none = || Error::Pem { path: dir.join(CA_CERT_FILE), what: "CA certificate" };
        let (new, new_key) = generate_root(&cluster.ok_or_else(none)?)?;
        // If only one of the two files exists, it is an unused leftover of an interrupted step.
        replace_file(&key, 0o600, new_key.as_bytes())?;
        replace_file(&certificate, 0o644, new.as_bytes())?;
        sync_dir(dir)?;
    }
    let id = id_of(&read_certificates(&certificate, HINT)?[0]);
    Ok((id, String::from_utf8_lossy(&read(&certificate, HINT)?).into_owned()))
}

/// Whether the operator's directory contains a new CA.
pub(crate) fn has_next(dir: &Path) -> bool {
    NEXT.iter().all(|file| dir.join(file).exists())
}

/// Creates an intermediate CA under the newest root CA in the operator's directory (the new CA
/// during a rotation). Returns the root's ID, and the intermediate's certificate and key.
///
/// # Errors
/// [`Error`] if the root CA's key is not in the directory.
pub(crate) fn newest_signer(dir: &Path) -> Result<(String, [String; 2]), Error> {
    let authority = newest_root(dir)?;
    Ok((id_of(&authority.certificate), authority.generate_signer()?))
}

fn newest_root(dir: &Path) -> Result<Authority, Error> {
    let [certificate, key] = if has_next(dir) { NEXT } else { [CA_CERT_FILE, CA_KEY_FILE] };
    Authority::load_from(dir, certificate, key)
}

/// Makes the new CA the current one. The old CA's key is kept as `ca.key.old`.
///
/// # Errors
/// [`Error`] if the files cannot be renamed.
pub(crate) fn promote_next(dir: &Path) -> Result<(), Error> {
    let [certificate, key] = NEXT.map(|file| dir.join(file));
    let own = dir.join(CA_KEY_FILE);
    let old = dir.join("ca.key.old");
    if !key.exists() {
        return Ok(());
    }
    if own.exists() {
        fs::rename(&own, &old).map_err(Error::io("rename", &own))?;
    }
    fs::rename(&key, &own).map_err(Error::io("rename", &key))?;
    // The new CA's certificate is already in `ca.crt`, so its separate file can be removed.
    fs::remove_file(&certificate).map_err(Error::io("remove", &certificate))?;
    sync_dir(dir)
}
