//! The intermediate CA ("signer"), whose key is stored on the nodes.

use std::path::Path;
use std::time::SystemTime;

use rcgen::{BasicConstraints, IsCa, SubjectPublicKeyInfo};
use rustls::pki_types::CertificateDer;

use super::authority::{
    AUTHORITY_USAGES, HINT, Terms, check_leaf_name, issue_error, new_key, params, replace_file,
    serial_number, set_validity, sync_dir,
};
use super::files::{read, read_certificates};
use super::identity::authority_uri;
use super::{Authority, Error, Identity};

/// Node and client names contain no dots, so their files cannot collide with these.
pub(super) const CERTIFICATE: &str = "signer.ca.crt";
pub(super) const KEY: &str = "signer.ca.key";

/// Whether `dir` contains the key of an intermediate CA.
pub fn has_signer(dir: &Path) -> bool {
    dir.join(KEY).symlink_metadata().is_ok()
}

/// Reads the intermediate CA's certificate from `dir`.
///
/// # Errors
/// [`Error`] if the file is missing or corrupt.
pub fn signer_certificate(dir: &Path) -> Result<CertificateDer<'static>, Error> {
    Ok(read_certificates(&dir.join(CERTIFICATE), HINT)?.swap_remove(0))
}

impl Authority {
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
        let [certificate, key] = self.generate_signer()?;
        // Write the key last, because its presence marks the intermediate CA as complete.
        replace_file(&self.dir.join(CERTIFICATE), 0o644, certificate.as_bytes())?;
        replace_file(&self.dir.join(KEY), 0o600, key.as_bytes())?;
        sync_dir(&self.dir)
    }

    /// Generates an intermediate CA under this CA, and returns its certificate and key as PEM.
    pub(super) fn generate_signer(&self) -> Result<[String; 2], Error> {
        if !self.allows_signer {
            let reason = "this CA was created by an older version and cannot sign an intermediate \
                 CA: pass an empty directory with --certs";
            return Err(Error::Make(reason.to_owned()));
        }
        let key = new_key()?;
        let title = format!("{} signer", self.cluster());
        let mut params = params(vec![], &authority_uri(self.cluster()), &title)?;
        set_validity(&mut params, self.not_after);
        params.serial_number = Some(serial_number(SystemTime::now(), false)?);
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
        Authority::load_signer_from(dir, CERTIFICATE, KEY)
    }

    pub(super) fn load_signer_from(
        dir: &Path,
        certificate: &str,
        key: &str,
    ) -> Result<Authority, Error> {
        let mut signer = Authority::load_from(dir, certificate, key)?;
        let certificate = read(&dir.join(certificate), HINT)?;
        signer.chain = String::from_utf8_lossy(&certificate).into_owned();
        Ok(signer)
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
        terms: Terms,
    ) -> Result<String, Error> {
        check_leaf_name(identity.name())?;
        let key = SubjectPublicKeyInfo::from_der(public_key).map_err(issue_error)?;
        self.sign(identity, hosts, terms, &key)
    }
}
