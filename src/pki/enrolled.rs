//! The key and certificate files of a machine that enrolls with a join token.

use std::fs;
use std::path::{Path, PathBuf};

use aws_lc_rs::signature::{ECDSA_P256_SHA256_ASN1, UnparsedPublicKey};
use rcgen::{PublicKeyData, SigningKey};
use serde::{Deserialize, Serialize};
use x509_parser::prelude::{FromDer, SubjectPublicKeyInfo};

use super::authority::{
    SIGNER_CERTIFICATE, SIGNER_KEY, back_up, check_leaf_name, create_file, issue_error, new_key,
    parse_key, sync_dir,
};
use super::files::{check_private, read, read_certificates, replace_file};
use super::rotation::cluster_of;
use super::{CA_CERT_FILE, Certificate, Credentials, Error, create_dir};

/// The PEM files that a machine receives for its join token. Does not implement `Debug`, because it
/// may contain the intermediate CA's private key.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Enrolled {
    /// The node or client name in the certificate.
    pub name: String,
    /// The contents of `ca.crt`.
    pub authorities: String,
    /// The contents of `NAME.crt`.
    pub certificate: String,
    /// The intermediate CA's certificate and key. Only nodes receive them.
    pub signer: Option<(String, String)>,
}

/// The private key of a machine that is enrolling. It never leaves the machine.
pub struct NewKey {
    path: PathBuf,
    pem: String,
    /// The outermost path that this process has created for the key, if it has generated the key.
    created: Option<PathBuf>,
    /// The DER-encoded public key.
    pub public: Vec<u8>,
}

impl NewKey {
    /// Generates a key in `dir`, or loads the key left by an interrupted attempt, so that the same
    /// machine can retry with a token it has already used.
    ///
    /// # Errors
    /// [`Error`] if the key file cannot be read or written.
    pub fn load_or_generate(dir: &Path) -> Result<NewKey, Error> {
        let path = dir.join("new.ca.key");
        let is_missing = |it: &&Path| !it.as_os_str().is_empty() && it.symlink_metadata().is_err();
        let created = path.ancestors().take_while(is_missing).last().map(Path::to_owned);
        create_dir(dir)?;
        let hint = "the file was deleted while in use";
        let key = match path.symlink_metadata() {
            Ok(_) => {
                check_private(&path, hint)?;
                parse_key(&path, &read(&path, hint)?)?
            }
            Err(_) => {
                let key = new_key()?;
                create_file(&path, 0o600, key.serialize_pem().as_bytes())?;
                sync_dir(dir)?;
                key
            }
        };
        let (pem, public) = (key.serialize_pem(), key.subject_public_key_info());
        Ok(NewKey { path, pem, created, public })
    }

    /// Generates a key that has no file, for a request that obtains no certificate.
    ///
    /// # Errors
    /// [`Error`] if no key can be generated.
    pub fn in_memory() -> Result<NewKey, Error> {
        let key = new_key()?;
        let public = key.subject_public_key_info();
        Ok(NewKey { path: PathBuf::new(), pem: key.serialize_pem(), created: None, public })
    }

    /// Signs a message with the private key.
    ///
    /// # Errors
    /// [`Error`] if signing fails.
    pub fn sign(&self, message: &[u8]) -> Result<Vec<u8>, Error> {
        parse_key(&self.path, self.pem.as_bytes())?.sign(message).map_err(issue_error)
    }

    /// Deletes the key and its new directories after a refusal. The key of an earlier attempt
    /// stays, because a token may have been redeemed for it.
    pub fn discard(&self) {
        let Some(created) = &self.created else { return };
        // The refusal is the error to report, and a directory that is in use by now must stay.
        let _ = fs::remove_file(&self.path);
        if *created != self.path {
            let _ = fs::remove_file(self.path.with_file_name(".gitignore"));
        }
        let dirs = self.path.ancestors().skip(1).take_while(|dir| dir.starts_with(created));
        dirs.for_each(|dir| _ = fs::remove_dir(dir));
    }

    /// Deletes the temporary key file once enrollment is complete.
    pub fn remove(self) {
        // A leftover file is harmless: the next enrollment reuses the key.
        let _ = fs::remove_file(&self.path);
    }
}

/// Verifies an ECDSA P-256 signature with a DER-encoded public key.
pub fn verify_signature(public_key: &[u8], message: &[u8], signature: &[u8]) -> bool {
    SubjectPublicKeyInfo::from_der(public_key).is_ok_and(|(_, key)| {
        let bytes = &key.subject_public_key.data[..];
        let key = UnparsedPublicKey::new(&ECDSA_P256_SHA256_ASN1, bytes);
        key.verify(message, signature).is_ok()
    })
}

impl Enrolled {
    /// Writes the files to `dir`, replacing any from an earlier attempt. An existing certificate
    /// with the same name and role is backed up as `NAME.crt.old` and `NAME.key.old`.
    ///
    /// # Errors
    /// [`Error`] if the directory belongs to another cluster, or if the files are inconsistent or
    /// cannot be written.
    pub fn write(&self, dir: &Path, key: &NewKey) -> Result<(), Error> {
        let credentials = Credentials::from_pem(&self.authorities, &self.certificate, &key.pem)?;
        check_leaf_name(&self.name)?;
        let identity = credentials.identity();
        let authorities = dir.join(CA_CERT_FILE);
        if identity.name() != self.name {
            let path = dir.join(format!("{}.crt", self.name));
            let authority = authorities;
            return Err(Error::Foreign { path, authority, left_out: String::new() });
        }
        if is_foreign(dir, &identity.cluster) {
            let hint = ": it belongs to another cluster. Create a new token, and pass a different \
                 directory with --certs";
            return Err(Error::Exists { path: authorities, hint });
        }
        let own = |end: &str| dir.join(format!("{}.{end}", self.name));
        if own("key").symlink_metadata().is_ok()
            && read(&own("key"), "the file was deleted while in use")? != key.pem.as_bytes()
        {
            let old = read_certificates(&own("crt"), "only the certificate's key file exists")
                .ok()
                .and_then(|old| Certificate::parse(&old[0]).ok());
            let is_same = |old: &Certificate| old.subject == credentials.certificate().subject;
            if !old.as_ref().is_some_and(is_same) {
                let hint = ": move it away if it is unused, and run the same command again";
                return Err(Error::Exists { path: own("key"), hint });
            }
            back_up(&own("key"), 0o600)?;
            back_up(&own("crt"), 0o644)?;
        }
        replace_file(&authorities, 0o644, self.authorities.as_bytes())?;
        if let Some((certificate, key)) = &self.signer {
            replace_file(&dir.join(SIGNER_CERTIFICATE), 0o644, certificate.as_bytes())?;
            replace_file(&dir.join(SIGNER_KEY), 0o600, key.as_bytes())?;
        }
        replace_file(&own("key"), 0o600, key.pem.as_bytes())?;
        replace_file(&own("crt"), 0o644, self.certificate.as_bytes())?;
        sync_dir(dir)
    }
}

/// The name of the cluster whose CA is in a certificate directory, if it has a readable one.
pub fn cluster_in(dir: &Path) -> Option<String> {
    read_certificates(&dir.join(CA_CERT_FILE), "").ok()?.iter().find_map(|der| cluster_of(der))
}

/// Whether a certificate directory has a `ca.crt` without a CA of this cluster.
pub fn is_foreign(dir: &Path, cluster: &str) -> bool {
    let authorities = dir.join(CA_CERT_FILE);
    let is_own = |der: &[u8]| cluster_of(der).as_deref() == Some(cluster);
    authorities.symlink_metadata().is_ok()
        && !read_certificates(&authorities, "").is_ok_and(|all| all.iter().any(|der| is_own(der)))
}
